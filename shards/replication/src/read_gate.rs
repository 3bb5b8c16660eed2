//! Decides when a replica's shards may serve a read, as in CRAQ (Terrace and Freedman, 2009).
//!
//! The replication thread records the position of each hash slot's last change before it
//! acknowledges that change to the primary. A read therefore sees every acknowledged write once its
//! shard has applied the slot's last change. Its reply waits until the primary has committed the
//! data that was read. A second table, by key, lets reads of a slot's other keys proceed at once.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::ids::{SLOTS, SlotId};
use base::stripes::{STRIPES, StripeSet, stripe_of};
use base::time::Nanos;
use store::journal::{Position, Record};

use super::Mutant;

/// Number of groups into which keys are hashed to record their changes. Only recent changes matter,
/// so the table can be small enough for the CPU's cache.
const KEY_BUCKETS: usize = 2_048;

/// Decides whether a replica may serve a read, from its read lease and the last change of each hash
/// slot. The replication thread writes this state, and the shards read it.
#[derive(Debug)]
pub struct ReadGate {
    /// When the replica's read lease ends for each group of 64 hash slots, in nanoseconds of
    /// `CLOCK_BOOTTIME`.
    leases: [AtomicU64; STRIPES],
    /// The journal position of each slot's last change.
    changes: Box<[AtomicU64]>,
    /// The journal position of the last change to any key of each bucket.
    key_changes: Box<[AtomicU64]>,
    /// The journal position of the last change that names no key, such as a flush.
    keyless_change: AtomicU64,
    /// The journal position of the last change that the tables lack. It counts for all keys.
    untracked_change: AtomicU64,
    /// The journal position of the last change of any kind.
    last_change: AtomicU64,
    /// The journal position of the last batch whose changes are all in the tables.
    recorded: AtomicU64,
    /// The journal position up to which the primary has reported all changes as committed.
    committed: AtomicU64,
    /// Incremented whenever the set of hash slots under the read lease changes. A waiting read then
    /// starts over, because the replica's data may have been replaced.
    term: AtomicU64,
    /// Whether the replica is in sync with its primary, so that its list of ACL users is also
    /// current.
    pub is_in_sync: AtomicBool,
    /// Whether the node has been in sync since it started. Until then its ACL users can be of any
    /// age.
    pub has_been_in_sync: AtomicBool,
    /// Set by a shard on which a read is waiting, so that the replication thread asks the primary
    /// to report commits without delay.
    pub has_waiters: AtomicBool,
    /// Set by each read, so that the replication thread tracks the changes of single keys.
    pub has_reads: AtomicBool,
}

