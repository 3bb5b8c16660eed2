//! Measures the load of the shards, and places keys and Redis connections accordingly.
//!
//! Waking a second core costs more than most commands, so keys and connections stay on the fewest
//! shards that can handle the load. Each shard publishes its CPU time, and shard 0 feeds the
//! [`Scaler`] and applies its decisions.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use driver::{Driver, Wait};
use shards::command::Shard;
use shards::ids::ShardId;
use shards::time::Nanos;
use store::stats::ShardStats;

use super::key_shards::PendingChange;
use super::scaler::{Bounds, Level, Load, Scaler, WINDOW};
use super::{CacheHandle, Context, PortFallback};

/// The shortest period over which shard load is measured. It lets a trial increase of the number of
/// active shards be reverted early if throughput drops.
const MIN_WINDOW: Nanos = Nanos(50 * Nanos::MILLISECOND.0);
/// How often a busy shard publishes its CPU time, which takes a system call.
const SAMPLE_INTERVAL: Nanos = Nanos(5 * Nanos::MILLISECOND.0);
/// For how long after the start of a trial its window restarts while connections move.
const MAX_SETTLING: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// Number of connections that must have moved since the last sample to restart a trial's window.
const MANY_MOVES: u64 = 8;
/// How long keys stay spread over all shards after a client last used keys on a per-shard Redis
/// Cluster port.
const PORT_LINGER: Nanos = Nanos(60 * Nanos::SECOND.0);
/// Interval between forced rebalances when `Settings::cycles_key_shards` is set.
const CYCLE: Nanos = Nanos(30 * Nanos::MILLISECOND.0);
/// Minimum execution time attributed to a script that locks all hash slots, when estimating how
/// much work cannot run in parallel on several shards.
const ALL_SLOTS_SCRIPT_NS: u64 = 100_000;

/// Publishes a shard's CPU time. On shard 0, it also decides how many shards own keys and serve
/// Redis connections.
pub(super) struct LoadMonitor {
    next_sample: Nanos,
    window: Window,
    scaler: Scaler,
    change: Option<PendingChange>,
    spread_until: Nanos,
    idle_sample: Option<IdleSample>,
    turns: TurnTime,
    /// The number of moved connections at the last sample.
    moves: u64,
    /// The time until which moving connections postpone the judgement of a trial.
    settles_until: Nanos,
    /// Whether the key shards were frozen when the current turn began.
    is_frozen: bool,
}

/// The moving average of the first shard's turns.
#[derive(Clone, Copy)]
struct TurnTime {
    began: Nanos,
    average: Nanos,
}

/// A reading of the machine's total idle time.
#[derive(Clone, Copy)]
struct IdleSample {
    at: Nanos,
    idle: Nanos,
}

impl LoadMonitor {
    /// Publishes the initial number of shards that own keys and serve Redis connections, and
    /// creates the load monitor. Returns `None` if those numbers can never change.
    pub(super) fn start(shard: &Shard, node: &[Arc<CacheHandle>], now: Nanos) -> Option<Box<Self>> {
        shard.stats.key_shards.set((shard.id.0 < shard.partition.key_shards()).into());
        let scaler = Scaler::new(bounds(shard, false, now));
        let is_first = shard.id == ShardId(0);
        let change = is_first.then(|| PendingChange::at_startup(scaler.level().key_shards, now));
        let window = Window { start: now, counts: Counts::default(), cpu_ns: vec![0; node.len()] };
        let monitor = Self {
            next_sample: now,
            window,
            scaler,
            change,
            spread_until: Nanos(0),
            idle_sample: None,
            turns: TurnTime { began: now, average: Nanos(0) },
            moves: 0,
            settles_until: Nanos(0),
            is_frozen: false,
        };
        if is_first {
            monitor.place_connections(node);
        }
        shard.moves_connections().then(|| Box::new(monitor))
    }

