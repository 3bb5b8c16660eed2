//! Values that do not fit in an entry, which refers to them by index.
//!
//! Holds one database's large strings and keys (blobs) and large collections (objects), and
//! accounts for their memory.

#![forbid(unsafe_code)]

use std::rc::Rc;

use super::Memory;
use super::blob::{Blob, MAPPED_FROM};
use super::heap_compaction::MAX_COPIED_BYTES;
use crate::pace;
use crate::store::OutOfMemory;
use crate::store::types::object::Object;

/// A large string, key or collection, stored outside its entry.
pub(in crate::store) enum HeldValue {
    Blob(Blob),
    Object(Object),
}

impl HeldValue {
    pub(in crate::store) fn bytes(&self) -> usize {
        match self {
            Self::Blob(blob) => blob.footprint(),
            Self::Object(object) => object.bytes(),
        }
    }
}

/// Returns 1 if the collection is a hash that has fields with an expiry, and otherwise 0.
fn expires(object: &Object) -> usize {
    usize::from(object.next_expiry().is_some())
}

/// Returns the size of a collection if compaction can copy it, and otherwise 0.
fn copyable(bytes: usize) -> usize {
    if bytes <= MAX_COPIED_BYTES { bytes } else { 0 }
}

/// A table of one database's values that are too large for their entries.
pub(in crate::store) struct LargeValues {
    values: Vec<Option<HeldValue>>,
    free: Vec<u32>,
    bytes: usize,
    /// The part of `bytes` that belongs to collections which compaction can copy.
    copyable_bytes: usize,
    /// Number of large hashes that have fields with an expiry.
    expiring: usize,
    memory: Rc<Memory>,
}

impl LargeValues {
    pub(in crate::store) fn new(memory: Rc<Memory>) -> Self {
        Self {
            values: Vec::new(),
            free: Vec::new(),
            bytes: 0,
            copyable_bytes: 0,
            expiring: 0,
            memory,
        }
    }

    /// Counts the large values' memory against the counters `memory` from now on.
    pub(in crate::store) fn rebind(&mut self, memory: &Rc<Memory>) {
        std::mem::replace(&mut self.memory, memory.clone()).transfer(memory, self.bytes, 0);
    }

    /// Total size of the values. A shared blob counts once per reference.
    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Total size of the collections that compaction can copy.
    pub(super) fn copyable_bytes(&self) -> usize {
        self.copyable_bytes
    }

    /// Number of large hashes that have fields with an expiry.
    pub(in crate::store) fn expiring(&self) -> usize {
        self.expiring
    }

    /// Whether the table has no elements at all, not even vacant ones left by removed values.
    pub(in crate::store) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    fn arrive(&mut self, value: &HeldValue) {
        self.bytes += value.bytes();
        match value {
            HeldValue::Blob(blob) => blob.keep(&self.memory),
            HeldValue::Object(object) => {
                self.expiring += expires(object);
                self.copyable_bytes += copyable(object.bytes());
                self.memory.grow(object.bytes());
                self.memory.take(object.bytes());
            }
        }
    }

    fn leave(&mut self, value: &HeldValue) {
        self.bytes -= value.bytes();
        self.memory.note_freed_heap(value.bytes());
        match value {
            HeldValue::Blob(blob) => blob.release(&self.memory),
            HeldValue::Object(object) => {
                self.expiring -= expires(object);
                self.copyable_bytes -= copyable(object.bytes());
                self.memory.shrink(object.bytes());
            }
        }
    }

    pub(in crate::store) fn put(&mut self, value: HeldValue) -> u32 {
        self.arrive(&value);
        if let Some(number) = self.free.pop() {
            self.values[number as usize] = Some(value);
            return number;
        }
        self.values.push(Some(value));
        self.values.len() as u32 - 1
    }

    pub(in crate::store) fn get(&self, number: u32) -> &HeldValue {
        self.values[number as usize].as_ref().expect("an entry refers to this index")
    }

    /// Returns the large string at an index, or `None` if the value is a collection.
    pub(in crate::store) fn blob(&self, number: u32) -> Option<&Blob> {
        if let HeldValue::Blob(blob) = self.get(number) { Some(blob) } else { None }
    }

