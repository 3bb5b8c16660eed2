//! Decides when a replica's shards may serve a read, as in CRAQ (Terrace and Freedman, 2009).
//!
//! The replication thread records the position of each hash slot's last change before it
//! acknowledges that change to the primary. A read therefore sees every acknowledged write once its
//! shard has applied the slot's last change. Its reply waits until the primary has committed the
//! data that was read.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::Mutant;
use crate::ids::{SLOTS, SlotId};
use crate::journal::{Position, SlotRange};
use crate::stripes::{STRIPES, StripeSet, stripe_of};
use crate::time::Nanos;

/// Decides whether a replica may serve a read, from its read lease and the last change of each hash
/// slot. The replication thread writes this state, and the shards read it.
#[derive(Debug)]
pub struct ReadGate {
    /// When the replica's read lease ends for each group of 64 hash slots, in nanoseconds of
    /// `CLOCK_BOOTTIME`.
    leases: [AtomicU64; STRIPES],
    /// The journal position of each slot's last change.
    changes: Box<[AtomicU64]>,
    /// The journal position up to which the primary has reported all changes as committed.
    committed: AtomicU64,
    /// Incremented whenever the set of hash slots under the read lease changes. A waiting read then
    /// starts over, because the replica's data may have been replaced.
    term: AtomicU64,
    /// Whether the replica is in sync with its primary, so that its list of ACL users is also
    /// current.
    pub is_in_sync: AtomicBool,
    /// Set by a shard on which a read is waiting, so that the replication thread asks the primary
    /// to report commits without delay.
    pub has_waiters: AtomicBool,
}

impl Default for ReadGate {
    fn default() -> Self {
        Self {
            leases: std::array::from_fn(|_| AtomicU64::new(0)),
            changes: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            committed: AtomicU64::new(0),
            term: AtomicU64::new(0),
            is_in_sync: AtomicBool::new(false),
            has_waiters: AtomicBool::new(false),
        }
    }
}

/// A replica's permission to serve reads, with the replication offset converted to a position in
/// the node's own journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GateLease {
    /// When the read lease ends, on `CLOCK_BOOTTIME`.
    pub until: Nanos,
    /// The slots whose keys may be read.
    pub stripes: StripeSet,
    /// The journal position up to which changes are committed. A reply must not reflect any later
    /// change.
    pub committed: Position,
}

impl GateLease {
    /// Converts a read lease's replication offset to a journal position, using the mapping
    /// `anchor`. If either argument is `None`, the result permits no reads.
    pub fn new(lease: Option<super::ReadLease>, anchor: Option<super::Anchor>) -> Self {
        let convert = |(lease, anchor): (super::ReadLease, super::Anchor)| {
            let committed = match lease.committed {
                Some(offset) => anchor.position_of(offset)?,
                None => Position(u64::MAX),
            };
            Some(Self { until: lease.until, stripes: lease.stripes, committed })
        };
        lease.zip(anchor).and_then(convert).unwrap_or_default()
    }
}

/// The journal position of the last change to the hash slots that a read on a replica accesses. The
/// read must wait until that change is applied and committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadTicket {
    term: u64,
    position: Position,
}

impl ReadGate {
    /// Records `position` as the last change of the hash slots `slots`. Must be called before the
    /// change is acknowledged to the primary, and before a shard applies it.
    #[inline]
    pub fn record_change(&self, slots: &SlotRange, position: Position) {
        let changes = &self.changes[slots.start().get().into()..=slots.end().get().into()];
        changes.iter().for_each(|change| change.store(position.0, Ordering::Release));
    }

