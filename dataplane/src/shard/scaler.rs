//! Decides how many shards serve Redis connections. It does no I/O and reads no clock.
//!
//! A saturated shard doubles the number. That is a trial, because more shards do not help if the
//! clients or the commands are the bottleneck: it is undone unless the throughput rises, and stays up.

#![forbid(unsafe_code)]

use shards::time::Nanos;

/// The share of a core from which a shard counts as saturated.
const SATURATED: f64 = 0.85;
/// The share of a core that a shard carries with ease.
const LIGHT: f64 = 0.6;
/// The factor by which more shards must raise the throughput.
const MIN_GAIN: f64 = 1.1;
/// Number of windows in a row without that gain after which a successful trial is undone.
const MAX_MISSES: u8 = 4;
/// The delay after the first failed trial. It doubles with each further one.
const MIN_RETRY_DELAY: Nanos = Nanos(4 * Nanos::SECOND.0);
const MAX_RETRY_DELAY: Nanos = Nanos(64 * Nanos::SECOND.0);

/// The load of the node during one window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// Commands per second.
    pub(super) rate: f64,
    /// CPU use of the busiest shard, in cores.
    pub(super) busiest: f64,
    /// CPU use of all shards, in cores.
    pub(super) total: f64,
}

/// One doubling of the number of shards.
#[derive(Debug)]
struct Expansion {
    previous_shards: u16,
    /// Commands per second that the previous shards reached when they were saturated.
    previous_rate: f64,
    /// Further windows without a gain that are tolerated.
    misses_left: u8,
}

/// The controller of the number of shards that serve Redis connections.
#[derive(Debug)]
pub(super) struct Scaler {
    shards: u16,
    max_shards: u16,
    expansions: Vec<Expansion>,
    /// The rate of the last window, if a shard was saturated in it.
    saturated_rate: Option<f64>,
    next_trial: Nanos,
    retry_delay: Nanos,
}

impl Scaler {
    pub(super) fn new(min_shards: u16, max_shards: u16) -> Self {
        Self {
            shards: min_shards,
            max_shards,
            expansions: Vec::new(),
            saturated_rate: None,
            next_trial: Nanos(0),
            retry_delay: MIN_RETRY_DELAY,
        }
    }

    /// The number of shards that should serve connections.
    pub(super) fn shards(&self) -> u16 {
        self.shards
    }

    /// Returns to the minimum number of shards.
    pub(super) fn reset(&mut self) {
        let min_shards = self.expansions.first().map_or(self.shards, |it| it.previous_shards);
        *self = Self::new(min_shards, self.max_shards);
    }

    /// Takes the load of the window that ended at `now` into account.
    pub(super) fn observe(&mut self, load: Load, now: Nanos) {
        let previous_rate = self.saturated_rate.take();
        if let Some(last) = self.expansions.last_mut() {
            if load.rate > last.previous_rate * MIN_GAIN {
                last.misses_left = MAX_MISSES - 1;
            } else if last.misses_left > 0 {
                last.misses_left -= 1;
            } else {
                self.shards = last.previous_shards;
                self.expansions.pop();
                self.next_trial = now.after(self.retry_delay);
                self.retry_delay = Nanos(2 * self.retry_delay.0).min(MAX_RETRY_DELAY);
                return;
            }
        }
        if load.busiest < LIGHT {
            (self.next_trial, self.retry_delay) = (now, MIN_RETRY_DELAY);
            while let Some(last) =
                self.expansions.pop_if(|it| load.total < LIGHT * f64::from(it.previous_shards))
            {
                self.shards = last.previous_shards;
            }
        } else if load.busiest >= SATURATED
            && self.shards < self.max_shards
            && now >= self.next_trial
        {
            match previous_rate {
                Some(rate) => self.expand(load.rate.max(rate)),
                None => self.saturated_rate = Some(load.rate),
            }
        }
    }

    fn expand(&mut self, previous_rate: f64) {
        self.expansions.push(Expansion {
            previous_shards: self.shards,
            previous_rate,
            misses_left: 0,
        });
        self.shards = (2 * self.shards).min(self.max_shards);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Nanos = Nanos(Nanos::SECOND.0 / 4);

    /// A node of eight shards, one of which owns the keys.
    struct Node {
        scaler: Scaler,
        now: Nanos,
    }

    impl Node {
        fn new() -> Self {
            Self { scaler: Scaler::new(1, 8), now: Nanos(0) }
        }

        /// Offers `demand` to shards that can carry `capacity(shards)`. Returns the number of shards
        /// after each window.
        fn run(&mut self, windows: usize, demand: f64, capacity: fn(f64) -> f64) -> Vec<u16> {
            let window = |_| {
                let shards = f64::from(self.scaler.shards());
                let rate = demand.min(capacity(shards));
                let busiest = rate / capacity(shards);
                self.now = self.now.after(WINDOW);
                self.scaler.observe(Load { rate, busiest, total: busiest * shards }, self.now);
                self.scaler.shards()
            };
            (0..windows).map(window).collect()
        }
    }

    fn linear(shards: f64) -> f64 {
        100.0 * shards
    }

    #[test]
    fn one_shard_serves_while_it_keeps_up() {
        let mut node = Node::new();
        for _ in 0..10 {
            assert_eq!(node.run(1, 1e6, linear), [1], "a burst of one window");
            assert_eq!(node.run(3, 80.0, linear), [1; 3]);
        }
    }

    #[test]
    fn shards_follow_the_load_up_and_down() {
        let mut node = Node::new();
        assert_eq!(node.run(8, 1e6, linear), [1, 2, 2, 4, 4, 8, 8, 8]);
        assert_eq!(node.run(100, 300.0, linear)[4..], [4; 96]);
        assert_eq!(node.run(1, 10.0, linear), [1]);
    }

    #[test]
    fn trials_without_a_gain_are_undone_and_become_rare() {
        let mut node = Node::new();
        let shards = node.run(2_400, 1e6, |shards| 100.0 - shards);
        assert_eq!(shards[..4], [1, 2, 1, 1]);
        assert!(shards.iter().filter(|count| **count > 1).count() <= 14, "in ten minutes");
        node.run(1, 10.0, linear);
        assert_eq!(node.run(2, 1e6, linear), [1, 2], "a quiet window ends the delay");
    }

    #[test]
    fn a_gain_that_does_not_last_is_undone() {
        let mut node = Node::new();
        assert_eq!(node.run(4, 150.0, linear), [1, 2, 2, 2]);
        assert_eq!(node.run(5, 80.0, |_| 100.0), [2, 2, 2, 1, 1]);
    }
}
