//! Packs collections into their entries again, whatever the limits of the compact encodings are.
//!
//! Records do not say whether a collection was packed. One that was written under higher limits
//! expands when it is loaded or replicated, so this undoes that when memory runs out.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::room::{self, Need};
use base::time::Now;

use crate::store::persist::export::is_large;
use crate::store::types::object::Object;
use crate::store::{Expiry, Key, ScanCursor, Store, StoredCollection};

/// Work of one step, in visited keys.
const STEP_WORK: usize = 1 << 10;
/// The work of an attempt to pack a collection.
const PACKING_WORK: usize = 64;
/// The expected number of keys in a part of a slot, which is visited at once.
const PART_KEYS: usize = 32;
/// Growth of the packed collections that is always possible before the heap is trimmed.
const MIN_UNTRIMMED_BYTES: usize = 256 << 10;
/// Beyond that, they grow by their size divided by this. Earlier ones have freed more than that.
const UNTRIMMED_DIVISOR: usize = 4;
/// Growth of a replica's keys after which it checks its room.
const CHECK_BYTES: usize = 512 << 10;
/// A replica's pass that packs less is not repeated until the keys are larger than at its start.
const MIN_USEFUL_BYTES: usize = 64 << 10;
/// Maximum steps of a replica between two groups of batches.
const MAX_REPLICA_STEPS: usize = 16;

/// One pass over a store's keys that packs each set, hash and sorted set which fits into its entry.
#[derive(Debug)]
pub struct Repacking {
    /// The start of the keys that are still to visit.
    next: ScanCursor,
    packed_bytes: usize,
    /// The value of `packed_bytes` at the last trim.
    trimmed_at: usize,
    trim_heap: fn(),
}

impl Repacking {
    /// Begins a pass. It calls `trim_heap` to return the memory of the expanded collections.
    pub fn new(trim_heap: fn()) -> Self {
        Self { next: ScanCursor::of_slot(SlotId::FIRST), packed_bytes: 0, trimmed_at: 0, trim_heap }
    }

    /// Visits the next keys. Returns `true` while there are more.
    pub fn step(&mut self, store: &mut Store, now: Now) -> bool {
        let mut work = 0;
        while work < STEP_WORK
            && let Some(slot) = self.next.slot()
        {
            work += self.visit(store, slot, now);
        }

        if self.next.slot().is_none() {
            self.trim_above(0);
        }
        self.next.slot().is_some()
    }

    /// The end of the next part of `slot`. With hash tags, a slot can hold all keys.
    fn end_of_part(&self, store: &Store, slot: SlotId) -> ScanCursor {
        let keys: usize = (0..store.databases()).map(|db| store.keys_in_slot(DbId(db), slot)).sum();
        let parts = (keys / PART_KEYS).max(1) as u64;

        let end = ScanCursor::within(slot, 1, 1);
        let width = end.0 - ScanCursor::of_slot(slot).0;
        end.min(ScanCursor(self.next.0 + width.div_ceil(parts)))
    }

    /// Visits the next part of `slot`, and returns the work that it has taken.
    fn visit(&mut self, store: &mut Store, slot: SlotId, now: Now) -> usize {
        use StoredCollection::{Hash, Set, SortedSet};

        let to = self.end_of_part(store, slot);
        let from = std::mem::replace(&mut self.next, to);
        let hasher = store.hasher();

        let mut visited = 1;
        let mut expanded: Vec<(DbId, Box<[u8]>)> = Vec::new();
        store.export(from, to, &mut |entry| {
            let name = entry.key.bytes();
            visited += 1;

            if matches!(entry.collection, Some(Set(_) | Hash(_) | SortedSet(_)))
                && store.small_object(entry.db, hasher.key(name)).is_some()
            {
                expanded.push((entry.db, name.into()));
            }
        });

        for (db, name) in &expanded {
            self.packed_bytes += store.repack(*db, hasher.key(name), now).unwrap_or(0);
            self.trim_above(MIN_UNTRIMMED_BYTES.max(self.trimmed_at / UNTRIMMED_DIVISOR));
        }
        visited + expanded.len() * PACKING_WORK
    }

    fn trim_above(&mut self, untrimmed_bytes: usize) {
        if self.packed_bytes - self.trimmed_at > untrimmed_bytes {
            (self.trim_heap)();
            self.trimmed_at = self.packed_bytes;
        }
    }
}

/// Repacks the collections of a replica whose keys grow into the room that a primary leaves free.
#[derive(Debug, Default)]
pub struct ReplicaRepacking {
    pass: Option<Repacking>,
    /// The least memory of the store since the last check of the room.
    lowest_bytes: usize,
    /// The memory of the store at the start of the last pass, unless that has proved useful.
    futile_bytes: usize,
}

impl ReplicaRepacking {
    /// Begins or continues a pass if that is due. Called after batches have been applied.
    #[inline]
    pub fn check(&mut self, store: &mut Store, now: Now) {
        let used = store.memory_used();
        self.lowest_bytes = self.lowest_bytes.min(used);

        if self.pass.is_some() || used - self.lowest_bytes >= CHECK_BYTES {
            self.advance(store, now);
            self.lowest_bytes = store.memory_used();
        }
    }

    #[cold]
    fn advance(&mut self, store: &mut Store, now: Now) {
        let used = store.memory_used();
        if self.pass.is_none()
            && used > self.futile_bytes
            && room::current().is_some_and(|it| it.above(Need::Buffer) < 0)
        {
            self.pass = Some(Repacking::new(room::reclaim));
            self.futile_bytes = used;
        }

        // A dump may be amid a collection, whose order must not change.
        let Some(pass) = self.pass.as_mut().filter(|_| store.dumps.is_empty()) else { return };

        for _ in 0..MAX_REPLICA_STEPS {
            if !pass.step(store, now) {
                if pass.packed_bytes >= MIN_USEFUL_BYTES {
                    self.futile_bytes = 0;
                }
                self.pass = None;
                return;
            }
        }
    }
}

impl Store {
    /// The collection at `key` if it is stored separately, and a snapshot writes it in one step.
    fn small_object(&self, db: DbId, key: Key<'_>) -> Option<&Object> {
        let content = self.db(db, key.at.slot);

        content.large_values.object(content.number_of(key)?).filter(|object| !is_large(object))
    }

    /// Packs the collection at `key` if it fits into its entry. Returns its new size.
    fn repack(&mut self, db: DbId, key: Key<'_>, now: Now) -> Option<usize> {
        let hasher = self.hasher;
        let packed = self.small_object(db, key)?.repacked(&hasher)?;
        let form = (packed.kind, packed.marked);
        // An expired key keeps its expiry, since a later record may extend it.
        let now = Now { wall_us: 0, ..now };

        // Taken out, so that it is freed at once.
        let content = self.db_mut(db, key.at.slot);
        let original = content.take_held(key)?;

        if content.put_packed(&hasher, key, form, &packed.bytes, Expiry::Keep, now).is_err() {
            content.put_back_held(key, original);
            return None;
        }
        Some(packed.bytes.len())
    }
}

#[cfg(test)]
mod tests;