    /// Replaces the lease `old` with `new`.
    pub fn set_lease(&self, old: GateLease, new: GateLease) {
        if old.stripes != new.stripes {
            // A reader that sees the new term must not see a lease of the old one.
            self.leases.iter().for_each(|lease| lease.store(0, Ordering::Release));
            self.term.fetch_add(1, Ordering::AcqRel);
        }
        self.committed.store(new.committed.0, Ordering::Release);
        if (old.stripes, old.until) != (new.stripes, new.until) {
            for stripe in new.stripes.stripes() {
                self.leases[usize::from(stripe)].store(new.until.0, Ordering::Release);
            }
        }
    }

    /// Checks that the replica's read lease covers all hash slots in `slots`, and returns the
    /// position of their last change; `None` if it does not.
    ///
    /// `now` must have been read after the request arrived, and after the shard last applied
    /// replicated changes.
    #[inline]
    pub fn admit(&self, slots: impl Iterator<Item = SlotId>, now: Nanos) -> Option<ReadTicket> {
        let (term, mut position) = (self.term.load(Ordering::Acquire), 0);
        for slot in slots {
            let until = self.leases[usize::from(stripe_of(slot))].load(Ordering::Acquire);
            if Mutant::ReadsAfterLease.replace(now.0, 0) >= until {
                return None;
            }
            position = position.max(self.changes[usize::from(slot.get())].load(Ordering::Acquire));
        }
        Some(ReadTicket { term, position: Position(position) })
    }

    /// Whether a read on a replica can be answered at once: the last change to its hash slots
    /// (`ticket`) is committed, and is not beyond `applied`, the journal position that the shard
    /// has reached.
    #[inline]
    pub fn is_clean(&self, ticket: ReadTicket, applied: Position) -> bool {
        Mutant::ReadsUnappliedSlot.replace(ticket.position <= applied, true)
            && self.is_committed(ticket)
    }

    #[inline]
    fn is_committed(&self, ticket: ReadTicket) -> bool {
        let is_committed = ticket.position.0 <= self.committed.load(Ordering::Acquire);
        Mutant::ReadsUncommittedChange.replace(is_committed, true)
            && ticket.term == self.term.load(Ordering::Acquire)
    }
}

/// A read on a replica that waits until the last change to its hash slots is applied and committed.
/// Later changes do not prolong the wait, so that a key which is written all the time can still be
/// read.
#[derive(Debug)]
pub struct PendingRead<R> {
    ticket: Option<ReadTicket>,
    reply: Option<R>,
}

/// The outcome of [`PendingRead::poll`].
#[derive(Debug)]
pub enum ReadOutcome<R> {
    /// The reply may be sent.
    Ready(R),
    /// The read waits for its shard to apply a change, or for the primary to commit it.
    Waiting,
    /// Only the primary can serve the read.
    Relay,
}

impl<R> PendingRead<R> {
    /// Creates a waiting read. `ticket` is the result that [`ReadGate::admit`] gave when the
    /// request arrived.
    pub fn new(ticket: Option<ReadTicket>) -> Self {
        Self { ticket, reply: None }
    }

    /// Advances the read. `latest` is the current result of [`ReadGate::admit`]. `execute` returns
    /// `None` if the replica cannot serve the read, as for an expired key.
    pub fn poll(
        &mut self,
        gate: &ReadGate,
        (latest, applied): (Option<ReadTicket>, Position),
        execute: impl FnOnce() -> Option<R>,
    ) -> ReadOutcome<R> {
        let Some(latest) = latest else { return ReadOutcome::Relay };
        if self.ticket.is_none_or(|ticket| ticket.term != latest.term) {
            *self = Self::new(Some(latest));
        }
        let ticket = self.ticket.get_or_insert(latest);
        if self.reply.is_none() {
            if ticket.position > applied {
                return ReadOutcome::Waiting;
            }
            let Some(reply) = execute() else { return ReadOutcome::Relay };
            (self.reply, ticket.position) = (Some(reply), latest.position.min(applied));
        }
        let is_committed = gate.is_committed(*ticket);
        self.reply.take_if(|_| is_committed).map_or(ReadOutcome::Waiting, ReadOutcome::Ready)
    }
}
