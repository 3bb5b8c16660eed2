//! A bounded log that gives entries of several writers one order, for all readers.
//!
//! An *entry* has an item for each reader that it names. The items travel through a ring for each
//! pair of writer and reader, so a reader never touches an entry that does not name it, and one that
//! sleeps holds up nobody. One compare-and-swap on the *head* both orders and publishes an entry, so
//! a preempted writer leaves no gap.
//!
//! ```text
//! writer: items -> rings | stamp -> a free cell | head := (number + 1, cell) | number -> cell
//! reader: head | number -> its cell | items whose cells have a number, up to the head's
//! ```
//!
//! The head names only the last entry. So whoever replaces or reads it first copies its number into
//! the entry's cell, as threads help each other in the queue of Michael and Scott.
//!
//! The log also has a clock and a count of *claims*, and each entry is stamped with both. A reader
//! that changes them appends an empty entry, which makes concurrent writers stamp theirs again.

#![forbid(unsafe_code)]

mod gate;

use std::collections::VecDeque;

pub use gate::{Gate, Intent};

use super::ready::{ReadyFlag, ReadySet};
use super::ring::{Receiver, Sender, ring};
use super::sync::Ordering::{AcqRel, Acquire, Relaxed, Release};
use super::sync::{Arc, AtomicU64, AtomicUsize};

/// The low bits of the head, and of a ticket, are the index of a cell. The others are a number.
const CELL_BITS: u32 = 15;
/// The cell of an empty entry.
const NO_CELL: usize = (1 << CELL_BITS) - 1;

/// An entry's place in the log, and the log's state at that place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// Later entries have higher numbers.
    pub number: u64,
    /// The log's clock. See [`Reader::advance_clock`].
    pub time: u64,
    /// Whether any reader had a claim. See [`Reader::claim`].
    pub is_claimed: bool,
    /// What the writer has decided at this place. See [`Writer::append_tagged`].
    pub tag: u64,
}

/// Creates a log in which each writer can have `capacity` entries with unread items.
///
/// # Panics
/// If `capacity` is zero, or the writers have more than 32,767 entries together.
#[must_use]
pub fn log<T: Send>(
    writers: usize,
    readers: usize,
    capacity: usize,
) -> (Vec<Writer<T>>, Vec<Reader<T>>) {
    assert!(writers * capacity <= NO_CELL, "the head can name each cell");
    let shared = Arc::new(Shared {
        head: Aligned(AtomicU64::new(pack(0, NO_CELL))),
        clock: AtomicU64::new(0),
        claims: AtomicUsize::new(0),
        cells: (0..writers * capacity).map(|_| Aligned(Cell::default())).collect(),
    });
    let reader = |_| Reader {
        shared: shared.clone(),
        sources: Vec::new(),
        active: ReadySet::new(writers),
        head: pack(0, NO_CELL),
        ready: VecDeque::new(),
    };
    let mut readers: Vec<_> = (0..readers).map(reader).collect();
    let writer = |index: usize| {
        let connect = |reader: &mut Reader<T>| {
            let (to, from) = ring(capacity);
            let tickets = Tickets::new(capacity);
            reader.sources.push(Source { from, tickets: tickets.clone(), front: None });
            Lane { to, tickets, flag: reader.active.flag(index) }
        };
        let lanes = readers.iter_mut().map(connect).collect();
        Writer { shared: shared.clone(), cells: index * capacity..(index + 1) * capacity, lanes }
    };
    ((0..writers).map(writer).collect(), readers)
}

fn pack(number: u64, cell: usize) -> u64 {
    number << CELL_BITS | cell as u64
}

fn unpack(word: u64) -> (u64, usize) {
    (word >> CELL_BITS, word as usize & NO_CELL)
}

#[repr(align(128))]
struct Aligned<T>(T);

struct Shared {
    head: Aligned<AtomicU64>,
    clock: AtomicU64,
    claims: AtomicUsize,
    cells: Box<[Aligned<Cell>]>,
}

/// The stamp of one entry. Its writer reuses the cell when all items have been read.
#[derive(Default)]
struct Cell {
    /// The number of the cell's last ordered entry. It only grows, so late helpers do no harm.
    number: AtomicU64,
    /// The time, and in the lowest bit whether there was a claim.
    state: AtomicU64,
    tag: AtomicU64,
    unread: AtomicUsize,
}

