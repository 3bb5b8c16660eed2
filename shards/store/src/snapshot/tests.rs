//! Applies random changes during a snapshot, and checks that recovery restores the exact state with
//! any number of shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::ids::{DbId, SLOTS, ShardId, SlotId};
use base::partition::Partition;
use base::time::{Nanos, Now, UnixMs};
use proptest::prelude::*;

use super::*;
use crate::journal::{Loader, Position, Record, Recorder};
use crate::stats::ShardStats;
use crate::store::{Expiry, NewValue, ScanCursor, Store, StoreConfig};

const NOW: Now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };
const SEED: u64 = 7;

fn store() -> Store {
    seeded(SEED)
}

fn seeded(seed: u64) -> Store {
    let stats = Arc::new(ShardStats::default());
    Store::new(StoreConfig { databases: 3, seed, stats })
}

/// Value, expiry and modified flag, by database and key.
type Content = BTreeMap<(u8, Vec<u8>), (Vec<u8>, Option<u64>, bool)>;

fn content(stores: &[Store]) -> Content {
    let mut content = Content::new();
    for store in stores {
        store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
            let expires = entry.expires.map(|at| at.0);
            let value = (entry.value.bytes().to_vec(), expires, entry.modified);
            let before = content.insert((entry.db.0, entry.key.bytes().to_vec()), value);
            assert!(before.is_none(), "each key is visited once");
        });
    }
    content
}

/// A model of a node whose shards record their changes as the event loop does.
struct Node {
    partition: Partition,
    stores: Vec<Store>,
    recorders: Vec<Recorder>,
    /// The position and records of each batch.
    journal: Vec<(Position, Vec<u8>)>,
    walks: Vec<Walk>,
    chunks: Vec<(ChunkHead, Vec<u8>)>,
}

impl Node {
    fn new(shards: u16) -> Self {
        let partition = Partition::new(shards).unwrap();
        let ids = || (0..shards).map(ShardId);
        Self {
            partition,
            stores: ids().map(|_| store()).collect(),
            recorders: ids().map(Recorder::new).collect(),
            journal: Vec::new(),
            walks: ids().map(|shard| Walk::new(partition.slots(shard))).collect(),
            chunks: Vec::new(),
        }
    }

    fn end(&self) -> Position {
        Position(self.journal.len() as u64)
    }

    fn end_turn(&mut self, shard: usize) {
        let recorder = &mut self.recorders[shard];
        if recorder.is_open() {
            let position = Position(self.journal.len() as u64 + 1);
            recorder.end_batch(position);
            let batches = recorder.take(Box::default());
            self.journal.extend(batches.iter().map(|(at, records)| (at, records.to_vec())));
        }
    }

    fn change(&mut self, (what, key, len, at): (u8, u16, u16, u64)) {
        let key = format!("{}key{}", ["", "{a}"][usize::from(key % 2)], key % 50).into_bytes();
        let db = DbId((at % 3) as u8);
        let (at, value) = (UnixMs(1_800_000_000_000 + at), vec![b'v'; len.into()]);
        let shard = usize::from(self.partition.home(base::slot::slot_of(&key)).0);
        let store = &mut self.stores[shard];
        let hashed = store.hasher().key(&key);
        let slot = hashed.at.slot;
        match what {
            0..=3 => {
                let expiry = if what == 0 { Expiry::At(at) } else { Expiry::Never };
                store.set(db, hashed, NewValue::Bytes(&value), expiry, NOW).unwrap();
                self.recorders[shard].record_entry(&store.stored_entry(db, hashed).unwrap());
            }
            4 => {
                if store.remove(db, hashed, NOW) {
                    self.recorders[shard].record(&Record::Removed { db, slot, key: &key });
                }
            }
            5 => {
                if store.set_expiry(db, hashed, Some(at), NOW).unwrap() {
                    let expires = Some(at);
                    self.recorders[shard].record(&Record::Expiry { db, slot, key: &key, expires });
                }
            }
            6 => {
                store.write_at(db, hashed, 3, b"part", NOW).unwrap();
                let (offset, bytes) = (3, &b"part"[..]);
                self.recorders[shard].record(&Record::Written {
                    db,
                    slot,
                    key: &key,
                    offset,
                    bytes,
                });
            }
            _ => {
                // Each shard changes its part of the database in its own turn.
                for shard in 0..self.stores.len() {
                    let slots = self.partition.slots(ShardId(shard as u16));
                    if what == 7 {
                        self.stores[shard].flush(db);
                        self.recorders[shard].record(&Record::Emptied { db, slots });
                    } else {
                        let with = DbId((db.0 + 1) % 3);
                        self.stores[shard].swap(db, with);
                        self.recorders[shard].record(&Record::Swapped { db, with, slots });
                    }
                    self.end_turn(shard);
                }
            }
        }
        self.end_turn(shard);
    }

