//! The snapshot status of a node, for BGSAVE, LASTSAVE and INFO.
//!
//! All shards share it with the thread that takes snapshots. At most one snapshot runs at a time.

#![forbid(unsafe_code)]

mod loading;

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::time::UnixMs;

use crate::journal::{LONGEST_ELEMENT, Position};

pub use base::durability::Durability;
pub use loading::{LoadProgress, LoadState};

/// The value of the snapshot state's flag bits when no snapshot is requested or running.
const IDLE: u64 = 0;
const REQUESTED: u64 = 1;
const RUNNING: u64 = 2;
/// State flag: the snapshot was requested in order to truncate the journal.
const TRUNCATES: u64 = 4;
/// State flag: a snapshot that truncates the journal follows the current one.
const SCHEDULED: u64 = 8;
/// Number of low bits of the atomic snapshot state that hold flags. The other bits count the
/// snapshots that have ended.
const FLAG_BITS: u32 = 4;
const _: () = assert!(SCHEDULED >> FLAG_BITS == 0);

fn flags(state: u64) -> u64 {
    state & ((1 << FLAG_BITS) - 1)
}

fn ended(state: u64) -> u64 {
    state >> FLAG_BITS
}

type Wake = Box<dyn Fn() + Send + Sync>;

/// The outcome of a request to truncate the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// A snapshot has been started.
    Started,
    /// A truncating snapshot will follow the running snapshot, which lacks the latest changes.
    Scheduled,
    /// A truncating snapshot is already running.
    Running,
}

/// The node-wide snapshot state and statistics.
#[derive(Default)]
pub struct Persistence {
    /// The flags of the current snapshot, and the number of snapshots that have ended, successfully
    /// or not. Both change in one atomic update, so a client whose SAVE has just ended can start
    /// the next snapshot at once.
    state: AtomicU64,
    /// Number of successful snapshots.
    saves: AtomicU64,
    /// The sequence number of the last successful snapshot, which shards use to count their unsaved
    /// changes.
    stored: AtomicU64,
    has_failed: AtomicBool,
    /// Start time of the current or last snapshot.
    began_ms: AtomicU64,
    /// End time of the last snapshot.
    ended_ms: AtomicU64,
    /// End time of the last successful snapshot.
    saved_ms: AtomicU64,
    wake: OnceLock<Wake>,
    /// Whether another process is reading the journal; see [`Self::keep_journal`].
    keeps_journal: AtomicBool,
    has_lost_journal: AtomicBool,
    /// The progress of loading the stored keys at startup.
    pub loading: LoadState,
}

impl std::fmt::Debug for Persistence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Persistence({} snapshots)", self.saves())
    }
}

impl Persistence {
    /// Sets the callback that wakes the snapshot thread.
    pub fn wake_by(&self, wake: Wake) {
        // Set once, by that thread's start.
        let _ = self.wake.set(wake);
    }

    /// Requests a snapshot, and returns its number for [`Self::has_ended`]. Returns `None` if one
    /// is already running.
    pub fn ask(&self) -> Option<u64> {
        let next = |state| (flags(state) == IDLE).then_some(state | REQUESTED);
        let before = self.state.try_update(Ordering::AcqRel, Ordering::Acquire, next).ok()?;
        self.wake();
        Some(ended(before) + 1)
    }

    /// Requests a snapshot that truncates the journal, after the running one if there is one.
    pub fn request_truncation(&self) -> Truncation {
        let next = |state| match flags(state) {
            IDLE => Some(state | REQUESTED | TRUNCATES),
            flags if flags & TRUNCATES != 0 => None,
            _ => Some(state | SCHEDULED),
        };
        match self.state.try_update(Ordering::AcqRel, Ordering::Acquire, next).map(flags) {
            Ok(IDLE) => {
                self.wake();
                Truncation::Started
            }
            Ok(_) => Truncation::Scheduled,
            Err(_) => Truncation::Running,
        }
    }

    /// Wakes the snapshot thread. If that has not started yet, it checks the state when it does.
    fn wake(&self) {
        self.wake.get().into_iter().for_each(|wake| wake());
    }

