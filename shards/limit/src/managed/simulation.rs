//! Seeded simulation of rate limiting across a cluster, which checks that the admitted requests
//! stay within the documented bounds.
//!
//! Each node has its own clocks and number of shards. Messages are encoded, delayed and delivered in order.

mod outages;
mod overload;
mod partitions;
mod regions;
mod transitions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use base::rng::Rng;
use base::time::{Nanos, Now};

use super::test_node::TestNode;
use super::view::View;
use super::{Barrier, Caller, LEASE_TIME, Message, Operation, Peer, REPORT_INTERVAL, Waiter};
use crate::{Algorithm, LimitRule, Limiter, Policies, Quota, Scope, Verdict};

const MS: u64 = Nanos::MILLISECOND.0;
const BUCKET: &[u8] = b"api:key";

struct Node {
    limiters: Vec<Limiter>,
    process: TestNode<Caller>,
    /// The shard that gets the node's requests, unless they are spread.
    entrance: usize,
    /// The node's clocks at the start of the simulation.
    epoch: Now,
    /// The node's side of a network partition. Nodes reach each other only on the same side.
    side: usize,
    is_running: bool,
    waiting: u64,
    admitted: u64,
    /// Whether this is the old process of an upgrade, which is no longer a cluster member.
    is_guest: bool,
    /// Whether the node acts as a release whose heartbeats have no feature level.
    is_old: bool,
    /// The saved state of each bucket, and the millisecond of its save.
    disk: BTreeMap<Box<[u8]>, (Vec<u8>, u64)>,
}

impl Node {
    fn set_policies(&mut self, policies: &Arc<Policies>, now: Nanos) {
        self.limiters.iter_mut().for_each(|limiter| limiter.set_policies(policies.clone()));
        self.process.set_policies(policies, now);
    }
}

struct World {
    rng: Rng,
    policies: Arc<Policies>,
    bucket: Vec<u8>,
    nodes: Vec<Node>,
    /// Messages in flight: arrival time, sender, receiver and frame. An empty frame closes
    /// the link.
    network: VecDeque<(u64, usize, usize, Vec<u8>)>,
    /// The members that are about to exit.
    leaving: Vec<u64>,
    /// Whether each request goes to a random shard.
    is_spread: bool,
    /// The chance that one shard of a node does not run in a millisecond.
    stall_percent: usize,
    delay_ms: u64,
    time_ms: u64,
    /// Number of requests admitted in each millisecond of the simulation.
    admitted: Vec<u64>,
    decisions: u64,
    messages: u64,
    /// The copies, reports and fetches that have been delivered, if they are to be repeated.
    delivered: Option<Vec<(usize, usize, Vec<u8>)>>,
}

fn token_bucket(scope: Scope, rate: u32, burst: u32) -> LimitRule {
    let (name, quota) = ("api".into(), Quota { rate, burst });
    LimitRule { name, scope, quota, period: Nanos::SECOND, cost: 1, ..LimitRule::default() }
}

impl World {
    fn new(seed: u64, nodes: usize, delay_ms: u64, rule: LimitRule) -> Self {
        let mut world = Self {
            rng: Rng::new(seed),
            policies: Arc::new(Policies::default().with_rules(vec![rule])),
            bucket: BUCKET.into(),
            nodes: Vec::new(),
            network: VecDeque::new(),
            leaving: Vec::new(),
            is_spread: false,
            stall_percent: 0,
            delay_ms,
            time_ms: 0,
            admitted: Vec::new(),
            decisions: 0,
            messages: 0,
            delivered: None,
        };
        world.nodes = (0..nodes).map(|_| world.boot()).collect();
        world
    }

    fn boot(&mut self) -> Node {
        let shards = *self.rng.pick(&[1, 2, 3, 5]);
        let limiter = |_| Limiter::new(16, store::Hasher::new(1), Arc::default());
        let process = TestNode::new(shards, 16 * u32::from(shards), self.rng.draw() >> 2);
        let epoch = Now { mono: Nanos(self.rng.draw() >> 16), wall_us: 1_000_000 };
        let mut node = Node {
            limiters: (0..shards).map(limiter).collect(),
            process,
            entrance: self.rng.below(shards.into()),
            epoch,
            side: 0,
            is_running: true,
            waiting: 0,
            admitted: 0,
            is_guest: false,
            is_old: false,
            disk: BTreeMap::new(),
        };
        node.set_policies(&self.policies, epoch.mono);
        node
    }

