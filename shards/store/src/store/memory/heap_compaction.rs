//! Compacts the collections on the allocator's heap by copying them.
//!
//! Removed collections leave gaps that values of another size cannot use, and the remaining ones keep
//! their pages resident. The allocator puts each copy into the smallest gap that fits, so a pass
//! gathers the collections, and a trim of the heap then returns the pages between them.
//!
//! Passes normally pause between their slices. While the collections shrink in total, other values take
//! their place in `maxmemory` but not in their gaps. Compaction then keeps pace with the shrinking.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use base::time::{Nanos, Now};

use super::defrag::CHECK_INTERVAL;
use crate::store::Store;
use crate::store::database::Database;
use crate::store::types::object::Object;

/// Maximum size of a collection that is copied, which takes one step.
pub(super) const MAX_COPIED_BYTES: usize = 128 << 10;
/// Approximate bytes that one step copies or frees.
const STEP_BYTES: usize = 64 << 10;
/// Maximum bytes that one step copies.
const MAX_STEP_BYTES: usize = STEP_BYTES + MAX_COPIED_BYTES;
/// What a value that stays in place counts towards [`STEP_BYTES`].
const VISIT_BYTES: usize = 128;
/// Bytes of originals that are freed together. The allocator would otherwise put each copy into the
/// place of the original before it.
const BATCH_BYTES: usize = 2 << 20;
/// Minimum bytes that must have been freed on the heap until further passes are worthwhile.
const MIN_FREED_BYTES: usize = 4 << 20;
/// Maximum passes after such a change. Some copies land in gaps beside collections that move later.
const MAX_PASSES: u8 = 3;
/// Minimum bytes that a pass copies between two trims. In a larger heap it is a quarter. The originals
/// may be in an arena of the allocator that no copy uses, so the copies are additional until a trim.
const MIN_SLICE_BYTES: usize = 8 << 20;
/// Time within which the control thread trims the heap after a request.
const TRIM_DELAY: Nanos = Nanos(7 * Nanos::SECOND.0);
/// Pause after a slice for each of its steps, which keeps compaction at about a quarter of the time.
const PAUSE_PER_STEP: Nanos = Nanos(200_000);
/// Bytes that are copied without a pause for each byte by which the collections shrink. In a model of
/// glibc's heap, further copies lowered the peak only little.
const COPIES_PER_FREED_BYTE: usize = 6;
/// Maximum steps of one tick while the collections shrink.
const MAX_STEPS_PER_TICK: usize = 12;

/// Follows the net shrinking of a store's collections, and the copying that it calls for.
#[derive(Debug, Default)]
struct Shrinkage {
    /// The size below which the collections count as shrinking. It trails their growth, so that the
    /// ups and downs of a full cache do not count.
    floor: usize,
    /// Bytes to copy without a pause; at most one pass.
    debt: usize,
    /// The part of `debt` that the last update has added.
    new_debt: usize,
}

impl Shrinkage {
    fn update(&mut self, copyable_bytes: usize) {
        self.new_debt = self.floor.saturating_sub(copyable_bytes) * COPIES_PER_FREED_BYTE;
        self.debt = (self.debt + self.new_debt).min(copyable_bytes);

        let tolerance = MIN_FREED_BYTES.max(copyable_bytes / 32);
        self.floor = self.floor.clamp(copyable_bytes.saturating_sub(tolerance), copyable_bytes);
    }
}

/// The progress of a store's heap compaction.
#[derive(Debug, Default)]
pub(super) struct HeapCompaction {
    passes_left: u8,
    next_slice: Nanos,
    /// Bytes that the current slice of the pass may copy; `None` between two slices.
    slice_bytes: Option<usize>,
    pass: Option<Pass>,
    shrinkage: Shrinkage,
}

#[derive(Debug, Default)]
struct Pass {
    /// The rank of the current partition among those of all databases, and its next large value.
    partition: usize,
    number: u32,
    /// The collections that have been replaced by their copies, and their size.
    originals: Vec<Object>,
    original_bytes: usize,
    is_freeing: bool,
    is_at_end: bool,
    /// The work of the current slice.
    copied_bytes: usize,
    steps: u64,
}

