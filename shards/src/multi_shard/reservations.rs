//! Slots reserved for a blocked client (as in BLPOP) whose keys belong to several shards.
//!
//! Such a client pops its element with a multi-shard operation, which needs a few round trips. Lock
//! requests that arrive meanwhile wait here, outside of the lock table. Requests in the log keep their
//! order, so they wait before they are appended.

#![forbid(unsafe_code)]

use store::lock_table::{LockRequest, OpId, SlotSet};

use crate::ids::SlotId;

/// Identifies a blocked client's reservation of slots on one shard. Later reservations have higher
/// numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReservationId(u64);

#[derive(Debug)]
struct Deferred {
    op: OpId,
    slots: LockRequest,
    /// The newest reservation (of hash slots for a blocked client, as in BLPOP) that this deferred
    /// lock request waits for. It ignores later reservations, so that it cannot starve.
    behind: ReservationId,
}

#[derive(Debug, Default)]
pub(super) struct Reservations {
    active: Vec<(ReservationId, SlotSet)>,
    deferred: Vec<Deferred>,
    last: ReservationId,
}

impl Reservations {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    /// The number of the last reservation, and the number up to which all have ended.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.last.0, self.active.first().map_or(self.last.0, |(oldest, _)| oldest.0 - 1))
    }

    pub(super) fn contains(&self, slot: SlotId) -> bool {
        self.active.iter().any(|(_, slots)| slots.as_slice().contains(&slot))
    }

    pub(super) fn add(&mut self, slots: SlotSet) -> ReservationId {
        self.last.0 += 1;
        self.active.push((self.last, slots));
        self.last
    }

    /// Ends a blocked client's reservation of hash slots. Returns the deferred lock requests that
    /// may now enter the lock table, in order of arrival.
    pub(super) fn remove(&mut self, id: ReservationId) -> Vec<(OpId, LockRequest)> {
        self.active.retain(|(other, _)| *other != id);
        let is_free =
            |request: &mut Deferred| !overlaps(&self.active, &request.slots, request.behind);
        self.deferred.extract_if(.., is_free).map(|request| (request.op, request.slots)).collect()
    }

    /// Defers a lock request that overlaps the slots reserved for a blocked client. Returns the
    /// request if it does not overlap.
    pub(super) fn defer(&mut self, op: OpId, slots: LockRequest) -> Option<LockRequest> {
        if !overlaps(&self.active, &slots, self.last) {
            return Some(slots);
        }
        self.deferred.push(Deferred { op, slots, behind: self.last });
        None
    }

    /// Removes the deferred lock request of `op`.
    pub(super) fn withdraw(&mut self, op: OpId) {
        self.deferred.retain(|request| request.op != op);
    }
}

fn overlaps(
    active: &[(ReservationId, SlotSet)],
    request: &LockRequest,
    up_to: ReservationId,
) -> bool {
    let earlier = active.iter().filter(|(id, _)| *id <= up_to);
    earlier.flat_map(|(_, slots)| slots.as_slice()).any(|slot| request.contains(*slot))
}
