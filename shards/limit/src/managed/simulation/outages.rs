//! Sidecars lose their nodes, count alone, and report their usage when the nodes return.

use std::sync::Arc;

use base::rng::Rng;
use base::time::{Nanos, Now};

use super::{BUCKET, MS, token_bucket};
use crate::managed::test_node::TestNode;
use crate::managed::{Message, Operation, Outcome, Peer};
use crate::{Algorithm, LimitRule, Policies, Scope, Verdict};

const STEP_MS: u64 = 100;
const PERIOD_MS: u64 = 60_000;
const RATE: u32 = 120;
const BURST: u32 = 20;
const ALGORITHMS: [Algorithm; 4] = [
    Algorithm::TokenBucket,
    Algorithm::FixedWindow,
    Algorithm::SlidingWindow,
    Algorithm::SlidingLog,
];

struct Sidecar {
    process: TestNode<()>,
    unreported: u32,
    is_alone: bool,
}

/// Two nodes, and sidecars that each call one of them.
struct Mesh {
    rng: Rng,
    policies: Arc<Policies>,
    nodes: [TestNode<()>; 2],
    sidecars: Vec<Sidecar>,
    time_ms: u64,
    /// The times of the admitted requests.
    admitted: Vec<u64>,
}

impl Mesh {
    fn new(seed: u64, algorithm: Algorithm, scope: Scope, sidecars: usize) -> Self {
        let burst = if algorithm == Algorithm::TokenBucket { BURST } else { RATE };
        let period = Nanos(PERIOD_MS * MS);
        let rule = LimitRule { algorithm, period, ..token_bucket(scope, RATE, burst) };

        let mut mesh = Self {
            rng: Rng::new(seed),
            policies: Arc::new(Policies::default().with_rules(vec![rule])),
            nodes: [1, 2].map(|process| TestNode::new(1, 16, process)),
            sidecars: Vec::new(),
            time_ms: 0,
            admitted: Vec::new(),
        };
        mesh.restart_nodes();

        for _ in 0..sidecars {
            let mut process = mesh.boot();
            process.router.delegate();
            process.settle(mesh.now());
            mesh.sidecars.push(Sidecar { process, unreported: 0, is_alone: false });
        }
        mesh
    }

    fn now(&self) -> Now {
        Now { mono: Nanos(self.time_ms * MS), wall_us: self.time_ms * 1_000 }
    }

    fn boot(&mut self) -> TestNode<()> {
        let mut process = TestNode::new(1, 16, self.rng.draw() >> 12);
        process.set_policies(&self.policies, self.now().mono);
        process
    }

    /// Replaces the nodes by ones without buckets, and lets them find each other.
    fn restart_nodes(&mut self) {
        self.nodes = [1, 2].map(|me| {
            let mut node = self.boot();
            node.me = me;
            node.members = vec![1, 2];
            node
        });
        self.run(3_000, 0);
    }

    fn exchange(&mut self) {
        let now = self.now();
        let [first, second] = &mut self.nodes;

        while !(first.sent.is_empty() && second.sent.is_empty()) {
            first.deliver(second, now);
            second.deliver(first, now);
        }
    }

    fn ask_node(&mut self, sidecar: usize, operation: Operation) -> Outcome {
        let now = self.now();
        self.nodes[sidecar % 2].submit((), BUCKET, operation, now);
        self.exchange();

        self.nodes[sidecar % 2].take_outcomes().pop().expect("an outcome").1
    }

    fn request(&mut self, index: usize) -> Verdict {
        let now = self.now();
        self.sidecars[index].process.submit((), BUCKET, Operation::Take { cost: 1, lease: 0 }, now);

        while let Some((_, frame)) = self.sidecars[index].process.sent.pop() {
            match Message::decode(&frame[4..]) {
                Some(Message::Request(0, _, Operation::Charge(tokens))) => {
                    self.sidecars[index].unreported += tokens;
                }
                Some(Message::Request(id, _, operation)) => {
                    let outcome =
                        (!self.sidecars[index].is_alone).then(|| self.ask_node(index, operation));
                    let response = Message::Response(id, outcome);
                    self.sidecars[index].process.receive(Peer::Delegate, response, now);
                }
                other => panic!("a sidecar has sent {other:?}"),
            }
        }
        self.sidecars[index].process.take_outcomes().pop().expect("an outcome").1.verdict
    }

    /// Sends `percent` of the rate evenly, each request to a random sidecar. Returns the refusals.
    fn run(&mut self, duration_ms: u64, percent: u64) -> usize {
        let due = |time_ms: u64| time_ms * u64::from(RATE) * percent / (100 * PERIOD_MS);
        let mut refusals = 0;

        for _ in 0..duration_ms / STEP_MS {
            self.time_ms += STEP_MS;
            let now = self.now();
            self.nodes.iter_mut().for_each(|node| node.settle(now));
            self.exchange();

            for _ in due(self.time_ms - STEP_MS)..due(self.time_ms) {
                let sidecar = self.rng.below(self.sidecars.len());
                match self.request(sidecar) {
                    Verdict::Admit => self.admitted.push(self.time_ms),
                    _ => refusals += 1,
                }
            }
        }
        refusals
    }

