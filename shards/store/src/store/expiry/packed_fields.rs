//! Finds and removes the expired fields of hashes that are packed into their entries.

#![forbid(unsafe_code)]

use base::time::{Now, UnixMs};

use crate::store::db::{Db, Due};
use crate::store::entry::{Entry, Header};
use crate::store::index::IndexHit;
use crate::store::memory::slab::SlabPtr;
use crate::store::{Collection, Expiry, Hash, Hasher, KeyHash, Kind};

impl Db {
    /// The earliest expiry of a field, if the entry is a hash of any size.
    #[inline]
    pub(in crate::store) fn next_field_expiry(&self, entry: Entry<'_>) -> Option<UnixMs> {
        if entry.header.kind() != Kind::Hash {
            return None;
        }

        match entry.value() {
            Ok(bytes) => self.packed_expiry(Kind::Hash, entry.header.modified(), bytes),
            Err(number) => self.large_values.object(number)?.next_expiry(),
        }
    }

    /// The earliest expiry of a field, if an inline value is a hash.
    #[inline]
    pub(in crate::store) fn packed_expiry(
        &self,
        kind: Kind,
        marked: bool,
        bytes: &[u8],
    ) -> Option<UnixMs> {
        if kind != Kind::Hash {
            return None;
        }

        Hash::packed_ref(bytes, marked, &self.names).next_expiry()
    }

    /// Whether the entry at `ptr` is a packed hash with a field that expires.
    #[inline]
    pub(in crate::store) fn is_packed_and_expiring(&self, ptr: SlabPtr) -> bool {
        self.packed_expiring > 0 && {
            let entry = Entry::read(&self.slab, ptr);
            !entry.header.long() && self.next_field_expiry(entry).is_some()
        }
    }

    /// Removes the expired fields of a packed hash, and the key if none is left. Also returns the
    /// entry's new location. If memory is exhausted, the fields stay, and readers skip them.
    pub(in crate::store) fn remove_packed_fields(
        &mut self,
        at: KeyHash,
        found: IndexHit,
        hasher: &Hasher,
        now: UnixMs,
    ) -> (Due, SlabPtr) {
        let mut packed = std::mem::take(&mut self.scratch);
        packed.clear();

        let entry = Entry::read(&self.slab, found.ptr);
        let old_header = entry.header;
        let name = self.key_of(entry).bytes().to_vec();
        self.copy_packed(entry, entry.value().expect("the hash is packed"), &mut packed);

        let mut hash = Hash::unpack(packed, false);
        self.expired_parts.clear();
        let due = Due::Parts(hash.expire(hasher, now, &mut self.expired_parts));
        let is_empty = hash.is_empty();
        let (packed, marked) = hash.pack().expect("a hash stays packed when it shrinks");

        if is_empty {
            self.scratch = packed;
            self.remove_found(at, found);
            return (due, found.ptr);
        }

        let key = hasher.key(&name);
        let stored = self.put_packed(
            hasher,
            key,
            (Kind::Hash, marked),
            &packed,
            Expiry::Keep,
            Now::default(),
        );
        self.scratch = packed;
        let Some(ptr) = stored.ok().and_then(|_| self.locate(key)) else {
            return (Due::Nothing, found.ptr);
        };

        // Expiry is no use of the key.
        let header = Header::read(&self.slab, ptr).used_at(old_header.last_use());
        header.with_uses(old_header.uses()).write(&mut self.slab, ptr);
        (due, ptr)
    }
}
