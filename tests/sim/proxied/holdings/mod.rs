//! Seeded runs of random sets of features with several users, slow servers, reloads and aborts.
//!
//! Each client gets only what it may see, no denied request reaches a backend, an admitted one is
//! charged and sent once, also if it is routed again, and no permit, claim or concurrency slot stays
//! held. Timeouts are too long to end a stall.

mod buckets;
mod features;
mod model;

use dataplane::publish::{Publisher, publication};
use driver::sim::{FaultRates, Read, Rng};
use proxy::{ActiveConfig, EndpointRegistry};
use shards::settings::Settings;
use shards::time::Nanos;
use support::http::header;

use crate::node::{HTTP, Node};
use crate::seeds;
use crate::trace::Trace;
use features::{Features, LOGIN_PORT, SERVICE_PORTS};
use model::{Model, PATHS, Request, USERS, Way, ways};

const CLIENTS: usize = 14;
const REQUESTS: usize = 120;
const MAX_RELOADS: u64 = 25;
/// Steps without a response after which a run counts as stalled.
const MAX_IDLE_STEPS: u64 = 20_000;

/// One end of a connection. Clients read only the head of a response.
struct Peer {
    link: usize,
    input: Vec<u8>,
    /// The request's ID for a client, and the port for a server.
    tag: usize,
}

struct World {
    node: Node,
    rng: Rng,
    features: Features,
    endpoints: EndpointRegistry,
    served: Publisher<ActiveConfig>,
    generation: u64,
    model: Model,
    /// The clients that wait for a response. Each sends one request.
    clients: Vec<Peer>,
    servers: Vec<Peer>,
    idle_steps: u64,
}

fn activate(
    endpoints: &mut EndpointRegistry,
    features: &Features,
    generation: u64,
) -> ActiveConfig {
    let yaml = features.documents();
    let loaded = documents::load_text("site", &yaml, generation).unwrap_or_else(|errors| {
        panic!("{:?}\n{yaml}", errors.iter().map(ToString::to_string).collect::<Vec<_>>())
    });
    endpoints.activate(loaded.config, &[None]).expect("a valid configuration")
}

