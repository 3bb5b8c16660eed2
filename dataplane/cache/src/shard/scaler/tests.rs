//! Tests the scaler, which chooses the number of active shards, against modelled workloads.

mod arrivals;

use super::*;

const MINUTE: usize = 240;
const FLOOD: f64 = 1e9;

/// A workload model: the commands per second that a node sustains, given the numbers of shards that
/// own keys and that serve connections.
type Capacity = fn(f64, f64) -> f64;

/// A workload of single-key commands in deep pipelines, which speeds up only when more shards own
/// keys.
const PIPELINES: Capacity = |keys, _| 100.0 * keys;
/// A workload of multi-key commands: socket I/O dominates, and spreading keys over more shards adds
/// round trips.
const MULTI_KEY: Capacity =
    |keys, connections| if keys > 1.0 { 60.0 } else { 100.0 * connections.min(4.0) };
/// A workload in which the clients are the bottleneck, so that more shards do not help.
const NO_GAIN: Capacity = |_, connections| 101.0 - connections;

struct Node {
    scaler: Scaler,
    now: Nanos,
    serial: f64,
    idle: Option<f64>,
    is_frozen: bool,
}

impl Node {
    /// Creates a simulated node with `shards` shards, of which 1 to `max_key_shards` may own keys.
    fn new(max_key_shards: u16, shards: u16) -> Self {
        let min = Level { key_shards: 1, connection_shards: 1 };
        let max = Level { key_shards: max_key_shards, connection_shards: shards };
        let scaler = Scaler::new(Bounds { min, max });
        Self { scaler, now: Nanos(0), serial: 0.0, idle: None, is_frozen: false }
    }

    /// Floods the node for 2 s, in windows of the length that the scaler asks for. Returns the levels.
    fn flood_briefly(&mut self, capacity: Capacity) -> Vec<(u16, u16)> {
        let (mut elapsed, mut levels) = (self.scaler.window(), Vec::new());
        while elapsed.0 <= 2 * Nanos::SECOND.0 {
            levels.extend(self.run(1, FLOOD, capacity));
            elapsed = elapsed.after(self.scaler.window());
        }
        steps(levels)
    }

    /// Simulates `windows` measurement windows at a load of `demand` commands per second. Returns
    /// the numbers of shards that own keys and serve connections after each.
    fn run(&mut self, windows: usize, demand: f64, capacity: Capacity) -> Vec<(u16, u16)> {
        let window = |_| {
            let Level { key_shards, connection_shards } = self.scaler.level();
            let capacity = capacity(key_shards.into(), connection_shards.into());
            let rate = demand.min(capacity);
            let busiest = rate / capacity;
            let total = busiest * f64::from(connection_shards);
            self.now = self.now.after(WINDOW);
            self.scaler.observe(
                Load {
                    rate,
                    busiest,
                    total,
                    serial: self.serial,
                    idle: self.idle,
                    is_frozen: self.is_frozen,
                },
                self.now,
            );
            (self.scaler.level().key_shards, self.scaler.level().connection_shards)
        };
        (0..windows).map(window).collect()
    }
}

fn steps(mut levels: Vec<(u16, u16)>) -> Vec<(u16, u16)> {
    levels.dedup();
    levels
}

#[test]
fn one_shard_serves_while_it_keeps_up() {
    let mut node = Node::new(8, 8);
    for _ in 0..10 {
        assert_eq!(node.run(1, FLOOD, PIPELINES), [(1, 1)], "a burst of one window");
        assert_eq!(node.run(3, 80.0, PIPELINES), [(1, 1); 3]);
    }
}

#[test]
fn key_shards_follow_the_load_up_and_down() {
    let mut node = Node::new(8, 8);
    assert_eq!(steps(node.run(6, FLOOD, PIPELINES)), [(1, 1), (2, 2), (4, 4), (8, 8)]);
    assert_eq!(steps(node.run(10 * MINUTE, FLOOD, PIPELINES)), [(8, 8)]);
    assert_eq!(steps(node.run(2 * MINUTE, 300.0, PIPELINES)), [(8, 8)], "four would be busy");
    assert_eq!(steps(node.run(MINUTE, 200.0, PIPELINES)), [(8, 8), (4, 4)]);
    assert_eq!(steps(node.run(MINUTE - 1, 10.0, PIPELINES)), [(4, 4)]);
    assert_eq!(node.run(1, 10.0, PIPELINES), [(1, 1)]);
}

