//! Decides how many shards own keys and serve Redis connections. It does no I/O and reads no clock.
//!
//! A saturated shard starts a trial with more shards. They do not help if the clients are the bottleneck
//! or the commands lock many keys, so a trial is kept only if it ends the saturation or raises the
//! throughput. A level that the load no longer needs is given up after a minute.
//! While a search is under way, windows are short, and a trial with a clear gain is followed by the next.

#![forbid(unsafe_code)]

use shards::time::Nanos;

/// The period over which the load is averaged.
pub(super) const WINDOW: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// That period during a search for the best level.
const SEARCH_WINDOW: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// The CPU use, as a fraction of a core, at which a shard counts as saturated.
const SATURATED: f64 = 0.85;
/// The fraction of a core up to which a shard counts as lightly loaded.
const LIGHT: f64 = 0.6;
/// Minimum Redis commands per second for scaling up. Below this rate, a saturated shard must be
/// busy with other work, such as the proxy.
const MIN_RATE: f64 = 10.0;
/// The factor by which a trial that leaves a shard saturated must raise the throughput to be kept.
const MIN_GAIN: f64 = 1.1;
/// The fraction of the previous throughput from which a trial that ends the saturation is kept.
const MIN_RELIEVED_RATE: f64 = 0.95;
/// How long a level stays after the load last needed it, so that the next burst finds it in place.
const LINGER: Nanos = Nanos(60 * Nanos::SECOND.0);
/// The factor of a gain that needs no second window before the next trial.
const CLEAR_GAIN: f64 = 1.3;
/// Number of connection shards from which a gain of the next level shows that a workload scales.
const MIN_REVIEWED_SHARDS: u16 = 8;
/// The fraction of the previous throughput below which a trial with more shards is ended early.
const HARMFUL: f64 = 0.8;
/// Number of consecutive measurement windows with a throughput gain below `MIN_GAIN` after which an
/// earlier scale-up to more shards is undone.
const MAX_MISSES: u8 = 4;
/// The factor by which CPU time per command must change to count as a new workload, for which the
/// number of shards is tested again.
const WORKLOAD_CHANGE: f64 = 2.0;
/// The fraction of time with all hash slots locked above which it is faster to keep all keys on one
/// shard.
const MAX_SERIAL: f64 = 0.1;
/// Initial delay before more shards are tried again, after every way of adding shards has failed to
/// raise the throughput. It doubles with each further round.
const MIN_RETRY_DELAY: Nanos = Nanos(4 * Nanos::SECOND.0);
const MAX_RETRY_DELAY: Nanos = Nanos(64 * Nanos::SECOND.0);
/// Idle cores needed to try more shards. With fewer, additional shards only take CPU time from the
/// clients.
const MIN_IDLE: f64 = 0.5;
/// How long a trial with more shards waits for an idle core before it starts anyway, since more
/// threads can still win CPU time from other programs.
const MAX_IDLE_WAIT: Nanos = Nanos(30 * Nanos::SECOND.0);

/// The load of the node during one measurement window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// Commands per second.
    pub(super) rate: f64,
    /// CPU use of the busiest shard, in cores.
    pub(super) busiest: f64,
    /// CPU use of all shards, in cores.
    pub(super) total: f64,
    /// The fraction of time for which all hash slots were locked at once, or would have been if
    /// several shards owned keys.
    pub(super) serial: f64,
    /// Idle capacity of the machine, in cores. Measured only while a shard is saturated.
    pub(super) idle: Option<f64>,
    /// Whether work such as a snapshot keeps the keys on their shards. Connections can still move.
    pub(super) is_frozen: bool,
}

impl Load {
    /// Whether Redis commands keep the busiest shard at its limit.
    pub(super) fn is_saturated(&self) -> bool {
        self.busiest >= SATURATED && self.rate >= MIN_RATE
    }

    /// Whether the measured load is probably too high for a single shard.
    pub(super) fn needs_several_cores(&self) -> bool {
        self.total > 2.0 * SATURATED && self.serial <= MAX_SERIAL && self.rate >= MIN_RATE
    }
}

