//! Decides when a replica's shards may serve a read, as in CRAQ (Terrace and Freedman, 2009).
//!
//! The replication thread records the last change of each slot before it confirms that change. A
//! read therefore sees every acknowledged write once its shard has applied the slot's last change.
//! Its reply waits until the primary has committed what the read has seen.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::Mutant;
use crate::ids::{SLOTS, SlotId};
use crate::journal::{Position, SlotRange};
use crate::stripes::{STRIPES, StripeSet, stripe_of};
use crate::time::Nanos;

/// The read lease and the recent changes of a replica. The replication thread writes them, and the
/// shards read them.
#[derive(Debug)]
pub struct ReadGate {
    /// The end of the lease for each stripe, on the lease clock.
    leases: [AtomicU64; STRIPES],
    /// The journal position of each slot's last change.
    changes: Box<[AtomicU64]>,
    /// The journal position of the last committed batch.
    committed: AtomicU64,
    /// Incremented when the leased slots change. In between, the store may have been replaced.
    term: AtomicU64,
    /// Whether the replica's copy, and so its list of ACL users, is current.
    pub is_in_sync: AtomicBool,
    /// Set by a shard that has a waiting read, so that the thread asks for commits without delay.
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

/// A read lease in terms of the node's journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GateLease {
    /// End of the lease, on the lease clock.
    pub until: Nanos,
    /// The slots whose keys may be read.
    pub stripes: StripeSet,
    /// The last batch that a reply may reflect.
    pub committed: Position,
}

impl GateLease {
    /// Converts a lease with the anchor of the node's copy. Without either, no slot is leased.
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

/// The last change that a read depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadTicket {
    term: u64,
    position: Position,
}

impl ReadGate {
    /// Records a change. Must precede both its confirmation and its application.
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

    /// The last change of `slots`, or `None` without a lease for all of them.
    ///
    /// `now` must have been read after the request arrived, and after the shard applied its last
    /// batch.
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

    /// Whether a read can be executed and answered at once by a shard that has `applied` this batch.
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

/// A read that waits for a change of its slots. Later changes do not prolong the wait, so that a
/// key which is written all the time can still be read.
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
    /// Creates a read with the result of [`ReadGate::admit`] at its arrival.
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