impl Pass {
    fn copy_step(&mut self, dbs: &mut [Database]) {
        let Some(db) = dbs.iter_mut().flat_map(Database::parts_mut).nth(self.partition) else {
            self.is_at_end = true;
            self.is_freeing = true;
            return;
        };

        let mut work = 0;
        while work < STEP_BYTES && self.number < db.large_values.places() {
            if let Some(original) = db.large_values.copy_object(self.number, MAX_COPIED_BYTES) {
                work += original.bytes();
                self.original_bytes += original.bytes();
                self.copied_bytes += original.bytes();
                self.originals.push(original);
            }
            work += VISIT_BYTES;
            self.number += 1;
        }

        if self.number >= db.large_values.places() {
            self.partition += 1;
            self.number = 0;
        }
        self.is_freeing = self.original_bytes >= BATCH_BYTES;
    }

    fn free_step(&mut self) {
        let goal = self.original_bytes.saturating_sub(STEP_BYTES);
        while self.original_bytes > goal
            && let Some(original) = self.originals.pop()
        {
            self.original_bytes -= original.bytes();
        }

        self.is_freeing = !self.originals.is_empty();
    }
}

impl Store {
    /// Begins or continues a pass if the process has much unused memory, and the store's `heap_bytes` have changed
    /// enough to be a cause.
    pub(super) fn plan_heap_compaction(&mut self, heap_bytes: usize, now: Now) {
        let state = &mut self.defrag.heap;
        if self.memory.freed_heap.get() >= MIN_FREED_BYTES.max(heap_bytes / 8) {
            self.memory.freed_heap.set(0);
            state.passes_left = MAX_PASSES;
        }

        let parts = self.dbs.iter().flat_map(Database::parts);
        state.shrinkage.update(parts.map(|db| db.large_values.copyable_bytes()).sum());

        // Nobody measures the heap as fast as a journal is replayed, so all shrinking counts then.
        let is_filling = self.memory.is_filling();
        if !is_filling && !self.stats.is_heap_fragmented.load(Ordering::Relaxed) {
            state.shrinkage.debt = state.shrinkage.debt.min(MIN_SLICE_BYTES);
            return;
        }
        if state.slice_bytes.is_some() {
            return;
        }

        let has_debt = state.shrinkage.debt >= MIN_SLICE_BYTES;
        if has_debt {
            state.pass.get_or_insert_default();
        }

        // Without room the debt stays, and only the paced slices ask for trims.
        if has_debt && self.memory.has_room_to_compact(MAX_STEP_BYTES) {
            state.shrinkage.debt -= MIN_SLICE_BYTES;
            state.slice_bytes = Some(MIN_SLICE_BYTES);
        } else if !is_filling
            && (state.pass.is_some() || state.passes_left > 0)
            && now.mono >= state.next_slice
        {
            state.passes_left -= u8::from(state.pass.is_none());
            state.pass.get_or_insert_default();
            state.slice_bytes = Some(MIN_SLICE_BYTES.max(heap_bytes / 4));
        }
    }

    /// Continues the current slice, with more steps if the collections have just shrunk. Returns `true`
    /// while there is more to do.
    pub(super) fn compact_heap(&mut self, now: Now) -> bool {
        // Each byte takes its share of a step twice: to be copied, and to be freed.
        let steps = 1 + 2 * self.defrag.heap.shrinkage.new_debt / STEP_BYTES;
        if (0..steps.min(MAX_STEPS_PER_TICK)).all(|_| self.compact_heap_step(now)) {
            return true;
        }

        let has_debt = self.defrag.heap.shrinkage.debt >= MIN_SLICE_BYTES
            && (self.memory.is_filling() || self.stats.is_heap_fragmented.load(Ordering::Relaxed));
        if has_debt && !self.memory.has_room_to_compact(MAX_STEP_BYTES) {
            self.defrag.retry_after(CHECK_INTERVAL);
            return false;
        }
        has_debt
    }

