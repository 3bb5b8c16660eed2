//! Large collections that change during a snapshot are recovered exactly.

mod documents;
mod shortage;
mod strings;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::ids::{DbId, ShardId};
use base::partition::Partition;
use base::time::{Nanos, Now, UnixMs};
use proptest::prelude::*;

use crate::journal::test_support::replay_on_shards;
use crate::journal::{Loader, Position, Recorder};
use crate::snapshot::{Chunk, ChunkHead, Positions, Walk};
use crate::stats::ShardStats;
use crate::store::types::stream::{Activity, Delivery, GroupOp, GroupPosition, StreamId, StreamOp};
use crate::store::{Change, Stream};
use crate::store::{
    End, Expiry, Hash, List, NewValue, Packing, ScanCursor, Set, SortedSet, Store, StoreConfig,
    StoredCollection, TransferMode,
};

const NOW: Now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };

fn store() -> Store {
    let stats = Arc::new(ShardStats::default());
    Store::new(StoreConfig { databases: 2, seed: 7, stats })
}

/// The type, items and expiry of each key.
type Content = BTreeMap<(u8, String), (String, Vec<String>, Option<u64>)>;

fn content(store: &Store) -> Content {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut content = Content::new();
    store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
        let mut items = Vec::new();
        match &entry.collection {
            None => items.push(text(entry.value.bytes())),
            Some(StoredCollection::Hash(hash)) => {
                hash.walk(|field, value| {
                    let expiry = hash.expiry(field);
                    items.push(format!("{} {} {expiry:?}", text(field), text(value)));
                });
                items.sort();
            }
            Some(StoredCollection::List(list)) => list.walk(0..list.len(), End::Left, |element| {
                items.push(text(element));
                true
            }),
            Some(StoredCollection::Set(set)) => {
                set.walk(|member| {
                    items.push(text(member));
                    true
                });
                items.sort();
            }
            Some(StoredCollection::Sketch(..)) => unreachable!("the test creates no sketch"),
            Some(StoredCollection::Json(document)) => items.push(text(&document.root().to_text())),
            Some(StoredCollection::Stream(view)) => {
                view.stream().export(&Default::default(), usize::MAX, &mut |op| {
                    let mut bytes = Vec::new();
                    op.encode(&mut bytes);
                    items.push(bytes.escape_ascii().to_string());
                });
            }
            Some(StoredCollection::SortedSet(set)) => {
                set.walk(0..set.len(), false, |member, score| {
                    items.push(format!("{} {score}", text(member)));
                    true
                });
            }
        }
        let kind = entry.collection.map_or("string", |collection| collection.kind().name());
        let value = (kind.to_owned(), items, entry.expires.map(|at| at.0));
        content.insert((entry.db.0, text(entry.key.bytes())), value);
    });
    content
}

/// Applies one generated change to the test key.
fn change(store: &mut Store, (what, db, n): (u8, u8, usize)) {
    let (db, packing) = (DbId(db), Packing::default());
    let key = store.hasher().key(b"key");
    let at = UnixMs(1_800_000_000_000 + n as u64);
    let name = |n: usize| format!("item {}", n % 400).into_bytes();
    let several = n..n + 40;
    // A change for another type fails and leaves the value as it is.
    match what {
        0..=3 => drop(store.change::<Hash, _>(db, key, &packing, NOW, |hash| {
            several.for_each(|n| {
                hash.set(&name(n), &name(n * 7), Expiry::Never);
            });
            if hash.view().get(&name(n)).is_some() && what == 0 {
                hash.set_expiry(&name(n), Some(at));
            }
        })),
        4 => drop(store.change::<Hash, _>(db, key, &packing, NOW, |hash| {
            several.for_each(|n| {
                hash.remove(&name(n));
            });
        })),
        5..=8 => drop(store.change::<List, _>(db, key, &packing, NOW, |list| {
            let end = if what == 5 { End::Left } else { End::Right };
            several.for_each(|n| list.push(end, &name(n)));
            let len = list.view().len();
            list.insert(n % len, b"inserted");
            list.set(n * 3 % len, b"another");
        })),
        9 => drop(store.change::<List, _>(db, key, &packing, NOW, |list| {
            let len = list.view().len();
            let from = n % (len + 1);
            list.remove(from..len.min(from + 50));
            list.pop(End::Right);
        })),
        10 | 11 => drop(store.change::<Set, _>(db, key, &packing, NOW, |set| {
            several.for_each(|n| {
                set.add(&name(n));
            });
            set.remove(&name(n * 3));
        })),
        13 => drop(
            store.change::<Stream, _>(db, key, &packing, NOW, |stream| change_stream(stream, n)),
        ),
        12 => drop(store.change::<SortedSet, _>(db, key, &packing, NOW, |set| {
            several.for_each(|n| {
                set.set(&name(n), (n * 31 % 100) as f64);
            });
            set.remove(&name(n * 3));
        })),
        14 => drop(store.set_expiry(db, key, n.is_multiple_of(2).then_some(at), NOW)),
        15 if n.is_multiple_of(4) => drop(store.remove(db, key, NOW)),
        16 if n.is_multiple_of(4) => {
            store.set(db, key, NewValue::Bytes(b"string"), Expiry::Never, NOW).unwrap();
        }
        17 if n.is_multiple_of(4) => store.swap(DbId(0), DbId(1)),
        18 if n.is_multiple_of(8) => store.flush(db),
        19.. => {
            let twin = store.hasher().key(b"{key}twin");
            let (from, to) = if n.is_multiple_of(2) { (key, twin) } else { (twin, key) };
            store.transfer((db, from), (db, to), TransferMode::Take, NOW).unwrap();
        }
        _ => {}
    }
}

