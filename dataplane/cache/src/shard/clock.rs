//! Tells a shard's commands that time has passed within a turn. It never reads a clock for each command.
//!
//! Pauses and timed commands read the clock anyway, and leave their reading here. Once that is well
//! ahead of [`Context::now`], the next command gets a new time.
//!
//! The monotonic time goes back to that of the turn after the commands. Timeouts would otherwise judge
//! peers whose input has arrived meanwhile, and has not been read.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::multi_shard::WaitTime;
use shards::time::Nanos;
use store::stats::Counter;

use super::Context;

/// How much earlier than its start a command's time may be. The requests of a pipeline thus usually
/// share one time.
const MAX_LAG: Nanos = Nanos(5 * Nanos::MILLISECOND.0);

/// The time that has passed within a shard's turns. Only the shard's thread writes it.
#[derive(Debug, Default)]
#[repr(align(128))] // it changes often, so it shares no line with what other shards read
pub struct ShardClock {
    latest: Counter,
    paused: Counter,
}

impl ShardClock {
    /// Records a reading of the monotonic clock.
    #[inline]
    pub fn record(&self, now: Nanos) {
        self.latest.set(now.0);
    }

    /// Records a pause that has lasted from `began` to `ended`.
    pub fn record_pause(&self, began: Nanos, ended: Nanos) {
        self.record(ended);
        self.paused.add(ended.since(began).0);
    }

    /// The total time of the pauses that have ended.
    pub(crate) fn paused(&self) -> Nanos {
        Nanos(self.paused.get())
    }
}

impl<D: Driver> Context<'_, D> {
    /// Whether long work has outdated [`Self::now`].
    #[inline(always)]
    pub(crate) fn is_clock_stale(&self) -> bool {
        self.clock.latest.get() >= self.now.mono.0 + MAX_LAG.0
    }

    /// Whether a pause may have received requests after [`Self::now`].
    #[inline]
    pub(crate) fn has_time_passed(&self) -> bool {
        self.clock.latest.get() > self.now.mono.0
    }

    /// Reads the clock again, because a command must not see a time before its request. With several key
    /// shards, the shard must then catch up with the log, before any key expires by the new time.
    pub(crate) fn refresh_clock(&mut self) {
        self.now = self.driver.now();
    }

    /// Like [`Self::refresh_clock`], without moving the monotonic time.
    pub(crate) fn refresh_wall_clock(&mut self) {
        self.now.wall_us = self.driver.now().wall_us;
    }

    /// How much later than [`Self::now`] a command starts that must see the keys at that time.
    pub(crate) fn wait_time(&self) -> WaitTime {
        WaitTime::between(self.now.wall_us, self.driver.now().wall_us)
    }
}
