//! Tests of active expiry beside many keys that stay: its delay, its work and its memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::ids::{DbId, ShardId};
use base::partition::Partition;
use base::rng::Rng;
use base::stripes::StripeSet;
use base::time::{Nanos, Now, UnixMs};

use crate::store::{Change, Expiry, Hash, NewValue, NextTick, Packing, Store, StoreConfig};

const DB: DbId = DbId(0);
const START: u64 = 1_000_000;
/// With this many keys, a slot is scanned every 40 ms at most.
const LASTING: usize = 40_000;

fn at_ms(ms: u64) -> Now {
    Now { mono: Nanos(ms * 1_000_000), wall_us: ms * 1_000 }
}

fn empty_store() -> Store {
    Store::new(StoreConfig { databases: 2, seed: 7, stats: Arc::default() })
}

fn set(store: &mut Store, name: &str, expiry: Expiry) {
    let key = store.hasher().key(name.as_bytes());
    store.set(DB, key, NewValue::Bytes(b"v"), expiry, at_ms(START)).unwrap();
}

fn set_until(store: &mut Store, name: &str, deadline: u64) {
    set(store, name, Expiry::At(UnixMs(deadline)));
}

/// Fills the slot of `{a}`, whose scan then takes over a hundred ticks. One key expires much later.
fn fill(mut store: Store) -> Store {
    (1..LASTING).for_each(|n| set(&mut store, &format!("{{a}}stays{n}"), Expiry::Never));
    set_until(&mut store, "{a}late", 2 * START);
    settle(&mut store, START);
    store
}

/// Ticks until no work is left, and returns the number of ticks.
fn settle(store: &mut Store, now: u64) -> usize {
    1 + (0..).take_while(|_| store.tick(at_ms(now), 256) == NextTick::Soon).count()
}