    fn cut(&mut self) {
        self.sidecars.iter_mut().for_each(|sidecar| sidecar.is_alone = true);
    }

    /// Lets a sidecar report, through the encoding of a call, and use its node again.
    fn restore(&mut self, index: usize) {
        let now = self.now();
        let sidecar = &mut self.sidecars[index];
        let tokens = std::mem::take(&mut sidecar.unreported);
        let charges = sidecar.process.shards[0].unexpired_usage(BUCKET, tokens, now);
        sidecar.is_alone = false;

        for charge in charges.expect("a known limit") {
            let mut frame = Vec::new();
            Message::Request(1, BUCKET, charge).encode(&mut frame);
            assert_eq!(Message::decode(&frame[4..]), Some(Message::Request(1, BUCKET, charge)));

            self.ask_node(index, charge);
        }
    }

    /// The largest number of admitted requests in any interval of `length_ms`.
    fn max_admitted(&self, length_ms: u64) -> usize {
        let within = |(index, start): (usize, &u64)| {
            self.admitted[index..].partition_point(|time| *time < start + length_ms)
        };
        self.admitted.iter().enumerate().map(within).max().unwrap_or(0)
    }
}

#[test]
#[ignore = "ci: slow"]
fn traffic_below_a_limit_is_never_refused_after_an_outage() {
    for seed in 0..96 {
        let mut rng = Rng::new(seed);
        let algorithm = ALGORITHMS[seed as usize % 4];
        let scope = *rng.pick(&[Scope::Strict, Scope::Eventual]);
        let sidecars = *rng.pick(&[1, 4]);
        let percent = *rng.pick(&[30, 70, 85]);
        let outage_ms = *rng.pick(&[2_000, 20_000, 55_000, 70_000, 200_000]);
        let case = format!(
            "seed {seed}: {algorithm:?}, {scope:?}, {sidecars} at {percent} % for {outage_ms} ms"
        );

        let mut mesh = Mesh::new(seed, algorithm, scope, sidecars);
        assert_eq!(mesh.run(rng.between(0, 130_000) as u64, percent), 0, "before, {case}");

        mesh.cut();
        assert_eq!(mesh.run(outage_ms, percent), 0, "during, {case}");
        if rng.chance(30) {
            mesh.restart_nodes();
        }

        let mut refusals = 0;
        for sidecar in 0..sidecars {
            mesh.restore(sidecar);
            refusals += mesh.run(rng.between(0, 2_000) as u64, percent);
        }
        assert_eq!(refusals + mesh.run(2 * PERIOD_MS, percent), 0, "after, {case}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn an_outage_keeps_the_bound_and_the_nodes_learn_the_unexpired_usage() {
    for seed in 0..32 {
        let mut rng = Rng::new(seed);
        let algorithm = ALGORITHMS[seed as usize % 4];
        let sidecars = *rng.pick(&[1, 4]);
        let case = format!("seed {seed}: {algorithm:?}, {sidecars} sidecars");

        let mut mesh = Mesh::new(seed, algorithm, Scope::Strict, sidecars);
        mesh.run(rng.between(0, 90_000) as u64, *rng.pick(&[50, 400]));
        mesh.cut();
        mesh.run(rng.between(20_000, 150_000) as u64, 400);

        // What a sidecar has left is what a node may still grant.
        let now = mesh.now();
        let alone = &mut mesh.sidecars[0].process;
        alone.submit((), BUCKET, Operation::READ, now);
        let (_, read) = alone.sent.pop().expect("a request");
        let Some(Message::Request(id, ..)) = Message::decode(&read[4..]) else {
            panic!("{read:?}")
        };
        alone.receive(Peer::Delegate, Message::Response(id, None), now);
        let left = alone.take_outcomes()[0].1.remaining;

        (0..sidecars).for_each(|sidecar| mesh.restore(sidecar));
        let remaining = mesh.ask_node(0, Operation::READ).remaining;
        assert!(remaining <= left + 2, "{case}: {remaining} left at the node, {left} alone");

        // Each instance that is cut off counts separately. A report may age tokens by a sixteenth.
        mesh.run(PERIOD_MS, 400);
        let each = match algorithm {
            Algorithm::TokenBucket => RATE + BURST,
            Algorithm::SlidingLog => RATE,
            _ => 2 * RATE,
        };
        let admitted = mesh.max_admitted(PERIOD_MS - PERIOD_MS / 16);
        assert!(admitted <= sidecars * each as usize, "{case}: {admitted} admitted");
    }
}
