//! A map with a memory limit, which evicts the entries that have been idle for longest.
//!
//! It is a B-tree, so it never stalls the shard to rehash. Its keys are hashes, so consecutive
//! entries are a random sample.

use std::collections::BTreeMap;

use base::room::{self, Need};
use base::time::Nanos;

/// Number of entries among which the one to evict is chosen.
const EVICTION_SAMPLES: usize = 6;
/// Number of entries that one sweep examines.
const SWEPT_ENTRIES: usize = 256;
/// How long an unused entry stays, such as one of an earlier configuration.
const MAX_IDLE_TIME: Nanos = Nanos(600 * Nanos::SECOND.0);
/// Estimated memory of an entry's place in the tree and of the allocator's headers.
const OVERHEAD_BYTES: usize = 96;
/// Without room, a map keeps a unit of the node's memory divided by this.
const MAPS_PER_UNIT: u64 = 8;

/// A value of a [`BoundedMap`].
pub(super) trait Cached {
    /// The heap memory that the value owns.
    fn heap_bytes(&self) -> usize;

    /// Whether responses share the value's memory, so that evicting it would free nothing.
    fn is_in_use(&self) -> bool {
        false
    }
}

#[derive(Debug)]
pub(super) struct Slot<V> {
    pub(super) value: V,
    pub(super) last_used: Nanos,
}

#[derive(Debug)]
pub(super) struct BoundedMap<V> {
    slots: BTreeMap<u64, Box<Slot<V>>>,
    bytes: usize,
    max_bytes: usize,
    /// The key at which the next sweep begins.
    cursor: u64,
}

impl<V: Cached> BoundedMap<V> {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { slots: BTreeMap::new(), bytes: 0, max_bytes, cursor: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    pub(super) fn get(&mut self, hash: u64) -> Option<&mut Slot<V>> {
        self.slots.get_mut(&hash).map(|slot| &mut **slot)
    }

    /// Replaces the entry of `hash`. The value is dropped if no room can be made for it.
    pub(super) fn insert(&mut self, hash: u64, value: V, now: Nanos) {
        self.remove(hash);

        let bytes = Self::size_of(&value);
        if self.make_room(bytes, hash) {
            self.bytes += bytes;
            self.slots.insert(hash, Box::new(Slot { value, last_used: now }));
        }
    }

    /// Evicts entries from `hash` on, until `bytes` more fit into the limit and the node's room.
    fn make_room(&mut self, bytes: usize, hash: u64) -> bool {
        let affordable = room::current().map_or(usize::MAX, |room| {
            let left = (self.bytes as u64).saturating_add_signed(room.above(Need::Spare));
            left.max(room.unit / MAPS_PER_UNIT) as usize
        });

        while self.bytes + bytes > self.max_bytes.min(affordable) {
            let sample = self.starting_at(hash).take(EVICTION_SAMPLES);
            let unused = sample.filter(|(_, slot)| !slot.value.is_in_use());
            let Some((victim, _)) = unused.min_by_key(|(_, slot)| slot.last_used) else {
                return false;
            };
            self.remove(victim);
        }
        true
    }

    pub(super) fn remove(&mut self, hash: u64) -> Option<V> {
        let slot = self.slots.remove(&hash)?;
        self.bytes -= Self::size_of(&slot.value);
        Some(slot.value)
    }

    /// Examines some entries, and removes the idle ones among them.
    pub(super) fn sweep(&mut self, now: Nanos) {
        let mut idle = Vec::new();
        let mut cursor = self.cursor;
        for (hash, slot) in self.starting_at(cursor).take(SWEPT_ENTRIES) {
            cursor = hash.wrapping_add(1);
            if now.since(slot.last_used) > MAX_IDLE_TIME && !slot.value.is_in_use() {
                idle.push(hash);
            }
        }

        self.cursor = cursor;
        for hash in idle {
            self.remove(hash);
        }
        self.make_room(0, cursor);
    }

    /// All entries, beginning at `hash` and wrapping around.
    fn starting_at(&self, hash: u64) -> impl Iterator<Item = (u64, &Slot<V>)> {
        let slots = self.slots.range(hash..).chain(self.slots.range(..hash));
        slots.map(|(hash, slot)| (*hash, &**slot))
    }

    fn size_of(value: &V) -> usize {
        size_of::<Slot<V>>() + OVERHEAD_BYTES + value.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::request_id::Random;

    struct Value {
        is_in_use: bool,
    }

    impl Cached for Value {
        fn heap_bytes(&self) -> usize {
            1_000
        }

        fn is_in_use(&self) -> bool {
            self.is_in_use
        }
    }

    #[test]
    fn a_scan_evicts_neither_hot_entries_nor_those_in_use() {
        let mut map = BoundedMap::new(100_000);
        let mut random = Random::new(1);
        let hot = random.next();
        let in_use = random.next();
        map.insert(hot, Value { is_in_use: false }, Nanos(0));
        map.insert(in_use, Value { is_in_use: true }, Nanos(0));

        for time in 1..5_000 {
            map.get(hot).unwrap().last_used = Nanos(time);
            map.insert(random.next(), Value { is_in_use: false }, Nanos(time));
            assert!(map.bytes() <= 100_000);
        }
        assert!(map.get(in_use).is_some() && map.bytes() > 98_000);
    }

    #[test]
    fn sweeps_remove_idle_entries_in_steps() {
        let mut map = BoundedMap::new(usize::MAX);
        for hash in 0..2 * SWEPT_ENTRIES as u64 {
            map.insert(hash, Value { is_in_use: false }, Nanos(hash % 2));
        }

        for expected in [3 * SWEPT_ENTRIES / 2, SWEPT_ENTRIES, SWEPT_ENTRIES] {
            map.sweep(MAX_IDLE_TIME.after(Nanos(1)));
            assert_eq!(map.slots.len(), expected);
        }
    }
}