#[test]
#[ignore = "ci: slow"]
fn short_lived_keys_expire_on_time_without_a_scan() {
    let mut store = fill(empty_store());
    for now in START..START + 300 {
        set_until(&mut store, &format!("{{a}}{now}"), now + 10);
        assert_eq!(settle(&mut store, now), 1, "at {now}");
        assert_eq!(store.len(DB) - LASTING, 10.min(now - START + 1) as usize, "at {now}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn any_deadline_is_met_with_one_scan_for_each_pause() {
    let (mut store, mut rng) = (fill(empty_store()), Rng::new(3));
    let (mut deadlines, mut scans) = (BTreeMap::new(), 0);
    for now in START + 1..=START + 400 {
        for _ in 0..5 {
            let name = format!("{{a}}{}", rng.draw() % 300);
            let (key, deadline) = (store.hasher().key(name.as_bytes()), now + 1 + rng.draw() % 120);
            match rng.draw() % 4 {
                0 => {
                    store.remove(DB, key, at_ms(now));
                    deadlines.remove(&name);
                }
                1 if store.set_expiry(DB, key, Some(UnixMs(deadline)), at_ms(now)).unwrap() => {
                    deadlines.insert(name, deadline);
                }
                _ => {
                    set_until(&mut store, &name, deadline);
                    deadlines.insert(name, deadline);
                }
            }
        }
        scans += usize::from(settle(&mut store, now) > 50);
        deadlines.retain(|_, deadline| *deadline > now);
        assert_eq!(store.len(DB) - LASTING, deadlines.len(), "at {now}");
    }
    assert!((1..=10).contains(&scans), "{scans} scans");
}

#[test]
#[ignore = "ci: slow"]
fn a_key_that_is_written_again_and_again_keeps_few_hints() {
    let mut store = fill(empty_store());
    set_until(&mut store, "lock", START + 30);
    let (used, key) = (store.memory_used(), store.hasher().key(b"lock"));
    (0..1_000).for_each(|n| set_until(&mut store, "lock", START + 30 + n / 100));
    assert_eq!(store.memory_used(), used, "a later deadline needs no hint");
    for now in START..START + 2_000 {
        store.remove(DB, key, at_ms(now));
        set_until(&mut store, "lock", now + 30);
        settle(&mut store, now);
        assert!(store.memory_used() <= used + 12 * 64, "at {now}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_hash_loses_its_fields_and_then_expires() {
    let mut store = fill(empty_store());
    let key = store.hasher().key(b"{a}hash");
    let write = |hash: &mut Change<'_, Hash>| {
        hash.set(b"stays", b"v", Expiry::Never);
        (0..600).for_each(|n| {
            _ = hash.set(n.to_string().as_bytes(), b"v", Expiry::At(UnixMs(START + 5)))
        });
    };
    store.change(DB, key, &Packing::default(), at_ms(START), write).unwrap();
    store.set_expiry(DB, key, Some(UnixMs(START + 500)), at_ms(START)).unwrap();
    for now in START..=START + 500 {
        settle(&mut store, now);
        let fields = if now < START + 5 { 0 } else { 600 };
        let expired = (store.stats.expired_fields.get(), store.stats.expired_keys.get());
        assert_eq!(expired, (fields, u64::from(now == START + 500)), "at {now}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn hints_follow_their_database_and_their_slots() {
    let layout = Partition::new(2).unwrap();
    let mut stores = [0, 1].map(|shard| {
        let mut store = empty_store();
        store.divide(layout, ShardId(shard));
        store
    });
    let home = layout.home(stores[0].hasher().hash(b"a").slot);
    stores.rotate_left(home.0.into());
    let [owner, mut other] = stores;
    let mut owner = fill(owner);
    set_until(&mut owner, "{a}soon", START + 5);
    owner.swap(DB, DbId(1));
    other.take_over(owner.hand_over(&layout.slots(home)));
    assert_eq!((owner.memory_used(), owner.tick(at_ms(START), 256)), (0, NextTick::Idle));
    assert_eq!(settle(&mut other, START + 5), 1);
    assert_eq!(other.len(DbId(1)), LASTING);
}

#[test]
#[ignore = "ci: slow"]
fn locks_that_are_released_early_leave_a_bounded_number_of_hints() {
    let mut store = fill(empty_store());
    let used = store.memory_used();
    set_until(&mut store, "{a}kept", START + 30);
    for n in 0..40_000_u64 {
        let name = format!("{{a}}lock{}", n % 50);
        store.remove(DB, store.hasher().key(name.as_bytes()), at_ms(START));
        set_until(&mut store, &name, START + 20 + n % 20);
        if n % 100 == 0 {
            // A tick would wait for the clock to advance.
            store.expire_overdue(at_ms(START), 256);
        }
    }
    assert!(store.memory_used() - used < 64 << 10, "{}", store.memory_used() - used);
    settle(&mut store, START + 29);
    let kept = store.hasher().key(b"{a}kept");
    assert!(store.peek_entry(DB, kept, at_ms(START)).is_some());
    settle(&mut store, START + 39);
    assert_eq!(store.len(DB), LASTING);
}

#[test]
fn a_flush_releases_the_hints() {
    let mut store = fill(empty_store());
    set_until(&mut store, "soon", START + 5);
    store.flush_all();
    assert_eq!(store.memory_used(), 0);
}

#[test]
#[ignore = "ci: slow"]
fn replicas_and_hidden_slots_collect_no_hints_and_expire_their_keys_later() {
    for is_replica in [true, false] {
        let mut store = fill(empty_store());
        store.hide(if is_replica { StripeSet::EMPTY } else { StripeSet::ALL });
        settle(&mut store, if is_replica { 0 } else { START });
        set_until(&mut store, "lock", START + 5);
        let (used, key) = (store.memory_used(), store.hasher().key(b"lock"));
        for _ in 0..100 {
            store.remove(DB, key, at_ms(START));
            set_until(&mut store, "lock", START + 5);
            settle(&mut store, if is_replica { 0 } else { START + 10 });
        }
        assert_eq!((store.memory_used(), store.len(DB)), (used, LASTING + 1));
        assert!(!store.has_overdue_keys());
        store.hide(StripeSet::EMPTY);
        settle(&mut store, START + 100);
        assert_eq!(store.len(DB), LASTING);
    }
}

#[test]
fn a_standby_hides_an_expired_key_until_the_source_decides() {
    let mut store = empty_store();
    store.keeps_expired = true;
    let (key, later) = (store.hasher().key(b"key"), at_ms(START + 20));
    let expiry = Expiry::At(UnixMs(START + 10));
    store.set(DB, key, NewValue::Bytes(b"value"), expiry, at_ms(START)).unwrap();
    assert!(matches!(store.get(DB, key, later, true), Ok(None)));
    assert!(store.entry(DB, key, later).is_none());
    // The source has removed the expiry in time. Its records are applied with a clock of 0.
    assert!(store.set_expiry(DB, key, None, at_ms(0)).unwrap());
    assert!(store.entry(DB, key, later).is_some());
}
