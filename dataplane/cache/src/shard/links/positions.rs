//! Keeps a shard's journal positions in the order of the operation log.
//!
//! A group of journaled writes gets one position when it is appended, and each of its shards journals
//! a *fragment* of that batch. A shard's positions must grow in the order of its changes. So changes
//! that precede an unread part take no position of their own, and join that part's fragment.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use shards::multi_shard::Part;
use shards::time::Nanos;
use store::fault;
use store::journal::Position;

use super::OperationLog;
use crate::channel::log::{Gate, Intent, Stamp, Writer};

/// How long a shard keeps the gate closed after its last operation with locks.
const CLOSED_TIME: Nanos = Nanos(10 * Nanos::MILLISECOND.0);

/// Takes the node's next journal position.
type Counter = Box<dyn Fn() -> Position + Send + Sync>;

/// Appends a shard's entries through the node's gate.
#[derive(Clone)]
pub(super) struct Appender {
    gate: Gate,
    counter: Arc<OnceLock<Counter>>,
}

impl Appender {
    /// Appends an entry, and adds the positions that it has taken in vain to `unused`.
    pub(super) fn append(
        &self,
        writer: &mut Writer<Part>,
        entry: (Intent, impl Iterator<Item = (usize, Box<Part>)>),
        read_clock: impl FnOnce() -> u64,
        unused: &mut VecDeque<Position>,
    ) {
        let take = || {
            unused.push_back(self.take_position());
            unused.back().map_or(0, |position| position.0)
        };
        if self.gate.append(writer, entry, read_clock, take).is_some() {
            unused.pop_back();
        }
    }

    fn take_position(&self) -> Position {
        self.counter.get().expect("a shard that records changes has a counter")()
    }
}

/// A shard's share of the gate's counts, and its unused positions.
pub(super) struct Positions {
    pub(super) appender: Appender,
    /// Positions that this shard has taken in vain, and must fill with empty batches.
    pub(super) unused: VecDeque<Position>,
    /// The number of the last entry that was unread when this shard took a position.
    pub(super) last_overtaken_entry: u64,
    /// Number of locks on this shard that the gate counts.
    locks: u64,
    /// The time until which this shard keeps the gate closed, if it does.
    pub(super) closed_until: Option<Nanos>,
}

impl Positions {
    pub(super) fn new(gate: Gate) -> Self {
        let appender = Appender { gate, counter: Arc::default() };
        Self {
            appender,
            unused: VecDeque::new(),
            last_overtaken_entry: 0,
            locks: 0,
            closed_until: None,
        }
    }

    #[inline]
    pub(super) fn holds_gate(&self) -> bool {
        self.locks > 0 || self.closed_until.is_some()
    }

    pub(super) fn admit(&mut self, stamp: Stamp) {
        self.locks += u64::from(stamp.counts_as_lock());
    }
}

impl OperationLog {
    /// Sets the source of journal positions, unless there is one.
    pub(crate) fn set_position_source(
        &self,
        counter: impl Fn() -> Position + Send + Sync + 'static,
    ) {
        self.positions.appender.counter.get_or_init(|| Box::new(counter));
    }

    /// The position of this shard's next unread part that has one.
    fn next_part_position(&self) -> Option<Position> {
        self.reader.unread().find_map(Stamp::position).map(Position)
    }

    /// Takes a position for the shard's open batch. Returns `None` if the batch precedes an unread
    /// part with a lower position, and so must become the start of its fragment.
    pub(crate) fn take_position(&mut self) -> Option<Position> {
        self.reader.catch_up();
        if self.next_part_position().is_some() && !fault::is_active("batch_passes_part") {
            return None;
        }
        let position = self.positions.appender.take_position();
        self.settle();
        if self.next_part_position().is_some_and(|next| next < position)
            && !fault::is_active("batch_passes_part")
        {
            self.positions.unused.push_back(position);
            return None;
        }
        if let Some(last) = self.reader.unread().last() {
            self.positions.last_overtaken_entry = last.number;
        }
        Some(position)
    }

    /// Finds all parts up to the last position that this shard has seen, without admitting them.
    pub(crate) fn settle(&mut self) {
        self.positions.appender.gate.settle(&mut self.reader);
    }

    /// The last position up to `end` that no unread part of this shard precedes or has.
    pub(crate) fn last_applied(&mut self, end: Position) -> Position {
        self.settle();
        self.next_part_position().map_or(end, |next| end.min(next.previous()))
    }

    /// Takes the next unused position that precedes `limit` and all unread parts.
    #[inline]
    pub(crate) fn pop_unused(&mut self, limit: Position) -> Option<Position> {
        let first = *self.positions.unused.front()?;
        self.reader.catch_up();
        let limit = self.next_part_position().map_or(limit, |next| next.min(limit));
        (first < limit).then(|| self.positions.unused.pop_front())?
    }

    /// Makes journaled groups take locks, so that an operation of this shard may do so, too. The
    /// shard that gets a lock request must first catch up.
    pub(crate) fn close_gate(&mut self, now: Nanos) {
        if self.positions.closed_until.replace(now.after(CLOSED_TIME)).is_none() {
            self.positions.appender.gate.close(&self.reader);
        }
    }

    /// Counts a lock request that has come by message.
    pub(crate) fn count_lock(&mut self) {
        if self.positions.locks == 0 {
            self.positions.appender.gate.add_lock();
            self.positions.locks = 1;
        }
    }

    /// Whether journaled groups should wait until the last locks have ended.
    pub(crate) fn is_draining(&self) -> bool {
        self.positions.appender.gate.is_draining(&self.reader)
    }

    /// Gives up this shard's hold on the gate as far as possible. `is_idle` tells whether none of
    /// its slots is locked, and `has_operations` whether one of its operations takes locks.
    pub(crate) fn review_gate(
        &mut self,
        now: Nanos,
        is_idle: bool,
        has_operations: impl FnOnce() -> bool,
    ) {
        let Positions { appender: Appender { gate, .. }, locks, closed_until, .. } =
            &mut self.positions;
        if is_idle && *locks > 0 {
            gate.remove_locks(std::mem::take(locks));
        }
        if closed_until.is_some_and(|until| now >= until) {
            *closed_until = has_operations().then(|| now.after(CLOSED_TIME));
            if closed_until.is_none() {
                gate.reopen();
            }
        }
    }
}