fn change_stream(stream: &mut Change<'_, Stream>, n: usize) {
    let (at, id) = (n as u64, |ms| StreamId { ms, seq: 0 });
    let (group, last) = ([n as u8 % 2], stream.stream().counters.last_id.ms);
    stream.apply_to_group(&group, GroupOp::SetPosition(GroupPosition::default()));
    stream.apply_to_group(&group, GroupOp::SetConsumer(b"c", Activity::default()));
    for ms in last + 1..last + 60 {
        stream.append(id(ms), [&group[..], b"value"].into_iter());
        stream.apply_to_group(&group, GroupOp::Assign(id(ms), b"c", Delivery { at, count: 1 }));
    }
    stream.apply(StreamOp::Delete(id(at % (last + 1))));
    stream.apply(StreamOp::Trim(id(at % 30)));
    stream.apply_to_group(&group, GroupOp::Acknowledge(id(at % 70)));
    if n.is_multiple_of(7) {
        stream.apply_to_group(&group, GroupOp::Destroy);
    }
}

struct Shard {
    store: Store,
    journal: Vec<(Position, Vec<u8>)>,
    walk: Walk,
    chunks: Vec<(ChunkHead, Vec<u8>)>,
    unfinished: Vec<u8>,
    /// Largest number of bytes written by one snapshot step.
    longest: usize,
}

impl Shard {
    fn new() -> Self {
        let (mut store, slots) = (store(), Partition::SINGLE.slots(ShardId(0)));
        store.record_changes(Recorder::new(ShardId(0)), slots.clone());
        let (journal, chunks, unfinished) = (Vec::new(), Vec::new(), Vec::new());
        Self { store, journal, walk: Walk::new(slots), chunks, unfinished, longest: 0 }
    }

    fn end_turn(&mut self) {
        let recorder = self.store.recorder.as_mut().unwrap();
        if recorder.is_open() {
            recorder.end_batch(Position(self.journal.len() as u64 + 1));
            let batches = recorder.take(Box::default());
            self.journal.extend(batches.iter().map(|(at, records)| (at, records.to_vec())));
        }
    }

    fn snapshot_step(&mut self) {
        let (mut chunk, end) = (Chunk::default(), Position(self.journal.len() as u64));
        let mut recorder = self.store.recorder.take().unwrap();
        self.walk.step(&self.store, &mut recorder, end, &mut chunk).unwrap();
        self.store.recorder = Some(recorder);
        self.longest = self.longest.max(chunk.records.len());
        chunk.records.pieces(&mut |piece| self.unfinished.extend_from_slice(piece));
        if !chunk.continues {
            self.chunks.push((chunk.head, std::mem::take(&mut self.unfinished)));
        }
    }

    fn finish_snapshot(&mut self) {
        while !self.walk.is_done() {
            self.snapshot_step();
        }
    }

    /// The keys after a restart with `shards` shards.
    fn restart(&self, shards: u16) -> Content {
        let heads = self.chunks.iter().map(|(head, _)| *head).collect();
        let known = Arc::new(Positions::new(heads).unwrap());
        let load_snapshot = |shard| {
            let slots = Partition::new(shards).unwrap().slots(ShardId(shard));
            let (mut store, mut loader) = (store(), Loader::new(slots));
            for (_, records) in &self.chunks {
                loader.chunk(&mut store, records, NOW).unwrap();
            }
            loader.after_snapshot(known.clone());
            (store, loader)
        };
        let (mut stores, loaders): (Vec<_>, Vec<_>) = (0..shards).map(load_snapshot).unzip();
        for (at, records) in &self.journal {
            replay_on_shards(&mut stores, &loaders, *at, records);
        }
        stores.iter().flat_map(content).collect()
    }

    /// Moves or copies a value between two of [`PLACES`]. Returns the bytes that this journals.
    fn transfer(&mut self, from: usize, to: usize, mode: TransferMode) -> usize {
        let hasher = self.store.hasher();
        let [from, to] = [PLACES[from], PLACES[to]].map(|(db, key)| (DbId(db), hasher.key(key)));
        let batches = self.journal.len();
        self.store.transfer(from, to, mode, NOW).unwrap();
        self.end_turn();
        self.journal[batches..].iter().map(|(_, records)| records.len()).sum()
    }
}

