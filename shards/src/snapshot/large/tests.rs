//! Large collections that change during a snapshot are recovered exactly.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use crate::ids::{DbId, ShardId};
use crate::journal::{Loader, Position, Recorder};
use crate::partition::Partition;
use crate::snapshot::{Chunk, ChunkHead, Positions, Walk};
use crate::stats::ShardStats;
use crate::store::types::stream::{Activity, Delivery, GroupOp, GroupPosition, StreamId, StreamOp};
use crate::store::{Change, Stream};
use crate::store::{
    End, Expiry, Hash, List, NewValue, Packing, ScanCursor, Set, SortedSet, Store, StoreConfig,
    StoredCollection,
};
use crate::time::{Nanos, Now, UnixMs};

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
            Some(StoredCollection::Sketch(..) | StoredCollection::Json(_)) => {
                unreachable!("the test creates no sketch or document")
            }
            Some(StoredCollection::Stream(view)) => {
                view.stream().export(None, usize::MAX, &mut |op| {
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
        14 => drop(store.set_expiry(db, key, Some(at).filter(|_| n.is_multiple_of(2)), NOW)),
        15 if n.is_multiple_of(4) => drop(store.remove(db, key, NOW)),
        16 if n.is_multiple_of(4) => {
            store.set(db, key, NewValue::Bytes(b"string"), Expiry::Never, NOW).unwrap();
        }
        17 if n.is_multiple_of(4) => store.swap(DbId(0), DbId(1)),
        18 if n.is_multiple_of(8) => store.flush(db),
        19.. => {
            let twin = store.hasher().key(b"{key}twin");
            let (from, to) = if n.is_multiple_of(2) { (key, twin) } else { (twin, key) };
            store.transfer((db, from), (db, to), crate::store::TransferMode::Take, NOW).unwrap();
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

    fn restart(&self) -> Store {
        let heads = self.chunks.iter().map(|(head, _)| *head).collect();
        let known = Arc::new(Positions::new(heads).unwrap());
        let mut store = store();
        let mut loader = Loader::new(Partition::SINGLE.slots(ShardId(0)));
        for (_, records) in &self.chunks {
            loader.chunk(&mut store, records, NOW).unwrap();
        }
        loader.after_snapshot(known);
        for (at, records) in &self.journal {
            loader.batch(&mut store, *at, records, NOW).unwrap();
        }
        store
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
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
        while !shard.walk.is_done() {
            shard.snapshot_step();
        }
        prop_assert_eq!(content(&shard.restart()), content(&shard.store));
    }
}

/// However large a collection is, one snapshot step writes a bounded part of it.
#[test]
fn steps_stay_short() {
    let mut shard = Shard::new();
    for n in 0..500 {
        change(&mut shard.store, (5, 0, n * 40));
        change(&mut shard.store, (1, 1, n * 40));
    }
    shard.end_turn();
    while !shard.walk.is_done() {
        shard.snapshot_step();
    }
    assert!(shard.longest < 64 << 10, "{} bytes in a step", shard.longest);
    assert_eq!(content(&shard.restart()), content(&shard.store));
}

/// Clients keep writing while a slow disk stalls the snapshot.
#[test]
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
    while !shard.walk.is_done() {
        shard.snapshot_step();
    }
    assert!(shard.longest < 64 << 10, "{} bytes in a step", shard.longest);
    assert_eq!(content(&shard.restart()), content(&shard.store));
}

#[test]
fn renaming_a_large_value_journals_only_the_names() {
    let mut shard = Shard::new();
    (0..50).for_each(|n| change(&mut shard.store, (12, 0, n * 40)));
    change(&mut shard.store, (14, 0, 2));
    shard.end_turn();
    while !shard.walk.is_done() {
        shard.snapshot_step();
    }
    change(&mut shard.store, (19, 0, 0));
    shard.end_turn();
    assert!(shard.journal[1].1.len() < 64, "{} bytes", shard.journal[1].1.len());
    assert_eq!(content(&shard.restart()), content(&shard.store));
}
