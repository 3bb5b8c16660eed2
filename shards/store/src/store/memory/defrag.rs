//! Active defragmentation: compacts sparse slab segments, and signals when the allocator should
//! return free heap to the system.
//!
//! A few surviving keys can keep many pages of their size class mapped. A compaction pass closes
//! the sparsest segments to new allocations, scans the key index in steps, and moves each entry and
//! each of the index's hash tables out of them.

#![forbid(unsafe_code)]

use base::time::{Nanos, Now};

use super::heap_compaction::HeapCompaction;
use super::slab::SlabPtr;
use crate::store::database::Database;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::index::TagBound;
use crate::store::index::leaf::TAG_BITS;
use crate::store::{KeyHash, ScanCursor, Store};

/// Time between two regular fragmentation checks.
pub(super) const CHECK_INTERVAL: Nanos = Nanos::SECOND;
/// Further pause after a failed pass for each key that it has visited. A visit takes about a tenth of
/// this, so retries cannot keep a large idle shard busy.
const RETRY_PAUSE_PER_KEY: Nanos = Nanos(1_000);
/// Change in used memory, in bytes, that triggers a fragmentation check before the regular one.
const CHECK_BYTES: usize = 1 << 20;
/// Like [`CHECK_BYTES`], for a full cache, whose used memory stays the same.
const CHECK_EVICTIONS: usize = 1_024;
/// Minimum freed heap memory that is worth returning to the system.
const MIN_TRIM_BYTES: usize = 8 << 20;

/// Further entries that a compaction step visits for each key that was evicted since the last one.
/// Evicted keys leave gaps that values of another size cannot use, so a pass must keep up with them.
const VISITS_PER_EVICTION: usize = 16;

/// Entries that one compaction step visits while the store is being filled: about 0.3 ms.
const FILLING_BUDGET: usize = 4_096;

/// Time and result of a store's last fragmentation check.
#[derive(Debug, Default)]
pub(in crate::store) struct DefragState {
    /// Peak memory of large values and collections since the store last asked the allocator to
    /// return free heap to the system.
    peak: usize,
    next_check: Nanos,
    /// When the indexes of empty databases are freed next.
    next_index_check: Nanos,
    used_at_check: usize,
    is_compacting: bool,
    /// The partitions that compaction skips until it has been through the others, because a pass has
    /// failed on the last of them.
    skipped_parts: usize,
    /// How long an idle store may sleep, if the last compaction has left work for lack of room.
    pub(in crate::store) retry_delay: Option<Nanos>,
    /// The store's count of evicted keys at the last check or step.
    evictions: u64,
    pub(super) heap: HeapCompaction,
}

impl DefragState {
    pub(super) fn retry_after(&mut self, delay: Nanos) {
        self.retry_delay = self.retry_delay.max(Some(delay));
    }
}

/// The state of a partition's compaction after a step.
enum CompactionStatus {
    Idle,
    Busy,
    /// A pass has ended, and lacked the memory to empty all its segments.
    Failed,
}

impl Store {
    /// Does one step of compaction for a store that is being filled at startup, and does not tick.
    /// Returns `true` while there is more. The gaps of deleted keys would otherwise add up over the
    /// whole journal.
    pub fn compact_while_filling(&mut self, now: Now) -> bool {
        self.release_if_filling();
        self.defragment(now, FILLING_BUDGET)
    }

    /// Does one step of compaction, visiting about `budget` entries. Returns `true` while there is more.
    #[inline(always)]
    pub(in crate::store) fn defragment(&mut self, now: Now, budget: usize) -> bool {
        let used = self.memory_used();
        let waiting = self.memory.waiting();
        let state = &self.defrag;
        let evicted = self.stats.evicted_keys.get().saturating_sub(state.evictions) as usize;

        let is_due = now.mono >= state.next_check
            || (used + waiting).abs_diff(state.used_at_check) >= CHECK_BYTES
            || evicted >= CHECK_EVICTIONS
            || waiting > 0
            || self.memory.is_filling();
        if !is_due && !state.is_compacting {
            return false;
        }

        let budget = budget + if state.is_compacting { evicted * VISITS_PER_EVICTION } else { 0 };
        self.check_and_compact(now, budget, used, waiting)
    }