impl Default for ReadGate {
    fn default() -> Self {
        Self {
            leases: std::array::from_fn(|_| AtomicU64::new(0)),
            changes: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            key_changes: (0..KEY_BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            keyless_change: AtomicU64::new(0),
            untracked_change: AtomicU64::new(0),
            last_change: AtomicU64::new(0),
            recorded: AtomicU64::new(0),
            committed: AtomicU64::new(0),
            term: AtomicU64::new(0),
            is_in_sync: AtomicBool::new(false),
            has_been_in_sync: AtomicBool::new(false),
            has_waiters: AtomicBool::new(false),
            has_reads: AtomicBool::new(false),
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
    /// Records `position` as the last change of the keys that `record` affects. Must be called before the
    /// change is acknowledged to the primary, and before a shard applies it.
    #[inline]
    pub fn record_change(&self, record: &Record<'_>, position: Position) {
        // The shards read this line for each request, so it is written once for a batch.
        if self.last_change.load(Ordering::Relaxed) != position.0 {
            self.last_change.store(position.0, Ordering::Release);
        }
        let latest = record.key().map_or(&self.keyless_change, |(_, _, key)| self.key_change(key));
        latest.store(position.0, Ordering::Release);
        if let Record::Renamed { from, .. } = record {
            self.key_change(from).store(position.0, Ordering::Release);
        }
        let slots = record.slots();
        let changes = &self.changes[slots.start().get().into()..=slots.end().get().into()];
        changes.iter().for_each(|change| change.store(position.0, Ordering::Release));
    }

    /// Records `position` as the last change of all keys, instead of [`Self::record_change`] for each
    /// of its records.
    #[inline]
    pub fn record_untracked_change(&self, position: Position) {
        self.last_change.store(position.0, Ordering::Release);
        self.untracked_change.store(position.0, Ordering::Release);
    }

    /// Publishes the position of the last batch, whose changes must all have been recorded.
    pub fn publish_recorded(&self) {
        let position = self.last_change.load(Ordering::Relaxed);
        if self.recorded.load(Ordering::Relaxed) != position {
            self.recorded.store(position, Ordering::Release);
        }
    }

    /// The journal position of the last batch whose changes are all recorded. Keys that have not
    /// changed since then show no part of a later batch.
    pub fn recorded(&self) -> Position {
        Position(self.recorded.load(Ordering::Acquire))
    }

    #[inline]
    fn record_read(&self) {
        if !self.has_reads.load(Ordering::Relaxed) {
            self.has_reads.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    fn key_change(&self, key: &[u8]) -> &AtomicU64 {
        &self.key_changes[rapidhash::v3::rapidhash_v3(key) as usize % KEY_BUCKETS]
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
        self.record_read();
        let term = self.term.load(Ordering::Acquire);
        let mut position = self.untracked_change.load(Ordering::Acquire);
        for slot in slots {
            if !self.is_leased(slot, now) {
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

    /// Whether a read of the single key `key`, which is in `slot`, can be answered at once. `now` is
    /// as for [`Self::admit`].
    ///
    /// Each table bounds the key's last change. The slots' comes last, because it does not stay in
    /// the CPU's cache: its misses took a tenth of a replica's time for GET.
    #[inline]
    pub fn can_read_key(&self, key: &[u8], slot: SlotId, now: Nanos, applied: Position) -> bool {
        self.record_read();
        let term = self.term.load(Ordering::Acquire);
        let is_clean = |change: &AtomicU64| {
            let position = Position(change.load(Ordering::Acquire));
            self.is_clean(ReadTicket { term, position }, applied)
        };
        self.is_leased(slot, now)
            && (is_clean(&self.last_change)
                || is_clean(&self.untracked_change)
                    && (is_clean(self.key_change(key)) && is_clean(&self.keyless_change)
                        || is_clean(&self.changes[usize::from(slot.get())])))
    }

    #[inline]
    fn is_leased(&self, slot: SlotId, now: Nanos) -> bool {
        let until = self.leases[usize::from(stripe_of(slot))].load(Ordering::Acquire);
        Mutant::ReadsAfterLease.replace(now.0, 0) < until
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

#[cfg(test)]
mod tests {
    use base::ids::DbId;

    use super::*;

    #[test]
    fn a_read_waits_for_changes_that_were_not_recorded() {
        let gate = ReadGate::default();
        let lease = GateLease { until: Nanos(1), stripes: StripeSet::ALL, committed: Position(5) };
        gate.set_lease(GateLease::default(), lease);
        gate.record_untracked_change(Position(5));
        let can_read = |applied| gate.can_read_key(b"a", SlotId::LAST, Nanos(0), Position(applied));
        assert_eq!([4, 5].map(can_read), [false, true]);
        let ticket = gate.admit([SlotId::LAST].into_iter(), Nanos(0)).unwrap();
        assert_eq!([4, 5].map(|applied| gate.is_clean(ticket, Position(applied))), [false, true]);
        assert!(gate.has_reads.load(Ordering::Relaxed));
    }

    #[test]
    fn a_read_waits_only_for_changes_that_can_affect_its_key() {
        let (db, slot) = (DbId(0), SlotId::FIRST);
        for (record, expected) in [
            (Record::Removed { db, slot, key: b"a" }, [false, true, true]),
            (Record::Renamed { db, slot, key: b"a", from: b"b" }, [false, false, true]),
            (Record::Emptied { db, slots: slot..=slot }, [false; 3]),
        ] {
            let gate = ReadGate::default();
            let lease =
                GateLease { until: Nanos(1), stripes: StripeSet::ALL, committed: Position(1) };
            gate.set_lease(GateLease::default(), lease);
            gate.record_change(&record, Position(2));
            let clean = |applied| {
                [b"a", b"b", b"c"].map(|key| gate.can_read_key(key, slot, Nanos(0), applied))
            };
            assert_eq!(clean(Position(2)), expected, "uncommitted: {record:?}");
            gate.set_lease(lease, GateLease { committed: Position(2), ..lease });
            assert_eq!(clean(Position(1)), expected, "unapplied: {record:?}");
            assert_eq!(clean(Position(2)), [true; 3]);
            assert!(!gate.can_read_key(b"c", slot, lease.until, Position(2)), "expired lease");
        }
    }
}
