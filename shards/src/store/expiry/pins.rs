//! Slots whose keys must not expire or be evicted, because a script or transaction is using them.
//!
//! An operation that spans several turns sees one point in time. Its slots are pinned meanwhile:
//! eviction skips them, and active expiry treats them as if the clock had stopped.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use crate::ids::SlotId;
use crate::lock_table::{LockRequest, OpId};
use crate::time::UnixMs;

/// The pinned slots of one store, by operation. Only the holder of a slot's lock pins it.
#[derive(Debug, Default)]
pub struct PinnedSlots(HashMap<OpId, (LockRequest, UnixMs), rapidhash::fast::RandomState>);

impl PinnedSlots {
    /// Pins `slots` until [`PinnedSlots::unpin`]. `time` is a lower bound of the time that `op`
    /// sees.
    pub fn pin(&mut self, op: OpId, slots: LockRequest, time: UnixMs) {
        self.0.insert(op, (slots, time));
    }

    /// Unpins the slots of `op`, if it has any.
    pub fn unpin(&mut self, op: OpId) {
        self.0.remove(&op);
    }

    /// Whether an operation has pinned `slot`.
    pub fn contains(&self, slot: SlotId) -> bool {
        self.time_of(slot).is_some()
    }

    /// Whether no slot is pinned.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an operation has pinned the whole shard.
    pub(crate) fn contains_all(&self) -> bool {
        self.0.values().any(|(slots, _)| *slots == LockRequest::All)
    }

    /// The frozen time that active expiry uses for `slot`, if the slot is pinned.
    pub(in crate::store) fn time_of(&self, slot: SlotId) -> Option<UnixMs> {
        self.0.values().find(|(slots, _)| slots.contains(slot)).map(|(_, time)| *time)
    }
}