/// Databases and keys: two keys in slot 12539, and one each in the slots 3300 and 7365.
const PLACES: [(u8, &[u8]); 5] =
    [(0, b"key"), (0, b"{key}twin"), (1, b"key"), (0, b"b"), (1, b"c")];

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "all: slow"]
    fn recovery_restores_collections_changed_during_a_snapshot(
        before in prop::collection::vec((0..14u8, 0..2u8, 0..1000usize), 0..40),
        during in prop::collection::vec((0..22u8, 0..2u8, 0..1000usize), 0..60),
        pace in 1..4usize,
    ) {
        let mut shard = Shard::new();
        for step in before {
            change(&mut shard.store, step);
            shard.end_turn();
        }
        for (number, step) in during.into_iter().enumerate() {
            // Advance to a collection that takes several steps.
            while !shard.walk.is_done() && shard.unfinished.is_empty() {
                shard.snapshot_step();
            }
            change(&mut shard.store, step);
            shard.end_turn();
            if number.is_multiple_of(pace) && !shard.walk.is_done() {
                shard.snapshot_step();
            }
        }
        shard.finish_snapshot();
        prop_assert_eq!(shard.restart(1), content(&shard.store));
    }

    #[test]
    #[ignore = "all: slow"]
    fn recovery_follows_values_that_moved_before_during_and_after_a_snapshot(
        steps in prop::collection::vec((0..19u8, 0..5usize, 1..5usize, 0..1000usize), 1..30),
        snapshot_from in 0..30usize,
        shards in 1..5u16,
    ) {
        let mut shard = Shard::new();
        let (key, long) = (shard.store.hasher().key(b"b"), NewValue::Bytes(&[7; 20_000]));
        shard.store.set(DbId(0), key, long, Expiry::At(UnixMs(1 << 50)), NOW).unwrap();
        (0..3).for_each(|n| change(&mut shard.store, (0, 0, n * 40)));
        for (number, (what, from, distance, n)) in steps.into_iter().enumerate() {
            change(&mut shard.store, (what, (n % 2) as u8, n));
            let mode = if n.is_multiple_of(3) { TransferMode::Copy } else { TransferMode::Take };
            shard.transfer(from, (from + distance) % PLACES.len(), mode);
            for _ in 0..n % 20 {
                if number >= snapshot_from && !shard.walk.is_done() {
                    shard.snapshot_step();
                }
            }
        }
        shard.finish_snapshot();
        prop_assert_eq!(shard.restart(shards), content(&shard.store));
    }
}

/// However large a collection is, one snapshot step writes a bounded part of it.
#[test]
#[ignore = "ci: slow"]
fn steps_stay_short() {
    let mut shard = Shard::new();
    for n in 0..500 {
        change(&mut shard.store, (5, 0, n * 40));
        change(&mut shard.store, (1, 1, n * 40));
    }
    shard.end_turn();
    shard.finish_snapshot();
    assert!(shard.longest < 64 << 10, "{} bytes in a step", shard.longest);
    assert_eq!(shard.restart(1), content(&shard.store));
}

/// Clients keep writing while a slow disk stalls the snapshot.
#[test]
#[ignore = "ci: slow"]
fn changes_during_a_disk_stall_keep_steps_short() {
    let mut shard = Shard::new();
    (0..500).for_each(|n| change(&mut shard.store, (1, 0, n * 40)));
    shard.end_turn();
    while shard.unfinished.is_empty() {
        shard.snapshot_step();
    }
    for n in 0..3_000 {
        change(&mut shard.store, (1, 0, n * 40));
        shard.end_turn();
    }
    shard.finish_snapshot();
    assert!(shard.longest < 64 << 10, "{} bytes in a step", shard.longest);
    assert_eq!(shard.restart(1), content(&shard.store));
}

#[test]
fn moving_a_large_value_journals_only_the_names_where_that_is_safe() {
    use TransferMode::{Copy, Take};
    let mut shard = Shard::new();
    (0..50).for_each(|n| change(&mut shard.store, (12, 0, n * 40)));
    change(&mut shard.store, (14, 0, 2));
    shard.end_turn();
    assert!(shard.transfer(0, 3, Take) < 64, "before the snapshot");
    shard.snapshot_step();
    assert!(shard.transfer(3, 0, Take) > 2_000, "across slots during the snapshot");
    assert!(shard.transfer(0, 1, Take) < 64, "within a slot");
    shard.finish_snapshot();
    for (from, to, mode) in [(1, 0, Take), (0, 2, Take), (2, 3, Copy), (3, 4, Take)] {
        assert!(shard.transfer(from, to, mode) < 64, "{from} to {to}");
    }
    let replicated = shard.store.recorder.as_ref().unwrap().require_whole_values();
    assert!(shard.transfer(4, 0, Copy) > 2_000 && shard.transfer(0, 1, Take) > 2_000);
    drop(replicated);
    for shards in [1, 3] {
        assert_eq!(shard.restart(shards), content(&shard.store));
    }
}
