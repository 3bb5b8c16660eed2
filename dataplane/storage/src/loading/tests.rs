//! Loads batches into a container whose readings the test decides.

use base::ids::DbId;
use base::time::Nanos;
use host_info::memory::MemoryReading;
use store::StoreConfig;

use super::*;

const LIMIT: u64 = 128 << 20;
const NOW: Now = Now { mono: Nanos(0), wall_us: 1_000_000 };

fn reading(own: u64, foreign: u64) -> Option<MemoryReading> {
    Some(MemoryReading { limit: LIMIT, used: own + foreign, own, sockets: None })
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
    let mut store = Store::new(StoreConfig { databases: 1, seed: 5, stats: Arc::default() });
    let port = std::cell::RefCell::new(None::<LoadPort>);
    let step = |_| _ = port.borrow_mut().as_mut().unwrap().step(&mut store, NOW);

    let partition = Partition::new(1).unwrap();
    let (mut router, mut ports) = LoadRouter::inline(partition, vec![Box::new(|| ())], step);
    port.replace(ports.pop());
    router.set_container(container);

    for (batch, at) in batches.iter().zip(1..) {
        router.batch(Position(at), batch)?;
    }
    router.end()?;

    drop(router);
    Ok(store.len(DbId(0)))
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