impl Peer {
    /// Reads, and returns whether the connection is open, and the head that has arrived.
    fn read(&mut self, node: &Node) -> (bool, Option<String>) {
        let state = node.net.borrow_mut().read(self.link, usize::MAX, &mut self.input);
        let end = self.input.windows(4).position(|it| it == b"\r\n\r\n");
        (state == Read::Open, end.map(|end| String::from_utf8_lossy(&self.input[..end + 4]).into()))
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x686f_6c64);
        let (shards, features) = (1 + rng.below(4), Features::draw(&mut rng));
        let mut endpoints = EndpointRegistry::new(shards);
        let served = publication(activate(&mut endpoints, &features, 1));
        let rates = FaultRates {
            window: 1 << 14,
            buffers: 256,
            cut_reads: 10,
            cut_sends: 10,
            late_reads: 10,
            sends_at_once: rng.below(2) == 0,
        };
        let node =
            Node::new(shards as u16, 2, Settings::default(), rates, seed, Some(served.clone()));
        let (model, clients, servers) = Default::default();
        Self {
            node,
            rng,
            features,
            endpoints,
            served,
            generation: 1,
            model,
            clients,
            servers,
            idle_steps: 0,
        }
    }

    fn send(&mut self, request: Request) {
        let net = &mut *self.node.net.borrow_mut();
        let (link, (tag, text)) =
            (net.connect_to(HTTP).expect("a listener"), self.model.add(request));
        assert_eq!(net.write(link, text.as_bytes()), text.len());
        self.clients.push(Peer { link, input: Vec::new(), tag });
    }

    /// Runs one step of a random shard, connection or peer. `may_respond` says whether a server of
    /// this port may.
    fn step(&mut self, may_respond: impl Fn(usize) -> bool) {
        self.idle_steps += 1;
        assert!(self.idle_steps < MAX_IDLE_STEPS, "the requests have stalled: {:?}", self.features);
        let (net, pick) = (self.node.net.clone(), self.rng.below(1 << 20));
        match self.rng.below(100) {
            0..45 if self.node.is_runnable(pick % self.node.len()) => {
                _ = self.node.step(pick % self.node.len())
            }
            45..50 => {
                let buckets = &mut self.model.buckets;
                self.node
                    .decide_limits(pick % self.node.len(), |name, it| buckets.decide(name, it));
            }
            50..75 => {
                let moving: Vec<_> = net.borrow().moving().collect();
                if let Some((link, direction)) = moving.get(pick % moving.len().max(1)) {
                    net.borrow_mut().deliver(*link, *direction, usize::MAX);
                }
            }
            75..85 => self.step_server(pick, may_respond),
            85..98 if !self.clients.is_empty() => self.step_client(pick % self.clients.len()),
            98.. => net.borrow_mut().advance(Nanos::MILLISECOND),
            _ => {}
        }
    }

    fn step_server(&mut self, pick: usize, may_respond: impl Fn(usize) -> bool) {
        while let Some((link, to)) = { self.node.net.borrow_mut().next_connect() } {
            self.node.net.borrow_mut().answer_connect(link, true);
            self.servers.push(Peer { link, input: Vec::new(), tag: to.port().into() });
        }
        let n = pick % self.servers.len().max(1);
        let Some(server) = self.servers.get_mut(n) else { return };
        let response = match server.read(&self.node) {
            (false, _) => {
                return self.node.net.borrow_mut().finish(self.servers.swap_remove(n).link);
            }
            (_, Some(head)) if server.tag == usize::from(LOGIN_PORT) => {
                Model::login_response(&head)
            }
            (_, Some(head)) if may_respond(server.tag) => {
                let length: usize =
                    header(&head, "content-length").map_or(0, |it| it.parse().expect("a length"));
                let body = &server.input[head.len()..];
                if body.len() < length {
                    return;
                }
                self.model.backend_response((&head, body), &self.features, self.rng.below(12) == 0)
            }
            _ => return,
        };
        server.input.clear();
        self.node.net.borrow_mut().write(server.link, response.as_bytes());
    }

    fn step_client(&mut self, n: usize) {
        match self.clients[n].read(&self.node) {
            (_, Some(head)) => {
                let client = self.clients.swap_remove(n);
                self.model.check(client.tag, &head, &self.features);
                self.node.net.borrow_mut().reset(client.link, true);
                self.idle_steps = 0;
            }
            (is_open, None) => assert!(is_open, "a client has lost its connection"),
        }
    }

    fn reload(&mut self) {
        let features = self.features.changed(&mut self.rng);
        let mut next = Some(activate(&mut self.endpoints, &features, self.generation + 1));
        self.generation += 1;
        // A shard that has not run for a while still holds the earlier configurations.
        if self.served.update(|_| next.take().ok_or(())).is_ok() {
            self.features = features;
        }
    }

    fn run_load(&mut self) {
        while self.model.requests.len() < REQUESTS {
            match self.rng.below(1_000) {
                0..60 if self.clients.len() < CLIENTS => {
                    let request = Request::draw(&mut self.rng, &self.features);
                    self.send(request);
                }
                60..62 if !self.clients.is_empty() => {
                    let client = self.clients.swap_remove(self.rng.below(self.clients.len()));
                    self.node.net.borrow_mut().reset(client.link, true);
                }
                62..64 if self.generation <= MAX_RELOADS => self.reload(),
                _ => self.step(|_| true),
            }
        }
        self.finish_requests();
    }

    fn finish_requests(&mut self) {
        while !self.clients.is_empty() {
            self.step(|_| true);
        }
    }

    /// Checks that no claim is left, for which a request would wait, and that each Service has
    /// exactly its permits.
    fn check_nothing_is_held(&mut self) {
        for (path, user) in PATHS.iter().flat_map(|path| (0..USERS).map(move |user| (path, user))) {
            for way in ways(&self.features) {
                self.send(Request::new(path, user, way));
            }
            self.finish_requests();
        }
        let ports = &SERVICE_PORTS[..self.features.services];
        let waiting = |world: &Self, port: &u16| {
            world
                .servers
                .iter()
                .filter(|it| it.tag == usize::from(*port) && !it.input.is_empty())
                .count()
        };
        while ports.iter().any(|port| waiting(self, port) < self.features.permits) {
            if self.idle_steps.is_multiple_of(200) {
                self.send(Request::new(&format!("/{}", self.model.requests.len()), 0, Way::Direct));
            }
            self.step(|_| false);
        }
        self.send(Request::new("/surplus", 0, Way::Direct));
        (0..1_000).for_each(|_| self.step(|_| false));
        assert!(
            ports.iter().all(|port| waiting(self, port) == self.features.permits),
            "too many permits"
        );
        self.finish_requests();
        (0..2_000).for_each(|_| self.step(|_| true));
        self.model.check_accounts(&self.features);
    }
}

/// Runs a seed, and returns the number of responses that were shared.
fn run(seed: u64, _: &mut Trace) -> Result<u64, String> {
    let mut world = World::new(seed);
    world.run_load();
    world.check_nothing_is_held();
    Ok(world.model.shared)
}

#[test]
#[ignore = "sampled: seeds"]
fn holdings_seeds() {
    let seeds = seeds::wanted(0..40);
    let shared: u64 = seeds
        .clone()
        .map(|seed| seeds::check(seed, "proxied::holdings::holdings_seeds", run))
        .sum();
    assert!(seeds.count() < 40 || shared > 400, "only {shared} responses were shared");
}
