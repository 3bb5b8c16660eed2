//! Compares the hit ratios of the eviction policies on seeded traces, at equal memory.

use std::ops::Range;

use base::ids::DbId;
use base::rng::Rng;
use base::time::{Nanos, Now, UnixMs};

use crate::store::{
    Eviction, EvictionPolicy, Expiry, KeyUsage, NewValue, Store, StoreConfig, UseCounting,
};

const DB: DbId = DbId(0);
const VALUE: [u8; 200] = [0; 200];
/// About the number of keys that fit into [`LIMIT_BYTES`].
const CAPACITY: usize = 3_000;
const LIMIT_BYTES: usize = 1_100_000;
const READS: usize = 20 * CAPACITY;
/// Keys from this number on belong to scans, whose misses no policy can avoid.
const FIRST_SCANNED: usize = 1 << 30;
/// The keys whose values have [`LARGE_VALUE_BYTES`]. Together they fill over half of the cache.
const LARGE_KEYS: Range<usize> = 1 << 29..(1 << 29) + 12;
const LARGE_VALUE_BYTES: usize = 40_000;

struct Cache {
    store: Store,
    policy: EvictionPolicy,
}

impl Cache {
    fn new(policy: EvictionPolicy) -> Self {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        let counting = UseCounting { log_factor: 10, decay_minutes: 0 };
        store.count_uses(policy.counts_uses().then_some(counting));
        store.rank_adaptively(policy.is_adaptive());

        Self { store, policy }
    }

    /// Reads a key, and stores it after a miss. Returns whether it was a hit.
    fn read(&mut self, number: usize, expiry: Expiry, now: Now) -> bool {
        let name = number.to_le_bytes();
        let key = self.store.hasher().key(&name);
        if self.store.touch(DB, key, now) {
            return true;
        }

        while self.store.memory_used() > LIMIT_BYTES {
            assert_ne!(self.store.evict_one(self.policy, 5, now), Eviction::NoneLeft);
        }

        let value = if LARGE_KEYS.contains(&number) { &[0; LARGE_VALUE_BYTES][..] } else { &VALUE };
        self.store.set(DB, key, NewValue::Bytes(value), expiry, now).unwrap();
        false
    }
}

/// The hits of a trace in percent.
fn hit_ratio(policy: EvictionPolicy, trace: &[usize]) -> f64 {
    let mut cache = Cache::new(policy);
    let mut hits = 0;

    for (index, number) in trace.iter().enumerate() {
        let now = Now { mono: Nanos(index as u64 * Nanos::SECOND.0 / 100), ..Now::default() };
        hits += usize::from(cache.read(*number, Expiry::Never, now));
    }

    100.0 * hits as f64 / trace.iter().filter(|number| **number < FIRST_SCANNED).count() as f64
}

/// Returns the hit ratios of the adaptive policy, LRU and LFU.
fn compare(key_of_read: impl FnMut(usize) -> usize) -> [f64; 3] {
    use EvictionPolicy::{AllKeysAdaptive, AllKeysLfu, AllKeysLru};

    let trace: Vec<usize> = (0..READS).map(key_of_read).collect();
    let ratios = [AllKeysAdaptive, AllKeysLru, AllKeysLfu].map(|it| hit_ratio(it, &trace));
    println!("adaptive, LRU, LFU: {ratios:.1?}");
    ratios
}

/// Draws the ranks of a Zipf distribution with the exponent 0.9.
fn zipf() -> impl FnMut() -> usize {
    let mut random = Rng::new(3);
    let mut total = 0.0;
    let mut sums = Vec::new();
    for rank in 1..=8 * CAPACITY {
        total += (rank as f64).powf(-0.9);
        sums.push(total);
    }

    move || {
        let point = total * random.below(1 << 30) as f64 / f64::from(1 << 30);
        sums.partition_point(|sum| *sum < point)
    }
}

#[test]
#[ignore = "all: slow"]
fn adaptive_eviction_resists_scans() {
    let mut draw = zipf();
    let is_scan = |read: usize| read % (5 * CAPACITY) >= 4 * CAPACITY;
    let [adaptive, lru, lfu] =
        compare(|read| if is_scan(read) { FIRST_SCANNED + read } else { draw() });

    assert!(adaptive > lru + 3.0 && adaptive > lfu - 1.0, "{adaptive}, {lru}, {lfu}");
}

#[test]
#[ignore = "all: slow"]
fn adaptive_eviction_keeps_a_part_of_a_loop() {
    let [adaptive, lru, lfu] = compare(|read| read % (CAPACITY * 3 / 2));

    assert!(adaptive > lru + 30.0 && adaptive > lfu, "{adaptive}, {lru}, {lfu}");
}

#[test]
#[ignore = "all: slow"]
fn adaptive_eviction_follows_a_hot_set_that_moves() {
    let mut draw = zipf();
    let [adaptive, lru, lfu] = compare(|read| draw() + read / (5 * CAPACITY) * 8 * CAPACITY);

    assert!(adaptive > lru - 2.0 && adaptive > lfu + 2.0, "{adaptive}, {lru}, {lfu}");
}

