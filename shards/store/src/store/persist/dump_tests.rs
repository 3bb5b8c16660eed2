//! Dumps of large values, and of databases that are flushed meanwhile.

use base::ids::{ClientId, DbId};
use base::room::{self, Room};
use base::time::{Now, UnixMs};

use crate::rdb::{Dialect, Entry, Envelope, RdbReader, Value, parse_payload};
use crate::store::types::stream::{Activity, Delivery, GroupOp, GroupPosition, StreamId, StreamOp};
use crate::store::{
    Change, DumpError, End, Expiry, Hash, List, NewValue, NextTick, Packing, Set, SortedSet, Store,
    StoreConfig, Stream,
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
#[ignore = "ci: slow"]
fn unchanged_values_are_written_in_parts() {
    let max_chunk_bytes = check_dump(&mut filled_store(), |_| {});

    assert!(max_chunk_bytes < 70 << 10, "{max_chunk_bytes}");
}

#[test]
#[ignore = "ci: slow"]
fn a_removed_key_is_finished_first() {
    check_dump(&mut filled_store(), |store| {
        for name in KEYS {
            assert!(store.remove(DB, store.hasher().key(name), Now::default()));
        }
    });
}

#[test]
#[ignore = "ci: slow"]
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
#[ignore = "ci: slow"]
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

#[test]
fn a_stalled_dump_gives_way_when_it_holds_the_most_and_room_is_short() {
    fn short() -> Option<Room> {
        Some(Room { free: 4 << 20, unit: 1 << 20, has_mostly_keys: false, kept_for_copies: 0 })
    }

    let now = Now::default();
    let settle = |store: &mut Store| while store.tick(now, 100) == NextTick::Soon {};
    let names = || (0..1_000).map(item);
    let value = vec![1; 8_000];

    for is_flushed in [true, false] {
        let mut store =
            Store::new(StoreConfig { databases: 1, seed: 1, stats: Default::default() });
        let hasher = store.hasher();
        for name in names() {
            store.set(DB, hasher.key(&name), NewValue::Bytes(&value), Expiry::Never, now).unwrap();
        }
        store.begin_dump(CLIENT, now).unwrap();

        let remove =
            |store: &mut Store, name: Vec<u8>| _ = store.remove(DB, hasher.key(&name), now);
        names().take(200).for_each(|name| remove(&mut store, name));
        room::with_source(short, || settle(&mut store));
        assert!(store.has_dumps(), "the keys hold more");

        if is_flushed {
            store.flush_all();
        } else {
            names().for_each(|name| remove(&mut store, name));
        }
        settle(&mut store);
        assert!(store.has_dumps(), "there is room");

        room::with_source(short, || settle(&mut store));
        assert_eq!(store.read_dump(CLIENT).unwrap_err(), DumpError::Aborted);
        assert_eq!(store.memory_of_dumps(), 0);
    }
}

/// Checks the dump of the only key in both dialects, and removes the key.
fn check_parts(store: &mut Store, key: &[u8]) {
    check_parts_in(store, key, Dialect::Valkey);
    check_parts_in(store, key, Dialect::Redis);

    assert!(store.remove(DB, store.hasher().key(key), Now::default()));
}

/// Checks that the dump of the only key has short chunks and the value of DUMP. Returns the file.
fn check_parts_in(store: &mut Store, key: &[u8], dialect: Dialect) -> Vec<u8> {
    let payload = store.stored_entry(DB, store.hasher().key(key)).unwrap().dump_payload();
    assert!(payload.len() > 300_000);

    let mut file = Vec::new();
    let expiring_hashes = store.begin_dump(CLIENT, Now::default()).unwrap();
    let mut envelope = Envelope::begin_in(dialect, expiring_hashes > 0, &mut file);
    store.set_dump_dialect(CLIENT, dialect);
    while store.has_dumps() {
        let chunk = store.read_dump(CLIENT).unwrap();
        assert!(chunk.bytes.len() < 80 << 10, "{}", chunk.bytes.len());
        envelope.append(&chunk.bytes, &mut file);
    }
    envelope.finish(&mut file);

    let entry = RdbReader::new(&file[..]).unwrap().next_entry().unwrap().unwrap();
    assert!(Some(entry.value) == parse_payload(&payload).ok());
    file
}

#[test]
#[ignore = "ci: slow"]
fn a_hash_with_field_ttls_is_written_in_parts_in_each_dialect() {
    let mut store = Store::new(StoreConfig { databases: 1, seed: 1, stats: Default::default() });
    let key = store.hasher().key(b"k");

    let set_fields = |hash: &mut Change<'_, Hash>| {
        for number in 0..ITEMS {
            let at = UnixMs(1_000 + 77 * number as u64);
            let expiry = if number % 3 == 0 { Expiry::Never } else { Expiry::At(at) };
            hash.set(&item(number), b"v", expiry);
        }
    };
    store.change(DB, key, &Packing::default(), Now::default(), set_fields).unwrap();

    for dialect in [Dialect::Redis, Dialect::Valkey] {
        let file = check_parts_in(&mut store, b"k", dialect);

        assert_eq!(Dialect::of_writer(&file), Some(dialect));
        let head = [if dialect == Dialect::Redis { 24 } else { 22 }, 1, b'k'];
        assert_eq!(file[11..14], head, "the type and the key follow the header and SELECTDB");
    }
}