impl Shared {
    /// Copies the number of the entry that `head` names into its cell.
    fn help(&self, head: u64) {
        let (number, cell) = unpack(head);
        if let Some(Aligned(cell)) = self.cells.get(cell)
            && cell.number.load(Acquire) < number
        {
            cell.number.fetch_max(number, AcqRel);
        }
    }

    /// Makes the entry in `cell` the last one. `stamp` runs after the previous entry is known.
    fn order(&self, cell: usize, mut stamp: impl FnMut()) {
        let mut head = self.head.0.load(Acquire);
        loop {
            self.help(head);
            stamp();
            let next = pack(unpack(head).0 + 1, cell);
            match self.head.0.compare_exchange(head, next, AcqRel, Acquire) {
                Ok(_) => return self.help(next),
                Err(current) => head = current,
            }
        }
    }
}

/// For each item of a ring, its cell and the number that the cell had before.
#[derive(Clone)]
struct Tickets {
    slots: Arc<Box<[AtomicU64]>>,
    next: usize,
}

impl Tickets {
    fn new(capacity: usize) -> Self {
        Self { slots: Arc::new((0..capacity).map(|_| AtomicU64::new(0)).collect()), next: 0 }
    }

    /// The slot of the ring's next item. The ring orders the accesses.
    fn next_slot(&mut self) -> &AtomicU64 {
        let index = self.next;
        self.next = (index + 1) % self.slots.len();
        &self.slots[index]
    }
}

/// A writer's way to one reader.
struct Lane<T> {
    to: Sender<T>,
    tickets: Tickets,
    flag: ReadyFlag,
}

/// Appends entries to a log.
pub struct Writer<T> {
    shared: Arc<Shared>,
    cells: std::ops::Range<usize>,
    lanes: Vec<Lane<T>>,
}

impl<T> Writer<T> {
    fn free_cell(&self) -> Option<usize> {
        self.cells.clone().find(|cell| self.shared.cells[*cell].0.unread.load(Acquire) == 0)
    }

    /// Whether [`Self::append`] may be called. No wake-up announces new room.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.free_cell().is_some()
    }

    /// Appends an entry, with at most one item for each reader. The readers may be asleep: see
    /// [`doorbell`](super::doorbell). `read_clock` returns the current time, below 2^63.
    ///
    /// # Panics
    /// If the log has no room.
    pub fn append(
        &mut self,
        items: impl Iterator<Item = (usize, Box<T>)>,
        read_clock: impl FnOnce() -> u64,
    ) {
        self.append_tagged(items, read_clock, |_, _| 0);
    }

    /// Like [`Self::append`], with a [`Stamp::tag`]. `tag` runs for each attempt, after the previous
    /// entry is known. It learns whether there is a claim, and the number of items.
    ///
    /// # Panics
    /// If the log has no room.
    pub fn append_tagged(
        &mut self,
        items: impl Iterator<Item = (usize, Box<T>)>,
        read_clock: impl FnOnce() -> u64,
        mut tag: impl FnMut(bool, usize) -> u64,
    ) {
        let index = self.free_cell().expect("the caller has checked for room");
        let (shared, mut count) = (&*self.shared, 0);
        let cell = &shared.cells[index].0;
        let ticket = pack(cell.number.load(Relaxed), index);
        for (reader, item) in items {
            let Lane { to, tickets, flag } = &mut self.lanes[reader];
            tickets.next_slot().store(ticket, Relaxed);
            assert!(to.push(item).is_ok(), "a ring has room for an item of each cell");
            flag.raise(); // before the entry is ordered, so that whoever sees the head sees the flag
            count += 1;
        }
        cell.unread.store(count, Relaxed);
        // The log's time was read earlier. If it is later all the same, the clock has been set back.
        let (published, now) = (shared.clock.load(Acquire), read_clock());
        if published > now {
            let _ = shared.clock.compare_exchange(published, now, Relaxed, Relaxed);
        } else {
            shared.clock.fetch_max(now, Relaxed);
        }
        shared.order(index, || {
            let is_claimed = shared.claims.load(Relaxed) > 0;
            cell.state.store(shared.clock.load(Relaxed) << 1 | u64::from(is_claimed), Relaxed);
            cell.tag.store(tag(is_claimed, count), Relaxed);
        });
    }
}