#[test]
#[ignore = "ci: slow"]
fn adaptive_eviction_keeps_the_hottest_keys_at_any_hit_ratio() {
    const HOT_KEYS: usize = 20;

    for other_keys in [CAPACITY * 6 / 5, CAPACITY * 8] {
        let mut cache = Cache::new(EvictionPolicy::AllKeysAdaptive);
        let mut random = Rng::new(1);
        let mut read = |number| cache.read(number, Expiry::Never, Now::default());

        let mut hot_misses = 0;
        for _ in 0..250 {
            hot_misses += (0..HOT_KEYS).filter(|number| !read(*number)).count();
            (0..100).for_each(|_| _ = read(HOT_KEYS + random.below(other_keys)));
        }

        assert!(hot_misses <= HOT_KEYS + 2, "{hot_misses} with {other_keys} other keys");
    }
}

#[test]
#[ignore = "ci: slow"]
fn adaptive_eviction_drops_large_keys_that_were_popular() {
    let mut cache = Cache::new(EvictionPolicy::AllKeysAdaptive);
    let mut read = |number| cache.read(number, Expiry::Never, Now::default());
    let mut draw = zipf();

    for round in 0..400 {
        if round < 60 {
            LARGE_KEYS.for_each(|number| _ = read(number));
        }
        (0..100).for_each(|_| _ = read(draw()));
    }

    let left = LARGE_KEYS.filter(|number| read(*number)).count();
    assert!(left <= LARGE_KEYS.len() / 4, "{left}");
}

#[test]
#[ignore = "ci: slow"]
fn volatile_adaptive_eviction_keeps_keys_without_an_expiry() {
    let mut cache = Cache::new(EvictionPolicy::VolatileAdaptive);
    let now = Now::default();
    let is_lasting = |number: &usize| number.is_multiple_of(10);

    for number in 0..3 * CAPACITY {
        let expiry = if is_lasting(&number) { Expiry::Never } else { Expiry::At(UnixMs(1 << 40)) };
        cache.read(number, expiry, now);
    }

    assert!(cache.store.len(DB) < 2 * CAPACITY);
    assert!((0..3 * CAPACITY).filter(is_lasting).all(|it| cache.read(it, Expiry::Never, now)));
}

#[test]
#[ignore = "ci: slow"]
fn adaptive_eviction_keeps_keys_that_were_imported_with_a_high_counter() {
    let mut cache = Cache::new(EvictionPolicy::AllKeysAdaptive);
    let now = Now::default();
    let is_hot = |number: &usize| number.is_multiple_of(5);

    for number in 0..CAPACITY {
        cache.read(number, Expiry::Never, now);
        let name = number.to_le_bytes();
        let usage = KeyUsage::Frequency(if is_hot(&number) { 12 } else { 2 });
        cache.store.set_usage(DB, cache.store.hasher().key(&name), usage, now);
    }
    for number in CAPACITY..2 * CAPACITY {
        cache.read(number, Expiry::Never, now);
    }

    let kept =
        (0..CAPACITY).filter(is_hot).filter(|it| cache.read(*it, Expiry::Never, now)).count();
    assert!(kept > CAPACITY / 5 * 9 / 10, "{kept}");
}

#[test]
fn eviction_empties_many_databases_oldest_first_and_frees_their_indexes() {
    const DATABASES: u8 = 16;
    const KEYS: u64 = 100;
    let mut store =
        Store::new(StoreConfig { databases: DATABASES, seed: 7, stats: <_>::default() });
    let at = |seconds: u64| Now { mono: Nanos(seconds * Nanos::SECOND.0), ..Now::default() };
    let before = store.memory_used();

    for db in 0..DATABASES {
        for name in (0..KEYS).map(u64::to_le_bytes) {
            let key = store.hasher().key(&name);
            store.set(DbId(db), key, NewValue::Bytes(b"v"), Expiry::Never, at(db.into())).unwrap();
        }
    }

    let evict = |store: &mut Store| store.evict_one(EvictionPolicy::AllKeysLru, 5, at(100));
    (0..4 * KEYS).for_each(|_| assert_eq!(evict(&mut store), Eviction::Done));
    assert!((DATABASES / 2..DATABASES).all(|db| store.len(DbId(db)) == KEYS as usize));

    while evict(&mut store) != Eviction::NoneLeft {}
    assert_eq!(store.memory_used() - before, 256 << 10, "the index of the first database stays");
}

#[test]
#[ignore = "ci: slow"]
fn the_table_of_evicted_keys_is_counted_and_freed() {
    let mut cache = Cache::new(EvictionPolicy::AllKeysAdaptive);
    for number in 0..2 * CAPACITY {
        cache.read(number, Expiry::Never, Now::default());
    }

    let before = cache.store.memory_used();
    cache.store.rank_adaptively(false);
    let table_bytes = before - cache.store.memory_used();

    assert!((2 * CAPACITY..LIMIT_BYTES / 50).contains(&table_bytes), "{table_bytes}");
}
