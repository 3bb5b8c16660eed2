//! Repacks collections that have expanded under low limits.

use base::room::Room;
use base::time::UnixMs;

use super::*;
use crate::store::{Hash, Packing, Set, SortedSet, StoreConfig, StoredCollection};

const DB: DbId = DbId(0);
const EXPIRY: UnixMs = UnixMs(5_000);
const KEYS: [&[u8]; 4] = [b"integers", b"strings", b"hash", b"ranking"];
const UNIT: u64 = 2 << 20;

fn with_entries(entries: u64) -> Packing {
    Packing {
        hash_entries: entries,
        set_integers: entries,
        set_entries: entries,
        sorted_set_entries: entries,
        ..Packing::default()
    }
}

fn add(store: &mut Store, packing: &Packing, number: i32) {
    let [integers, strings, hash, ranking] = KEYS.map(|name| store.hasher().key(name));
    let integer = (number * 37 - 200).to_string().into_bytes();
    let name = format!("m{number}").into_bytes();
    let score = f64::from(number % 3);
    let now = Now::default();

    store.change::<Set, _>(DB, integers, packing, now, |it| it.add(&integer)).unwrap();
    store.change::<Set, _>(DB, strings, packing, now, |it| it.add(&name)).unwrap();
    store.change::<SortedSet, _>(DB, ranking, packing, now, |it| it.set(&name, score)).unwrap();
    store
        .change::<Hash, _>(DB, hash, packing, now, |it| it.set(&name, &integer, Expiry::Never))
        .unwrap();
}

fn filled(packing: &Packing, len: i32) -> Store {
    let mut store = Store::new(StoreConfig { databases: 1, seed: 1, stats: <_>::default() });
    (0..len).for_each(|number| add(&mut store, packing, number));

    for key in KEYS.map(|name| store.hasher().key(name)) {
        store.set_expiry(DB, key, Some(EXPIRY), Now::default()).unwrap();
    }
    store
}

/// The sorted items of a collection, with their values or ranks.
fn items(store: &Store, name: &[u8]) -> Vec<String> {
    let entry = store.stored_entry(DB, store.hasher().key(name)).unwrap();
    assert_eq!(entry.expires, Some(EXPIRY));

    let mut items = Vec::new();
    match entry.collection.unwrap() {
        StoredCollection::Set(set) => set.walk(|member| {
            items.push(format!("{member:?}"));
            set.has(member)
        }),
        StoredCollection::Hash(hash) => {
            hash.walk(|field, value| items.push(format!("{field:?} {value:?}")));
        }
        StoredCollection::SortedSet(set) => set.walk(0..set.len(), false, |member, _| {
            items.push(format!("{member:?} {:?}", set.rank(member)));
            true
        }),
        other => panic!("unexpected {other:?}"),
    }
    items.sort();
    items
}

fn packed_keys(store: &Store) -> usize {
    let keys = KEYS.map(|name| store.hasher().key(name));
    keys.iter().filter(|key| store.db(DB, key.at.slot).number_of(**key).is_none()).count()
}

fn run_pass(store: &mut Store) {
    let mut pass = Repacking::new(|| ());
    let after_expiry = Now { wall_us: 2_000 * EXPIRY.0, ..Now::default() };

    while pass.step(store, after_expiry) {}
}

#[test]
fn expanded_collections_return_to_their_entries_and_can_still_be_changed() {
    let low = with_entries(4);
    let mut original = filled(&with_entries(5_000), 10);
    let mut store = filled(&low, 10);
    assert_eq!([packed_keys(&original), packed_keys(&store)], [4, 0]);

    run_pass(&mut store);
    assert_eq!(packed_keys(&store), 4);
    assert_eq!(KEYS.map(|key| items(&store, key)), KEYS.map(|key| items(&original, key)));

    add(&mut store, &low, 10);
    add(&mut original, &low, 10);
    assert_eq!(KEYS.map(|key| items(&store, key)), KEYS.map(|key| items(&original, key)));
}

#[test]
fn a_collection_that_exceeds_an_entry_or_has_expiring_fields_stays() {
    let low = with_entries(4);
    let mut store = filled(&low, 3_000);
    for name in KEYS {
        let content = store.db(DB, store.hasher().key(name).at.slot);
        let number = content.number_of(store.hasher().key(name)).unwrap();
        assert!(content.large_values.object(number).unwrap().repacked(&store.hasher()).is_none());
    }

    store = filled(&low, 10);
    let hash = store.hasher().key(b"hash");
    let now = Now::default();
    store.change::<Hash, _>(DB, hash, &low, now, |it| it.set_expiry(b"m1", Some(EXPIRY))).unwrap();
    run_pass(&mut store);

    assert_eq!(packed_keys(&store), 3);
    assert_eq!(store.peek::<Hash>(DB, hash, now).unwrap().expiry(b"m1"), Some(Some(EXPIRY)));
}

#[test]
fn a_replica_repacks_only_when_it_has_less_room_than_a_full_primary() {
    fn units(free: u64) -> Option<Room> {
        Some(Room { free: free * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    let mut store = filled(&with_entries(4), 10);
    let mut repacking = ReplicaRepacking::default();
    let mut grow = |source: room::Source, name: &[u8]| {
        let key = store.hasher().key(name);
        store.write_at(DB, key, 2 * CHECK_BYTES, b"x", Now::default()).unwrap();

        // The second check ends the pass.
        for _ in 0..2 {
            room::with_source(source, || repacking.check(&mut store, Now::default()));
        }
        packed_keys(&store)
    };

    assert_eq!(grow(|| units(5), b"a"), 0);
    assert_eq!(grow(|| units(3), b"b"), 4);
}

#[test]
fn a_slot_with_many_keys_takes_many_steps() {
    let mut store = filled(&with_entries(4), 10);
    let names: Vec<_> = (0..2_000).map(|number| format!("{{tag}}{number}").into_bytes()).collect();
    let hasher = store.hasher();
    let now = Now::default();
    for name in &names {
        store
            .change::<Set, _>(DB, hasher.key(name), &with_entries(0), now, |it| it.add(b"m"))
            .unwrap();
    }

    let expanded = |store: &Store| {
        names.iter().filter(|name| store.small_object(DB, hasher.key(name)).is_some()).count()
    };
    let mut left = expanded(&store);
    assert_eq!(left, names.len());

    let mut pass = Repacking::new(|| ());
    while pass.step(&mut store, now) {
        let before = std::mem::replace(&mut left, expanded(&store));
        assert!(before - left <= 4 * PART_KEYS);
    }
    assert_eq!(expanded(&store), 0);
}

#[test]
fn a_replica_repeats_a_futile_pass_only_if_its_keys_have_grown() {
    fn full() -> Option<Room> {
        Some(Room { free: 3 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    let mut store = filled(&with_entries(5_000), 10);
    let mut repacking = ReplicaRepacking::default();
    let mut begins_pass = |store: &mut Store| {
        room::with_source(full, || repacking.advance(store, Now::default()));
        let has_begun = repacking.pass.is_some();

        while repacking.pass.is_some() {
            repacking.advance(store, Now::default());
        }
        has_begun
    };

    assert!(begins_pass(&mut store));
    assert!(!begins_pass(&mut store));

    let key = store.hasher().key(b"a");
    store.write_at(DB, key, CHECK_BYTES, b"x", Now::default()).unwrap();
    assert!(begins_pass(&mut store));
}