    /// Applies the settings and the latest decision on how many shards own keys and serve
    /// connections, before the event loop iteration's commands run.
    #[inline]
    pub(super) fn begin_turn<D: Driver>(&mut self, cx: &Context<'_, D>) {
        if cx.shard.id != ShardId(0) || cx.is_loading() {
            return;
        }
        let now = cx.now.mono;
        self.turns.began = now;
        // A replica pins its key shards whenever it applies changes, but releases them on request.
        self.is_frozen = if cx.is_replica() {
            cx.shard.persistence.is_busy()
        } else {
            cx.are_key_shards_frozen()
        };
        // Cleared at most once in a window, since each command on a cluster port reads the flag.
        let in_use = &cx.rebalance().are_ports_in_use;
        if now.after(PORT_LINGER) >= self.spread_until.after(WINDOW)
            && in_use.load(Ordering::Acquire)
        {
            in_use.store(false, Ordering::Release);
            self.spread_until = now.after(PORT_LINGER);
        }
        let must_spread = now < self.spread_until || cx.rebalance().is_spread_requested();
        let bounds = bounds(cx.shard, must_spread, now);
        if bounds != self.scaler.bounds() {
            self.scaler = Scaler::new(bounds);
        }
        let target = self.scaler.level().key_shards;
        cx.rebalance().set_wanted_key_shards(target);
        if target != cx.shard.partition.key_shards() {
            self.change.take_if(|change| change.target != target);
            let turn = self.turns.average;
            self.change.get_or_insert_with(|| PendingChange::new(target, now, turn)).attempt(cx);
        } else if self.change.take().is_some() {
            cx.set_port_fallback(PortFallback::Wait);
            self.window.finish(cx.node, now); // a trial is judged from the change on
            self.settles_until = now.after(MAX_SETTLING);
        }
        self.place_connections(cx.node);
    }

    #[inline]
    pub(super) fn end_turn(
        &mut self,
        shard: &Shard,
        node: &[Arc<CacheHandle>],
        driver: &impl Driver,
        now: Nanos,
    ) {
        if now >= self.next_sample {
            self.next_sample = now.after(SAMPLE_INTERVAL);
            node[usize::from(shard.id.0)].loop_stats.cpu_ns.set(driver.cpu_time().0);
            if shard.id != ShardId(0) {
                return;
            }
            let turn = now.since(self.turns.began).min(WINDOW);
            self.turns.average = Nanos((3 * self.turns.average.0 + turn.0) / 4);
            if self.is_settling(node, now) {
                self.window.finish(node, now);
            } else if self.is_window_over(node, now) {
                let mut load = self.window.finish(node, now);
                load.idle = self.measure_idle_cores(load, driver, now);
                load.is_frozen = self.is_frozen;

                // A trial cannot be judged before its keys have moved, but none waits out a freeze.
                let awaits_keys = self.change.is_some() && self.scaler.harmful_rate().is_some();
                if awaits_keys && load.is_frozen && self.scaler.is_trying_keys() {
                    self.scaler.postpone_key_trial();
                } else if !awaits_keys || load.is_frozen {
                    self.scaler.observe(load, now);
                    self.settles_until = now.after(MAX_SETTLING);
                }

                // Keys that were spread for cluster ports stay so while other clients need the cores.
                if now < self.spread_until && load.needs_several_cores() {
                    self.spread_until = self.spread_until.max(now.after(Nanos(4 * WINDOW.0)));
                }
                self.place_connections(node);
            }
        }
    }

    /// Whether the connections are still on their way to the shards of a trial.
    fn is_settling(&mut self, node: &[Arc<CacheHandle>], now: Nanos) -> bool {
        let moves = node.iter().map(|shard| shard.shard_stats.moved_connections.get()).sum();
        let new_moves = u64::saturating_sub(moves, std::mem::replace(&mut self.moves, moves));
        new_moves >= MANY_MOVES && now < self.settles_until && self.scaler.harmful_rate().is_some()
    }

    /// The average number of idle CPU cores since the previous load measurement, if a shard was
    /// saturated in both this and the previous measurement.
    fn measure_idle_cores(&mut self, load: Load, driver: &impl Driver, now: Nanos) -> Option<f64> {
        let previous = self.idle_sample.take();
        let can_grow = self.scaler.level() != self.scaler.bounds().max;
        if can_grow && load.is_saturated() {
            self.idle_sample = driver.machine_idle_time().map(|idle| IdleSample { at: now, idle });
        }
        let (before, after) = previous.zip(self.idle_sample)?;
        Some(after.idle.since(before.idle).0 as f64 / now.since(before.at).0.max(1) as f64)
    }

    fn is_window_over(&self, node: &[Arc<CacheHandle>], now: Nanos) -> bool {
        let elapsed = now.since(self.window.start);
        let is_below = |rate: f64| {
            let commands = Counts::read(node).commands.saturating_sub(self.window.counts.commands);
            commands as f64 * 1e9 < rate * elapsed.0 as f64
        };
        elapsed >= self.scaler.window()
            || elapsed >= MIN_WINDOW && self.scaler.harmful_rate().is_some_and(is_below)
    }

