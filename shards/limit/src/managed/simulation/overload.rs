//! Eventual limits with a short period under lasting overload.

use super::*;
use crate::Algorithm::{FixedWindow, SlidingLog, SlidingWindow, TokenBucket};

const RATE: u32 = 40;

fn eventual(algorithm: Algorithm) -> LimitRule {
    let burst = if algorithm == TokenBucket { 2 * RATE } else { RATE };
    LimitRule { algorithm, ..token_bucket(Scope::Eventual, RATE, burst) }
}

impl World {
    /// Runs for `seconds`, and returns what each node admits, in percent of the limit's rate.
    fn shares(&mut self, seconds: u64, load: &[usize]) -> Vec<u64> {
        self.nodes.iter_mut().for_each(|node| node.admitted = 0);
        self.run(seconds * 1_000, load);
        self.nodes.iter().map(|node| 100 * node.admitted / (seconds * u64::from(RATE))).collect()
    }
}

#[test]
#[ignore = "all: slow"]
fn every_node_gets_a_share_after_a_restart_or_a_cut() {
    const LOAD: [usize; 3] = [60, 60, 120];
    let mut failures = Vec::new();
    for algorithm in [TokenBucket, FixedWindow, SlidingWindow, SlidingLog] {
        for (seed, delay_ms, restarts) in [(0, 1, true), (1, 40, true), (2, 1, false)] {
            let mut world = World::new(seed, 3, delay_ms, eventual(algorithm));
            world.run(1_530, &LOAD);
            world.nodes[2].side = 1;
            world.run(1_210, &LOAD);
            world.nodes[2].side = 0;
            if restarts {
                world.nodes[2] = world.boot();
            }
            world.run(3_000, &LOAD);
            let shares = world.shares(8, &LOAD);
            if shares.iter().any(|share| *share < 10) || shares.iter().sum::<u64>() < 80 {
                failures.push(format!("{algorithm:?}, seed {seed}: {shares:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "ci: slow"]
fn a_flood_from_distant_nodes_gets_the_rate() {
    let mut failures = Vec::new();
    for algorithm in [TokenBucket, FixedWindow, SlidingWindow, SlidingLog] {
        let mut world = World::new(3, 3, 40, eventual(algorithm));
        world.run(2_000, &[400; 3]);
        let shares = world.shares(15, &[400; 3]);
        if !(85..=115).contains(&shares.iter().sum::<u64>()) {
            failures.push(format!("{algorithm:?}: {shares:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn nodes_keep_no_debt_beside_an_earlier_release() {
    let mut world = World::new(4, 3, 40, eventual(FixedWindow));
    world.nodes[0].is_old = true;
    world.run(2_000, &[400; 3]);
    for _ in 0..3 {
        let shares = world.shares(1, &[400; 3]);
        assert!(shares.iter().all(|share| *share >= 10), "{shares:?}");
    }
}
