//! What a node stores of its keys, and how far it is: for BGSAVE, LASTSAVE and INFO.
//!
//! Owns the state of snapshots, which all shards and the thread that takes them share. One is taken
//! at a time, whoever has asked for it. Takes none itself.

#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::time::UnixMs;

pub use base::durability::Durability;

/// No snapshot is asked for or being taken. Otherwise these are bits.
const IDLE: u64 = 0;
const ASKED: u64 = 1;
const RUNNING: u64 = 2;
/// It was asked for to truncate the journal.
const TRUNCATES: u64 = 4;
/// Another one that truncates the journal comes after it.
const SCHEDULED: u64 = 8;
/// The low bits of the state are the flags above. The other bits count the snapshots that have ended.
const FLAG_BITS: u32 = 4;
const _: () = assert!(SCHEDULED >> FLAG_BITS == 0);

fn flags(state: u64) -> u64 {
    state & ((1 << FLAG_BITS) - 1)
}

fn ended(state: u64) -> u64 {
    state >> FLAG_BITS
}

type Wake = Box<dyn Fn() + Send + Sync>;

/// What becomes of the wish to truncate the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// A snapshot begins for it.
    Started,
    /// It follows the snapshot under way, which lacks the latest changes.
    Scheduled,
    /// One is under way already.
    Running,
}

/// See the module's text.
#[derive(Default)]
pub struct Persistence {
    /// The flags of the current snapshot, and the number of snapshots that have ended, stored or not.
    /// They share a word so that a client whose SAVE has ended can start the next snapshot at once.
    state: AtomicU64,
    /// Snapshots that were stored.
    saves: AtomicU64,
    /// The number that the last stored one had when it began.
    stored: AtomicU64,
    has_failed: AtomicBool,
    /// When the one under way began, or the last one.
    began_ms: AtomicU64,
    /// When the last one ended.
    ended_ms: AtomicU64,
    /// When the last one was stored.
    saved_ms: AtomicU64,
    wake: OnceLock<Wake>,
}

impl std::fmt::Debug for Persistence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Persistence({} snapshots)", self.saves())
    }
}

impl Persistence {
    /// How the thread that takes snapshots is woken.
    pub fn wake_by(&self, wake: Wake) {
        // Set once, by that thread's start.
        let _ = self.wake.set(wake);
    }