    /// Shortens the sleep `wait` of shard 0 while it has a scaling decision to make or to apply.
    #[inline]
    pub(super) fn wait(&self, shard: &Shard, wait: Wait, now: Nanos) -> Wait {
        let (level, key_shards) = (self.scaler.level(), shard.partition.key_shards());
        if shard.id != ShardId(0) {
            return wait;
        }
        let wait = match &self.change {
            Some(change) if change.target != key_shards => {
                wait.at_most(change.next_attempt.since(now).max(Nanos::MILLISECOND).0)
            }
            None if level.key_shards != key_shards => Wait::Poll,
            _ => wait,
        };
        match level != self.scaler.bounds().min {
            _ if shard.settings.cycles_key_shards => wait.at_most(CYCLE.0),
            true => wait.at_most(self.scaler.window().0),
            false => wait,
        }
    }

    #[inline]
    fn place_connections(&self, node: &[Arc<CacheHandle>]) {
        let count = self.scaler.level().connection_shards;
        if node[0].placement.connection_shards() != count {
            node[0].placement.connection_shards.store(count, Ordering::Relaxed);
            for (number, handle) in (0..).zip(node) {
                handle.shard_stats.connection_shards.set((count > number).into());
            }
        }
    }
}

/// The range of shard counts that scaling may choose from, given the settings and whether cluster
/// ports or replication need keys on all shards.
#[inline]
fn bounds(shard: &Shard, must_spread: bool, now: Nanos) -> Bounds {
    let (settings, shards) = (&shard.settings, shard.partition.shards());
    let divisor = |max: u16| (1..=max.min(shards)).rev().find(|n| shards.is_multiple_of(*n));
    let fixed = match settings.key_shards {
        _ if !settings.has_dynamic_key_shards => Some(shard.partition.key_shards()),
        _ if must_spread => Some(shards),
        0 if settings.cycles_key_shards => {
            divisor(1 + (now.0 / CYCLE.0 % u64::from(shards)) as u16)
        }
        max => divisor(max),
    };
    let level = |key_shards: u16, automatic: u16| {
        let wanted = Some(settings.connection_shards).filter(|count| *count > 0);
        Level {
            key_shards,
            connection_shards: wanted.unwrap_or(automatic).clamp(key_shards, shards),
        }
    };
    let max = Level { key_shards: fixed.unwrap_or(shards), ..level(fixed.unwrap_or(1), shards) };
    Bounds { min: level(fixed.unwrap_or(1), 1), max }
}

#[derive(Clone, Copy, Default)]
struct Counts {
    commands: u64,
    /// The time spent on work that cannot run in parallel: while all hash slots were locked at
    /// once, or would have been if several shards owned keys.
    serial_ns: u64,
}

impl Counts {
    fn read(node: &[Arc<CacheHandle>]) -> Self {
        let sum = |count: fn(&ShardStats) -> u64| {
            node.iter().map(|it| count(&it.shard_stats)).sum::<u64>()
        };
        Self {
            commands: sum(|stats| stats.commands.get()),
            serial_ns: node[0].shard_stats.all_slots_locked_ns.get()
                + sum(|stats| stats.all_slots_scripts.get()) * ALL_SLOTS_SCRIPT_NS,
        }
    }
}

/// The node's counters at the start of the current load measurement period.
struct Window {
    start: Nanos,
    counts: Counts,
    cpu_ns: Vec<u64>,
}

impl Window {
    /// Returns the shards' load since the measurement period began, and begins the next period.
    fn finish(&mut self, node: &[Arc<CacheHandle>], now: Nanos) -> Load {
        let elapsed_ns = now.since(std::mem::replace(&mut self.start, now)).0.max(1) as f64;
        let counts = Counts::read(node);
        let before = std::mem::replace(&mut self.counts, counts);
        let mut load = Load {
            rate: counts.commands.saturating_sub(before.commands) as f64 * 1e9 / elapsed_ns,
            serial: counts.serial_ns.saturating_sub(before.serial_ns) as f64 / elapsed_ns,
            ..Load::default()
        };
        for (shard, before) in node.iter().zip(&mut self.cpu_ns) {
            let cpu_ns = shard.loop_stats.cpu_ns.get();
            let cores =
                cpu_ns.saturating_sub(std::mem::replace(before, cpu_ns)) as f64 / elapsed_ns;
            load.total += cores;
            load.busiest = load.busiest.max(cores);
        }
        load
    }
}