#[test]
#[ignore = "ci: slow"]
fn one_huge_item_is_written_in_parts() {
    let mut store = Store::new(StoreConfig { databases: 1, seed: 1, stats: Default::default() });
    let key = store.hasher().key(b"k");
    let packing = Packing::default();
    let now = Now::default();
    let huge: Vec<u8> = (0..ITEMS).flat_map(item).collect();

    for item in [&b"before"[..], &huge, b"after"] {
        let push = |list: &mut Change<'_, List>| list.push(End::Right, item);
        store.change(DB, key, &packing, now, push).unwrap();
    }
    check_parts(&mut store, b"k");

    let set_fields = |hash: &mut Change<'_, Hash>| {
        hash.set(&huge, &huge, Expiry::Never);
        hash.set(b"short", b"v", Expiry::Never);
    };
    store.change(DB, key, &packing, now, set_fields).unwrap();
    check_parts(&mut store, b"k");

    store.change(DB, key, &packing, now, |set: &mut Change<'_, Set>| set.add(&huge)).unwrap();
    check_parts(&mut store, b"k");

    let set_score = |set: &mut Change<'_, SortedSet>| _ = set.set(&huge, 1.0);
    store.change(DB, key, &packing, now, set_score).unwrap();
    check_parts(&mut store, b"k");
}

#[test]
#[ignore = "ci: slow"]
fn a_stream_with_a_huge_entry_and_large_groups_is_written_in_parts() {
    let mut store = Store::new(StoreConfig { databases: 1, seed: 1, stats: Default::default() });
    let packing = Packing::default();
    let huge: Vec<u8> = (0..ITEMS).flat_map(item).collect();

    let mut stream = Stream::new();
    for (ms, value) in (1..).zip([&b"before"[..], &huge, b"after"]) {
        assert!(stream.append(StreamId { ms, seq: 0 }, [&b"f"[..], value].into_iter(), &packing));
    }

    for group in [b"a", b"b"] {
        let mut apply = |op: GroupOp<'_>| stream.apply(StreamOp::Group(group, op), &packing);
        apply(GroupOp::SetPosition(GroupPosition::default()));

        for number in 1..=12_000 {
            // One consumer has half of the entries, and the others one each.
            let consumer = item(if number <= 6_000 { 0 } else { number });
            let id = StreamId { ms: number as u64, seq: 0 };
            let activity = Activity { seen_at: 5, active_at: Some(5) };

            apply(GroupOp::SetConsumer(&consumer, activity));
            apply(GroupOp::Assign(id, &consumer, Delivery { at: 5, count: 1 }));
        }
    }

    store.replace(DB, store.hasher().key(b"k"), stream, Now::default()).unwrap();
    check_parts(&mut store, b"k");
}
