//! Files written by earlier releases, which every later release must open.
//!
//! `files-1` was written by format version 1, has every record kind and value type, and never
//! changes. A release with a new format version adds its own directory:
//! `CORELANE_RECORD=1 cargo test -p storage --test storage stored_files`
//! writes it if it is missing.

use std::path::{Path, PathBuf};

use base::ids::{DbId, SLOTS, ShardId, SlotId};
use base::partition::Partition;
use base::slot::slot_of;
use base::time::UnixMs;
use storage::bulk::Bulk;
use storage::directory::{DataDirectory, JOURNAL, SNAPSHOTS};
use storage::disk::RealDisk;
use storage::rebuild::{open_journal, rebuild};
use storage::recover::OnDamage;
use storage::snapshot_file::SnapshotWriter;
use store::journal::{Loader, Part, Position, Record, Recorder, Records, VERSION};
use store::snapshot::{Chunk, Walk};
use store::stats::ShardStats;
use store::{Kind, Store, StoreConfig};

use super::{Content, NOW, content, dir, setup};

/// An expiry time in the year 2100.
const LATER: UnixMs = UnixMs(4_102_444_800_000);

fn fixture(version: u16) -> PathBuf {
    PathBuf::from(format!("tests/storage/files-{version}"))
}

fn open(path: &Path) -> DataDirectory {
    let random = || panic!("the directory has its identity");
    DataDirectory::open(path, "x", UnixMs(1), random).expect("the directory")
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("the fixture") {
        let entry = entry.expect("a file");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copy");
        }
    }
}

/// Returns the expected contents of `files-1`. Collections appear as the encoded items of their
/// records.
fn expected() -> Content {
    let entries: [(u8, &str, &[u8], Option<u64>); 13] = [
        (0, "in the snapshot", b"one", None),
        (0, "overwritten", b"new", None),
        (0, "expiring", b"soon", Some(LATER.0)),
        (0, "no longer expiring", b"kept", None),
        (0, "part", b"abXYZ", None),
        (3, "swapped", b"from 4 to 3", None),
        (0, "gap", b"\0\0end", None),
        (15, "last database", b"x", Some(LATER.0 + 1)),
        (0, "hash", &items(&["b", "two", "d", "4"]), None),
        (
            0,
            "hash with time",
            &[&items(&["f", "v"])[..], &LATER.0.to_le_bytes(), b"\x01f"].concat(),
            None,
        ),
        (0, "list", &items(&["p", "i", "r", "q"]), None),
        (0, "set", &items(&["m2", "m3"]), Some(LATER.0)),
        (0, "sorted set", &[scored(2.0, "b"), scored(3.5, "a")].concat(), None),
    ];
    let entry = |(db, key, value, at): (u8, &str, &[u8], _)| ((db, key.into()), (value.into(), at));
    entries.into_iter().map(entry).collect()
}

/// Encodes short strings as collection items.
fn items(strings: &[&str]) -> Vec<u8> {
    let item = |string: &&str| [&[string.len() as u8], string.as_bytes()].concat();
    strings.iter().flat_map(item).collect()
}

/// Encodes a sorted-set member with its score.
fn scored(score: f64, member: &str) -> Vec<u8> {
    [&score.to_le_bytes()[..], &items(&[member])].concat()
}

/// Encodes a collection item that consists of the 64-bit number `rank`, such as a list index,
/// followed by `rest`.
fn ranked(rank: u64, rest: &[u8]) -> Vec<u8> {
    [&rank.to_le_bytes()[..], rest].concat()
}