    /// Like [`Self::blob`], for an index that may be vacant.
    pub(super) fn blob_if_any(&self, number: u32) -> Option<&Blob> {
        self.values[number as usize].as_ref().and_then(|_| self.blob(number))
    }

    /// Returns the large collection at an index, or `None` if the value is a string.
    pub(in crate::store) fn object(&self, number: u32) -> Option<&Object> {
        if let HeldValue::Object(object) = self.get(number) { Some(object) } else { None }
    }

    /// Changes a large collection in place, and accounts for its new size.
    pub(in crate::store) fn change<R>(
        &mut self,
        number: u32,
        work: impl FnOnce(&mut Object) -> R,
    ) -> R {
        let value = self.values[number as usize].as_mut().expect("an entry refers to this index");
        let HeldValue::Object(object) = value else {
            unreachable!("the entry header has this type")
        };
        let (before, expired) = (object.bytes(), expires(object));
        let result = work(object);
        let after = object.bytes();
        self.expiring = self.expiring + expires(object) - expired;
        self.bytes = self.bytes + after - before;
        self.copyable_bytes = self.copyable_bytes + copyable(after) - copyable(before);
        self.memory.grow(after.saturating_sub(before));
        self.memory.take(after.saturating_sub(before));
        self.memory.shrink(before.saturating_sub(after));
        self.memory.note_freed_heap(before.saturating_sub(after));
        result
    }

    /// The number of indexes, including vacant ones.
    pub(super) fn places(&self) -> u32 {
        self.values.len() as u32
    }

    /// Replaces the value at index `number` with a copy, if it is a collection of up to `max_bytes`.
    /// Returns the original.
    pub(super) fn copy_object(&mut self, number: u32, max_bytes: usize) -> Option<Object> {
        let HeldValue::Object(object) = self.values[number as usize].as_ref()? else { return None };
        if object.bytes() > max_bytes {
            return None;
        }

        Some(self.change(number, |object| std::mem::replace(object, object.clone())))
    }

    /// Removes and returns the large value at index `number`. No key's entry may refer to that
    /// index.
    pub(in crate::store) fn take(&mut self, number: u32) -> HeldValue {
        self.free.push(number);
        let value = self.values[number as usize].take().expect("the index is in use");
        self.leave(&value);
        value
    }

    /// Removes a value. A large one is freed incrementally.
    pub(in crate::store) fn discard(&mut self, number: u32) {
        self.free.push(number);
        if let Some(value) = self.values[number as usize].take() {
            // Freeing is about eight times faster than copying. Longer values are freed later.
            pace::bytes(value.bytes().min(MAPPED_FROM) / 8);

            self.leave(&value);
            if let HeldValue::Object(object) = value {
                self.memory.free_later(object);
            }
        }
    }

    /// Replaces the large value at index `number` and returns the old one. The key's entry refers
    /// to it by index, and so needs no update.
    pub(in crate::store) fn exchange(&mut self, number: u32, value: HeldValue) -> HeldValue {
        self.arrive(&value);
        let place = self.values[number as usize].as_mut().expect("an entry refers to this index");
        let old = std::mem::replace(place, value);
        self.leave(&old);
        old
    }

    /// Drops the table's last value even though an entry may still refer to it, to tear down a
    /// flushed database. Calls `first` with its size beforehand.
    pub(in crate::store) fn drop_any(&mut self, first: impl FnOnce(usize)) {
        if let Some(Some(value)) = self.values.pop() {
            first(value.bytes());
            self.leave(&value);
            if let HeldValue::Object(object) = value {
                self.memory.free_later(object);
            }
        }
    }

    /// Writes at `offset` of the blob at index `number`, unless the blob is shared. See
    /// [`Blob::write_in_place`].
    pub(in crate::store) fn write_in_place(
        &mut self,
        number: u32,
        offset: usize,
        bytes: &[u8],
    ) -> Result<Option<usize>, OutOfMemory> {
        let value = self.values[number as usize].as_mut().expect("an entry refers to this index");
        let HeldValue::Blob(blob) = value else { return Ok(None) };
        let old = blob.footprint();
        let written = blob.write_in_place(offset, bytes, &self.memory)?;
        self.bytes = self.bytes - old + blob.footprint();
        Ok(written)
    }
}
