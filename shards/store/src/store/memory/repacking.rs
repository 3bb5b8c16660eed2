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
use crate::store::{Expiry, Key, ScanCursor, Store};

/// Work of one step, in visited keys.
const STEP_WORK: usize = 1 << 10;
/// The work of an attempt to pack a collection.
const PACKING_WORK: usize = 64;
/// Growth of the packed collections that is always possible before the heap is trimmed.
const MIN_UNTRIMMED_BYTES: usize = 256 << 10;
/// Beyond that, they grow by their size divided by this. Earlier ones have freed more than that.
const UNTRIMMED_DIVISOR: usize = 4;
/// Growth of a replica's keys after which it checks its room.
const CHECK_BYTES: usize = 512 << 10;
/// Maximum steps of a replica between two groups of batches.
const MAX_REPLICA_STEPS: usize = 16;

/// One pass over a store's keys that packs each set, hash and sorted set which fits into its entry.
#[derive(Debug)]
pub struct Repacking {
    /// The next slot to visit; `None` after the last one.
    slot: Option<SlotId>,
    packed_bytes: usize,
    /// The value of `packed_bytes` at the last trim.
    trimmed_at: usize,
    trim_heap: fn(),
}

impl Repacking {
    /// Begins a pass. It calls `trim_heap` to return the memory of the expanded collections.
    pub fn new(trim_heap: fn()) -> Self {
        Self { slot: Some(SlotId::FIRST), packed_bytes: 0, trimmed_at: 0, trim_heap }
    }

    /// Visits the next slots. Returns `true` while there are more.
    pub fn step(&mut self, store: &mut Store, now: Now) -> bool {
        let mut work = 0;
        while work < STEP_WORK
            && let Some(slot) = self.slot
        {
            work += self.visit(store, slot, now);
            self.slot = SlotId::new(slot.get() + 1);
        }

        if self.slot.is_none() {
            self.trim_above(0);
        }
        self.slot.is_some()
    }

    /// Returns the work that the slot has taken.
    fn visit(&mut self, store: &mut Store, slot: SlotId, now: Now) -> usize {
        let from = ScanCursor::within(slot, 0, 1);
        let to = ScanCursor::within(slot, 1, 1);
        let hasher = store.hasher();

        let mut visited = 1;
        let mut expanded: Vec<(DbId, Box<[u8]>)> = Vec::new();
        store.export(from, to, &mut |entry| {
            let name = entry.key.bytes();
            visited += 1;

            if entry.collection.is_some()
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
        if self.pass.is_none() && room::current().is_some_and(|it| it.above(Need::Buffer) < 0) {
            self.pass = Some(Repacking::new(room::reclaim));
        }

        // A dump may be amid a collection, whose order must not change.
        if store.dumps.is_empty() {
            self.pass.take_if(|pass| !(0..MAX_REPLICA_STEPS).all(|_| pass.step(store, now)));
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
