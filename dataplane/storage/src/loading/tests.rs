//! Loads batches into a container whose readings the test decides.

use base::ids::DbId;
use base::time::Nanos;
use host_info::memory::MemoryReading;
use store::StoreConfig;

use super::*;

const LIMIT: u64 = 128 << 20;
const NOW: Now = Now { mono: Nanos(0), wall_us: 1_000_000 };

fn reading(own: u64, foreign: u64) -> Option<MemoryReading> {
    Some(MemoryReading { limit: LIMIT, used: own + foreign, own, sockets: None, unwritten: None })
}

/// A batch that fills a tight round.
fn push(key: &[u8]) -> Vec<u8> {
    let slot = base::slot::slot_of(key);
    let items = &b"\x01e".repeat(TIGHT_ROUND_BYTES / 2);

    let mut batch = Vec::new();
    Record::Part { db: DbId(0), slot, key, part: Part::PushedRight, items }.encode(&mut batch);
    batch
}

fn remove(key: &[u8]) -> Vec<u8> {
    let mut batch = Vec::new();
    Record::Removed { db: DbId(0), slot: base::slot::slot_of(key), key }.encode(&mut batch);
    batch
}

/// Returns the number of keys.
fn load(container: Container, batches: &[Vec<u8>]) -> Result<usize, Stopped> {
    load_observed(container, batches, |_| ()).map(|store| store.len(DbId(0)))
}

/// Calls `observe` after each step of the shard.
fn load_observed(
    container: Container,
    batches: &[Vec<u8>],
    observe: impl Fn(&Store),
) -> Result<Store, Stopped> {
    let mut store = Store::new(StoreConfig { databases: 1, seed: 5, stats: Arc::default() });
    let port = std::cell::RefCell::new(None::<LoadPort>);
    let step = |_| {
        _ = port.borrow_mut().as_mut().unwrap().step(&mut store, NOW);
        observe(&store);
    };

    let partition = Partition::new(1).unwrap();
    let (mut router, mut ports) = LoadRouter::inline(partition, vec![Box::new(|| ())], step);
    port.replace(ports.pop());
    router.set_container(container);

    for (batch, at) in batches.iter().zip(1..) {
        router.batch(Position(at), batch)?;
    }
    router.end()?;

    drop(router);
    Ok(store)
}

/// Loads into a container with `room` for the keys, whose memory `measure` returns.
fn load_within(room: u64, batches: &[Vec<u8>], measure: fn(&Store) -> usize) -> Store {
    let used = Arc::new(AtomicU64::new(0));
    let gauge = used.clone();
    let base = LIMIT - 2 * STEP_BYTES as u64 - room;
    let container = Container::with_gauge(move || reading(base + gauge.load(Ordering::Relaxed), 0));

    let observe = |store: &Store| used.store(measure(store) as u64, Ordering::Relaxed);
    load_observed(container, batches, observe).unwrap()
}

/// The memory of the strings, in which a shared one counts once.
fn string_bytes(store: &Store) -> usize {
    let mut lengths = std::collections::BTreeMap::new();
    for number in 0..20 {
        let key = [number];
        let entry = store.stored_entry(DbId(0), store.hasher().key(&key));
        lengths.extend(entry.map(|it| (it.value.bytes().as_ptr(), it.value.bytes().len())));
    }
    lengths.values().sum()
}

#[test]
fn equal_strings_are_shared_only_if_they_do_not_fit() {
    let value = &[7; 100_000];
    let set = |number| {
        let key = &[number];
        let slot = base::slot::slot_of(key);

        let mut batch = Vec::new();
        Record::Set { db: DbId(0), slot, key, value, expires: None, modified: false }
            .encode(&mut batch);
        batch
    };
    let batches: Vec<_> = (0..20).map(set).collect();

    for (room, expected) in [(3_000_000, 2_000_000), (1_000_000, 100_000)] {
        let store = load_within(room, &batches, string_bytes);
        assert_eq!((store.len(DbId(0)), string_bytes(&store)), (20, expected));
    }
}

#[test]
fn collections_are_packed_beyond_the_limits_only_if_they_do_not_fit() {
    let mut items = Vec::new();
    (0..1_000).for_each(|it| store::journal::put_string(&mut items, it.to_string().as_bytes()));
    let add = |number| {
        let key = &[number];
        let slot = base::slot::slot_of(key);

        let mut batch = Vec::new();
        Record::Part { db: DbId(0), slot, key, part: Part::MembersAdded, items: &items }
            .encode(&mut batch);
        batch
    };
    let batches: Vec<_> = (0..100).map(add).collect();

    for (room, encoding) in [(8 << 20, "hashtable"), (600 << 10, "intset")] {
        let store = load_within(room, &batches, Store::memory_used);

        for number in 0..100 {
            let set =
                store.peek::<store::Set>(DbId(0), store.hasher().key(&[number]), NOW).unwrap();
            assert_eq!((set.len(), set.encoding()), (1_000, encoding));
        }
    }
}

#[test]
fn a_full_container_fails_after_the_first_small_round() {
    let full = Container::with_gauge(|| reading(LIMIT, 0));
    let error = KeysExceedLimit { limit: LIMIT, foreign: None };

    assert_eq!(load(full, &[push(b"a"), push(b"b")]), Err(Stopped::Full(error)));
}

#[test]
fn a_full_container_still_loads_deletions() {
    let full = Container::with_gauge(|| reading(LIMIT, 0));

    assert_eq!(load(full, &[push(b"a"), remove(b"a")]), Ok(0));
}

#[test]
fn loading_waits_for_the_peak_of_another_process_to_end() {
    let readings = AtomicU64::new(0);
    let crowded = Container::with_gauge(move || {
        let is_peak = readings.fetch_add(1, Ordering::Relaxed) < 8;
        reading(LIMIT / 2, if is_peak { LIMIT / 2 } else { 0 })
    });

    assert_eq!(load(crowded, &[push(b"a"), push(b"b")]), Ok(2));
}