    #[inline(never)]
    fn check_and_compact(&mut self, now: Now, budget: usize, used: usize, waiting: usize) -> bool {
        let state = &mut self.defrag;
        state.evictions = self.stats.evicted_keys.get();
        if !state.is_compacting {
            state.retry_delay = None;
        }

        // The next check is due as soon as waiting memory has been released.
        state.next_check = if waiting > 0 { now.mono } else { now.mono.after(CHECK_INTERVAL) };
        state.used_at_check = used + waiting;
        let heap: usize =
            self.dbs.iter().flat_map(Database::parts).map(|db| db.large_values.bytes()).sum();
        state.peak = state.peak.max(heap);
        if waiting == 0 && state.peak - heap >= MIN_TRIM_BYTES.max(state.peak / 16) {
            state.peak = heap;
            self.stats.heap_trim_requests.add(1);
        }

        if now.mono >= state.next_index_check {
            state.next_index_check = now.mono.after(Nanos::SECOND);

            // The first database is nearly always used again at once.
            let parts = self.dbs.iter_mut().skip(1).flat_map(Database::parts_mut);
            parts.for_each(Db::release_index_if_empty);
        }

        self.plan_heap_compaction(heap, now);
        let has_heap_steps = self.compact_heap(now);
        let has_slab_steps = self.compact_slabs(budget);
        self.defrag.is_compacting = has_heap_steps || has_slab_steps;

        self.shrink_evicted_keys();
        self.defrag.is_compacting
    }

    /// Does one step for the first partition that needs one. Returns `false` if none does.
    fn compact_slabs(&mut self, budget: usize) -> bool {
        let parts = self.dbs.iter_mut().flat_map(Database::parts_mut).enumerate();

        for (rank, db) in parts.skip(self.defrag.skipped_parts) {
            match db.compact_step(budget) {
                CompactionStatus::Idle => {}
                CompactionStatus::Busy => return true,
                CompactionStatus::Failed => {
                    // Another pass at once would fail, too.
                    self.defrag.skipped_parts = rank + 1;

                    let pause = Nanos(db.len() as u64 * RETRY_PAUSE_PER_KEY.0);
                    self.defrag.retry_after(CHECK_INTERVAL.after(pause));
                }
            }
        }

        self.defrag.skipped_parts = 0;
        false
    }
}

impl Db {
    /// Frees the fixed part of the index, which counts against `maxmemory`, if there are no keys.
    pub(in crate::store) fn release_index_if_empty(&mut self) {
        if self.len() == 0 && self.index.memory() > 0 && self.compaction.is_none() {
            self.index.release_heads();
        }
    }

    /// Starts or continues a compaction pass.
    fn compact_step(&mut self, budget: usize) -> CompactionStatus {
        let slots = self.index.slots();
        let first = ScanCursor(u64::from(slots.start) << TAG_BITS);
        let slot_of = |cursor: ScanCursor| cursor.slot().filter(|slot| slot.get() < slots.end);
        let start = || self.slab.begin_draining().then_some(first);
        let Some(mut cursor) = self.compaction.or_else(start) else {
            self.slab.release_spare_after_draining();
            return CompactionStatus::Idle;
        };
        let (mut left, mut to_move) = (budget, Vec::new());
        while left > 0
            && let Some(slot) = slot_of(cursor)
        {
            crate::pace::lookup();

            let from = TagBound((cursor.0 & ((1 << TAG_BITS) - 1)) as u32);
            self.index.relocate_leaf(&mut self.slab, slot, from);
            let next = self.index.walk(&self.slab, slot, from, |tag, ptr| {
                crate::pace::item();
                left = left.saturating_sub(1);
                if self.slab.is_draining(ptr) {
                    to_move.push((KeyHash::of_tag(slot, tag), ptr));
                }
            });
            for (at, ptr) in to_move.drain(..) {
                let copied = self.relocate(at, ptr);
                crate::pace::lookup();
                crate::pace::bytes(copied);
                left = left.saturating_sub(copied >> 8);
            }
            left = left.saturating_sub(1);
            cursor = ScanCursor(ScanCursor::of_slot(slot).0 + u64::from(next.min(TagBound::END).0));
        }
        self.compaction = slot_of(cursor).map(|_| cursor);

        let is_busy = self.compaction.is_some() || self.slab.end_draining();
        if is_busy { CompactionStatus::Busy } else { CompactionStatus::Failed }
    }