    /// Asks for a snapshot; its number among those that end. None while one is being taken.
    pub fn ask(&self) -> Option<u64> {
        let next = |state| (flags(state) == IDLE).then_some(state | ASKED);
        let before = self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, next).ok()?;
        self.wake();
        Some(ended(before) + 1)
    }

    /// Asks for a snapshot that truncates the journal, after the one under way if there is one.
    pub fn ask_to_truncate(&self) -> Truncation {
        let next = |state| match flags(state) {
            IDLE => Some(state | ASKED | TRUNCATES),
            flags if flags & TRUNCATES != 0 => None,
            _ => Some(state | SCHEDULED),
        };
        match self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, next).map(flags) {
            Ok(IDLE) => {
                self.wake();
                Truncation::Started
            }
            Ok(_) => Truncation::Scheduled,
            Err(_) => Truncation::Running,
        }
    }

    /// Before the thread runs nobody is woken: it looks when it starts.
    fn wake(&self) {
        self.wake.get().into_iter().for_each(|wake| wake());
    }

    /// Whether somebody waits for a snapshot to begin.
    pub fn is_asked(&self) -> bool {
        self.state.load(Ordering::Acquire) & ASKED != 0
    }

    /// Whether another one follows the one under way.
    pub fn is_scheduled(&self) -> bool {
        self.state.load(Ordering::Acquire) & SCHEDULED != 0
    }

    /// Whether one is being taken, or about to be.
    pub fn is_busy(&self) -> bool {
        flags(self.state.load(Ordering::Acquire)) != IDLE
    }

    /// A snapshot begins.
    pub fn begin(&self, now: UnixMs) {
        self.began_ms.store(now.0, Ordering::Relaxed);
        let running = |state| match flags(state) {
            IDLE => Some(state | RUNNING | TRUNCATES), // nobody has asked: the journal has grown
            _ => Some(state & !ASKED | RUNNING),
        };
        // It changes the state whatever that is.
        let _ = self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, running);
    }

    /// It has ended; with the number that it had at the shards if it was stored.
    pub fn end(&self, stored: Option<u64>, now: UnixMs) {
        self.ended_ms.store(now.0, Ordering::Relaxed);
        self.has_failed.store(stored.is_none(), Ordering::Relaxed);
        if let Some(number) = stored {
            self.saved_ms.store(now.0, Ordering::Relaxed);
            self.stored.store(number, Ordering::Relaxed);
            self.saves.fetch_add(1, Ordering::Relaxed);
        }
        let next = |state| {
            let following = if state & SCHEDULED == 0 { IDLE } else { ASKED | TRUNCATES };
            Some(((ended(state) + 1) << FLAG_BITS) | following)
        };
        // As above.
        let before = self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, next);
        if before.is_ok_and(|state| state & SCHEDULED != 0) {
            self.wake();
        }
    }

    /// Whether the snapshot of this number has ended.
    pub fn has_ended(&self, number: u64) -> bool {
        ended(self.state.load(Ordering::Acquire)) >= number
    }

    /// Whether the last one could not be stored.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Snapshots stored since the start.
    pub fn saves(&self) -> u64 {
        self.saves.load(Ordering::Relaxed)
    }

    /// When the last one was stored, in seconds since 1970; none if none was since the start.
    pub fn last_save(&self) -> Option<u64> {
        (self.saves() > 0).then(|| self.saved_ms.load(Ordering::Relaxed) / 1_000)
    }

    /// Seconds that the last one took, if there was one.
    pub fn last_took(&self) -> Option<u64> {
        let (began, ended) = (&self.began_ms, &self.ended_ms);
        let took = ended.load(Ordering::Relaxed).saturating_sub(began.load(Ordering::Relaxed));
        (self.has_ended(1) && !self.is_busy()).then_some(took / 1_000)
    }

    /// Seconds since the one under way has begun.
    pub fn running_for(&self, now: UnixMs) -> Option<u64> {
        let running = self.state.load(Ordering::Acquire) & RUNNING != 0;
        running.then(|| now.0.saturating_sub(self.began_ms.load(Ordering::Relaxed)) / 1_000)
    }
}

/// How many changes of a shard no snapshot holds.
#[derive(Debug, Default)]
pub struct Changes {
    all: u64,
    /// The number of the last snapshot begun, and the changes until then.
    begun: (u64, u64),
    /// Changes that were in the last one stored before it.
    stored: u64,
}

impl Changes {
    /// So much has changed.
    #[inline]
    pub(crate) fn add(&mut self, changes: u64) {
        self.all += changes;
    }

    /// The last change was part of the one before it.
    pub(crate) fn take_back(&mut self) {
        self.all -= 1;
    }

    /// A snapshot of this number begins.
    pub(crate) fn snapshot_begins(&mut self, number: u64, node: &Persistence) {
        self.stored = self.stored(node);
        self.begun = (number, self.all);
    }

    fn stored(&self, node: &Persistence) -> u64 {
        let (number, changes) = self.begun;
        if node.stored.load(Ordering::Relaxed) == number { changes } else { self.stored }
    }

    /// Those that the last snapshot stored does not hold.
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
            (changes.unsaved(&node), node.last_save(), node.last_took()),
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
        for begun in [false, true] {
            assert_eq!(node.ask_to_truncate(), Truncation::Scheduled, "{begun}");
            node.begin(UnixMs(1));
        }
        assert!(node.is_scheduled() && !node.is_asked());
        node.end(Some(1), UnixMs(2));
        assert!(node.is_asked() && !node.is_scheduled(), "it is next");
        assert_eq!((node.ask(), node.ask_to_truncate()), (None, Truncation::Running));
        node.begin(UnixMs(3));
        assert_eq!(node.ask_to_truncate(), Truncation::Running);
        node.end(Some(2), UnixMs(4));
        assert!(!node.is_busy(), "once");
        assert_eq!(node.ask_to_truncate(), Truncation::Started);
    }
}
