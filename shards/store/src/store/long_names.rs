//! The room for copies of long names that no command has asked for: those of expiry and eviction.

#![forbid(unsafe_code)]

use base::ids::DbId;
use base::room::{self, Need, STEP_BYTES};

use super::db::Db;
use super::entry::Entry;
use super::memory::blob::Blob;
use super::memory::slab::SlabPtr;
use super::{KeyHash, Store};
use crate::journal::{LONGEST_ELEMENT, NAME_COPIES};

impl Db {
    /// The length of an entry's name if that is stored outside the entry, or else 0.
    #[inline]
    pub(super) fn external_name_bytes(&self, entry: Entry<'_>) -> usize {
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

    /// Claims the room for the copies that the removal of the key at `ptr` makes of its name.
    #[inline]
    pub(super) fn claim_for_removal(&self, db: DbId, at: KeyHash, ptr: SlabPtr) -> bool {
        let bytes = self.removal_bytes(db, at, ptr);

        bytes < STEP_BYTES || room::with_reserve(|| room::raise_claim(Need::Work, bytes))
    }

    /// Whether [`Self::claim_for_removal`] would succeed now.
    #[inline]
    pub(super) fn has_room_to_remove(&self, db: DbId, at: KeyHash, ptr: SlabPtr) -> bool {
        let bytes = self.removal_bytes(db, at, ptr);

        bytes < STEP_BYTES || room::with_reserve(|| room::has(Need::Work, bytes))
    }

    fn removal_bytes(&self, db: DbId, at: KeyHash, ptr: SlabPtr) -> usize {
        // A node without long names is spared the lookup.
        if LONGEST_ELEMENT.name_bytes() == 0 || !self.copies_removed_names() {
            return 0;
        }

        let content = self.db(db, at.slot);
        let mut name_bytes = 0;
        content.look(at, ptr, |entry| name_bytes = content.external_name_bytes(entry));
        if name_bytes == 0 {
            return 0;
        }

        // The notifications of earlier removals have not been copied yet.
        let pending: usize = self.changes.iter().flatten().map(|change| change.key.len()).sum();

        // `name_at` makes one more copy, since the name must outlive its entry.
        name_bytes + NAME_COPIES * (name_bytes + pending)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::room::Room;
    use base::time::{Nanos, Now, UnixMs};

    use super::*;
    use crate::store::{
        Change, Eviction, EvictionPolicy, Expiry, Hash, NewValue, NextTick, Packing, StoreConfig,
    };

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
    fn a_field_with_a_long_name_expires_once_its_copies_fit() {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: Arc::default() });
        let key = store.hasher().key(b"hash");
        let fill = |hash: &mut Change<'_, Hash>| {
            hash.set(&vec![b'f'; 5 * NAME_BYTES], b"v", Expiry::At(UnixMs(2_000)))
        };
        store.change(DbId(0), key, &Packing::default(), at_ms(1_000), fill).unwrap();

        room::with_source(room_for_one_removal, || {
            let is_waiting = (0..1_000).any(|_| store.tick(at_ms(3_000), 256) != NextTick::Soon);
            assert!(is_waiting, "expiry does not spin");
        });
        assert_eq!(store.len(DbId(0)), 1);

        (0..10).for_each(|_| _ = store.tick(at_ms(4_000), 256));
        assert_eq!(store.len(DbId(0)), 0);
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

    #[test]
    fn a_key_whose_name_does_not_fit_is_no_candidate_for_eviction() {
        let no_room = || Some(Room { free: 0, unit: 1, has_mostly_keys: true, kept_for_copies: 0 });

        for policy in [EvictionPolicy::AllKeysLru, EvictionPolicy::AllKeysAdaptive] {
            let mut store = store_with_long_names();
            let now = at_ms(100_000);
            let warm = store.hasher().key(b"warm");
            store.set(DbId(0), warm, NewValue::Bytes(b"v"), Expiry::Never, now).unwrap();

            room::with_source(no_room, || {
                // Other shards defer to a published candidate, so each one must be evictable.
                for _ in 0..100 {
                    if store.find_candidate(policy, 5, now).is_some() {
                        assert!(store.evict_candidate(), "{policy:?}");
                    }
                }
            });

            assert_eq!(store.len(DbId(0)), 3, "{policy:?}");
        }
    }

    #[test]
    fn random_key_removes_expired_keys_as_their_notifications_fit() {
        let mut store = store_with_long_names();

        room::with_source(room_for_one_removal, || store.random_key(DbId(0), at_ms(3_000)));

        assert_eq!(store.len(DbId(0)), 2);
    }
}