/// A scaling level: how many shards own keys, and how many serve Redis connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Level {
    pub(super) key_shards: u16,
    /// Number of shards that serve Redis connections. At least `key_shards`.
    pub(super) connection_shards: u16,
}

/// The minimum and maximum numbers of shards that the settings allow to own keys and to serve Redis
/// connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) min: Level,
    /// The maximum numbers of shards that own keys and that serve connections. The key shard
    /// maximum is a multiple of every smaller count that the scaler may choose.
    pub(super) max: Level,
}

/// The strategies for scaling up to more shards, in the order in which they are tried.
#[derive(Clone, Copy, Debug)]
enum Trial {
    MoreKeys,
    MoreConnections,
    /// Scales to the maximum number of shards at once, for workloads where a small step gains less
    /// than the cross-shard messages cost.
    FullSpread,
}

const TRIALS: [Trial; 3] = [Trial::MoreKeys, Trial::MoreConnections, Trial::FullSpread];

/// One scale-up step to more shards.
#[derive(Debug)]
struct Expansion {
    previous: Level,
    /// Commands per second that the node reached at saturation before this scale-up.
    previous_rate: f64,
    /// CPU seconds per command when the scale-up proved to help; `None` until then.
    cost: Option<f64>,
    misses: u8,
    /// When the load was last too high for the previous level.
    needed_at: Nanos,
}

impl Expansion {
    /// Whether `load` would be more than light on the previous level. The rate alone does not tell:
    /// a burst of slow commands leaves a `previous_rate` that ordinary traffic never falls below.
    fn is_needed_for(&self, load: Load) -> bool {
        let has_high_rate = load.rate >= LIGHT * self.previous_rate;
        let has_high_cpu_use = load.total >= LIGHT * f64::from(self.previous.key_shards);

        load.is_saturated() || has_high_rate && has_high_cpu_use
    }

    /// Whether the scale-up has ended the saturation. Traffic that arrives at its own pace gains
    /// nothing else, since its rate does not rise with a faster server.
    fn relieves(&self, load: Load) -> bool {
        let keeps_rate = self.cost.is_some() || load.rate >= self.previous_rate * MIN_RELIEVED_RATE;
        load.busiest < SATURATED && keeps_rate
    }
}

/// Decides how many shards own keys and serve Redis connections (the node's [`Level`]), based on
/// the measured load.
#[derive(Debug)]
pub(super) struct Scaler {
    bounds: Bounds,
    level: Level,
    expansions: Vec<Expansion>,
    /// Commands per second in the last measurement window, if a shard was saturated in it.
    saturated_rate: Option<f64>,
    /// The index in [`TRIALS`] of the next scale-up strategy to try. A strategy that has succeeded
    /// is tried again first.
    trial: usize,
    /// Number of consecutive scale-up strategies that have failed to raise the throughput.
    failures: usize,
    next_trial: Nanos,
    retry_delay: Nanos,
    /// When a scale-up attempt became due and began to wait for an idle CPU core.
    waiting_since: Option<Nanos>,
    /// Whether the workload has changed, so that the level falls until a trial has a gain again.
    is_reviewing: bool,
    /// Whether a trial with more key shards was due while the keys were frozen.
    has_postponed_key_trial: bool,
}

