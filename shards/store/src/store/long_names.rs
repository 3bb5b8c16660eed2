//! The room for copies of long names that no command has asked for: those of expiry and eviction.

#![forbid(unsafe_code)]

use base::ids::DbId;
use base::room;

use super::db::Db;
use super::entry::Entry;
use super::memory::blob::Blob;
use super::memory::slab::SlabPtr;
use super::{KeyHash, Store};
use crate::journal::NAME_COPIES;

impl Db {
    /// The length of an entry's name if that is stored outside the entry, or else 0.
    #[inline]
    pub(super) fn long_name_bytes(&self, entry: Entry<'_>) -> usize {
        let name = entry.key().err().and_then(|number| self.large_values.blob(number));

        name.map_or(0, Blob::len)
    }
}

impl Store {
    /// Whether the journal, a notification or an RDB dump needs the names of removed keys.
    #[inline]
    pub(super) fn copies_removed_names(&self) -> bool {
        self.recorder.is_some() || self.changes.is_some() || !self.dumps.is_empty()
    }

    /// Whether the node has room for the copies that the removal of the key at `ptr` makes of its name.
    pub(super) fn has_room_to_remove(&self, db: DbId, at: KeyHash, ptr: SlabPtr) -> bool {
        if !self.copies_removed_names() {
            return true;
        }

        let content = self.db(db, at.slot);
        let mut name_bytes = 0;
        content.look(at, ptr, |entry| name_bytes = content.long_name_bytes(entry));
        if name_bytes == 0 {
            return true;
        }

        // The notifications of earlier removals have not been copied yet.
        let pending: usize = self.changes.iter().flatten().map(|change| change.key.len()).sum();
        let bytes = name_bytes + NAME_COPIES * (name_bytes + pending);

        bytes < room::STEP_BYTES || room::with_reserve(|| room::take(bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::room::Room;
    use base::time::{Nanos, Now, UnixMs};

    use super::*;
    use crate::store::{Eviction, EvictionPolicy, Expiry, NewValue, StoreConfig};

    const NAME_BYTES: usize = 100_000;

    fn at_ms(ms: u64) -> Now {
        Now { mono: Nanos(ms * 1_000_000), wall_us: ms * 1_000 }
    }

    fn room_for_one_removal() -> Option<Room> {
        let free = 10 * NAME_BYTES as u64;

        Some(Room { free, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
    }

    /// A store with notifications, and three keys with long names that expire at 2 s.
    fn store_with_long_names() -> Store {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: Arc::default() });

        for letter in *b"abc" {
            let name = vec![letter; NAME_BYTES];
            let key = store.hasher().key(&name);
            let expiry = Expiry::At(UnixMs(2_000));
            store.set(DbId(0), key, NewValue::Bytes(b"v"), expiry, at_ms(1_000)).unwrap();
        }

        store.note_changes(true);
        store
    }

    #[test]
    fn keys_with_long_names_expire_as_their_notifications_fit() {
        let mut store = store_with_long_names();

        for (second, left) in [(3, 2), (4, 1), (5, 0)] {
            room::with_source(room_for_one_removal, || {
                (0..10).for_each(|_| _ = store.tick(at_ms(second * 1_000), 256));
            });

            assert_eq!(store.len(DbId(0)), left);
            assert_eq!(store.take_changes().len(), 1);
        }
    }

    #[test]
    fn keys_with_long_names_are_evicted_as_their_notifications_fit() {
        let mut store = store_with_long_names();

        for left in [2, 1, 0] {
            let evict = |_: &usize| {
                let eviction = store.evict_one(EvictionPolicy::AllKeysLru, 5, at_ms(1_500));
                matches!(eviction, Eviction::Done)
            };
            let evicted =
                room::with_source(room_for_one_removal, || (0..100).filter(evict).count());

            assert_eq!((evicted, store.len(DbId(0))), (1, left));
            assert_eq!(store.take_changes().len(), 1);
        }
    }
}
