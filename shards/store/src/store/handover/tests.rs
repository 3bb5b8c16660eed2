//! Tests that hash slots which move between stores keep their keys, expiry timers, WATCHes and
//! CL.FETCH leases, and that their memory is charged to the new store.

use std::sync::Arc;

use base::ids::{ClientId, DbId, ShardId, SlotId};
use base::partition::Partition;
use base::time::{Nanos, Now, UnixMs};

use crate::store::{
    Eviction, EvictionPolicy, Expiry, NewValue, NextTick, ScanCursor, ScanRange, Store,
    StoreConfig, Value,
};

const DB: DbId = DbId(1);
/// Divides the hash slots into two halves. The key `b` falls into the first, and the key `a` into
/// the second.
const LAYOUT: Partition = Partition::new(2).unwrap();
const LONG: usize = 2 << 20;

fn at_ms(ms: u64) -> Now {
    Now { mono: Nanos(ms * 1_000_000), wall_us: ms * 1_000 }
}

/// Creates two stores, the first of which owns all hash slots.
fn stores() -> [Store; 2] {
    let [mut first, mut second] = [0, 1].map(|shard| {
        let mut store = Store::new(StoreConfig { databases: 2, seed: 7, stats: Arc::default() });
        store.divide(LAYOUT, ShardId(shard));
        store
    });
    pass(&mut second, &mut first);
    [first, second]
}

/// Moves the second half of the slots from one store to the other, by way of another thread.
fn pass(from: &mut Store, to: &mut Store) {
    let moved = from.hand_over(&LAYOUT.slots(ShardId(1)));
    to.take_over(std::thread::scope(|scope| scope.spawn(|| moved).join().unwrap()));
}

fn set(store: &mut Store, key: &str, len: usize, expiry: Expiry) {
    let key = store.hasher().key(key.as_bytes());
    store.set(DB, key, NewValue::Bytes(&vec![7; len]), expiry, at_ms(1)).unwrap();
}

fn tick(store: &mut Store, ms: u64) {
    while store.tick(at_ms(ms), 256) == NextTick::Soon {}
}

fn scan(store: &Store) -> usize {
    let all = ScanRange { from: ScanCursor(0), last: SlotId::LAST, expired: false };
    store.scan(DB, all, usize::MAX, 1 << 20, at_ms(1), &mut |_, _| {}).1
}

#[test]
fn keys_and_memory_follow_their_slots() {
    let [mut first, mut second] = stores();
    (0..1_000).for_each(|n| set(&mut first, &format!("key:{n}"), n * 30, Expiry::Never));
    let used = first.memory_used();
    assert_eq!(scan(&first), 1_000);
    pass(&mut first, &mut second);
    assert_eq!(first.memory_used() + second.memory_used(), used);
    assert!(second.memory_used() > used / 3 && second.len(DB) > 400);
    assert_eq!(first.len(DB) + second.len(DB), 1_000);
    assert_eq!([scan(&first), scan(&second)], [first.len(DB), second.len(DB)]);
    pass(&mut second, &mut first);
    assert_eq!((first.memory_used(), second.memory_used(), second.len(DB)), (used, 0, 0));
    while first.evict_one(EvictionPolicy::AllKeysRandom, 5, at_ms(1)) != Eviction::NoneLeft {}
    assert_eq!(first.memory_used(), first.memory_of_index());
    first.flush_all();
    tick(&mut first, 1);
    assert_eq!((first.memory_used(), first.memory_waiting()), (0, 0));
}

#[test]
fn keys_expire_at_their_new_store_without_an_access() {
    let [mut first, mut second] = stores();
    ["a", "b"].into_iter().for_each(|key| set(&mut first, key, 1, Expiry::At(UnixMs(50))));
    pass(&mut first, &mut second);
    for store in [&mut first, &mut second] {
        tick(store, 49);
        assert_eq!(store.expires(DB), 1);
        tick(store, 50);
        assert_eq!((store.len(DB), store.expires(DB)), (0, 0));
    }
}

#[test]
fn a_value_that_is_still_being_sent_is_freed_by_its_new_store() {
    let [mut first, mut second] = stores();
    set(&mut first, "a", LONG, Expiry::Never);
    let key = first.hasher().key(b"a");
    let Ok(Some(Value::Blob(blob))) = first.get(DB, key, at_ms(1), true) else { panic!("no blob") };
    let reply = blob.clone();
    pass(&mut first, &mut second);
    assert_eq!(second.write_at(DB, key, 0, b"new", at_ms(1)), Ok(LONG));
    assert_eq!(reply.bytes()[0], 7, "a shared value is not changed in place");
    assert!(first.memory_used() == 0 && second.memory_used() > 2 * LONG);
    drop(reply);
    assert!(second.memory_used() < 2 * LONG && second.memory_waiting() == LONG);
    tick(&mut second, 1);
    assert_eq!((first.memory_waiting(), second.memory_waiting()), (0, 0));
}

#[test]
fn watches_and_leases_follow_their_keys() {
    let [mut first, mut second] = stores();
    let (key, [broken, intact]) = (first.hasher().key(b"a"), [ClientId(1), ClientId(2)]);
    first.watches.watch(broken, DB, key);
    set(&mut first, "a", 1, Expiry::Never);
    first.watches.watch(intact, DB, key);
    first.refreshes.take(DB, key, Nanos(9), Nanos(0)).unwrap();
    pass(&mut first, &mut second);
    assert!(first.watches.is_empty());
    assert!(second.watches.is_broken(broken) && !second.watches.is_broken(intact));
    assert_eq!(second.refreshes.take(DB, key, Nanos(9), Nanos(1)), Err(Nanos(9)));
    set(&mut second, "a", 1, Expiry::Never);
    assert!(second.watches.is_broken(intact));
}

#[test]
fn borrowed_keys_need_no_index_of_all_slots() {
    let [_, mut second] = stores();
    ["a", "b"].into_iter().for_each(|key| set(&mut second, key, 1, Expiry::Never));
    assert!(second.memory_used() < 1_000);
    assert!([b"a", b"b"].iter().all(|key| second.remove(DB, second.hasher().key(*key), at_ms(1))));
}