    /// Takes the next chunk on a random shard. Returns `false` when the snapshot is complete.
    fn snapshot_step(&mut self, noise: usize) -> bool {
        let left: Vec<_> = (0..self.walks.len()).filter(|at| !self.walks[*at].is_done()).collect();
        let Some(&shard) = left.get(noise % left.len().max(1)) else { return false };
        let (mut chunk, end) = (Chunk::default(), self.end());
        let recorder = &mut self.recorders[shard];
        self.walks[shard].step(&self.stores[shard], recorder, end, &mut chunk).unwrap();
        let mut records = Vec::new();
        chunk.records.pieces(&mut |piece| records.extend_from_slice(piece));
        assert_eq!(records.len() as u64, chunk.head.len);
        let mut returned = Vec::new();
        chunk.records.clear(&mut returned);
        returned.into_iter().for_each(|id| recorder.take_back(id));
        self.chunks.push((chunk.head, records));
        true
    }

    fn restart(&self, shards: u16) -> Vec<Store> {
        let partition = Partition::new(shards).unwrap();
        let heads = self.chunks.iter().map(|(head, _)| *head).collect();
        let known = Arc::new(Positions::new(heads).unwrap());
        let load = |shard| {
            let (mut store, mut loader) = (store(), Loader::new(partition.slots(shard)));
            for (_, records) in &self.chunks {
                loader.chunk(&mut store, records, NOW).unwrap();
            }
            loader.after_snapshot(known.clone());
            let needed = self.journal.iter().filter(|(at, _)| *at > known.earliest());
            for (at, records) in needed {
                loader.batch(&mut store, *at, records, NOW).unwrap();
            }
            store
        };
        (0..shards).map(ShardId).map(load).collect()
    }

    /// Recovers the store with another hash seed, as the repair of damaged files does when the
    /// original seed is lost.
    fn restart_without_seed(&self) -> Store {
        let mut store = seeded(SEED + 1);
        let mut loader = Loader::new(Partition::SINGLE.slots(ShardId(0)));
        loader.allow_gaps();
        let mut keys = Vec::new();
        for (head, records) in &self.chunks {
            loader.chunk(&mut store, records, NOW).unwrap();
            keys.extend(places(&store.hasher(), head, records).unwrap());
        }
        let earliest = self.chunks.iter().map(|(head, _)| head.position).min().unwrap();
        loader.after_snapshot(Arc::new(Positions::of_keys(keys, earliest)));
        for (at, records) in self.journal.iter().filter(|(at, _)| *at > earliest) {
            loader.batch(&mut store, *at, records, NOW).unwrap();
        }
        store
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "all: slow"]
    fn recovery_restores_the_exact_state(
        changes in prop::collection::vec((0..9u8, any::<u16>(), 0..200u16, 0..1000u64), 1..400),
        begin in 0..200usize, pace in 1..9usize, shards in 1..4u16, later in 1..5u16,
    ) {
        let mut node = Node::new(shards);
        for (number, change) in changes.iter().enumerate() {
            // Flushes and swaps are rare, or there would be nothing left to compare.
            let rare = change.0 > 6 && change.1 % 8 != 0;
            node.change(if rare { (1, change.1, change.2, change.3) } else { *change });
            if number >= begin && number.is_multiple_of(pace) {
                for noise in 0..pace * 8 {
                    node.snapshot_step(number + noise);
                }
            }
        }
        while node.snapshot_step(0) {}
        prop_assert_eq!(content(&node.restart(later)), content(&node.stores));
        prop_assert_eq!(content(&[node.restart_without_seed()]), content(&node.stores));
    }
}

/// A slot with very many keys is split into chunks, each with its own journal position.
#[test]
#[ignore = "ci: slow"]
fn a_large_slot_is_taken_in_parts() {
    let mut node = Node::new(1);
    let set = |node: &mut Node, n: u32, value: &[u8]| {
        let key = format!("{{tag}}{n}").into_bytes();
        let hashed = node.stores[0].hasher().key(&key);
        node.stores[0].set(DbId(0), hashed, NewValue::Bytes(value), Expiry::Never, NOW).unwrap();
        let entry = node.stores[0].stored_entry(DbId(0), hashed).unwrap();
        node.recorders[0].record_entry(&entry);
        node.end_turn(0);
    };
    (0..5_000).for_each(|n| set(&mut node, n, b"first"));
    let mut turn = 0;
    while node.snapshot_step(0) {
        set(&mut node, turn * 37 % 6_000, b"later");
        turn += 1;
    }
    let tag = base::slot::slot_of(b"{tag}");
    let parts = node.chunks.iter().filter(|(head, _)| head.from.slot() == Some(tag)).count();
    assert!((20..60).contains(&parts), "{parts} parts of about 256 keys");
    let largest = node.chunks.iter().map(|(head, _)| head.entries).max().unwrap();
    assert!(largest < 400, "{largest} keys in a step");
    assert_eq!(content(&node.restart(2)), content(&node.stores));
}

#[test]
#[ignore = "ci: slow"]
fn missing_or_duplicate_chunks_are_detected() {
    let mut node = Node::new(2);
    while node.snapshot_step(0) {}
    let heads: Vec<_> = node.chunks.iter().map(|(head, _)| *head).collect();
    assert!(Positions::new(heads.clone()).is_ok());
    for missing in 0..heads.len() {
        let mut some = heads.clone();
        let gone = some.remove(missing);
        let error = Positions::new(some.clone()).unwrap_err();
        assert_eq!(error.slot, gone.from.slot().map_or(SLOTS, SlotId::get));
        assert_eq!(Positions::patched(some).of(gone.from), Position(0));
    }
    let twice = [&heads[..], &heads[..1]].concat();
    assert!(Positions::new(twice).is_err());
}