    /// Does one step of the current slice. Returns `true` while there are more.
    fn compact_heap_step(&mut self, now: Now) -> bool {
        let state = &mut self.defrag.heap;
        let Some(slice_bytes) = state.slice_bytes else { return false };
        let Some(pass) = &mut state.pass else { return false };

        // Without room the slice ends early, so that a trim returns the pages of the originals.
        let lacks_room = !self.memory.has_room_to_compact(MAX_STEP_BYTES);

        pass.steps += 1;
        if pass.is_freeing || lacks_room {
            pass.free_step();
        } else {
            pass.copy_step(&mut self.dbs);
        }

        let is_complete = pass.is_at_end || pass.copied_bytes >= slice_bytes;
        if pass.originals.is_empty() && (is_complete || lacks_room) {
            let pause = Nanos(pass.steps * PAUSE_PER_STEP.0).max(TRIM_DELAY);
            if pass.copied_bytes >= MIN_FREED_BYTES {
                self.stats.is_trim_urgent.store(true, Ordering::Relaxed);
            }
            pass.steps = 0;
            pass.copied_bytes = 0;

            state.pass.take_if(|pass| pass.is_at_end);
            state.slice_bytes = None;
            state.next_slice = now.mono.after(pause);
            self.stats.heap_trim_requests.add(1);
        }
        state.slice_bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use base::ids::DbId;
    use base::room::{self, Room};
    use base::time::UnixMs;

    use super::*;
    use crate::store::types::stream::{
        Activity, Delivery, GroupOp, GroupPosition, StreamId, StreamOp,
    };
    use crate::store::{
        Change, End, List, NextTick, Packing, ScanCursor, SortedSet, StoreConfig, StoredCollection,
        Stream,
    };

    const DB: DbId = DbId(0);
    const KEYS: u32 = 300;
    const ITEM: [u8; 100] = [7; 100];

    /// Adds items to a list, a sorted set or a stream with a group.
    fn extend(store: &mut Store, number: u32, items: std::ops::Range<u64>) {
        let name = number.to_le_bytes();
        let key = store.hasher().key(&name);
        let packing = Packing::default();
        let now = Now::default();

        for item in items {
            let member = [&ITEM[..], &item.to_le_bytes()].concat();
            let id = StreamId { ms: item + 1, seq: 0 };

            let push = |list: &mut Change<'_, List>| list.push(End::Right, &member);
            let add = |set: &mut Change<'_, SortedSet>| _ = set.set(&member, 1.0);
            let deliver = |stream: &mut Change<'_, Stream>| {
                stream.append(id, [&b"field"[..], &member].into_iter());
                for op in [
                    GroupOp::SetPosition(GroupPosition::default()),
                    GroupOp::SetConsumer(b"c", Activity::default()),
                    GroupOp::Assign(id, b"c", Delivery { at: item, count: 1 }),
                ] {
                    stream.apply(StreamOp::Group(b"g", op));
                }
            };

            match number % 3 {
                0 => store.change(DB, key, &packing, now, push).unwrap(),
                1 => store.change(DB, key, &packing, now, add).unwrap(),
                _ => store.change(DB, key, &packing, now, deliver).unwrap(),
            }
        }
    }

    /// A store from which a list of over [`MIN_FREED_BYTES`] has been removed.
    fn changed_store() -> Store {
        let mut store = Store::new(StoreConfig { databases: 2, seed: 7, stats: <_>::default() });
        (0..KEYS).for_each(|number| extend(&mut store, number, 0..60));

        extend(&mut store, KEYS, 0..50_000);
        store.remove(DB, store.hasher().key(&KEYS.to_le_bytes()), Now::default());
        store
    }

    /// Ticks for a minute, and returns the number of slices.
    fn run(store: &mut Store) -> u64 {
        let before = store.stats.heap_trim_requests.get();
        for second in 0..60 {
            let now = Now { mono: Nanos(second * Nanos::SECOND.0), ..Now::default() };
            while store.tick(now, 256) == NextTick::Soon {}
        }
        store.stats.heap_trim_requests.get() - before
    }

    fn payloads(store: &Store) -> Vec<Vec<u8>> {
        let mut payloads = Vec::new();
        store.export(ScanCursor(0), ScanCursor::END, &mut |it| payloads.push(it.dump_payload()));
        payloads
    }

    fn address_of_first_element(store: &Store) -> *const u8 {
        let entry = store.stored_entry(DB, store.hasher().key(&[0; 4])).unwrap();
        let Some(StoredCollection::List(list)) = entry.collection else { panic!("no list") };

        list.get(0).unwrap().as_ptr()
    }

