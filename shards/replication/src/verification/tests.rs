//! Markers in batches, and digests of real stores.

use base::ids::{ClientId, DbId, SlotId};
use base::slot::slot_of;
use base::time::{Now, UnixMs};
use store::journal::Record;
use store::rdb::{Entry, Envelope, RdbReader, Value};
use store::{Change, DumpError, Expiry, Hash, NewValue, Packing, Store, StoreConfig};

use super::{Marker, SlotDigests};

const DB: DbId = DbId(0);
const CLIENT: ClientId = ClientId(1);

fn marker() -> Marker {
    Marker { id: 7, slots: SlotId::of_crc(100)..=SlotId::of_crc(9_000), time: UnixMs(1_000) }
}

fn at(millis: u64) -> Now {
    Now { wall_us: millis * 1_000, ..Now::default() }
}

fn names() -> impl DoubleEndedIterator<Item = Vec<u8>> {
    (0..2_000).map(|number| format!("key:{number}").into_bytes())
}

fn set(store: &mut Store, name: &[u8], value: &[u8], expiry: Expiry) {
    store.set(DB, store.hasher().key(name), NewValue::Bytes(value), expiry, at(0)).unwrap();
}

/// Strings that expire after the marker, and a hash with all `names` as its fields.
fn filled(seed: u64, names: impl Iterator<Item = Vec<u8>>) -> Store {
    let mut store = Store::new(StoreConfig { databases: 2, seed, stats: Default::default() });
    let hash = store.hasher().key(b"b");

    for name in names {
        set(&mut store, &name, b"old", Expiry::At(UnixMs(2_000)));

        let set_field = |hash: &mut Change<'_, Hash>| _ = hash.set(&name, b"v", Expiry::Never);
        store.change(DB, hash, &Packing::default(), at(0), set_field).unwrap();
    }
    store
}

/// Digests the store as of the marker, although `interfere` changes it afterwards.
fn digests(mut store: Store, interfere: impl FnOnce(&mut Store)) -> SlotDigests {
    let marker = marker();
    store.begin_exact_dump(CLIENT, &marker.slots, marker.time).unwrap();
    interfere(&mut store);

    let mut file = Vec::new();
    let mut envelope = Envelope::begin(true, &mut file);
    while store.has_dumps() {
        envelope.append(&store.read_dump(CLIENT).unwrap().bytes, &mut file);
    }
    envelope.finish(&mut file);

    let mut digests = SlotDigests::new(marker.clone());
    let mut reader = RdbReader::new(&file[..]).unwrap();
    while let Some(entry) = reader.next_entry().unwrap() {
        digests.add(&entry);
    }

    let mut by_items = SlotDigests::new(marker);
    let mut reader = RdbReader::new(&file[..]).unwrap();
    while let Some(entry) = reader.next_entry_by_items(|item| by_items.add_items(&item)).unwrap() {
        by_items.add(&entry);
    }

    assert_eq!(by_items, digests);
    digests
}

#[test]
fn a_marker_is_found_by_its_id_among_other_records() {
    let mut batch = Vec::new();
    Record::Removed { db: DB, slot: slot_of(b"a"), key: b"a" }.encode(&mut batch);
    batch.extend(Marker { id: 6, ..marker() }.encode().bytes());
    batch.extend(marker().encode().bytes());
    let end = batch.len();
    Record::CatalogCleared.encode(&mut batch);

    assert_eq!(Marker::find(&batch, 7), Some((marker(), end)));
    assert_eq!(Marker::find(&batch, 8), None);
}

#[test]
fn digests_depend_on_no_seed_order_expired_key_or_later_change() {
    let expected = digests(filled(1, names()), |_| {});
    let strings = names().filter(|name| marker().slots.contains(&slot_of(name))).count();
    assert_eq!(expected.keys.iter().sum::<u64>(), strings as u64 + 1);

    let mut other = filled(2, names().rev());
    set(&mut other, b"{b}expired", b"v", Expiry::At(UnixMs(1_000)));
    let actual = digests(other, |store| {
        for name in names().step_by(2) {
            assert!(store.entry(DB, store.hasher().key(&name), at(3_000)).is_none());
        }
        for name in names().step_by(3) {
            set(store, &name, b"new", Expiry::Never);
        }
        store.flush(DB);
    });

    assert_eq!(actual, expected);
}

#[test]
fn a_changed_key_changes_only_the_digest_of_its_slot() {
    let expected = digests(filled(1, names()), |_| {});

    let mut other = filled(1, names());
    set(&mut other, b"{b}extra", b"v", Expiry::Never);
    let actual = digests(other, |_| {});

    let differing = (100..).zip(expected.sums.iter().zip(&actual.sums));
    let differing: Vec<u16> =
        differing.filter(|(_, (a, b))| a != b).map(|(slot, _)| slot).collect();
    assert_eq!(differing, [slot_of(b"b").get()]);
}

#[test]
fn a_limited_dump_fails_rather_than_copy_a_large_value() {
    let slot = slot_of(b"b");
    let large = vec![b'x'; 400_000];

    // The value changes before the scan reaches it, while it waits, and amid its parts.
    for reads in 0..3 {
        for (max_bytes, is_copied) in [(100_000, false), (500_000, true)] {
            let mut store = filled(1, std::iter::empty());
            set(&mut store, b"b", &large, Expiry::Never);
            store.begin_exact_dump(CLIENT, &(slot..=slot), UnixMs(0)).unwrap();
            store.limit_dump_copies(CLIENT, max_bytes);

            for _ in 0..reads {
                store.read_dump(CLIENT).unwrap();
            }
            set(&mut store, b"b", b"new", Expiry::Never);

            let expected = (!is_copied).then_some(DumpError::LargeValueChanged(slot.get()));
            assert_eq!(store.read_dump(CLIENT).err(), expected, "after {reads} reads");
        }
    }
}

#[test]
fn each_part_of_an_entry_counts() {
    let [a, b] = [b"a", b"b"].map(Vec::from);
    let values = [
        Value::String(a.clone()),
        Value::String(b.clone()),
        Value::Set(vec![a.clone()]),
        Value::List(vec![a.clone()]),
        Value::List(vec![a.clone(), b.clone()]),
        Value::List(vec![b.clone(), a.clone()]),
        Value::SortedSet(vec![(1.0, a.clone()), (2.0, b.clone())]),
        Value::SortedSet(vec![(2.0, a.clone()), (1.0, b.clone())]),
        Value::Hash(vec![(a.clone(), b.clone(), None)]),
        Value::Hash(vec![(b.clone(), a.clone(), None)]),
        Value::Hash(vec![(a.clone(), b.clone(), Some(UnixMs(5_000)))]),
    ];

    let mut sums = std::collections::BTreeSet::new();
    for value in values {
        for (db, expires) in [(0, None), (1, None), (0, Some(UnixMs(5_000)))] {
            let mut digests = SlotDigests::new(marker());
            digests.add(&Entry { db, key: b.clone(), expires, usage: None, value: value.clone() });
            assert!(sums.insert(digests.sums), "{value:?} in {db} until {expires:?}");
        }
    }
}