#[test]
fn a_large_node_finds_its_level_within_two_seconds() {
    const COSTLY: Capacity = |keys, _| 10.0 * keys;
    const CONTENDED: Capacity = |_, connections| 20.0 / connections;
    for shards in [16, 64] {
        let mut node = Node::new(shards, shards);
        assert_eq!(node.flood_briefly(PIPELINES).last(), Some(&(shards, shards)));
        let half = (shards / 2, shards / 2);
        assert_eq!(node.flood_briefly(COSTLY), [(shards, shards), half, (shards, shards)]);
        assert!(node.flood_briefly(CONTENDED).contains(&(1, 1)), "{shards} shards");
    }
}

#[test]
fn key_shards_divide_the_shards() {
    for (shards, expected) in [(7, &[1, 7][..]), (12, &[1, 2, 4, 12]), (18, &[1, 2, 6, 18])] {
        let levels = steps(Node::new(shards, shards).run(20, FLOOD, PIPELINES));
        assert_eq!(levels.iter().map(|level| level.0).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn connections_spread_alone_if_more_key_shards_are_slower() {
    let levels = Node::new(8, 8).run(10 * MINUTE, FLOOD, MULTI_KEY);
    assert_eq!(steps(levels.clone())[..5], [(1, 1), (2, 2), (1, 1), (1, 2), (1, 4)]);
    assert!(levels.iter().filter(|level| **level != (1, 4)).count() <= 50, "2 % of the time");
}

#[test]
fn fixed_key_shards_stay() {
    let levels = Node::new(1, 8).run(MINUTE, FLOOD, |_, connections| 100.0 * connections);
    assert_eq!(steps(levels), [(1, 1), (1, 2), (1, 4), (1, 8)]);
}

#[test]
fn all_shards_are_tried_if_two_gain_too_little() {
    let levels = Node::new(16, 16).run(MINUTE, FLOOD, |keys, _| (50.0 * keys).max(100.0));
    assert_eq!(steps(levels), [(1, 1), (2, 2), (1, 1), (1, 2), (1, 1), (16, 16)]);
}

#[test]
fn trials_without_a_gain_are_undone_and_become_rare() {
    let mut node = Node::new(8, 8);
    let levels = node.run(10 * MINUTE, FLOOD, NO_GAIN);
    assert!(levels.iter().filter(|level| **level != (1, 1)).count() <= 42, "in ten minutes");
    node.run(1, 10.0, PIPELINES);
    assert_eq!(node.run(2, FLOOD, PIPELINES), [(1, 1), (2, 2)], "a quiet window ends the delay");
}

#[test]
fn idle_connection_shards_do_not_undo_key_shards_that_are_needed() {
    let [min, max] = [1, 8].map(|key_shards| Level { key_shards, connection_shards: 8 });
    let (mut scaler, mut now) = (Scaler::new(Bounds { min, max }), Nanos(0));
    let mut observe = |rate, busiest| {
        now = now.after(WINDOW);
        scaler.observe(Load { rate, busiest, total: 3.0, ..Load::default() }, now);
        scaler.level().key_shards
    };
    assert_eq!([100.0, 100.0, 200.0, 200.0].map(|rate| observe(rate, 1.0)), [1, 2, 4, 2]);
    assert!((0..2 * MINUTE).all(|_| observe(120.0, 0.55) == 2));
    assert_eq!((0..MINUTE).map(|_| observe(50.0, 0.25)).min(), Some(1));
}

#[test]
fn only_a_trial_can_end_early() {
    let mut node = Node::new(2, 2);
    let mut next = || (node.run(1, FLOOD, PIPELINES)[0], node.scaler.harmful_rate());
    assert_eq!([next(), next(), next()], [((1, 1), None), ((2, 2), Some(80.0)), ((2, 2), None)]);
}

#[test]
fn a_gain_that_does_not_last_is_undone() {
    let mut node = Node::new(2, 2);
    assert_eq!(steps(node.run(4, 150.0, PIPELINES)), [(1, 1), (2, 2)]);

    let levels = node.run(MAX_MISSES.into(), 150.0, |_, _| 100.0);
    assert_eq!(steps(levels), [(2, 2), (1, 1)], "saturated at the earlier rate");
}

#[test]
fn scripts_for_all_slots_keep_the_keys_together() {
    let mut node = Node::new(8, 8);
    node.run(MINUTE, FLOOD, PIPELINES);
    node.serial = 0.5;
    let levels = node.run(10 * MINUTE, FLOOD, |keys, _| if keys > 1.0 { 20.0 } else { 100.0 });
    assert!(levels[4..].iter().all(|level| level.0 == 1), "{:?}", steps(levels));
}

#[test]
fn another_workload_gets_its_own_trial() {
    let mut node = Node::new(2, 2);
    assert_eq!(node.run(MINUTE, FLOOD, PIPELINES).last(), Some(&(2, 2)));
    // Much faster than the earlier workload at any level, but fastest on one shard.
    let levels = node.run(MINUTE, FLOOD, |_, connections| 2_000.0 / connections);
    assert!(levels.iter().filter(|level| **level != (1, 1)).count() <= 15);
}

#[test]
fn a_proxy_that_saturates_a_shard_causes_no_trial() {
    assert_eq!(steps(Node::new(8, 8).run(MINUTE, FLOOD, |_, _| 1.0)), [(1, 1)]);
}

#[test]
fn alternating_loads_cause_a_bounded_number_of_changes() {
    let mut node = Node::new(8, 8);
    let mut levels = Vec::new();
    for workload in [PIPELINES, MULTI_KEY, NO_GAIN].into_iter().cycle().take(30) {
        levels.extend(node.run(MINUTE / 3, FLOOD, workload));
    }
    let changes = steps(levels).len();
    assert!(changes <= 300, "{changes} changes in ten minutes");
}

#[test]
fn a_trial_waits_for_an_idle_core_but_not_for_ever() {
    let mut node = Node::new(2, 2);
    node.idle = Some(0.2);
    assert_eq!(steps(node.run(MINUTE / 4, FLOOD, PIPELINES)), [(1, 1)]);
    assert_eq!(steps(node.run(MINUTE / 2, FLOOD, PIPELINES)), [(1, 1), (2, 2)]);
    node.run(MINUTE, 10.0, PIPELINES);
    assert_eq!(steps(node.run(MINUTE / 4, FLOOD, PIPELINES)), [(1, 1)], "a new wait begins");
    node.idle = Some(0.9);
    assert_eq!(node.run(1, FLOOD, PIPELINES), [(2, 2)]);
}

#[test]
fn connections_spread_while_the_keys_are_frozen() {
    let mut node = Node::new(4, 4);
    node.is_frozen = true;

    let levels = node.run(MINUTE, FLOOD, |_, connections| 100.0 * connections);

    assert_eq!(steps(levels), [(1, 1), (1, 2), (1, 4)]);
}

#[test]
fn keys_spread_as_soon_as_they_are_no_longer_frozen() {
    let mut node = Node::new(2, 2);
    node.is_frozen = true;
    let levels = node.run(5 * MINUTE, FLOOD, PIPELINES);
    assert!(levels.iter().all(|level| level.0 == 1));

    node.is_frozen = false;
    assert_eq!(node.run(3, FLOOD, PIPELINES).last(), Some(&(2, 2)));
}

#[test]
fn a_trial_whose_keys_get_frozen_gives_way_to_connections() {
    let mut node = Node::new(4, 4);
    assert_eq!(node.run(2, FLOOD, MULTI_KEY), [(1, 1), (2, 2)]);
    assert!(node.scaler.is_trying_keys());

    node.is_frozen = true;
    node.scaler.postpone_key_trial();
    assert_eq!(node.run(2, FLOOD, MULTI_KEY), [(1, 1), (1, 2)]);
    assert!(!node.scaler.is_trying_keys());
}
