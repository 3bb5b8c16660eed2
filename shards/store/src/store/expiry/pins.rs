//! Slots whose keys must not expire or be evicted, because a script or transaction is using them.
//!
//! An operation that spans several event loop iterations sees one point in time. Its slots are
//! pinned meanwhile: eviction skips them, and active expiry treats them as if the clock had
//! stopped.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use base::ids::SlotId;
use base::time::UnixMs;

use crate::lock_table::{LockRequest, OpId};

/// The slots of one store that are exempt from expiry and eviction (pinned), by the operation that
/// uses them. Only the holder of a slot's lock pins it.
#[derive(Debug, Default)]
pub struct PinnedSlots(HashMap<OpId, (LockRequest, UnixMs), rapidhash::fast::RandomState>);

impl PinnedSlots {
    /// Exempts the hash slots `slots` from expiry and eviction until [`PinnedSlots::unpin`]. Keys
    /// that had already expired at `time`, the earliest clock value that the operation `op` can
    /// see, may still be removed.
    pub fn pin(&mut self, op: OpId, slots: LockRequest, time: UnixMs) {
        self.0.insert(op, (slots, time));
    }

    /// Allows expiry and eviction again in the slots that `op` has pinned, if any.
    pub fn unpin(&mut self, op: OpId) {
        self.0.remove(&op);
    }

    /// Whether an operation has exempted `slot` from expiry and eviction.
    pub fn contains(&self, slot: SlotId) -> bool {
        self.time_of(slot).is_some()
    }

    /// Whether no slot is exempt from expiry and eviction.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an operation has exempted the whole shard from expiry and eviction.
    pub fn contains_all(&self) -> bool {
        self.0.values().any(|(slots, _)| *slots == LockRequest::All)
    }

    /// If an operation has exempted `slot` from expiry: the time that it sees, which active expiry
    /// must use for that slot instead of the clock.
    pub(in crate::store) fn time_of(&self, slot: SlotId) -> Option<UnixMs> {
        self.0.values().find(|(slots, _)| slots.contains(slot)).map(|(_, time)| *time)
    }
}
