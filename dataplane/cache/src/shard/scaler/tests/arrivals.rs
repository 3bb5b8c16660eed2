//! Tests the scaler against commands that arrive at their own pace, and queue while the node is busy.

use super::*;

/// CPU seconds of an ordinary command on one shard.
const FAST: f64 = 1e-5;
const SLOW: f64 = 1e-2;
/// The factor by which messages between shards raise the cost of a command.
const HOP_FACTOR: f64 = 1.2;

/// A node with a queue of commands.
struct QueueingNode {
    scaler: Scaler,
    now: Nanos,
    /// CPU seconds of a command on one shard.
    cost: f64,
    queued: f64,
    changes: usize,
}

impl QueueingNode {
    fn new(shards: u16) -> Self {
        let scaler = Node::new(shards, shards).scaler;
        Self { scaler, now: Nanos(0), cost: FAST, queued: 0.0, changes: 0 }
    }

    fn key_shards(&self) -> u16 {
        self.scaler.level().key_shards
    }

    /// Offers the work of `cores` for `seconds`. Returns the longest wait in the queue, in seconds.
    fn offer(&mut self, cores: f64, seconds: u64) -> f64 {
        let end = self.now.after(Nanos(seconds * Nanos::SECOND.0));
        let mut longest_wait: f64 = 0.0;

        while self.now < end {
            longest_wait = longest_wait.max(self.run_window(cores / self.cost));
        }

        longest_wait
    }

    /// Serves one window of `arrival_rate` commands a second. Returns the wait at its end.
    fn run_window(&mut self, arrival_rate: f64) -> f64 {
        let level = self.scaler.level();
        let shards = f64::from(level.key_shards);
        let cost = if level.connection_shards > 1 { HOP_FACTOR * self.cost } else { self.cost };
        let capacity = shards / cost;

        let window = self.scaler.window();
        let seconds = window.0 as f64 / 1e9;
        self.queued += arrival_rate * seconds;
        let served = self.queued.min(capacity * seconds);
        self.queued -= served;

        let rate = served / seconds;
        let load = Load { rate, busiest: rate / capacity, total: rate * cost, ..Load::default() };
        self.now = self.now.after(window);
        self.scaler.observe(load, self.now);
        self.changes += usize::from(self.scaler.level() != level);

        self.queued / capacity
    }
}

#[test]
fn a_burst_finds_the_keys_spread_after_a_saturated_shard() {
    for shards in [2, 16, 64] {
        let mut node = QueueingNode::new(shards);

        node.offer(0.92, 35);
        assert_eq!(node.key_shards(), 2, "{shards} shards");

        assert_eq!(node.offer(1.4, 6), 0.0, "{shards} shards");
        assert_eq!(node.changes, 1, "{shards} shards");
    }
}

#[test]
fn only_the_first_of_several_bursts_queues() {
    let mut node = QueueingNode::new(2);
    node.offer(0.3, 10);

    let first_wait = node.offer(1.4, 5);
    assert!(first_wait > 0.0 && first_wait < 0.5, "{first_wait} s");

    for _ in 0..10 {
        node.offer(0.1, 50);
        assert_eq!(node.offer(1.4, 5), 0.0);
    }
    assert_eq!(node.changes, 1);
}

#[test]
fn a_steady_load_keeps_its_level() {
    for cores in [0.9, 1.5, 3.0, 10.0] {
        let mut node = QueueingNode::new(16);
        node.offer(cores, 120);

        let changes = node.changes;
        assert_eq!(node.offer(cores, 600), 0.0, "{cores} cores");
        assert_eq!(node.changes, changes, "{cores} cores");
    }
}

#[test]
fn the_keys_return_to_one_shard_after_a_quiet_minute() {
    let mut node = QueueingNode::new(16);
    node.offer(5.0, 30);
    let key_shards = node.key_shards();
    assert!(key_shards >= 8);

    node.offer(0.1, 59);
    assert_eq!(node.key_shards(), key_shards);

    node.offer(0.1, 2);
    assert_eq!(node.key_shards(), 1);
}

#[test]
fn a_burst_of_slow_commands_does_not_leave_the_keys_spread() {
    let mut node = QueueingNode::new(2);
    node.cost = SLOW;
    node.offer(1.4, 20);
    assert_eq!(node.key_shards(), 2);

    // Far more commands than in the burst, which need little CPU time.
    node.cost = FAST;
    node.offer(0.2, 61);
    assert_eq!(node.key_shards(), 1);
}
