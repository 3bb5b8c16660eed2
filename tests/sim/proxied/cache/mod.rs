//! Seeded simulations of the HTTP response cache on one to four shards. The module `model` defines
//! the expected behaviour.

mod model;
mod peers;

use std::sync::Arc;

use dataplane::publish::publication;
use driver::sim::{FaultRates, Rng};
use proxy::{EndpointRegistry, Purge, PurgeOrder};
use shards::settings::Settings;
use shards::time::Nanos;

use crate::node::{HTTP, Node};
use crate::seeds;
use crate::trace::Trace;
use model::{Model, Removal, Request, URLS};
use peers::Peer;

const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site}
spec:
  rules:
  - backendRefs: [{url: 'http://192.0.2.1'}]
    filters: [{type: Cache, cache: {maxObjectSize: LIMIT}}]
";
const CLIENTS: usize = 12;
const REQUESTS: usize = 200;
const MAX_STEPS: u64 = 500_000;

struct World {
    node: Node,
    rng: Rng,
    model: Model,
    clients: Vec<Peer>,
    backends: Vec<Peer>,
    /// The unfinished purges, each with its URL's index and the simulation step at which it began.
    purges: Vec<(Arc<PurgeOrder>, usize, u64)>,
    step: u64,
    /// Whether the backend fails at times.
    has_faults: bool,
    /// Whether the run removes responses from the cache: by purges, unsafe requests, eviction or
    /// the size limit.
    has_removals: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x6361_6368);
        let (shards, has_faults, has_removals) =
            (1 + rng.below(4), rng.below(2) == 0, rng.below(3) > 0);
        let route =
            ROUTE.replace("LIMIT", if has_removals && rng.below(2) == 0 { "9000" } else { "1mb" });
        let config = documents::load_text("route", &route, 1).ok().unwrap().config;
        let served = publication(EndpointRegistry::new(shards).activate(config, &[None]).unwrap());
        let (window, sends_at_once) = (1 << (10 + rng.below(6)), rng.below(2) == 0);
        let rates = FaultRates {
            window,
            buffers: 256,
            cut_reads: 10,
            cut_sends: 10,
            late_reads: 10,
            sends_at_once,
        };
        let node = Node::new(shards as u16, 2, Settings::default(), rates, seed, Some(served));
        node.response_cache().set_limit(if has_removals && rng.below(2) == 0 {
            90_000
        } else {
            1 << 24
        });
        let (model, clients, backends, purges) = Default::default();
        Self { node, rng, model, clients, backends, purges, step: 0, has_faults, has_removals }
    }

    /// Runs one step of a randomly chosen part of the simulation.
    fn act(&mut self) {
        self.step += 1;
        let (net, pick) = (self.node.net.clone(), self.rng.below(1 << 20));
        match self.rng.below(1_000) {
            0..400 if self.node.is_runnable(pick % self.node.len()) => {
                _ = self.node.step(pick % self.node.len())
            }
            400..700 => {
                let moving: Vec<_> = net.borrow().moving().collect();
                if let Some((link, direction)) = moving.get(pick % moving.len().max(1)) {
                    net.borrow_mut().deliver(*link, *direction, 1 + self.rng.below(30_000));
                }
            }
            700..800 => self.act_as_backend(pick),
            800..996 => self.act_as_client(pick % CLIENTS),
            996 if self.has_removals => {
                let url = pick % URLS.len();
                self.purges.push((
                    self.node.start_purge(Purge::url(&format!("a/{url}")).unwrap()),
                    url,
                    self.step,
                ));
            }
            997 if pick % CLIENTS < self.clients.len() => {
                net.borrow_mut().reset(self.clients.swap_remove(pick % CLIENTS).link, true)
            }
            998 => {
                self.settle();
                net.borrow_mut().advance(Nanos(300 * Nanos::MILLISECOND.0));
            }
            _ => {}
        }
        let finished =
            self.purges.extract_if(.., |(order, ..)| order.result(self.node.len()).is_some());
        self.model.removals.extend(finished.map(|(_, url, began)| Removal {
            url,
            began,
            confirmed: self.step,
        }));
    }

    fn act_as_backend(&mut self, pick: usize) {
        let net = &mut *self.node.net.borrow_mut();
        if let Some((link, _)) = net.next_connect() {
            net.answer_connect(link, true);
            self.backends.push(Peer::new(link));
        }
        let n = pick % self.backends.len().max(1);
        if self.backends.get_mut(n).is_some_and(|it| {
            !it.serve(net, &mut self.rng, &mut self.model, self.step, self.has_faults)
        }) {
            self.backends.swap_remove(n);
        }
        assert!(
            self.has_faults || self.has_removals || self.model.open_fetches(0) <= 1,
            "misses are not collapsed"
        );
    }

    fn act_as_client(&mut self, n: usize) {
        let net = &mut *self.node.net.borrow_mut();
        let Some(client) = self.clients.get_mut(n) else {
            return self.clients.extend(net.connect_to(HTTP).map(Peer::new));
        };
        if !client.read_response(
            net,
            1 + self.rng.below(30_000),
            &mut self.model,
            self.step,
            self.has_faults,
        ) {
            net.finish(self.clients.swap_remove(n).link);
        } else if client.open.is_none() && self.model.requests.len() < REQUESTS {
            let (url, user) =
                (self.rng.below(URLS.len()).min(self.rng.below(URLS.len())), self.rng.below(3));
            let (id, is_post) =
                (self.model.requests.len(), self.has_removals && self.rng.below(15) == 0);
            let method = if is_post { "POST" } else { "GET" };
            let text = format!(
                "{method} /{url} HTTP/1.1\r\nHost: a\r\nX-User: {user}\r\nX-Request: {id}\r\n\r\n"
            );
            assert_eq!(net.write(client.link, text.as_bytes()), text.len());
            self.model.requests.push(Request {
                url,
                user,
                is_post,
                step: self.step,
                time: net.now().mono,
            });
            client.open = Some(id);
        }
    }

    /// Runs the shards and the network until both are idle.
    fn settle(&mut self) {
        loop {
            let moving: Vec<_> = self.node.net.borrow().moving().collect();
            moving.iter().for_each(|(link, way)| {
                self.node.net.borrow_mut().deliver(*link, *way, usize::MAX)
            });
            match (0..self.node.len())
                .map(|n| (n + self.rng.below(4)) % self.node.len())
                .chain(0..self.node.len())
                .find(|n| self.node.is_runnable(*n))
            {
                Some(shard) => _ = self.node.step(shard),
                None if moving.is_empty() => return,
                None => {}
            }
        }
    }
}