impl Scaler {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            level: bounds.min,
            expansions: Vec::new(),
            saturated_rate: None,
            trial: 0,
            failures: 0,
            next_trial: Nanos(0),
            retry_delay: MIN_RETRY_DELAY,
            waiting_since: None,
            is_reviewing: false,
            has_postponed_key_trial: false,
        }
    }

    pub(super) fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// The numbers of shards that should own keys and serve Redis connections.
    pub(super) fn level(&self) -> Level {
        self.level
    }

    /// The length of the next measurement window.
    pub(super) fn window(&self) -> Nanos {
        let is_in_doubt = |last: &Expansion| last.cost.is_none() || last.misses > 0;
        let is_searching = self.is_reviewing
            || self.failures > 0
            || self.expansions.last().is_some_and(|last| {
                is_in_doubt(last) || self.saturated_rate.is_some() && self.waiting_since.is_none()
            });
        if is_searching { SEARCH_WINDOW } else { WINDOW }
    }

    /// While more shards are being tried, the command rate below which the measurement window
    /// should end early.
    pub(super) fn harmful_rate(&self) -> Option<f64> {
        let trial = self.expansions.last().filter(|last| last.cost.is_none())?;
        Some(trial.previous_rate * HARMFUL)
    }

    /// Updates the scaling decision with the load of the window that ended at `now`.
    pub(super) fn observe(&mut self, load: Load, now: Nanos) {
        let trial = self.expansions.last().filter(|last| last.cost.is_none());
        let has_clear_gain = trial.is_some_and(|it| load.rate > it.previous_rate * CLEAR_GAIN);
        let is_confirmed = has_clear_gain || self.is_reviewing;
        let previous_rate = self.saturated_rate.take().or(is_confirmed.then_some(load.rate));
        if self.is_reviewing && trial.is_none() {
            if !load.is_saturated() || load.serial > MAX_SERIAL {
                return self.review_lower_level();
            }
        } else if !self.keeps_last_expansion(load, now) {
            return;
        }

        self.undo_needless_expansions(load, now);
        if self.has_postponed_key_trial && !load.is_frozen {
            self.has_postponed_key_trial = false;
            self.restart_trials(now);
        }

        if load.busiest < LIGHT {
            self.restart_trials(now);
            self.retry_delay = MIN_RETRY_DELAY;
            self.waiting_since = None;
        } else if load.is_saturated() && now >= self.next_trial {
            match previous_rate.filter(|_| self.may_take_a_core(load, now)) {
                Some(rate) => self.expand(load.rate.max(rate), load, now),
                None => self.saturated_rate = Some(load.rate),
            }
        }
        self.is_reviewing &= self.harmful_rate().is_some();
    }

    /// Whether a trial with more key shards is under way.
    pub(super) fn is_trying_keys(&self) -> bool {
        let trial = self.expansions.last().filter(|last| last.cost.is_none());
        trial.is_some_and(|it| it.previous.key_shards != self.level.key_shards)
    }

    /// Withdraws the trial of [`Self::is_trying_keys`], whose keys were frozen before they could
    /// move, so that the connections can spread meanwhile.
    pub(super) fn postpone_key_trial(&mut self) {
        self.undo();
        self.has_postponed_key_trial = true;
    }

    fn undo_needless_expansions(&mut self, load: Load, now: Nanos) {
        for expansion in self.expansions.iter_mut().filter(|it| it.is_needed_for(load)) {
            expansion.needed_at = now;
        }

        self.undo_while(|it| now.since(it.needed_at) >= LINGER);
    }

    /// Makes the first scale-up strategy due.
    fn restart_trials(&mut self, now: Nanos) {
        self.trial = 0;
        self.failures = 0;
        self.next_trial = now;
    }

    /// Returns whether the last scale-up is kept. Undoes it if it has neither ended the saturation
    /// nor raised the throughput enough.
    fn keeps_last_expansion(&mut self, load: Load, now: Nanos) -> bool {
        let Some(last) = self.expansions.last_mut() else { return true };

        // Shards that wait for the locks of all slots only look relieved.
        let waits_for_locks =
            load.serial > MAX_SERIAL && self.level.key_shards > self.bounds.min.key_shards;
        let is_relieved = last.relieves(load) && !waits_for_locks;
        let has_gain = is_relieved || load.rate > last.previous_rate * MIN_GAIN;
        let cost = load.total / load.rate;

        let Some(known_cost) = last.cost.or(has_gain.then_some(cost)) else {
            self.undo();
            if self.is_reviewing {
                self.review_lower_level()
            } else {
                self.fail(now)
            }
            return false;
        };
        if last.cost.replace(known_cost).is_none() {
            (self.failures, self.is_reviewing) = (0, false);
        }
        let is_same_workload = (cost / known_cost).max(known_cost / cost) < WORKLOAD_CHANGE;
        last.misses = if is_relieved || has_gain && is_same_workload { 0 } else { last.misses + 1 };
        if last.misses < MAX_MISSES {
            return true;
        }
        if is_same_workload {
            self.undo();
            self.fail(now);
        } else if last.previous.connection_shards >= MIN_REVIEWED_SHARDS {
            self.start_review(cost / known_cost, now);
        } else {
            self.undo();
        }
        // The levels below have the same problem.
        while load.serial > MAX_SERIAL && self.level.key_shards > self.bounds.min.key_shards {
            self.undo();
        }
        false
    }

    /// Searches again from the level below, for a workload whose commands cost `factor` times as much.
    /// Starting at the lowest level would nearly stop a large node for a moment.
    fn start_review(&mut self, factor: f64, now: Nanos) {
        // An idle node has no cost for each command.
        let factor = if factor.is_normal() { factor } else { 1.0 };
        for expansion in &mut self.expansions {
            expansion.previous_rate /= factor;
            (expansion.cost, expansion.misses) = (expansion.cost.map(|cost| cost * factor), 0);
        }
        self.restart_trials(now);
        self.retry_delay = MIN_RETRY_DELAY;
        self.review_lower_level();
    }

    fn review_lower_level(&mut self) {
        self.undo();
        if self.level.connection_shards < MIN_REVIEWED_SHARDS {
            self.undo_while(|_| true);
        }
        self.is_reviewing = !self.expansions.is_empty();
    }

    fn may_take_a_core(&mut self, load: Load, now: Nanos) -> bool {
        let is_due = load.idle.is_none_or(|cores| cores >= MIN_IDLE)
            || now.since(*self.waiting_since.get_or_insert(now)) >= MAX_IDLE_WAIT;
        self.waiting_since.take_if(|_| is_due);
        is_due
    }

    fn undo(&mut self) {
        self.level = self.expansions.pop().map_or(self.bounds.min, |last| last.previous);
    }

    fn undo_while(&mut self, is_needless: impl Fn(&Expansion) -> bool) {
        while self.expansions.last().is_some_and(&is_needless) {
            self.undo();
        }
    }

    /// Records that a scale-up strategy has not raised the throughput, and moves on to the next
    /// one, after a delay if all have failed.
    fn fail(&mut self, now: Nanos) {
        (self.trial, self.failures) = ((self.trial + 1) % TRIALS.len(), self.failures + 1);
        if self.failures == TRIALS.len() {
            (self.failures, self.next_trial) = (0, now.after(self.retry_delay));
            self.retry_delay = Nanos(2 * self.retry_delay.0).min(MAX_RETRY_DELAY);
        }
    }

    fn expand(&mut self, previous_rate: f64, load: Load, now: Nanos) {
        let may_spread_keys = load.serial <= MAX_SERIAL && !load.is_frozen;
        self.has_postponed_key_trial |= load.is_frozen;

        while now >= self.next_trial {
            let next = self.level_after(TRIALS[self.trial]);
            if next != self.level && (may_spread_keys || next.key_shards == self.level.key_shards) {
                let previous = std::mem::replace(&mut self.level, next);
                return self.expansions.push(Expansion {
                    previous,
                    previous_rate,
                    cost: None,
                    misses: 0,
                    needed_at: now,
                });
            }
            self.fail(now);
        }
    }

    fn level_after(&self, trial: Trial) -> Level {
        let (Level { key_shards, connection_shards }, max) = (self.level, self.bounds.max);
        let mut larger =
            (2 * key_shards..max.key_shards).filter(|n| max.key_shards.is_multiple_of(*n));
        let (key_shards, connection_shards) = match (trial, larger.next()) {
            (Trial::MoreKeys, next) => (next.unwrap_or(max.key_shards), connection_shards),
            (Trial::MoreConnections, _) => {
                (key_shards, (2 * connection_shards).min(max.connection_shards))
            }
            (Trial::FullSpread, Some(_)) => (max.key_shards, connection_shards),
            (Trial::FullSpread, None) => (key_shards, connection_shards),
        };
        Level { key_shards, connection_shards: connection_shards.max(key_shards) }
    }
}

#[cfg(test)]
mod tests;