/// The items of one writer for one reader.
struct Source<T> {
    from: Receiver<T>,
    tickets: Tickets,
    /// The first item and its ticket, if its entry was not ordered at the last catch-up.
    front: Option<(u64, Box<T>)>,
}

impl<T> Source<T> {
    /// Takes the next item if its entry has a number up to `end`.
    fn take(&mut self, shared: &Shared, end: u64) -> Option<(Stamp, Box<T>)> {
        if self.front.is_none() {
            let item = self.from.pop()?;
            self.front = Some((self.tickets.next_slot().load(Relaxed), item));
        }
        let (before, index) = unpack(self.front.as_ref()?.0);
        let cell = &shared.cells[index].0;
        let number = cell.number.load(Acquire);
        let (_, item) = self.front.take_if(|_| before < number && number <= end)?;
        let (state, tag) = (cell.state.load(Relaxed), cell.tag.load(Relaxed));
        cell.unread.fetch_sub(1, Release);
        Some((Stamp { number, time: state >> 1, is_claimed: state & 1 == 1, tag }, item))
    }
}

/// Reads the items of one reader in the order of the log.
pub struct Reader<T> {
    shared: Arc<Shared>,
    sources: Vec<Source<T>>,
    /// The sources that may have an item.
    active: ReadySet,
    /// The head at the last catch-up.
    head: u64,
    ready: VecDeque<(Stamp, Box<T>)>,
}

impl<T> Reader<T> {
    /// Reads the log to its end, for [`Self::pop`]. One load if nothing has been appended.
    #[inline]
    pub fn catch_up(&mut self) {
        let head = self.shared.head.0.load(Acquire);
        if head != self.head {
            self.read_to(head);
        }
    }

    fn read_to(&mut self, head: u64) {
        self.head = head;
        self.shared.help(head);
        self.active.collect();

        let mut start = 0;
        while let Some(writer) = self.active.first_from(start) {
            let source = &mut self.sources[writer];
            while let Some(item) = source.take(&self.shared, unpack(head).0) {
                self.ready.push_back(item);
            }
            if source.front.is_none() {
                self.active.remove(writer);
            }
            start = writer + 1;
        }

        self.ready.make_contiguous().sort_unstable_by_key(|(stamp, _)| stamp.number);
    }

    /// Takes the next item that [`Self::catch_up`] has found.
    #[inline]
    pub fn pop(&mut self) -> Option<(Stamp, Box<T>)> {
        self.ready.pop_front()
    }

    /// The stamps of the items that [`Self::pop`] has yet to take.
    pub fn unread(&self) -> impl Iterator<Item = &Stamp> {
        self.ready.iter().map(|(stamp, _)| stamp)
    }

    /// The items that [`Self::pop`] has yet to take.
    pub fn unread_items(&self) -> impl Iterator<Item = &T> {
        self.ready.iter().map(|(_, item)| &**item)
    }

    /// Whether all items have been taken, and nothing has been appended since the last catch-up.
    #[inline(always)]
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        self.shared.head.0.load(Acquire) == self.head && self.ready.is_empty()
    }

    /// Whether a catch-up may find an item.
    #[inline]
    #[must_use]
    pub fn has_unread(&self) -> bool {
        !self.is_at_end() && self.has_item()
    }

    #[inline(never)]
    fn has_item(&self) -> bool {
        let has_item = |writer: usize| {
            let source = &self.sources[writer];
            source.front.is_some() || !source.from.is_empty()
        };
        !self.ready.is_empty() || self.active.any(has_item)
    }

    /// Gives at least this time to all entries that the next catch-up does not find.
    pub fn advance_clock(&self, time: u64) {
        self.shared.clock.fetch_max(time, Relaxed);
        self.shared.order(NO_CELL, || ());
    }

    /// Marks all entries that the next catch-up does not find as claimed, until [`Self::unclaim`].
    pub fn claim(&self) {
        self.shared.claims.fetch_add(1, Relaxed);
        self.shared.order(NO_CELL, || ());
    }

    /// Ends one claim.
    pub fn unclaim(&self) {
        self.shared.claims.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
#[cfg(loom)]
mod models;

#[cfg(test)]
#[cfg(not(loom))]
mod tests;
