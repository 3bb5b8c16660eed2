//! Dumps of large values, and of databases that are flushed meanwhile.

use base::ids::{ClientId, DbId};
use base::time::{Now, UnixMs};

use crate::rdb::{Entry, Envelope, RdbReader, Value};
use crate::store::{
    Change, End, Expiry, Hash, List, NewValue, Packing, Set, SortedSet, Store, StoreConfig,
};

const DB: DbId = DbId(0);
const CLIENT: ClientId = ClientId(1);
const KEYS: [&[u8]; 5] = [b"hash", b"list", b"set", b"string", b"zset"];
/// With items of 100 bytes, each value takes about eight parts.
const ITEMS: usize = 5_000;

fn item(number: usize) -> Vec<u8> {
    format!("{number:0100}").into_bytes()
}

fn filled_store() -> Store {
    let mut store = Store::new(StoreConfig { databases: 2, seed: 1, stats: Default::default() });
    let hasher = store.hasher();
    let packing = Packing::default();
    let now = Now::default();

    for item in (0..ITEMS).map(item) {
        let set_field = |hash: &mut Change<'_, Hash>| _ = hash.set(&item, b"v", Expiry::Never);
        store.change(DB, hasher.key(b"hash"), &packing, now, set_field).unwrap();

        let push = |list: &mut Change<'_, List>| list.push(End::Right, &item);
        store.change(DB, hasher.key(b"list"), &packing, now, push).unwrap();

        let add = |set: &mut Change<'_, Set>| _ = set.add(&item);
        store.change(DB, hasher.key(b"set"), &packing, now, add).unwrap();

        let set_score = |set: &mut Change<'_, SortedSet>| _ = set.set(&item, 1.0);
        store.change(DB, hasher.key(b"zset"), &packing, now, set_score).unwrap();
    }

    let string: Vec<u8> = (0..ITEMS).flat_map(item).collect();
    store.set(DB, hasher.key(b"string"), NewValue::Bytes(&string), Expiry::Never, now).unwrap();
    store
}

/// Reads a dump, and calls `interfere` once while a value is unfinished. Returns the size of the
/// largest chunk.
fn check_dump(store: &mut Store, interfere: impl FnOnce(&mut Store)) -> usize {
    let mut interfere = Some(interfere);
    let mut file = Vec::new();
    let mut envelope = Envelope::begin(false, &mut file);
    let mut max_chunk_bytes = 0;

    store.begin_dump(CLIENT, Now::default()).unwrap();
    while store.has_dumps() {
        let chunk = store.read_dump(CLIENT).unwrap();
        envelope.append(&chunk.bytes, &mut file);
        max_chunk_bytes = max_chunk_bytes.max(chunk.bytes.len());

        if let Some(interfere) = interfere.take_if(|_| chunk.is_partial) {
            interfere(store);
        }
    }
    envelope.finish(&mut file);
    assert!(interfere.is_none(), "no value was divided");

    let mut reader = RdbReader::new(&file[..]).unwrap();
    let mut entries: Vec<Entry> = std::iter::from_fn(|| reader.next_entry().unwrap()).collect();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    assert!(entries.iter().map(|entry| &entry.key[..]).eq(KEYS));

    for entry in entries {
        assert_eq!(entry.db, 0);
        assert!(items_of(entry.value).into_iter().eq((0..ITEMS).map(item)));
    }
    max_chunk_bytes
}

fn items_of(value: Value) -> Vec<Vec<u8>> {
    let mut unordered: Vec<Vec<u8>> = match value {
        Value::String(bytes) => return bytes.chunks(100).map(Vec::from).collect(),
        Value::List(elements) => return elements,
        Value::Set(members) => members,
        Value::SortedSet(members) => members.into_iter().map(|(_, member)| member).collect(),
        Value::Hash(fields) => fields.into_iter().map(|(field, ..)| field).collect(),
        other => panic!("{other:?}"),
    };

    unordered.sort();
    unordered
}

#[test]
fn unchanged_values_are_written_in_parts() {
    let max_chunk_bytes = check_dump(&mut filled_store(), |_| {});

    assert!(max_chunk_bytes < 70 << 10, "{max_chunk_bytes}");
}

#[test]
fn a_removed_key_is_finished_first() {
    check_dump(&mut filled_store(), |store| {
        for name in KEYS {
            assert!(store.remove(DB, store.hasher().key(name), Now::default()));
        }
    });
}

#[test]
fn an_expiring_key_is_finished_first() {
    let mut store = filled_store();
    let hasher = store.hasher();
    for name in KEYS {
        let _ = store.set_expiry(DB, hasher.key(name), Some(UnixMs(1)), Now::default());
    }
    let later = Now { wall_us: 2_000, ..Now::default() };

    store.begin_dump(CLIENT, Now::default()).unwrap();
    while !store.read_dump(CLIENT).unwrap().is_partial {}
    for name in KEYS {
        store.expire_if_due(DB, hasher.key(name), later);
    }

    assert_eq!(store.len(DB), 0);
    assert!(store.read_dump(CLIENT).unwrap().bytes.len() > 400_000);
}

#[test]
fn a_flush_hands_its_database_to_the_dump() {
    let mut store = filled_store();
    let used = store.memory_used();

    let max_chunk_bytes = check_dump(&mut store, |store| {
        store.swap(DB, DbId(1));
        store.flush_all();
        assert!(store.memory_used() < used / 10);
        assert!(store.memory_of_dumps() > used / 2);
    });
    assert!(max_chunk_bytes < 70 << 10, "{max_chunk_bytes}");

    while store.release(usize::MAX / 2) {}
    assert_eq!(store.memory_waiting(), 0);
}