    /// Moves an entry to a new allocation and returns its size, or 0 if it stays for lack of room.
    fn relocate(&mut self, at: KeyHash, old: SlabPtr) -> usize {
        let Some(found) = self.index.find(&self.slab, at, |ptr| ptr == old) else { return 0 };
        let entry = Entry::read(&self.slab, old);
        let (class, size) = (entry.class(), entry.size());
        if !self.slab.has_room_to_move(class) {
            return 0;
        }

        let Ok(new) = self.slab.allocate(class) else { return 0 };
        self.scratch.clear();
        self.scratch.extend_from_slice(self.slab.bytes(old, size));
        self.slab.bytes_mut(new, size).copy_from_slice(&self.scratch);
        self.index.replace(&mut self.slab, at, found, new);
        self.slab.free(old, class);
        self.memory.note_move();
        size
    }
}

#[cfg(test)]
mod tests {
    use base::ids::{DbId, SlotId};
    use base::room::{self, Room};
    use base::time::{Nanos, Now, UnixMs};

    use crate::store::{EvictionPolicy, Expiry, NewValue, NextTick, Store, StoreConfig};

    const UNIT: u64 = 2 << 20;

    fn room_of(free: u64) -> Option<Room> {
        Some(Room { free, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    /// A store of 8 MiB from which every other key has been removed.
    fn half_empty_store() -> Store {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });

        fill_and_halve(&mut store, DbId(0));
        store
    }

    fn fill_and_halve(store: &mut Store, db: DbId) {
        let hasher = store.hasher();
        let names = || (0..2_000_u32).map(u32::to_le_bytes);

        for name in names() {
            let value = NewValue::Bytes(&[7; 4_000]);
            store.set(db, hasher.key(&name), value, Expiry::Never, Now::default()).unwrap();
        }
        for name in names().step_by(2) {
            store.remove(db, hasher.key(&name), Now::default());
        }
    }

    fn mapped_bytes(store: &Store) -> usize {
        store.db(DbId(0), SlotId::FIRST).slab.mapped()
    }

    /// Ticks until the store is idle at `second`. Returns the peak of its mapped bytes.
    fn compact(store: &mut Store, second: u64) -> usize {
        let now = Now { mono: Nanos(second * Nanos::SECOND.0), ..Now::default() };
        let mut peak = 0;

        while store.tick(now, 256) == NextTick::Soon {
            peak = peak.max(mapped_bytes(store));
        }
        peak.max(mapped_bytes(store))
    }

    #[test]
    fn without_room_compaction_takes_no_new_page() {
        let mut store = half_empty_store();
        let hasher = store.hasher();

        // Values of another size, which the gaps cannot take, in a segment that they do not fill.
        for name in (2_000..2_400_u32).map(u32::to_le_bytes) {
            let value = NewValue::Bytes(&[8; 1_000]);
            store.set(DbId(0), hasher.key(&name), value, Expiry::Never, Now::default()).unwrap();
        }
        let before = mapped_bytes(&store);

        let peak = room::with_source(|| room_of(UNIT), || compact(&mut store, 0));
        assert_eq!(peak, before);
        assert_eq!(store.tick(Now::default(), 256), NextTick::At(UnixMs(1_002)), "a retry");

        room::with_source(|| room_of(2 * UNIT), || compact(&mut store, 1));
        assert!(mapped_bytes(&store) < before, "the reserve is enough to go on");
        assert_eq!(store.tick(Now::default(), 256), NextTick::Idle);
        assert_eq!(store.len(DbId(0)), 1_400);
    }

    #[test]
    fn a_pass_that_lacks_room_for_one_entry_returns_the_pages_of_the_others() {
        let mut store = half_empty_store();
        let key = store.hasher().key(b"of another size");
        store
            .set(DbId(0), key, NewValue::Bytes(&[8; 9_000]), Expiry::Never, Now::default())
            .unwrap();

        let touched = |store: &Store| store.db(DbId(0), SlotId::FIRST).slab.touched_pages();
        let before = touched(&store);
        room::with_source(|| room_of(UNIT), || compact(&mut store, 0));

        assert!(touched(&store) + 8 <= before, "{} of {before}", touched(&store));
        let stored = store.get(DbId(0), key, Now::default(), false).unwrap();
        assert_eq!(stored.unwrap().bytes(), [8; 9_000]);
    }

    #[test]
    fn failed_passes_of_several_databases_do_not_restart_each_other() {
        let ticks = |databases| {
            let mut store = Store::new(StoreConfig { databases, seed: 7, stats: <_>::default() });
            let key = store.hasher().key(b"of another size");
            for db in (0..databases).map(DbId) {
                fill_and_halve(&mut store, db);
                let value = NewValue::Bytes(&[8; 9_000]);
                store.set(db, key, value, Expiry::Never, Now::default()).unwrap();
            }

            let is_busy = |_: &_| store.tick(Now::default(), 256) == NextTick::Soon;
            room::with_source(|| room_of(UNIT), || (0..100_000).take_while(is_busy).count())
        };

        assert!(ticks(3) <= 4 * ticks(1), "{} and {}", ticks(3), ticks(1));
    }

    #[test]
    fn a_node_that_refuses_all_work_still_compacts() {
        let mut store = half_empty_store();
        let before = mapped_bytes(&store);

        room::with_source(|| room_of(2 * UNIT - 1), || compact(&mut store, 0));

        assert!(mapped_bytes(&store) <= before - (2 << 20), "{}", mapped_bytes(&store));
    }

    #[test]
    #[ignore = "ci: slow"]
    fn compaction_keeps_up_while_long_values_evict_short_ones() {
        const LIMIT_BYTES: usize = 32 << 20;
        let mut store =
            Store::new(StoreConfig { databases: 1, seed: 7, stats: Default::default() });
        let db = DbId(0);
        let now = Now::default();
        let mut names = (0_u32..).map(u32::to_le_bytes);
        let mut add = |store: &mut Store, value: &[u8]| {
            let name = names.next().unwrap();
            let key = store.hasher().key(&name);
            store.set(db, key, NewValue::Bytes(value), Expiry::Never, now).unwrap();
        };

        while store.memory_used() < LIMIT_BYTES {
            add(&mut store, &[0; 1_000]);
        }

        let mut peak = 0;
        for _ in 0..LIMIT_BYTES / 100_000 {
            add(&mut store, &[0; 100_000]);
            while store.memory_used() > LIMIT_BYTES {
                store.evict_one(EvictionPolicy::AllKeysRandom, 1, now);
            }
            store.tick(now, 256);

            let part = store.db(db, SlotId::FIRST);
            peak = peak.max(part.slab.mapped() + part.large_values.bytes());
        }

        assert!(peak < LIMIT_BYTES * 3 / 2, "{peak}");
    }

    #[test]
    #[ignore = "ci: slow"]
    fn sparse_segments_are_compacted_and_lose_no_key() {
        const KEYS: usize = 30_000;
        let mut store =
            Store::new(StoreConfig { databases: 1, seed: 7, stats: Default::default() });
        let (db, now, hasher) = (DbId(0), Now::default(), store.hasher());
        // Every other key has one hash tag, so that leaves of a table move, too.
        let name =
            |n: usize| if n.is_multiple_of(2) { format!("{{tag}}{n}") } else { format!("k{n}") };
        let value = |n: usize| vec![n as u8; 500 + n % 1_000];
        for n in 0..KEYS {
            store
                .set(
                    db,
                    hasher.key(name(n).as_bytes()),
                    NewValue::Bytes(&value(n)),
                    Expiry::Never,
                    now,
                )
                .unwrap();
        }
        for n in (0..KEYS).filter(|n| n % 29 != 0) {
            store.remove(db, hasher.key(name(n).as_bytes()), now);
        }
        assert!(store.db(db, SlotId::FIRST).slab.mapped() > 28 << 20);
        // Keys are rewritten between the steps.
        for n in (0..KEYS).step_by(29).cycle() {
            if store.tick(now, 256) != NextTick::Soon {
                break;
            }
            store.remove(db, hasher.key(name(n).as_bytes()), now);
            store
                .set(
                    db,
                    hasher.key(name(n).as_bytes()),
                    NewValue::Bytes(&value(n)),
                    Expiry::Never,
                    now,
                )
                .unwrap();
        }
        assert!(
            store.db(db, SlotId::FIRST).slab.mapped() < 12 << 20,
            "{}",
            store.db(db, SlotId::FIRST).slab.mapped()
        );
        for n in (0..KEYS).step_by(29) {
            let stored = store.get(db, hasher.key(name(n).as_bytes()), now, false).unwrap();
            assert_eq!(stored.unwrap().bytes(), value(n));
        }
    }
}
