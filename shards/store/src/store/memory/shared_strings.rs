//! Large strings that several keys share.
//!
//! A running node gives each key its own bytes, since snapshots write each key whole. COPY of 0.5.0
//! shared them, so its files can hold more than fits. Loading therefore shares strings too, and
//! separates them at its end if there is room.

#![forbid(unsafe_code)]

use std::cmp::Ordering;
use std::collections::BTreeSet;

use base::room::{self, Need};

use super::blob::Blob;
use super::large_values::HeldValue;
use crate::store::database::Database;
use crate::store::{OutOfMemory, Store};

/// Maximum distinct strings that are compared, so that the search itself fits into a full node.
const MAX_CANDIDATES: usize = 16 << 10;

/// Orders strings by length and then by content.
struct ContentOrderedBlob(Blob);

impl Ord for ContentOrderedBlob {
    fn cmp(&self, other: &Self) -> Ordering {
        let ours = self.0.bytes();
        let theirs = other.0.bytes();
        if std::ptr::eq(ours, theirs) {
            return Ordering::Equal;
        }

        ours.len().cmp(&theirs.len()).then_with(|| ours.cmp(theirs))
    }
}

impl PartialOrd for ContentOrderedBlob {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ContentOrderedBlob {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ContentOrderedBlob {}

impl Store {
    /// Lets the keys with equal large strings share one of them.
    #[expect(clippy::mutable_key_type, reason = "the order ignores the counters of a blob")]
    pub fn share_equal_strings(&mut self) {
        let mut distinct = BTreeSet::new();

        for db in self.dbs.iter_mut().flat_map(Database::parts_mut) {
            for number in 0..db.large_values.places() {
                let Some(blob) = db.large_values.blob_if_any(number) else { continue };
                let string = ContentOrderedBlob(blob.clone());

                if let Some(ContentOrderedBlob(equal)) = distinct.get(&string) {
                    db.large_values.exchange(number, HeldValue::Blob(equal.clone()));
                    continue;
                }

                if distinct.len() == MAX_CANDIDATES {
                    distinct.clear();
                }
                distinct.insert(string);
            }
        }
    }

    /// Gives each key its own string, if the node is known to have room for all of them and for writes.
    pub fn separate_shared_strings(&mut self) {
        let bytes = self.shared_string_bytes();
        if bytes == 0 || room::current().is_none() || !room::claim(Need::Write, bytes) {
            return;
        }

        // The remaining strings are just as valid while they are shared.
        let _ = self.copy_shared_strings();
        room::release();
    }

    /// The memory that keys save by sharing their strings.
    fn shared_string_bytes(&self) -> usize {
        let tables = self.dbs.iter().flat_map(Database::parts).map(|db| &db.large_values);
        let blobs = tables
            .flat_map(|table| (0..table.places()).filter_map(|number| table.blob_if_any(number)));

        blobs.map(|blob| blob.len() - blob.len() / blob.key_count()).sum()
    }

    fn copy_shared_strings(&mut self) -> Result<(), OutOfMemory> {
        let blobs = self.blobs();

        for db in self.dbs.iter_mut().flat_map(Database::parts_mut) {
            for number in 0..db.large_values.places() {
                if let Some(blob) =
                    db.large_values.blob_if_any(number).filter(|it| it.key_count() > 1)
                {
                    let copy = blobs.copy(blob)?;
                    db.large_values.exchange(number, HeldValue::Blob(copy));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base::ids::{DbId, SlotId};
    use base::room::Room;
    use base::slot::slot_of;
    use base::time::Now;

    use super::*;
    use crate::journal::{Loader, Position, Record, TransferSource};
    use crate::store::{Expiry, NewValue, StoreConfig};

    const DB: DbId = DbId(0);
    const LEN: usize = 100_000;
    const UNIT: u64 = 2 << 20;

    fn store_with(values: &[(&[u8], &[u8])]) -> Store {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 1, stats: <_>::default() });

        for (name, value) in values {
            let key = store.hasher().key(name);
            store.set(DB, key, NewValue::Bytes(value), Expiry::Never, Now::default()).unwrap();
        }
        store
    }

    fn bytes<'a>(store: &'a Store, name: &[u8]) -> &'a [u8] {
        store.stored_entry(DB, store.hasher().key(name)).unwrap().value.bytes()
    }

    fn are_shared(store: &Store, a: &[u8], b: &[u8]) -> bool {
        std::ptr::eq(bytes(store, a), bytes(store, b))
    }

    fn room_for(bytes: usize) -> Option<Room> {
        let free = 3 * UNIT + bytes as u64;
        Some(Room { free, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn replayed_copies_share_their_string_unless_all_of_them_fit() {
        let mut store = store_with(&[(b"a", &[7; LEN])]);
        let source = TransferSource { db: DB, slot: slot_of(b"a"), key: b"a", is_kept: true };
        let mut batch = Vec::new();
        for key in [b"b", b"c"] {
            Record::Transferred { db: DB, slot: slot_of(key), key, source }.encode(&mut batch);
        }

        let loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        store.set_filling(true);
        loader.batch(&mut store, Position(1), &batch, Now::default()).unwrap();
        room::with_source(|| None, || store.separate_shared_strings());
        room::with_source(|| room_for(2 * LEN - LEN / 10), || store.separate_shared_strings());
        assert!(are_shared(&store, b"a", b"b") && are_shared(&store, b"a", b"c"));

        room::with_source(|| room_for(2 * LEN + LEN / 10), || store.separate_shared_strings());
        assert_eq!(store.shared_string_bytes(), 0);
        assert!(!are_shared(&store, b"a", b"b") && bytes(&store, b"c") == [7; LEN]);
    }

    #[test]
    fn only_equal_strings_are_shared_and_a_write_separates_them() {
        let value = vec![7; LEN];
        let mut other = value.clone();
        other[LEN - 1] = 8;
        let mut store = store_with(&[(b"a", &value), (b"b", &other), (b"c", &value)]);
        let used = store.memory_used();

        store.share_equal_strings();
        assert!(are_shared(&store, b"a", b"c") && bytes(&store, b"b") == other);
        assert_eq!(store.memory_used(), used, "each key still counts its whole value");

        let key = store.hasher().key(b"c");
        store.write_at(DB, key, LEN - 1, &[8], Now::default()).unwrap();
        assert!(bytes(&store, b"a") == value && bytes(&store, b"c") == other);
    }
}