#[test]
fn stored_files_open() {
    if !fixture(VERSION).exists() {
        let record = std::env::var_os("CORELANE_RECORD").is_some();
        assert!(record, "version {VERSION} has no files yet: CORELANE_RECORD=1 writes them");
        write_fixture(&fixture(VERSION));
    }
    for version in 1..=VERSION {
        for shards in 1..4 {
            let path = dir(&format!("stored-{version}-{shards}"));
            copy(&fixture(version), &path);
            let directory = open(&path);
            let (bulk, refuse) = (Bulk::plain(RealDisk), OnDamage::Refuse);
            let load = |_, store: Store| content(&store);
            let identity = directory.identity();
            let loaded = rebuild(&bulk, &path, identity, refuse, setup(shards), &mut |_| (), load);
            let (found, stores) = loaded.expect("every later release opens them");
            let now: Content = stores.into_iter().flatten().collect();
            assert_eq!(now, expected(), "version {version} on {shards} shards");
            assert_eq!(found.end.position, Position(12));
            std::fs::remove_dir_all(&path).expect("remove it");
        }
    }
}

/// The hash function must not change, because snapshots and SCAN cursors depend on it.
#[test]
fn the_stored_hash_function_is_stable() {
    let hasher = store::Hasher::new(42);
    let hashes = [&b""[..], b"a", b"user:1000", b"a key that is longer than sixteen bytes"];
    let hashes = hashes.map(|key| hasher.hash(key).short());
    assert_eq!(hashes, HASHES, "hash function 1 is rapidhash v3");
}

const HASHES: [u64; 4] = [3_818_290, 519_958_591_994, 55_343_312_901, 266_918_462_015];

fn write_fixture(path: &Path) {
    let mut numbers = [11, 12].into_iter();
    let random = || numbers.next().expect("two are drawn");
    let directory = DataDirectory::open(path, "x", UnixMs(1), random).expect("a new directory");
    let (identity, now) = (directory.identity(), NOW.unix_ms());
    let bulk = Bulk::plain(RealDisk);
    let load = || {
        let refuse = OnDamage::Refuse;
        rebuild(&bulk, path, identity, refuse, setup(1), &mut |_| (), |_, _| ()).expect("sound").0
    };
    let mut journal = open_journal(RealDisk, path, identity, &load(), 13, now).expect("room");
    let (batches, mut recorder) = (batches(), Recorder::new(ShardId(0)));
    for (batch, at) in batches.iter().zip(1..) {
        batch.iter().for_each(|record| recorder.record(record));
        recorder.end_batch(Position(at));
        journal.append(&recorder.take(Box::default()), 0, now).expect("room");
        journal.write(now).expect("room");
    }
    journal.close(now).expect("the disk");
    snapshot(&bulk, &directory, &batches[..2]);
    // Loading truncates the segment to its used length.
    load();
    std::fs::remove_file(path.join("lock")).expect("the lock");
    assert!(path.join(JOURNAL).exists(), "the journal");
}

/// Returns the journal batches of the fixture, which cover every record kind.
fn batches() -> [Vec<Record<'static>>; 11] {
    let all = SlotId::new(0).expect("a slot")..=SlotId::new(SLOTS - 1).expect("a slot");
    let (slot, key) = place("gone");
    [
        vec![
            set(0, "in the snapshot", "one", None),
            set(0, "overwritten", "old", None),
            whole("hash", Kind::Hash, items(&["a", "1", "b", "2"]), None),
            whole("hash with time", Kind::Hash, items(&["f", "v"]), None),
            whole("list", Kind::List, items(&["x", "y", "z"]), None),
            whole("set", Kind::Set, items(&["m1", "m2"]), Some(LATER)),
            whole(
                "sorted set",
                Kind::SortedSet,
                [scored(1.0, "a"), scored(2.0, "b")].concat(),
                None,
            ),
        ],
        vec![
            set(0, "gone", "x", None),
            set(7, "emptied", "x", None),
            part("hash with time", Part::FieldsExpire, ranked(LATER.0, &items(&["f"]))),
        ],
        vec![
            set(0, "overwritten", "new", None),
            set(0, "expiring", "soon", None),
            part("hash", Part::FieldsSet, items(&["b", "two", "d", "4"])),
            part("hash", Part::FieldsRemoved, items(&["a"])),
        ],
        vec![
            Record::Removed { db: DbId(0), slot, key },
            part("list", Part::PushedLeft, items(&["p"])),
            part("list", Part::PushedRight, items(&["q"])),
            part("list", Part::Inserted, ranked(1, &items(&["i"]))),
            part("list", Part::Replaced, ranked(2, &items(&["r"]))),
            part("list", Part::TakenOut, ranked(3, &2u64.to_le_bytes())),
        ],
        vec![Record::Emptied { db: DbId(7), slots: all.clone() }],
        vec![
            expiry("expiring", Some(LATER)),
            part("set", Part::MembersAdded, items(&["m3"])),
            part("set", Part::MembersRemoved, items(&["m1"])),
        ],
        vec![
            set(0, "no longer expiring", "kept", Some(LATER)),
            expiry("no longer expiring", None),
            part("sorted set", Part::ScoresSet, scored(3.5, "a")),
            part("sorted set", Part::ScoresSet, scored(0.0, "c")),
            part("sorted set", Part::ScoresRemoved, items(&["c"])),
        ],
        vec![set(0, "part", "abcde", None), written("part", 2, b"XYZ"), written("gap", 2, b"end")],
        vec![set(4, "swapped", "from 4 to 3", None)],
        vec![Record::Swapped { db: DbId(3), with: DbId(4), slots: all }],
        vec![set(15, "last database", "x", Some(UnixMs(LATER.0 + 1)))],
    ]
}