    /// Records that writes are accepted although the journal has ended.
    pub fn lose_journal(&self) {
        if !self.has_lost_journal() {
            self.has_lost_journal.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the journal lacks accepted writes, so that an RDB file that is saved now is newer.
    pub fn has_lost_journal(&self) -> bool {
        self.has_lost_journal.load(Ordering::Relaxed)
    }

    /// Suspends or resumes automatic snapshots and the removal of the journal's segments.
    pub fn keep_journal(&self, keeps: bool) {
        self.keeps_journal.store(keeps, Ordering::SeqCst);
    }

    /// Whether automatic snapshots and the removal of the journal's segments are suspended.
    pub fn keeps_journal(&self) -> bool {
        self.keeps_journal.load(Ordering::SeqCst)
    }

    /// Whether a snapshot has been requested and has not started.
    pub fn is_requested(&self) -> bool {
        self.state.load(Ordering::Acquire) & REQUESTED != 0
    }

    /// Whether another snapshot is scheduled after the running one.
    pub fn is_scheduled(&self) -> bool {
        self.state.load(Ordering::Acquire) & SCHEDULED != 0
    }

    /// Whether a snapshot is requested or running.
    pub fn is_busy(&self) -> bool {
        flags(self.state.load(Ordering::Acquire)) != IDLE
    }

    /// Records the start of a snapshot.
    pub fn begin(&self, now: UnixMs) {
        LONGEST_ELEMENT.begin_snapshot();
        self.began_ms.store(now.0, Ordering::Relaxed);
        let running = |state| match flags(state) {
            IDLE => state | RUNNING | TRUNCATES, // triggered by the journal's growth
            _ => state & !REQUESTED | RUNNING,
        };
        self.state.update(Ordering::AcqRel, Ordering::Acquire, running);
    }

    /// Records the end of a snapshot. `stored` is its sequence number, as announced to the shards
    /// at its start, or `None` if it failed.
    pub fn end(&self, stored: Option<u64>, now: UnixMs) {
        self.ended_ms.store(now.0, Ordering::Relaxed);
        self.has_failed.store(stored.is_none(), Ordering::Relaxed);
        if let Some(number) = stored {
            LONGEST_ELEMENT.complete_snapshot();
            self.saved_ms.store(now.0, Ordering::Relaxed);
            self.stored.store(number, Ordering::Relaxed);
            self.saves.fetch_add(1, Ordering::Relaxed);
        }
        let next = |state| {
            let following = if state & SCHEDULED == 0 { IDLE } else { REQUESTED | TRUNCATES };
            ((ended(state) + 1) << FLAG_BITS) | following
        };
        let before = self.state.update(Ordering::AcqRel, Ordering::Acquire, next);
        if before & SCHEDULED != 0 {
            self.wake();
        }
    }

    /// Number of snapshots that have ended, successfully or not.
    pub fn ended(&self) -> u64 {
        ended(self.state.load(Ordering::Acquire))
    }

    /// Whether the snapshot of this number has ended.
    pub fn has_ended(&self, number: u64) -> bool {
        ended(self.state.load(Ordering::Acquire)) >= number
    }

    /// Whether the last snapshot failed.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Number of successful snapshots since the node started.
    pub fn saves(&self) -> u64 {
        self.saves.load(Ordering::Relaxed)
    }

    /// Unix time in seconds of the last successful snapshot since the node started.
    pub fn last_save(&self) -> Option<u64> {
        (self.saves() > 0).then(|| self.saved_ms.load(Ordering::Relaxed) / 1_000)
    }

    /// Duration of the last snapshot, in seconds.
    pub fn last_duration(&self) -> Option<u64> {
        let (began, ended) = (&self.began_ms, &self.ended_ms);
        let took = ended.load(Ordering::Relaxed).saturating_sub(began.load(Ordering::Relaxed));
        (self.has_ended(1) && !self.is_busy()).then_some(took / 1_000)
    }

    /// Seconds since the running snapshot started.
    pub fn running_for(&self, now: UnixMs) -> Option<u64> {
        let running = self.state.load(Ordering::Acquire) & RUNNING != 0;
        running.then(|| now.0.saturating_sub(self.began_ms.load(Ordering::Relaxed)) / 1_000)
    }
}

/// A shard's latest reading of how far the journal has been written and synced to disk. It is
/// updated only while a WAITAOF needs it.
#[derive(Debug, Default)]
pub struct JournalProgress {
    /// Whether a command waits for a new reading.
    pub is_wanted: Cell<bool>,
    /// Number of readings so far.
    pub samples: u64,
    /// The journal position of the last batch of changes that the node has written.
    pub end: Position,
    /// The journal position up to which all changes are on disk; `None` without a journal.
    pub written: Option<Position>,
}

impl JournalProgress {
    /// Takes the pending request for a journal progress sample. Returns whether there was one.
    #[inline]
    pub fn take_request(&mut self) -> bool {
        self.is_wanted.take()
    }

    /// Stores a sample of the journal's progress. The shard must have closed its current journal
    /// batch.
    pub fn record(&mut self, end: Position, written: Option<Position>) {
        (self.samples, self.end, self.written) = (self.samples + 1, end, written);
    }
}

/// Counts a shard's changes since the last successful snapshot.
#[derive(Debug, Default)]
pub struct Changes {
    all: u64,
    /// The number of the last started snapshot, and the change count at its start.
    started: (u64, u64),
    /// The shard's change count that was known to be covered by a successful snapshot at the time
    /// the latest snapshot started.
    stored: u64,
}

impl Changes {
    /// Counts `changes` more changes.
    #[inline]
    pub(crate) fn add(&mut self, changes: u64) {
        self.all += changes;
    }

    /// Decrements the count of unsaved changes, so that a write done in two steps counts as one
    /// change.
    pub(crate) fn take_back(&mut self) {
        self.all -= 1;
    }

    /// Records the start of snapshot `number`.
    pub(crate) fn snapshot_begins(&mut self, number: u64, node: &Persistence) {
        self.stored = self.stored(node);
        self.started = (number, self.all);
    }

    fn stored(&self, node: &Persistence) -> u64 {
        let (number, changes) = self.started;
        if node.stored.load(Ordering::Relaxed) == number { changes } else { self.stored }
    }

    /// Number of changes that are not in the last successful snapshot.
    pub(crate) fn unsaved(&self, node: &Persistence) -> u64 {
        self.all - self.stored(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_snapshot_holds_no_changes() {
        let (node, mut changes) = (Persistence::default(), Changes::default());
        changes.add(3);
        assert_eq!(node.ask(), Some(1));
        assert_eq!(node.ask(), None, "one at a time");
        node.begin(UnixMs(1_000));
        changes.snapshot_begins(1, &node);
        changes.add(1);
        assert_eq!((changes.unsaved(&node), node.running_for(UnixMs(3_000))), (4, Some(2)));
        node.end(Some(1), UnixMs(5_000));
        assert_eq!(
            (changes.unsaved(&node), node.last_save(), node.last_duration()),
            (1, Some(5), Some(4))
        );
        node.begin(UnixMs(6_000));
        changes.snapshot_begins(2, &node);
        changes.add(1);
        node.end(None, UnixMs(7_000));
        assert_eq!((changes.unsaved(&node), node.last_save()), (2, Some(5)));
        assert!(node.has_failed() && node.has_ended(2) && !node.has_ended(3));
    }

    #[test]
    fn the_next_snapshot_can_start_as_soon_as_one_has_ended() {
        let node = Persistence::default();
        for number in 1..=200 {
            assert_eq!(node.ask(), Some(number));
            node.begin(UnixMs(1));
            std::thread::scope(|scope| {
                scope.spawn(|| node.end(Some(number), UnixMs(2)));
                while !node.has_ended(number) {
                    std::thread::yield_now();
                }
                assert!(!node.is_busy());
            });
        }
    }

    #[test]
    fn a_journal_is_truncated_after_the_snapshot_under_way() {
        let node = Persistence::default();
        assert_eq!(node.ask(), Some(1));
        for started in [false, true] {
            assert_eq!(node.request_truncation(), Truncation::Scheduled, "{started}");
            node.begin(UnixMs(1));
        }
        assert!(node.is_scheduled() && !node.is_requested());
        node.end(Some(1), UnixMs(2));
        assert!(node.is_requested() && !node.is_scheduled(), "it is next");
        assert_eq!((node.ask(), node.request_truncation()), (None, Truncation::Running));
        node.begin(UnixMs(3));
        assert_eq!(node.request_truncation(), Truncation::Running);
        node.end(Some(2), UnixMs(4));
        assert!(!node.is_busy(), "once");
        assert_eq!(node.request_truncation(), Truncation::Started);
    }
}
