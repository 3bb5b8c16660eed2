//! Tests of several shards that take a quota's tokens in advance from one store.

use std::sync::Arc;

use base::time::{Nanos, Now};
use store::Hasher;

use super::grants::BUSY_DECISIONS;
use super::store::Store;
use super::{Operation, Waiter};
use crate::{Algorithm, LimitRule, Limiter, Policies, Quota, Verdict};

const DAY: Nanos = Nanos(86_400 * Nanos::SECOND.0);
const SHARDS: usize = 4;
/// A pause between test requests that is short enough for every shard to count as busy and take
/// quota tokens in advance.
const BUSY: Nanos = Nanos(10_000);

struct Node {
    shards: Vec<Limiter>,
    store: Store,
    rule: LimitRule,
    now: Nanos,
    /// Number of operations that have reached the store.
    operations: u32,
}

impl Node {
    fn new(quota: u32) -> Self {
        let limiter = |_| Limiter::new(16, Hasher::new(1), Arc::default());
        let (shards, store) = ((0..SHARDS).map(limiter).collect(), Store::new(1 << 16, 0));
        let mut node = Self { shards, store, rule: LimitRule::default(), now: DAY, operations: 0 };
        node.set_quota(quota);
        node
    }

    fn set_quota(&mut self, rate: u32) {
        self.rule = LimitRule {
            name: "q".into(),
            algorithm: Algorithm::FixedWindow,
            quota: Quota { rate, burst: rate },
            period: DAY,
            cost: 1,
            ..LimitRule::default()
        };
        let policies = Arc::new(Policies::default().with_rules(vec![self.rule.clone()]));
        self.shards.iter_mut().for_each(|shard| shard.set_policies(Arc::clone(&policies)));
    }

    fn time(&self) -> Now {
        Now { mono: self.now, wall_us: self.now.0 / 1_000 }
    }

    /// Applies a shard's queued rate limit operations to the bucket store, and returns the verdict
    /// of the one that a request is waiting for.
    fn serve(&mut self, shard: usize) -> Option<Verdict> {
        let mut verdict = None;
        for (name, caller) in self.shards[shard].take_unsent()?.iter() {
            self.operations += 1;
            let outcome = self.store.apply(&self.rule, name, caller.operation, self.time());
            let outcome = self.shards[shard].complete(name, caller, outcome, self.now);
            verdict = (caller.waiter != Waiter::Nobody).then_some(outcome.verdict).or(verdict);
        }
        verdict
    }

    /// Sends requests to the shards in round-robin order, spread over `keys` buckets. Returns the
    /// number admitted.
    fn offer(&mut self, requests: usize, keys: usize, pause: Nanos) -> usize {
        let is_admitted = |n: &usize| {
            let (shard, name) = (n % SHARDS, format!("q:{}", n / SHARDS % keys));
            self.now = self.now.after(pause);
            self.shards[shard].tick(self.now);
            let local = self.shards[shard].decide_locally(name.as_bytes(), 1, self.now);
            if local.is_none() {
                let take = Operation::Take { cost: 1, lease: 0 };
                self.shards[shard].submit(name.as_bytes(), take, Waiter::Http(0));
            }
            self.serve(shard).or(local.map(|outcome| outcome.verdict)) == Some(Verdict::Admit)
        };
        (0..requests).filter(is_admitted).count()
    }

    /// Runs the shards' timers until none is left.
    fn rest(&mut self) {
        for shard in 0..SHARDS {
            while let Some(due) = self.shards[shard].next_tick() {
                self.now = self.now.max(due);
                self.shards[shard].tick(self.now);
                self.serve(shard);
            }
        }
    }

    fn remaining(&mut self) -> u32 {
        let look = Operation::Take { cost: 0, lease: 0 };
        self.store.apply(&self.rule, b"q:0", look, self.time()).remaining
    }
}

#[test]
#[ignore = "ci: slow"]
fn busy_shards_admit_exactly_the_quota() {
    let mut node = Node::new(200_000);
    assert_eq!(node.offer(210_000, 1, BUSY), 200_000);
    assert!(node.operations < 15_000, "{}", node.operations);
}

#[test]
#[ignore = "ci: slow"]
fn many_buckets_are_decided_by_the_shards() {
    let mut node = Node::new(1_000_000);
    node.offer(40_000, 2_000, BUSY);
    node.operations = 0;
    assert_eq!(node.offer(400_000, 2_000, BUSY), 400_000);
    assert!(node.operations <= 8_000, "{}", node.operations);
}

#[test]
fn many_grants_outlast_a_pause_but_not_the_load() {
    let mut node = Node::new(100_000);
    node.offer(24_000, 2_000, BUSY);
    // Five seconds with 200 requests each.
    node.offer(1_000, 1, Nanos(5 * Nanos::MILLISECOND.0));
    node.operations = 0;
    node.offer(8_000, 2_000, BUSY);
    assert!(node.operations < 100, "{}", node.operations);
    node.rest();
    assert_eq!(node.remaining(), 100_000 - 12 - 1_000 - 4);
}

#[test]
fn a_calm_shard_holds_no_tokens() {
    let mut node = Node::new(1_000_000);
    node.offer(20_000, 1, Nanos(Nanos::SECOND.0 / u64::from(BUSY_DECISIONS)));
    assert_eq!((node.operations, node.remaining()), (20_000, 980_000));
}

#[test]
fn unused_tokens_come_back_when_the_load_ends_or_the_shards_stop() {
    let mut node = Node::new(1_000_000);
    node.offer(20_000, 1, BUSY);
    assert!((975_000..980_000).contains(&node.remaining()));
    node.rest();
    assert_eq!(node.remaining(), 980_000);
    node.offer(20_000, 1, BUSY);
    node.shards.iter_mut().for_each(Limiter::drain);
    node.offer(1_000, 1, BUSY);
    assert_eq!(node.remaining(), 959_000);
}

#[test]
#[ignore = "ci: slow"]
fn grants_end_with_their_quota_and_their_window() {
    let mut node = Node::new(1_000_000);
    node.offer(20_000, 1, BUSY);
    node.set_quota(10_000);
    assert_eq!(node.offer(100, 1, BUSY), 0);

    node.set_quota(1_000_000);
    node.now = Nanos(2 * DAY.0 - 6 * Nanos::SECOND.0 - 1);
    node.offer(60_000, 1, Nanos(10 * BUSY.0));
    node.now = node.now.after(Nanos::MILLISECOND);
    node.offer(20_000, 1, BUSY);
    node.rest();
    assert_eq!(node.remaining(), 980_000);
}
