//! Measures how long the journal's data and disk operations have been waiting.
//!
//! A thread that hangs in a system call cannot report that. It therefore records when it starts,
//! and other threads compute the age.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use base::time::Nanos;
use replication::{DISK_STALL_TIME, DiskLatency};
use rustix::time::{ClockId, clock_gettime};

/// How long the duration of a completed operation describes the disk, if no longer one follows.
const RECENT: Nanos = Nanos(5 * Nanos::SECOND.0);
/// The longest gap between two checks of the backlog that belong to one pause of the writes.
const MAX_CHECK_GAP: Nanos = Nanos(100 * Nanos::MILLISECOND.0);

/// A clock that stops while the machine is suspended, as the disk does.
pub fn clock() -> Nanos {
    let time = clock_gettime(ClockId::Monotonic);
    Nanos(time.tv_sec as u64 * Nanos::SECOND.0 + time.tv_nsec as u64)
}

/// The start of a wait, if there is one. One thread at a time may change it.
#[derive(Debug, Default)]
pub(super) struct Since(AtomicU64);

impl Since {
    /// Begins the wait, unless it has begun already.
    pub(super) fn begin(&self) {
        if self.get().is_none() {
            self.set(Some(clock()));
        }
    }

    pub(super) fn get(&self) -> Option<Nanos> {
        Some(self.0.load(Ordering::Relaxed)).filter(|at| *at > 0).map(Nanos)
    }

    pub(super) fn set(&self, at: Option<Nanos>) {
        self.0.store(at.map_or(0, |at| at.0), Ordering::Relaxed);
    }

    fn age(&self, now: Nanos) -> Nanos {
        self.get().map_or(Nanos(0), |at| now.since(at))
    }
}

/// Times one kind of disk operation, of which one runs at a time.
#[derive(Debug, Default)]
pub struct OperationTimer {
    running: Since,
    /// The end and the duration of the longest recent operation.
    ended: Since,
    longest: AtomicU64,
}

impl OperationTimer {
    /// Runs `operation`, and records its duration.
    pub fn time<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.running.begin();
        let result = operation();
        self.end(clock());
        result
    }

    fn end(&self, now: Nanos) {
        // One quick operation does not show that an overloaded disk has recovered.
        let duration = self.running.age(now);
        if duration >= self.longest(now) {
            self.longest.store(duration.0, Ordering::Relaxed);
            self.ended.set(Some(now));
        }
        self.running.set(None);
    }

    fn longest(&self, now: Nanos) -> Nanos {
        let is_recent = self.ended.age(now) < RECENT;
        Nanos(if is_recent { self.longest.load(Ordering::Relaxed) } else { 0 })
    }

    /// The age of the running operation, and the duration of the longest recent one.
    pub fn latency(&self, now: Nanos) -> DiskLatency {
        let pending = self.running.age(now);
        DiskLatency { pending, recent: pending.max(self.longest(now)) }
    }
}

/// Adds up the time for which the backlog has paused writes.
///
/// Threads with paused writes check the backlog again and again, so the time between their checks
/// counts once, however many threads there are.
#[derive(Debug, Default)]
pub(super) struct PauseTimer {
    last_check: AtomicU64,
    total: AtomicU64,
}

impl PauseTimer {
    /// Records that a thread has found the backlog too large.
    #[cold]
    pub(super) fn record(&self, now: Nanos) {
        let gap = now.since(Nanos(self.last_check.fetch_max(now.0, Ordering::Relaxed)));
        if gap <= MAX_CHECK_GAP {
            self.total.fetch_add(gap.0, Ordering::Relaxed);
        }
    }

    fn total(&self) -> Nanos {
        Nanos(self.total.load(Ordering::Relaxed))
    }
}

/// The timers of one journal.
#[derive(Debug, Default)]
pub(super) struct JournalTimers {
    pub(super) write: OperationTimer,
    pub(super) sync: OperationTimer,
    /// When the journal thread began the write cycle that it has not completed.
    pub(super) cycle: Since,
    /// When the oldest batch was appended that no sync covers yet.
    pub(super) unsynced: Since,
    /// When the oldest batch was appended that the running sync covers.
    pub(super) syncing: Since,
    pub(super) pauses: PauseTimer,
}

impl JournalTimers {
    /// `has_backlog` says whether batches wait for the journal thread.
    pub(super) fn delay(&self, has_backlog: bool, now: Nanos) -> JournalDelay {
        let (write, sync) = (self.write.latency(now), self.sync.latency(now));
        let is_writing = has_backlog || write.pending > Nanos(0);
        let unwritten = if is_writing { self.cycle.age(now) } else { Nanos(0) };
        let unsynced = self.unsynced.age(now).max(self.syncing.age(now)).max(unwritten);
        JournalDelay { unwritten, unsynced, write, sync, paused: self.pauses.total() }
    }
}

/// How far the journal's disk is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalDelay {
    /// Age of the oldest change that is not in the file. A crash of the process loses it.
    pub unwritten: Nanos,
    /// Age of the oldest change that no completed sync covers. A power cut can lose it.
    pub unsynced: Nanos,
    /// The latency of writes.
    pub write: DiskLatency,
    /// The latency of syncs.
    pub sync: DiskLatency,
    /// The total time for which the backlog has paused writes, whether or not a client sent one.
    pub paused: Nanos,
}

impl JournalDelay {
    /// Whether a write or a sync has been running for [`DISK_STALL_TIME`].
    pub fn is_stalled(&self) -> bool {
        self.write.worst(self.sync).pending >= DISK_STALL_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Nanos {
        Nanos(count * Nanos::SECOND.0)
    }

    #[test]
    fn a_hanging_sync_ages_only_unsynced_changes() {
        let timers = JournalTimers::default();
        timers.syncing.set(Some(seconds(9)));
        timers.sync.running.set(Some(seconds(10)));
        timers.cycle.set(Some(seconds(10)));
        assert!(!timers.delay(false, seconds(11)).is_stalled());
        let delay = timers.delay(false, seconds(12));
        assert!(delay.is_stalled());
        assert_eq!((delay.unwritten, delay.unsynced), (Nanos(0), seconds(3)));
        assert_eq!(timers.delay(true, seconds(12)).unwritten, seconds(2));
    }

    #[test]
    fn pauses_count_once_for_all_threads_and_not_between_them() {
        let timer = PauseTimer::default();

        for millis in [1_000, 1_010, 1_005, 1_010, 1_020, 5_000, 5_030] {
            timer.record(Nanos(millis * Nanos::MILLISECOND.0));
        }

        assert_eq!(timer.total(), Nanos(50 * Nanos::MILLISECOND.0));
    }

    #[test]
    fn the_longest_operation_is_remembered_for_a_while() {
        let timer = OperationTimer::default();
        timer.running.set(Some(seconds(10)));
        timer.end(seconds(13));
        timer.running.set(Some(seconds(13)));
        timer.end(seconds(14));
        assert_eq!(
            timer.latency(seconds(14)),
            DiskLatency { pending: Nanos(0), recent: seconds(3) }
        );
        assert_eq!(timer.latency(seconds(18)), DiskLatency::default());
    }
}