/// Runs the simulation for one seed, and returns the number of responses that were served from the
/// cache after another client had fetched them.
fn run(seed: u64, _: &mut Trace) -> Result<u64, String> {
    let mut world = World::new(seed);
    while world.model.requests.len() < REQUESTS || world.clients.iter().any(|it| it.open.is_some())
    {
        world.act();
        assert!(world.step < MAX_STEPS, "a request gets no response");
    }
    assert!(
        world.node.causes().all(|(cause, _)| !cause.contains("timeout") && cause != "stalled"),
        "a request has hung"
    );
    for peer in world.clients.iter().chain(&world.backends) {
        world.node.net.borrow_mut().reset(peer.link, true);
    }
    world.node.start_purge(Purge::prefix("a/").unwrap());
    world.settle();
    let usage = world.node.response_cache().usage();
    match (usage.entries, usage.used_bytes) {
        (0, 0) => Ok(world.model.shared),
        _ => Err(format!("memory is left after a purge of everything: {usage:?}")),
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn cache_seeds() {
    let seeds = seeds::wanted(0..60);
    let shared: u64 =
        seeds.clone().map(|seed| seeds::check(seed, "proxied::cache::cache_seeds", run)).sum();
    assert!(
        support::tier::is_sampled() || shared > 20 * seeds.count() as u64,
        "only {shared} responses were shared"
    );
}
