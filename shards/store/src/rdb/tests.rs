//! Round trips of RDB files, and detection of corruption.

use std::io::Cursor;

use base::ids::{ClientId, DbId};
use base::time::Now;
use proptest::prelude::*;

use super::*;
use crate::store::{EvictionPolicy, Expiry, KeyUsage, NewValue, Store, StoreConfig};

fn string() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![prop::collection::vec(any::<u8>(), 0..80), Just(vec![b'x'; 20_000])]
}

fn time() -> impl Strategy<Value = Option<UnixMs>> {
    prop::option::of((1..1u64 << 60).prop_map(UnixMs))
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let many = || prop::collection::vec(string(), 1..70);
    let value = prop_oneof![
        string().prop_map(Value::String),
        many().prop_map(Value::List),
        many().prop_map(Value::Set),
        prop::collection::vec((-1e300..1e300f64, string()), 1..9).prop_map(Value::SortedSet),
        prop::collection::vec((string(), string(), time()), 1..9).prop_map(Value::Hash),
    ];
    let usage = prop::option::of(prop_oneof![
        any::<u64>().prop_map(KeyUsage::Idle),
        any::<u8>().prop_map(KeyUsage::Frequency),
    ]);
    let entry = (0..20u32, string(), time(), usage, value)
        .prop_map(|(db, key, expires, usage, value)| Entry { db, key, expires, usage, value });
    prop::collection::vec(entry, 0..6)
}

fn written(entries: &[Entry]) -> Vec<u8> {
    let mut writer = RdbWriter::new(Cursor::new(Vec::new())).unwrap();
    entries.iter().for_each(|entry| writer.add(entry).unwrap());
    writer.finish().unwrap().into_inner()
}

fn read(bytes: &[u8]) -> Result<Vec<Entry>, RdbError> {
    let mut reader = RdbReader::new(bytes)?;
    std::iter::from_fn(|| reader.next_entry().transpose()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "ci: slow"]
    fn files_round_trip_and_corruption_is_detected(entries in entries(), at: usize) {
        let mut bytes = written(&entries);
        prop_assert_eq!(read(&bytes).unwrap(), entries);
        let at = at % bytes.len();
        prop_assert!(read(&bytes[..at]).is_err(), "cut at {}", at);
        bytes[at] ^= 1;
        prop_assert!(read(&bytes).is_err(), "changed at {}", at);
    }
}

#[test]
fn the_dialect_of_a_file_is_recognised() {
    assert_eq!(Dialect::of_writer(include_bytes!("redis-8.8.rdb")), Some(Dialect::Redis));
    assert_eq!(Dialect::of_writer(b"REDIS0011\xfa\x0avalkey-ver"), Some(Dialect::Valkey));
}

/// A file without a checksum that has the string `a`, followed by `rest`.
fn file_with(header: &[u8], rest: &[u8]) -> Vec<u8> {
    [header, b"\x00\x01a\x01v", rest, b"\xFF\0\0\0\0\0\0\0\0"].concat()
}

#[test]
fn known_types_of_newer_versions_are_read() {
    for header in [b"REDIS0015", b"VALKEY081"] {
        let entries = read(&file_with(header, b"")).unwrap();

        assert_eq!(entries.len(), 1);
        assert_eq!(entries[0].value, Value::String(b"v".to_vec()));
    }
}

