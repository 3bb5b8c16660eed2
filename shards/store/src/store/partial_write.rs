//! Partial updates of a key's entry: a byte range of its value, its expiry, or the flag that APPEND
//! and SETRANGE set for OBJECT ENCODING.

#![forbid(unsafe_code)]

use base::time::{Now, UnixMs};

use super::db::Db;
use super::entry::{Entry, Header, inline_room};
use super::index::IndexHit;
use super::memory::blob::{Blob, BlobBuilder};
use super::memory::large_values::HeldValue;
use super::{Expiry, Key, MAX_VALUE_BYTES, NewValue, OutOfMemory, Refused, Value};

impl Db {
    /// Writes `bytes` at `offset` of a string, zero-filling any gap and creating a missing key.
    /// Returns the new length.
    pub(super) fn write_at(
        &mut self,
        key: Key<'_>,
        offset: usize,
        bytes: &[u8],
        now: Now,
    ) -> Result<usize, Refused> {
        debug_assert!(offset + bytes.len() <= MAX_VALUE_BYTES, "the caller checks the limit");
        let found = self.find(key);
        let old = found.map(|found| self.value_of(Entry::read(&self.slab, found.ptr)));
        let old = old.transpose()?;
        let old_len = old.map_or(0, |value| value.bytes().len());
        let len = old_len.max(offset + bytes.len());
        if len > inline_room(key.bytes.len()) {
            return Ok(self.write_long(key, found, offset, bytes, now)?);
        }
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        if let Some(found) = found
            && let Ok(value) = self.value_of(Entry::read(&self.slab, found.ptr))
        {
            scratch.extend_from_slice(value.bytes());
        }
        scratch.resize(len, 0);
        scratch[offset..offset + bytes.len()].copy_from_slice(bytes);
        let outcome = self.set(key, NewValue::Bytes(&scratch), Expiry::Keep, now);
        self.scratch = scratch;
        outcome?;
        self.mark_modified(key);
        Ok(len)
    }

    /// The length of a string that [`Self::write_long`] cannot change in place; otherwise 0.
    pub(super) fn bytes_copied_by_write(&self, key: Key<'_>) -> usize {
        let Some(found) = self.find(key) else { return 0 };
        let Ok(Value::Blob(blob)) = self.value_of(Entry::read(&self.slab, found.ptr)) else {
            return 0;
        };

        let has_metadata = Header::read(&self.slab, found.ptr).meta_bytes() > 0;
        if blob.holders() > 1 || has_metadata { blob.len() } else { 0 }
    }

    fn write_long(
        &mut self,
        key: Key<'_>,
        found: Option<IndexHit>,
        offset: usize,
        bytes: &[u8],
        now: Now,
    ) -> Result<usize, OutOfMemory> {
        if let Some(found) = found
            && let Err(number) = Entry::read(&self.slab, found.ptr).value()
            && Header::read(&self.slab, found.ptr).meta_bytes() == 0
            && let Some(len) = self.large_values.write_in_place(number, offset, bytes)?
        {
            let header = Header::read(&self.slab, found.ptr);
            let used = self.memory.uses.after_use(header, now);
            used.mark_modified().write(&mut self.slab, found.ptr);
            return Ok(len);
        }
        let old = found.and_then(|found| self.value_of(Entry::read(&self.slab, found.ptr)).ok());
        let old = old.map_or(&b""[..], Value::bytes);
        let len = old.len().max(offset + bytes.len());
        // An empty write announces the final length of a string that is loaded in parts.
        let allocate = if bytes.is_empty() { BlobBuilder::new } else { BlobBuilder::growing };
        let mut builder = allocate(len, self.memory.clone())?;
        builder.extend(&old[..old.len().min(offset)]);
        builder.extend_zero(offset.saturating_sub(old.len()));
        builder.extend(bytes);
        builder.extend(old.get(offset + bytes.len()..).unwrap_or(b""));
        self.set(key, NewValue::Blob(builder.freeze()), Expiry::Keep, now)?;
        self.mark_modified(key);
        Ok(len)
    }

    /// Takes a key's large value that is stored outside its entry, leaving an empty value in its
    /// place.
    pub(super) fn take_held(&mut self, key: Key<'_>) -> Option<HeldValue> {
        let number = self.number_of(key)?;
        let nothing = HeldValue::Blob(Blob::nothing(self.memory.clone()));
        Some(self.large_values.exchange(number, nothing))
    }

    /// Puts back the large value that [`Db::take_held`] removed from a key.
    pub(super) fn put_back_held(&mut self, key: Key<'_>, value: HeldValue) {
        if let Some(number) = self.number_of(key) {
            self.large_values.exchange(number, value);
        }
    }

    /// The index of a key's value in the table of large values, if it is stored there.
    pub(super) fn number_of(&self, key: Key<'_>) -> Option<u32> {
        Entry::read(&self.slab, self.find(key)?.ptr).value().err()
    }

    pub(super) fn mark_modified(&mut self, key: Key<'_>) {
        if let Some(found) = self.find(key) {
            Header::read(&self.slab, found.ptr).mark_modified().write(&mut self.slab, found.ptr);
        }
    }

    /// Sets or clears a key's expiry. Returns the old expiry, or `None` if the key does not exist.
    pub(super) fn set_expiry(
        &mut self,
        key: Key<'_>,
        expiry: Option<UnixMs>,
        now: Now,
    ) -> Result<Option<Option<UnixMs>>, OutOfMemory> {
        let Some(found) = self.find(key) else { return Ok(None) };
        let entry = Entry::read(&self.slab, found.ptr);
        let old = entry.expiry();
        if old == expiry {
            return Ok(Some(old));
        }
        self.rewrite(
            key,
            expiry.map_or(Expiry::Never, Expiry::At),
            entry.meta().without_cas(),
            now,
        )?;
        Ok(Some(old))
    }
}
