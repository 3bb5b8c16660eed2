//! Gives entries positions of a second sequence, the journal's, in the order of the log.
//!
//! An entry takes its position after it has read the head and before it replaces it, so positions
//! grow with the entries' numbers. If the compare-and-swap fails, that position stays unused.
//!
//! An entry with a position must never wait for a lock. So the gate also counts the locks that are
//! requested or held, and is *open* for positions only while there are none.
//!
//! ```text
//! open --close, or a claim--> closed: entries lock --reopen--> draining --last lock ends--> open
//! ```

#![forbid(unsafe_code)]

use super::{Aligned, NO_CELL, Reader, Stamp, Writer};
use crate::channel::sync::Ordering::{AcqRel, Acquire, Release};
use crate::channel::sync::{Arc, AtomicU64, AtomicUsize};

/// What one closer adds to [`State::locks`]. The bits below count locks.
const CLOSER: u64 = 1 << 48;
/// The tag of an entry whose items each count as a lock. Lower tags but 0 are positions.
const LOCKS: u64 = u64::MAX;

/// What an entry needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Neither locks nor a position.
    Plain,
    /// Locks if a reader has a claim.
    LocksIfClaimed,
    /// Locks unless the gate is open.
    LocksIfClosed,
    /// Locks.
    Locks,
    /// A position if the gate is open, and otherwise locks.
    Position,
}

impl Intent {
    /// All intents, indexed by `intent as usize`.
    pub const ALL: [Self; 5] =
        [Self::Plain, Self::LocksIfClaimed, Self::LocksIfClosed, Self::Locks, Self::Position];
}

impl Stamp {
    /// The position that [`Gate::append`] has given to the entry.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        (self.tag != 0 && self.tag != LOCKS).then_some(self.tag)
    }

    /// Whether the item counts as a lock, until its reader calls [`Gate::remove_locks`].
    #[must_use]
    pub fn counts_as_lock(&self) -> bool {
        self.tag == LOCKS
    }
}

struct State {
    locks: Aligned<AtomicU64>,
    /// Number of writers that may have taken a position for an entry that is not in the log.
    reserving: Aligned<AtomicUsize>,
}

/// Decides for each entry of one log between a position and locks.
#[derive(Clone)]
pub struct Gate(Arc<State>);

impl Default for Gate {
    fn default() -> Self {
        let (locks, reserving) = (Aligned(AtomicU64::new(0)), Aligned(AtomicUsize::new(0)));
        Self(Arc::new(State { locks, reserving }))
    }
}

impl Gate {
    /// Appends an entry like [`Writer::append`], and returns its position. `take_position` must be an
    /// acquire-release update of one counter. Its other results are unused.
    pub fn append<T>(
        &self,
        writer: &mut Writer<T>,
        (intent, items): (Intent, impl Iterator<Item = (usize, Box<T>)>),
        read_clock: impl FnOnce() -> u64,
        mut take_position: impl FnMut() -> u64,
    ) -> Option<u64> {
        let State { locks: Aligned(locks), reserving: Aligned(reserving) } = &*self.0;
        let (wants_position, mut tag) = (intent == Intent::Position, 0);
        if wants_position {
            reserving.fetch_add(1, AcqRel);
        }
        writer.append_tagged(items, read_clock, |is_claimed, count| {
            let is_open = || !is_claimed && locks.load(Acquire) == 0;
            tag = match intent {
                _ if tag == LOCKS => LOCKS,
                Intent::Plain => 0,
                Intent::LocksIfClaimed if !is_claimed => 0,
                Intent::LocksIfClosed if is_open() => 0,
                Intent::Position if is_open() => take_position(),
                _ => {
                    locks.fetch_add(count as u64, AcqRel);
                    LOCKS
                }
            };
            tag
        });
        if wants_position {
            reserving.fetch_sub(1, Release);
        }
        Some(tag).filter(|tag| *tag != 0 && *tag != LOCKS)
    }

    /// Catches up, so that `reader` has all entries up to the last position that this thread has
    /// taken or read from the counter. Entries that it does not find get later positions.
    #[inline]
    pub fn settle<T>(&self, reader: &mut Reader<T>) {
        if self.0.reserving.0.load(Acquire) > 0 {
            reader.shared.order(NO_CELL, || ());
        }
        reader.catch_up();
    }

    /// Keeps positions from all entries that the next catch-up does not find, until [`Self::reopen`].
    pub fn close<T>(&self, reader: &Reader<T>) {
        self.0.locks.0.fetch_add(CLOSER, AcqRel);
        reader.shared.order(NO_CELL, || ());
    }

    /// Undoes one [`Self::close`].
    pub fn reopen(&self) {
        self.0.locks.0.fetch_sub(CLOSER, AcqRel);
    }

    /// Counts a lock that has bypassed the log. Its requester must keep the gate closed until now.
    pub fn add_lock(&self) {
        self.0.locks.0.fetch_add(1, AcqRel);
    }

    /// Stops counting locks that have ended.
    pub fn remove_locks(&self, count: u64) {
        self.0.locks.0.fetch_sub(count, AcqRel);
    }

    /// Whether only earlier locks keep the gate from opening. Writers should then wait, since their
    /// own locks would keep it closed for ever.
    #[must_use]
    pub fn is_draining<T>(&self, reader: &Reader<T>) -> bool {
        (1..CLOSER).contains(&self.0.locks.0.load(Acquire))
            && reader.shared.claims.load(Acquire) == 0
    }
}