#[test]
fn a_key_of_an_unknown_type_is_named() {
    // Type 24 is a hash in Redis, but not in Valkey.
    for (header, kind) in [(b"REDIS0015", 29), (b"VALKEY081", 24)] {
        let error = read(&file_with(header, &[kind, 2, b'k', b'\n', 0])).unwrap_err();

        let expected = format!(r#"the key "k\n" of database 0 has the unknown type {kind},"#);
        assert!(error.to_string().starts_with(&expected), "{error}");
    }
}

#[test]
fn an_unknown_opcode_is_not_taken_for_a_key() {
    let error = read(&file_with(b"REDIS0015", b"\xF2\x01k")).unwrap_err();

    assert!(matches!(error, RdbError::Unknown { kind: 0xF2, .. }), "{error}");
}

#[test]
fn compressed_strings() {
    // Two literal bytes and a back reference of six; then a reference with an extra length byte.
    assert_eq!(lzf::decompress(b"\x01ab\x80\x01", 8).unwrap(), b"abababab");
    assert_eq!(lzf::decompress(b"\x00a\xE0\x03\x00", 13).unwrap(), [b'a'; 13]);
    for (bytes, len) in [(&b"\x01a"[..], 2), (b"\x20\x00", 3), (b"\x00ab", 1), (b"", 1)] {
        assert_eq!(lzf::decompress(bytes, len), None);
    }
}

/// Reads a file saved by Redis 8.8.0, whose stream has an entry released by XNACK and an idempotent
/// producer.
#[test]
fn reads_version_14_and_skips_its_new_types() {
    let mut entries = read(include_bytes!("redis-8.8.rdb")).unwrap();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    let values: Vec<Value> = entries.into_iter().map(|entry| entry.value).collect();
    let [
        Value::Foreign("array"),
        Value::Foreign("array"),
        Value::Hash(fields),
        Value::String(text),
        Value::Stream(_),
    ] = &values[..]
    else {
        panic!("{values:?}");
    };
    assert!(fields[0].2.is_some() && text == b"v");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "ci: slow"]
    fn a_dump_has_the_keys_of_its_start(changes in prop::collection::vec((0..200u8, 0..2u8, 0..900u16), 0..400)) {
        check_dump(&changes);
    }
}

/// Checks an RDB dump of 1,200 keys that is taken while `changes` (action, database, key) are
/// applied.
fn check_dump(changes: &[(u8, u8, u16)]) {
    let mut store = Store::new(StoreConfig { databases: 2, seed: 1, stats: Default::default() });
    let (hasher, now, client) = (store.hasher(), Now::default(), ClientId(1));
    let name = |n: u16| if n.is_multiple_of(2) { format!("{{tag}}{n}") } else { format!("k{n}") };
    let mut expected = Vec::new();
    for (db, n) in (0..2).flat_map(|db| (0..600).map(move |n| (db, n))) {
        let (key, value) = (name(n).into_bytes(), vec![db; 300]);
        store.set(DbId(db), hasher.key(&key), NewValue::Bytes(&value), Expiry::Never, now).unwrap();
        expected.push(Entry {
            db: db.into(),
            key,
            expires: None,
            usage: None,
            value: Value::String(value),
        });
    }
    store.begin_dump(client, now).unwrap();
    let mut file = Vec::new();
    let mut envelope = Envelope::begin(false, &mut file);
    let mut batches = changes.chunks(10);
    loop {
        for (action, db, n) in batches.next().unwrap_or_default() {
            let (db, name) = (DbId(*db), name(*n));
            let key = hasher.key(name.as_bytes());
            match action % 6 {
                _ if *action == 0 => store.flush(db),
                0 => store.swap(DbId(0), DbId(1)),
                1 => store.set(db, key, NewValue::Bytes(&[9; 300]), Expiry::Never, now).unwrap(),
                2 => drop(store.remove(db, key, now)),
                3 => drop(store.write_at(db, key, 3, b"new", now)),
                4 => drop(store.set_expiry(db, key, Some(UnixMs(99)), now)),
                _ => drop(store.evict_one(EvictionPolicy::AllKeysRandom, 5, now)),
            }
        }
        let chunk = store.read_dump(client).unwrap();
        envelope.append(&chunk.bytes, &mut file);
        if chunk.is_last {
            break;
        }
    }
    envelope.finish(&mut file);
    let mut dumped = read(&file).unwrap();
    for entries in [&mut dumped, &mut expected] {
        entries.sort_by(|a, b| (a.db, &a.key).cmp(&(b.db, &b.key)));
    }
    assert!(dumped == expected, "{} keys of {}", dumped.len(), expected.len());
}
