//! Quotas that both sides of a partition use. Each test ends by using up the quota, which shows both
//! lost and doubled usage.

use super::*;
use crate::Algorithm::{FixedWindow, SlidingLog, SlidingWindow, TokenBucket};

const QUOTA: u32 = 200;

fn monthly(algorithm: Algorithm, scope: Scope, quota: u32) -> LimitRule {
    LimitRule {
        algorithm,
        period: Nanos(30 * 86_400_000 * MS),
        ..token_bucket(scope, quota, quota)
    }
}

/// Runs `test` with three nodes for each algorithm and consistency, and for varying homes.
fn for_all_quotas(test: impl Fn(&mut World, LimitRule) -> u32) {
    let algorithms = [TokenBucket, FixedWindow, SlidingWindow, SlidingLog];
    let mut failures = Vec::new();
    for seed in 0..8 {
        let rule = monthly(algorithms[seed / 2], [Scope::Strict, Scope::Eventual][seed % 2], QUOTA);
        let mut world = World::new(seed as u64, 3, [1, 20, 5][seed % 3], rule.clone());
        world.bucket = format!("api:{seed}").into();
        (world.is_spread, world.stall_percent) = (true, 20);
        world.run(600, &[]);
        let expected = test(&mut world, rule.clone());
        let last = world.rng.below(3);
        world.spend(last, 2 * u64::from(QUOTA));
        if world.total() != u64::from(expected) {
            failures.push(format!("{:?}, {:?}: {}", rule.algorithm, rule.scope, world.total()));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

impl World {
    /// Sends a number of requests to one node, and waits for their outcomes and reports.
    fn spend(&mut self, node: usize, requests: u64) {
        let mut load = [0; 3];
        load[node] = 1_000;
        self.run(requests, &load);
        self.run(100, &[]);
    }

    fn operate(&mut self, node: usize, operation: Operation) {
        self.nodes[node].limiters[0].submit(&self.bucket, operation, Waiter::Nobody);
        self.run(100, &[]);
    }

    /// Waits for the next save, and then moves the nodes to these sides of a partition.
    fn split(&mut self, sides: [usize; 3]) {
        self.run(1_050, &[]);
        self.nodes.iter_mut().zip(sides).for_each(|(node, side)| node.side = side);
        self.run(600, &[]);
    }

    fn heal(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.side = 0);
        self.run(800, &[]);
    }

    fn restart(&mut self, index: usize) {
        let side = self.replace(index).side;
        (self.nodes[index].side, self.nodes[index].is_running) = (side, true);
        self.run(2_200, &[]); // until it gives up on the members that it cannot reach
    }

    /// Delivers all copies and reports again, in random order.
    fn repeat_messages(&mut self) {
        let mut delivered = self.delivered.take().unwrap();
        while !delivered.is_empty() {
            let (from, to, frame) = delivered.swap_remove(self.rng.below(delivered.len()));
            self.network.push_back((self.time_ms, from, to, frame));
        }
        self.run(200, &[]);
    }
}

#[test]
#[ignore = "ci: slow"]
fn usage_of_all_sides_is_summed_once_whatever_is_repeated() {
    for_all_quotas(|world, _| {
        world.delivered = Some(Vec::new());
        world.spend(1, 25);
        world.split([0, 1, 2]);
        [40, 30, 20].into_iter().enumerate().for_each(|(node, count)| world.spend(node, count));
        world.split([0, 0, 2]);
        world.spend(0, 10);
        world.heal();
        world.repeat_messages();
        QUOTA
    });
}

#[test]
#[ignore = "ci: slow"]
fn usage_is_summed_under_load_and_across_a_restart() {
    for_all_quotas(|world, _| {
        world.spend(0, 20);
        world.split([1, 0, 0]);
        world.spend(0, 30);
        world.restart(0);
        world.nodes.iter_mut().for_each(|node| node.side = 0);
        world.run(1_000, &[30; 3]);
        world.run(1_200, &[]);
        QUOTA
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_reset_forgives_only_the_usage_that_its_side_knows() {
    for_all_quotas(|world, _| {
        world.delivered = Some(Vec::new());
        world.spend(0, 50);
        world.split([1, 0, 0]);
        world.spend(0, 30);
        world.operate(1, Operation::Reset);
        world.spend(2, 20);
        world.heal();
        world.repeat_messages();
        QUOTA + 50
    });
}

#[test]
#[ignore = "ci: slow"]
fn edits_of_the_policy_keep_the_sum() {
    for_all_quotas(|world, rule| {
        world.spend(2, 20);
        world.split([1, 0, 0]);
        world.spend(0, 40);
        world.spend(1, 30);
        let scope = if rule.scope == Scope::Strict { Scope::Eventual } else { Scope::Strict };
        world.edit(monthly(rule.algorithm, scope, QUOTA + 100), &[]);
        world.heal();
        QUOTA + 100
    });
}

#[test]
#[ignore = "ci: slow"]
fn the_larger_count_stays_until_the_last_node_is_upgraded() {
    for_all_quotas(|world, _| {
        let partition = |world: &mut World| {
            world.split([1, 0, 0]);
            world.spend(0, 40);
            world.spend(1, 30);
            world.heal();
        };
        world.nodes[2].is_old = true;
        world.run(200, &[]);
        partition(world);
        world.nodes[2].is_old = false;
        partition(world);
        QUOTA + 30
    });
}

#[test]
fn tokens_that_refill_before_their_report_still_count() {
    let rule = LimitRule { period: Nanos(60_000 * MS), ..token_bucket(Scope::Eventual, 6_000, 20) };
    let mut world = World::new(1, 3, 1, rule);
    world.run(4_600, &[60; 3]);
    assert!((400..=560).contains(&world.total()), "{}", world.total());
}
