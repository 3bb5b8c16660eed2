//! Records of unfinished multi-shard operations on this shard.
//!
//! Each operation collects all changes in the slots that it holds, including expirations. The
//! coordinating shard merges the records of all shards into one batch, so that recovery sees all of
//! the operation or none of it.
//!
//! ```text
//! hold -> records -> take: to the coordinating shard -> one batch there -> release
//! ```

#![forbid(unsafe_code)]

use std::collections::HashMap;

use base::ids::{SLOTS, SlotId};

use super::Records;
use crate::lock_table::{LockRequest, OpId};

/// The hash slots that multi-shard operations have locked, and the journal records that each
/// operation has produced.
#[derive(Debug, Default)]
pub(super) struct HeldSlots {
    /// A slab of the multi-shard operations that hold slot locks. `free` lists its vacant indexes.
    operations: Vec<Option<HeldOperation>>,
    free: Vec<u16>,
    numbers: HashMap<OpId, u16, rapidhash::fast::RandomState>,
    /// For each hash slot, 1 + the index of the operation that has locked it, or 0. Allocated on
    /// first use.
    of_slot: Vec<u16>,
    /// Index of the multi-shard operation that has locked all hash slots, if any.
    of_all: Option<u16>,
}

#[derive(Debug)]
struct HeldOperation {
    slots: LockRequest,
    records: Records,
}

impl HeldSlots {
    /// The journal records of the multi-shard operation that has locked `slot`, if one has.
    #[inline]
    pub(super) fn records_of(&mut self, slot: SlotId) -> Option<&mut Records> {
        if self.numbers.is_empty() {
            return None;
        }
        let number = self.holder(slot)?;
        self.operations[usize::from(number)].as_mut().map(|held| &mut held.records)
    }

    /// Whether a multi-shard operation has locked the slot, so that changes in it have no journal
    /// position yet.
    pub(super) fn is_held(&self, slot: SlotId) -> bool {
        !self.numbers.is_empty() && self.holder(slot).is_some()
    }

    /// The size of the records of all operations.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        if self.numbers.is_empty() {
            return 0;
        }
        self.operations.iter().flatten().map(|held| held.records.len()).sum()
    }

    /// Whether a multi-shard operation has locked this particular hash slot. A lock on all slots
    /// does not count, because it covers only this shard's own slots, and `slot` may belong to
    /// another shard.
    pub(super) fn is_named(&self, slot: SlotId) -> bool {
        self.of_slot.get(usize::from(slot.get())).is_some_and(|holder| *holder != 0)
    }

    pub(super) fn holder(&self, slot: SlotId) -> Option<u16> {
        let number = self.of_slot.get(usize::from(slot.get())).copied().unwrap_or_default();
        number.checked_sub(1).or(self.of_all)
    }

    pub(super) fn hold(&mut self, op: OpId, slots: LockRequest, records: Records) {
        let number = self.free.pop().unwrap_or_else(|| {
            self.operations.push(None);
            let number = self.operations.len() - 1;
            u16::try_from(number).expect("each operation holds at least one slot")
        });
        match &slots {
            LockRequest::All => self.of_all = Some(number),
            LockRequest::Slots(slots) => {
                self.of_slot.resize(usize::from(SLOTS), 0);
                let places = slots.as_slice().iter().map(|slot| usize::from(slot.get()));
                places.for_each(|slot| self.of_slot[slot] = number + 1);
            }
        }
        self.operations[usize::from(number)] = Some(HeldOperation { slots, records });
        self.numbers.insert(op, number);
    }

    /// Attributes changes in `slot`, which another shard owns, to the multi-shard operation `op`,
    /// while that operation has temporarily moved keys of the slot to this shard.
    pub(super) fn admit(&mut self, op: OpId, slot: SlotId) {
        if let Some(number) = self.numbers.get(&op) {
            self.of_slot.resize(usize::from(SLOTS), 0);
            self.of_slot[usize::from(slot.get())] = number + 1;
        }
    }

    /// Stops attributing changes in another shard's hash slot to an operation (see `admit`), before
    /// the keys borrowed from that slot return to their shard.
    pub(super) fn dismiss(&mut self, slot: SlotId) {
        if let Some(holder) = self.of_slot.get_mut(usize::from(slot.get())) {
            *holder = 0;
        }
    }

    /// Appends `records` to the journal records that the multi-shard operation `op` has
    /// accumulated.
    pub(super) fn append(&mut self, op: OpId, records: &mut Records) {
        let number = self.numbers.get(&op);
        if let Some(held) = number.and_then(|n| self.operations[usize::from(*n)].as_mut()) {
            held.records.append(records);
        }
    }

    /// Takes the journal records that the multi-shard operation `op` has accumulated.
    pub(super) fn take(&mut self, op: OpId) -> Records {
        let number = self.numbers.get(&op);
        let held = number.and_then(|number| self.operations[usize::from(*number)].as_mut());
        held.map(|held| std::mem::take(&mut held.records)).unwrap_or_default()
    }

    /// Forgets the slots that the operation `op` has locked, and returns its journal records since
    /// the last `take`.
    pub(super) fn release(&mut self, op: OpId) -> Records {
        let Some(number) = self.numbers.remove(&op) else { return Records::default() };
        let Some(held) = self.operations[usize::from(number)].take() else {
            return Records::default();
        };
        self.free.push(number);
        match held.slots {
            LockRequest::All => self.of_all = None,
            LockRequest::Slots(slots) => {
                let places = slots.as_slice().iter().map(|slot| usize::from(slot.get()));
                places.for_each(|slot| self.of_slot[slot] = 0);
            }
        }
        held.records
    }
}