fn place(name: &'static str) -> (SlotId, &'static [u8]) {
    (slot_of(name.as_bytes()), name.as_bytes())
}

fn set(
    db: u8,
    name: &'static str,
    value: &'static str,
    expires: Option<UnixMs>,
) -> Record<'static> {
    let (slot, key) = place(name);
    Record::Set { db: DbId(db), slot, key, value: value.as_bytes(), expires, modified: false }
}

fn written(name: &'static str, offset: u32, bytes: &'static [u8]) -> Record<'static> {
    let (slot, key) = place(name);
    Record::Written { db: DbId(0), slot, key, offset, bytes }
}

fn expiry(name: &'static str, expires: Option<UnixMs>) -> Record<'static> {
    let (slot, key) = place(name);
    Record::Expiry { db: DbId(0), slot, key, expires }
}

/// Builds the record of a whole collection. Leaks the few items to get a static lifetime.
fn whole(
    name: &'static str,
    kind: Kind,
    items: Vec<u8>,
    expires: Option<UnixMs>,
) -> Record<'static> {
    let (slot, key) = place(name);
    Record::Collection { db: DbId(0), slot, key, kind, items: items.leak(), expires }
}

/// Builds the record of a partial change to a collection.
fn part(name: &'static str, part: Part, items: Vec<u8>) -> Record<'static> {
    let (slot, key) = place(name);
    Record::Part { db: DbId(0), slot, key, part, items: items.leak() }
}

/// Writes a snapshot of the state after `batches`.
fn snapshot(bulk: &Bulk<RealDisk>, directory: &DataDirectory, batches: &[Vec<Record<'_>>]) {
    let seed = directory.identity().seed;
    let stats = std::sync::Arc::new(ShardStats::default());
    let mut store = Store::new(StoreConfig { databases: 16, seed, stats });
    let mut records = Records::default();
    batches.iter().flatten().for_each(|record| records.push(record));
    let loader = Loader::new(Partition::SINGLE.slots(ShardId(0)));
    loader.chunk(&mut store, records.bytes(), NOW).expect("sound records");
    let (dir, node) = (directory.path().join(SNAPSHOTS), directory.identity().node);
    let mut file = SnapshotWriter::new(bulk, &dir, 1, node, 14, NOW.unix_ms()).expect("a file");
    let mut walk = Walk::new(Partition::SINGLE.slots(ShardId(0)));
    let (mut chunk, mut recorder) = (Chunk::default(), Recorder::new(ShardId(0)));
    while !walk.is_done() {
        walk.step(&store, &mut recorder, Position(2), &mut chunk).expect("no operation");
        file.add(&mut chunk, &mut Vec::new()).expect("room");
    }
    file.finish(Position(2)).and_then(|finished| finished.publish(Position(11))).expect("room");
}
