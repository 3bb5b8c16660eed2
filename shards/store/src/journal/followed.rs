//! Captures changes to large collections while a snapshot writes them in several steps.
//!
//! The snapshot inserts copies of the change records between its steps, and so ends with the
//! collections' current contents. A change that is not incremental, such as a new value,
//! invalidates the steps so far.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};

use super::Record;
use crate::lock_table::LockRequest;

/// Maximum bytes of changes buffered between two snapshot steps. If a slow disk lets more
/// accumulate, the collections are written again from the start.
const MAX_CHANGES: usize = 1 << 20;

/// The keys that a snapshot is writing in several steps, and their changes since the last step.
#[derive(Debug)]
pub(super) struct FollowedKeys {
    slot: SlotId,
    keys: Vec<(DbId, Box<[u8]>)>,
    changes: Vec<u8>,
    is_invalidated: bool,
}

impl FollowedKeys {
    /// Starts capturing changes to the `keys` of hash slot `slot`, whose large collections a
    /// snapshot is writing in several steps.
    pub(super) fn new(slot: SlotId, keys: Vec<(DbId, Box<[u8]>)>) -> Self {
        Self { slot, keys, changes: Vec::new(), is_invalidated: false }
    }

    /// Takes the changes buffered since the last snapshot step. Returns `None` if the snapshot must
    /// write the collections again from the start.
    pub(super) fn take(&mut self) -> Option<Vec<u8>> {
        (!self.is_invalidated).then(|| std::mem::take(&mut self.changes))
    }

    fn has(&self, slot: SlotId, db: DbId, key: &[u8]) -> bool {
        slot == self.slot && self.keys.iter().any(|(its, name)| *its == db && **name == *key)
    }

    /// Handles the replacement of a key's value. If the snapshot is writing that key in steps, it
    /// must start over.
    pub(super) fn replaced(&mut self, slot: SlotId, db: DbId, key: &[u8]) {
        self.is_invalidated |= self.has(slot, db, key);
    }

    /// Notifies a snapshot of a journal record that is not an incremental change of a collection.
    /// If it replaces or removes a key that the snapshot is writing in steps, the snapshot must
    /// write its collections again.
    pub(super) fn changed(&mut self, record: &Record<'_>) {
        match record {
            // The snapshot writes a key's expiry last.
            Record::Expiry { .. } => {}
            Record::Written { db, slot, key, bytes, .. } => {
                if self.has(*slot, *db, key) && self.admit(bytes.len()) {
                    record.encode(&mut self.changes);
                }
            }
            Record::Emptied { slots, .. } | Record::Swapped { slots, .. } => {
                self.is_invalidated |= slots.contains(&self.slot);
            }
            record => {
                if let Some((db, slot, key)) = record.key() {
                    self.replaced(slot, db, key);
                }
            }
        }
    }

    /// Buffers the incremental change records of one collection, if the snapshot is writing it in
    /// steps.
    pub(super) fn parts_changed(&mut self, slot: SlotId, records: &[u8]) {
        if slot != self.slot || self.is_invalidated {
            return;
        }
        if let Ok(Some(first)) = Record::next(&mut &records[..])
            && let Some((db, slot, key)) = first.key()
            && self.has(slot, db, key)
            && self.admit(records.len())
        {
            self.changes.extend_from_slice(records);
        }
    }

    /// Like [`Self::changed`], for a change that is not buffered even if it is incremental.
    pub(super) fn missed(&mut self, record: &Record<'_>) {
        match record.key() {
            Some((db, slot, key)) => self.replaced(slot, db, key),
            None => self.changed(record),
        }
    }

    /// Whether a change of `bytes` may be buffered. Otherwise the snapshot must start over.
    fn admit(&mut self, bytes: usize) -> bool {
        if self.changes.len() + bytes > MAX_CHANGES {
            self.is_invalidated = true;
            self.changes = Vec::new();
        }
        !self.is_invalidated
    }

    /// Makes the snapshot restart the large collections that it is writing in steps, if a
    /// multi-shard operation locks their hash slot. The operation may change them on another shard.
    pub(super) fn held(&mut self, slots: &LockRequest) {
        self.is_invalidated |= match slots {
            LockRequest::All => true,
            LockRequest::Slots(slots) => slots.as_slice().contains(&self.slot),
        };
    }
}