    #[test]
    #[ignore = "ci: slow"]
    fn passes_run_only_after_a_change_and_while_the_heap_is_fragmented() {
        assert_eq!(run(&mut changed_store()), 0);

        let mut store = changed_store();
        store.stats.is_heap_fragmented.store(true, Ordering::Relaxed);
        assert_eq!(run(&mut store), u64::from(MAX_PASSES));
    }

    #[test]
    fn a_pass_waits_while_there_is_no_room_for_copies() {
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        extend(&mut store, 0, 0..60);
        let address = address_of_first_element(&store);

        store.defrag.heap.passes_left = 1;
        store.stats.is_heap_fragmented.store(true, Ordering::Relaxed);
        room::with_source(full, || while store.tick(Now::default(), 256) == NextTick::Soon {});
        assert_eq!(address_of_first_element(&store), address);

        assert_eq!(run(&mut store), 1);
        assert_ne!(address_of_first_element(&store), address);
    }

    #[test]
    fn without_room_the_debt_stays_and_the_store_sleeps_until_a_retry() {
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        for name in (0..100_u32).map(u32::to_le_bytes) {
            let key = store.hasher().key(&name);
            let push = |list: &mut Change<'_, List>| {
                (0..25).for_each(|_| list.push(End::Right, &[7; 4_000]));
            };
            store.change(DB, key, &Packing::default(), Now::default(), push).unwrap();
        }

        store.defrag.heap.shrinkage.debt = MIN_SLICE_BYTES;
        store.stats.is_heap_fragmented.store(true, Ordering::Relaxed);

        let next = room::with_source(full, || store.tick(Now::default(), 256));
        assert_eq!(next, NextTick::At(UnixMs(1_000)));
        assert_eq!(store.defrag.heap.shrinkage.debt, MIN_SLICE_BYTES);

        let later = Now { mono: CHECK_INTERVAL, ..Now::default() };
        assert_eq!(store.tick(later, 256), NextTick::Soon);
        assert_eq!(store.defrag.heap.shrinkage.debt, 0);
    }

    #[test]
    fn only_net_shrinking_calls_for_copies() {
        const MIB: usize = 1 << 20;
        let mut shrinkage = Shrinkage::default();

        for mib in [100, 98, 100, 97, 100] {
            shrinkage.update(mib * MIB);
        }
        assert_eq!(shrinkage.debt, 0);

        shrinkage.update(90 * MIB);
        assert_eq!(shrinkage.debt, 6 * MIB * COPIES_PER_FREED_BYTE);

        shrinkage.update(20 * MIB);
        assert_eq!(shrinkage.debt, 20 * MIB, "one pass");
    }

    #[test]
    #[ignore = "ci: slow"]
    fn slices_do_not_pause_while_the_collections_shrink() {
        const LISTS: u32 = 600;
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        let now = Now::default();
        let hasher = store.hasher();
        for number in 0..LISTS {
            let push = |list: &mut Change<'_, List>| {
                (0..60).for_each(|_| list.push(End::Right, &[7; 1_000]));
            };
            let name = number.to_le_bytes();
            store.change(DB, hasher.key(&name), &Packing::default(), now, push).unwrap();
        }
        while store.tick(now, 256) == NextTick::Soon {}

        for number in (0..LISTS).step_by(4) {
            store.remove(DB, hasher.key(&number.to_le_bytes()), now);
        }
        store.stats.is_heap_fragmented.store(true, Ordering::Relaxed);
        while store.tick(now, 256) == NextTick::Soon {}

        assert!(store.stats.heap_trim_requests.get() >= 3, "the clock has not advanced");
    }

    #[test]
    #[ignore = "ci: slow"]
    fn collections_move_and_keep_their_content_and_their_count_of_memory() {
        let mut store = changed_store();
        let before = payloads(&store);
        let address = address_of_first_element(&store);

        store.stats.is_heap_fragmented.store(true, Ordering::Relaxed);
        while store.tick(Now::default(), 256) == NextTick::Soon {}

        assert_ne!(address_of_first_element(&store), address);
        assert!(payloads(&store) == before);

        for number in 0..KEYS {
            extend(&mut store, number, 60..70);
            store.remove(DB, store.hasher().key(&number.to_le_bytes()), Now::default());
        }
        assert!(store.dbs.iter().flat_map(Database::parts).all(|db| db.large_values.bytes() == 0));
    }
}