    fn now(&self, node: usize) -> Now {
        let Now { mono, wall_us } = self.nodes[node].epoch;
        Now { mono: mono.after(Nanos(self.time_ms * MS)), wall_us: wall_us + self.time_ms * 1_000 }
    }

    /// Runs with `load[n]` requests per second at node `n`.
    fn run(&mut self, duration_ms: u64, load: &[usize]) {
        for _ in 0..duration_ms {
            self.time_ms += 1;
            self.admitted.push(0);
            while self.network.front().is_some_and(|packet| packet.0 <= self.time_ms) {
                let (_, from, to, frame) = self.network.pop_front().unwrap();
                // A guest may have ended.
                if self
                    .nodes
                    .get(to)
                    .is_some_and(|it| it.is_running && it.side == self.nodes[from].side)
                {
                    self.deliver(from, to, frame);
                }
            }
            for index in 0..self.nodes.len() {
                let per_second = load.get(index).copied().unwrap_or(0);
                let requests = (per_second + self.rng.below(1_000)) / 1_000;
                if self.nodes[index].is_running {
                    self.step(index, requests);
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, mut frame: Vec<u8>) {
        let now = self.now(to).mono;
        let Some(&kind) = frame.get(4) else {
            return self.nodes[to].process.router.link_failed(from as u64, now);
        };
        if kind < 2 && (self.nodes[from].is_old || self.nodes[to].is_old) {
            frame.truncate(frame.len() - 8);
            frame[0] -= 8;
        }
        assert!(kind <= 4 || !self.nodes[to].is_old, "unknown: {frame:?}");
        let peer = if self.nodes[from].is_guest { Peer::Guest } else { Peer::Member }(from as u64);
        assert_eq!(self.nodes[to].process.router.receive(peer, &frame, now), Ok(frame.len()));
        if let Some(delivered) = self.delivered.as_mut().filter(|_| kind >= 4) {
            delivered.push((from, to, frame));
        }
    }

    fn step(&mut self, index: usize, requests: usize) {
        let members = (0..).zip(&self.nodes).filter(|(_, node)| !node.is_guest);
        let (now, members) = (self.now(index), Vec::from_iter(members.map(|(id, _)| id)));
        let (node, mut verdicts) = (&mut self.nodes[index], Vec::new());
        let (process, shards) = (&mut node.process, node.limiters.len());
        (process.me, process.members, process.leaving) =
            (index as u64, members, self.leaving.clone());
        process.stalled = self.rng.chance(self.stall_percent).then(|| self.rng.below(shards));
        for _ in 0..requests {
            let shard = if self.is_spread { self.rng.below(shards) } else { node.entrance };
            let limiter = &mut node.limiters[shard];
            if let Some(outcome) = limiter.decide_locally(&self.bucket, 1, now.mono) {
                verdicts.push(outcome.verdict);
            } else {
                node.waiting += 1;
                limiter.submit(&self.bucket, Operation::Take { cost: 1, lease: 0 }, Waiter::Api(0));
            }
        }
        for (limiter, shard) in node.limiters.iter_mut().zip(&mut process.shards) {
            for (name, caller) in limiter.take_unsent().unwrap_or_default().iter() {
                shard.submit(caller, name, caller.operation, now);
            }
        }
        process.settle(now);
        for (limiter, shard) in node.limiters.iter_mut().zip(&mut process.shards) {
            for (name, (caller, outcome)) in shard.output.done.iter() {
                let outcome = limiter.complete(name, caller, outcome, now.mono);
                if caller.waiter != Waiter::Nobody {
                    node.waiting -= 1;
                    verdicts.push(outcome.verdict);
                }
            }
            let saved = shard.output.saved.iter();
            node.disk.extend(saved.map(|it| (it.name.into(), (it.state.into(), self.time_ms))));
            shard.output.done.clear();
            shard.output.saved.clear();
        }
        for (to, frame) in process.sent.drain(..) {
            let (Peer::Member(to) | Peer::Guest(to)) = to else { panic!("a frame for {to:?}") };
            self.messages +=
                u64::from(matches!(Message::decode(&frame[4..]), Some(Message::Request(..))));
            self.network.push_back((self.time_ms + self.delay_ms, index, to as usize, frame));
        }
        self.decisions += verdicts.len() as u64;
        let admitted = verdicts.iter().filter(|verdict| **verdict == Verdict::Admit).count();
        *self.admitted.last_mut().unwrap() += admitted as u64;
        node.admitted += admitted as u64;
    }

    fn total(&self) -> u64 {
        self.admitted.iter().sum()
    }

    /// The largest number of requests admitted beyond `rate` per second, over all time intervals
    /// since `from_ms`.
    fn max_excess(&self, from_ms: usize, rate: u64) -> u64 {
        let excess = self.admitted[from_ms..].iter().scan(0u64, |thousandths, admitted| {
            *thousandths = thousandths.saturating_sub(rate) + admitted * 1_000;
            Some(*thousandths / 1_000)
        });
        excess.max().unwrap_or(0)
    }

    fn strict_excess(&self, rate: u64, burst: u64) -> u64 {
        burst + rate * (LEASE_TIME.0 / MS + 2 * self.delay_ms) / 1_000
    }

    fn assert_all_answered(&mut self) {
        self.run(3_200, &[]);
        assert!(self.nodes.iter().all(|node| !node.is_running || node.waiting == 0));
    }

    /// The node that owns the bucket, to which all other nodes send their requests.
    fn home(&self) -> usize {
        let mut peers = super::peers::Peers::default();
        peers.set_members(0, &Vec::from_iter(0..self.nodes.len() as u64), false, Nanos(0));
        peers.view(&View::default(), &View::default()).home(BUCKET) as usize
    }
}

#[test]
#[ignore = "ci: slow"]
fn ten_overloaded_nodes_get_the_rate_with_few_messages() {
    let mut world = World::new(1, 10, 1, token_bucket(Scope::Strict, 10_000, 10_000));
    world.run(1_000, &[10_000; 10]);
    let (admitted, decisions, messages) = (world.total(), world.decisions, world.messages);
    world.run(3_000, &[10_000; 10]);
    assert!(world.max_excess(0, 10_000) <= world.strict_excess(10_000, 10_000));
    assert!(world.total() - admitted >= 29_400, "{} admitted", world.total() - admitted);
    let (decisions, messages) = (world.decisions - decisions, world.messages - messages);
    assert!(2 * messages * 100 < decisions, "{messages} requests for {decisions} decisions");
}

#[test]
#[ignore = "ci: slow"]
fn uneven_traffic_gets_the_whole_rate_at_any_distance() {
    for scope in [Scope::Strict, Scope::Eventual] {
        for (seed, delay_ms) in [(0, 1), (1, 1), (2, 50), (3, 50)] {
            let mut world = World::new(seed, 5, delay_ms, token_bucket(scope, 1_000, 1_000));
            let mut load = [20; 5];
            load[seed as usize] = 5_000;
            world.run(6_000, &load);
            assert!(world.total() >= 6_600, "{scope:?}, seed {seed}: {}", world.total());
        }
    }
}

#[test]
fn traffic_below_the_rate_is_never_rejected() {
    let mut world = World::new(2, 3, 1, token_bucket(Scope::Strict, 10_000, 10_000));
    world.run(2_000, &[3_000; 3]);
    world.assert_all_answered();
    assert_eq!((world.total(), world.decisions), (18_000, 18_000));
}

#[test]
fn a_spike_after_a_pause_is_not_rejected_for_an_earlier_overload() {
    let mut world = World::new(4, 3, 1, token_bucket(Scope::Strict, 1_000, 1_000));
    world.run(1_000, &[5_000; 3]);
    world.run(2_000, &[]);
    let before = world.total();
    world.run(1, &[100_000; 3]);
    world.assert_all_answered();
    assert_eq!(world.total() - before, 300);
}

#[test]
#[ignore = "all: slow"]
fn bounds_hold_in_every_interval_under_random_load_and_clock_steps() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let scope = if seed % 2 == 0 { Scope::Strict } else { Scope::Eventual };
        let (nodes, delay_ms) = (rng.between(2, 5), *rng.pick(&[1, 5, 50]));
        let (rate, burst) = (rng.between(5, 2_000) as u64, rng.between(1, 1_000) as u64);
        let mut world =
            World::new(seed, nodes, delay_ms, token_bucket(scope, rate as u32, burst as u32));
        world.is_spread = seed % 4 < 2;
        for _ in 0..10 {
            let load: Vec<usize> = (0..nodes).map(|_| *rng.pick(&[0, 30, 300, 4_000])).collect();
            world.nodes[rng.below(nodes)].epoch.wall_us = rng.draw() >> 14;
            world.run(rng.between(20, 500) as u64, &load);
        }
        let mut bound = world.strict_excess(rate, burst);
        if scope == Scope::Eventual {
            bound = nodes as u64 * (bound + rate * (REPORT_INTERVAL.0 / MS) / 1_000);
        }
        let excess = world.max_excess(0, rate);
        assert!(excess <= bound, "seed {seed}: {excess} above the rate, allowed are {bound}");
        let offered_enough = world.decisions > 100;
        assert!(!offered_enough || world.total() > 0, "seed {seed}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn losing_the_home_adds_one_burst_and_fails_no_request() {
    for seed in 0..10 {
        let mut world =
            World::new(seed, 4, [1, 50][seed as usize % 2], token_bucket(Scope::Strict, 500, 200));
        world.is_spread = true;
        world.run(1_000 + seed * 37, &[1_000; 4]);
        let home = world.home();
        world.nodes[home].is_running = false;
        let before = world.total();
        world.run(2_000, &[1_000; 4]);
        assert!(world.total() - before >= 700, "seed {seed}");
        assert!(world.max_excess(0, 500) <= world.strict_excess(500, 200) + 200, "seed {seed}");
        world.assert_all_answered();
    }
}

#[test]
#[ignore = "all: slow"]
fn each_side_of_a_partition_keeps_the_bound_and_healing_restores_it() {
    for seed in 0..10 {
        let mut world = World::new(seed, 5, 1, token_bucket(Scope::Strict, 500, 200));
        world.is_spread = true;
        world.run(500, &[1_000; 5]);
        (0..2).for_each(|n| world.nodes[(seed as usize + n) % 5].side = 1);
        world.run(2_000, &[1_000; 5]);
        let bound = world.strict_excess(500, 200);
        assert!(world.max_excess(0, 2 * 500) <= 2 * bound, "seed {seed}");
        world.nodes.iter_mut().for_each(|node| node.side = 0);
        world.run(3_000, &[1_000; 5]);
        assert!(world.max_excess(3_500, 500) <= bound, "seed {seed}");
        world.assert_all_answered();
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_daily_quota_survives_the_loss_and_return_of_its_home() {
    for scope in [Scope::Strict, Scope::Eventual] {
        let (algorithm, period) = (Algorithm::FixedWindow, Nanos(86_400_000 * MS));
        let rule = LimitRule { algorithm, period, ..token_bucket(scope, 1_000, 1_000) };
        let mut world = World::new(3, 3, 1, rule);
        let home = world.home();
        world.run(4_500, &[30; 3]);
        world.nodes[home].is_running = false;
        world.run(4_000, &[30; 3]);
        world.nodes[home] = world.boot();
        world.run(10_000, &[30; 3]);
        // Each change of home may lose a second of usage.
        assert!((990..=1_180).contains(&world.total()), "{scope:?}: {}", world.total());
    }
}

#[test]
fn a_new_member_that_gets_its_configuration_late_learns_the_usage() {
    let (algorithm, period) = (Algorithm::FixedWindow, Nanos(86_400_000 * MS));
    let rule = LimitRule { algorithm, period, ..token_bucket(Scope::Eventual, 10, 10) };
    let mut world = World::new(5, 2, 1, rule);
    world.run(500, &[1_000]);
    let mut joining = world.boot();
    joining.process = TestNode::new(joining.limiters.len() as u16, 100, 7);
    world.nodes.push(joining);
    world.run(500, &[]);
    let now = world.now(2).mono;
    world.nodes[2].set_policies(&world.policies, now);
    world.run(500, &[]);
    world.run(500, &[0, 0, 1_000]);
    assert_eq!(world.total(), 10);
}
