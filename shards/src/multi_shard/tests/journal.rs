//! Tests of the simulated node's journal and recovery.
//!
//! Wherever the journal is cut between batches, a restart finds each operation whole or not at all.
//! A concurrent snapshot misses nothing and duplicates nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use store::journal::test_support::replay_on_shards;
use store::journal::{Loader, Position, Recorder};
use store::persistence::Persistence;
use store::snapshot::{Chunk, ChunkHead, Positions, Walk};
use store::{End, ScanCursor, Store, StoredCollection, StoredEntry};

use super::actors::{ACCOUNTS, Names, ROLES, TOTAL};
use super::isolation::{call, play_on};
use super::node::Node;
use super::seat::{LONG_ARGUMENT, NOW, SimulatedShard, shard};
use crate::command::tests::tiny_keys;
use crate::ids::{DbId, ShardId};
use crate::partition::Partition;

/// The journal and snapshot of a simulated node.
#[derive(Default)]
pub(super) struct Journal {
    /// The records of each batch.
    batches: Vec<Vec<u8>>,
    /// Number of journal batches that were written before the snapshot started.
    begins: usize,
    walks: Vec<Walk>,
    chunks: Vec<(ChunkHead, Vec<u8>)>,
    /// The parts so far of each shard's chunk with a large collection.
    unfinished: BTreeMap<ShardId, Vec<u8>>,
    /// Number of times that the snapshot found a hash slot locked by a multi-shard operation.
    held: usize,
    /// A shard that takes no snapshot chunk before [`Journal::finish_snapshot`].
    stalled: Option<ShardId>,
}

impl Journal {
    fn of(node: &mut Node, begins: usize) -> Self {
        let persistence = Arc::<Persistence>::default();
        for seat in &mut node.seats {
            seat.shard.persistence = persistence.clone();
            let id = seat.shard.id;
            let slots = node.partition.slots(id);
            seat.shard.store.record_changes(Recorder::new(id), slots);
        }
        Self { begins, ..Self::default() }
    }

    /// Appends all shards' pending changes to the simulated journal. Must run before any message
    /// between shards is delivered.
    pub(super) fn end_turn(&mut self, seats: &mut [SimulatedShard]) {
        let mut lent = Vec::new();
        for seat in &mut *seats {
            let Some(recorder) = &mut seat.shard.store.recorder else { continue };
            if recorder.is_open() {
                recorder.end_batch(Position(self.batches.len() as u64 + 1));
                let mut batches = recorder.take(Box::default());
                let mut records = Vec::new();
                // The length comes first.
                batches.pieces(0, &mut |piece| records.extend_from_slice(piece));
                self.batches.push(records.split_off(8));
                batches.clear(0);
                lent.append(&mut batches.returned);
            }
        }
        if self.batches.len() >= self.begins {
            self.take_chunk(seats, &mut lent);
        }
        for id in lent {
            let home = &mut seats[usize::from(id.home().0)].shard.store;
            if let Some(recorder) = &mut home.recorder {
                recorder.take_back(id);
            }
        }
    }

    /// Takes the next snapshot chunk from each shard that has not finished. Adds the IDs of the
    /// large values that the chunks reference to `lent`.
    fn take_chunk(&mut self, seats: &mut [SimulatedShard], lent: &mut Vec<store::ExportId>) {
        if self.walks.is_empty() {
            let walk = |seat: &SimulatedShard| Walk::new(seat.shard.partition.slots(seat.shard.id));
            self.walks = seats.iter().map(walk).collect();
            seats[0].shard.persistence.begin(NOW.unix_ms());
        }
        let end = Position(self.batches.len() as u64);
        for (seat, walk) in seats.iter_mut().zip(&mut self.walks).filter(|(_, w)| !w.is_done()) {
            if self.stalled == Some(seat.shard.id) {
                continue;
            }
            let (mut chunk, store) = (Chunk::default(), &mut seat.shard.store);
            let Some(mut recorder) = store.recorder.take() else { continue };
            match walk.step(store, &mut recorder, end, &mut chunk) {
                Ok(()) => {
                    let records = self.unfinished.entry(seat.shard.id).or_default();
                    chunk.records.pieces(&mut |piece| records.extend_from_slice(piece));
                    if !chunk.continues {
                        self.chunks.push((chunk.head, std::mem::take(records)));
                    }
                }
                Err(_) => self.held += 1,
            }
            chunk.records.clear(lent);
            store.recorder = Some(recorder);
        }
        let persistence = &seats[0].shard.persistence;
        if self.has_snapshot() && persistence.is_busy() {
            persistence.end(Some(1), NOW.unix_ms());
        }
    }

    fn has_snapshot(&self) -> bool {
        !self.walks.is_empty() && self.walks.iter().all(Walk::is_done)
    }

    fn finish_snapshot(&mut self, seats: &mut [SimulatedShard]) {
        (self.begins, self.stalled) = (0, None);
        while !self.has_snapshot() {
            self.end_turn(seats);
        }
    }
}

/// Values by database and key.
type Content = BTreeMap<(u8, Vec<u8>), Vec<u8>>;

fn content<'a>(stores: impl Iterator<Item = &'a Store>) -> Content {
    let mut content = Content::new();
    for store in stores {
        store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
            let key = (entry.db.0, entry.key.bytes().to_vec());
            assert!(content.insert(key, value(&entry)).is_none(), "each key once");
        });
    }
    content
}

/// Flattens a stored value to bytes for comparison: a string, the elements of a list, or the sorted
/// members of a set.
fn value(entry: &StoredEntry<'_>) -> Vec<u8> {
    let mut items: Vec<Vec<u8>> = Vec::new();
    let mut add = |item: &[u8]| {
        items.push([item, b" "].concat());
        true
    };
    match entry.collection {
        Some(StoredCollection::List(list)) => list.walk(0..list.len(), End::Left, &mut add),
        Some(StoredCollection::Set(set)) => {
            set.walk(&mut add);
            items.sort_unstable();
        }
        _ => items.push(entry.value.bytes().to_vec()),
    }
    items.concat()
}

/// Checks the cross-shard invariants that must hold wherever the journal is truncated between two
/// batches. `get` reads a key of a database.
fn whole(get: &dyn Fn(u8, &str) -> Option<Vec<u8>>, names: &Names) -> Result<(), String> {
    let number = |name: &String| std::str::from_utf8(&get(0, name)?).ok()?.parse::<i64>().ok();
    let accounts: Vec<_> = names.accounts.iter().filter_map(number).collect();
    if accounts.len() == ACCOUNTS && accounts.iter().sum::<i64>() != TOTAL {
        return Err(format!("half a transfer: {accounts:?}"));
    }
    for [a, b] in [&names.pair, &names.lock, &names.lists] {
        for db in 0..4 {
            let (a, b) = (get(db, a), get(db, b));
            if a != b {
                return Err(format!("half an MSET in {db}: {a:?} {b:?}"));
            }
        }
    }
    // Each element and a space.
    let queued: usize = names.queues.iter().filter_map(|name| Some(get(0, name)?.len() / 2)).sum();
    if queued != 6 && get(2, &names.pair[0]).is_some() {
        return Err(format!("half an LMOVE: {queued} elements"));
    }
    let ball = names.ball.iter().filter(|name| get(0, name).is_some()).count();
    let began = get(0, &names.counter[0]).is_some();
    if ball > 1 || ball == 0 && began {
        return Err(format!("half a RENAME: {ball} names"));
    }
    Ok(())
}

/// Simulates a restart with `shards` shards: loads the snapshot, if `snapshot` is set, and the
/// journal. Returns the keys, and an error for the first batch after which only part of an
/// operation is visible.
fn restart(journal: &Journal, shards: u16, snapshot: bool) -> (Content, Result<(), String>) {
    let partition = Partition::new(shards).unwrap();
    let chunks = if snapshot { &journal.chunks[..] } else { &[] };
    let heads = chunks.iter().map(|(head, _)| *head).collect();
    let known = if snapshot { Positions::new(heads).unwrap() } else { Positions::default() };
    let known = Arc::new(known);
    let mut stores = Vec::new();
    let mut loaders = Vec::new();
    for number in (0..shards).map(ShardId) {
        let (mut store, mut loader) = (shard().store, Loader::new(partition.slots(number)));
        for (_, records) in chunks {
            loader.chunk(&mut store, records, NOW).unwrap();
        }
        loader.after_snapshot(known.clone());
        stores.push(store);
        loaders.push(loader);
    }
    let (names, mut half) = (Names::new(), Ok(()));
    for (records, at) in journal.batches.iter().zip(1..) {
        replay_on_shards(&mut stores, &loaders, Position(at), records);
        // A snapshot counts once the journal reaches as far as its last chunk.
        if half.is_ok() && at >= known.latest().0 {
            let get = |db, name: &str| {
                let home = partition.home(crate::slot::slot_of(name.as_bytes()));
                let store = &stores[usize::from(home.0)];
                let entry = store.stored_entry(DbId(db), store.hasher().key(name.as_bytes()))?;
                Some(value(&entry))
            };
            half = whole(&get, &names).map_err(|reason| format!("behind batch {at}: {reason}"));
        }
    }
    (content(stores.iter()), half)
}

/// A command that moves, copies, creates or changes a large value.
fn random_move(node: &mut Node) -> String {
    let [a, b, db, n] = [8, 8, 2, 1_000].map(|count| node.random() % count);
    match node.random() % 12 {
        0 => format!("SET k{a} {n}{}", "x".repeat(LONG_ARGUMENT)),
        1 => format!("RPUSH k{a} {n}{}", "x".repeat(LONG_ARGUMENT)),
        2 => format!("APPEND k{a} {n}"),
        3 => format!("LMOVE k{a} k{b} LEFT RIGHT"),
        4 => format!("MOVE k{a} {db}"),
        5 => "SWAPDB 0 1".into(),
        6 | 7 => format!("COPY k{a} k{b} DB {db} REPLACE"),
        8 => format!("EVAL redis.call('rename',KEYS[1],KEYS[2]) 2 k{a} k{b}"),
        9 => format!("RENAMENX k{a} k{b}"),
        _ => format!("RENAME k{a} k{b}"),
    }
}

#[test]
fn a_transaction_of_scripts_is_one_batch() {
    let mut node = Node::new(2, 1);
    node.journal = Some(Journal::of(&mut node, usize::MAX));
    let client = node.connect();
    call(&mut node, client, "MULTI");
    for key in ["a", "b"] {
        call(&mut node, client, &format!("EVAL redis.call('incr',KEYS[1]) 1 {key}"));
    }
    call(&mut node, client, "EXEC");
    node.drain();
    assert_eq!(node.journal.unwrap().batches.len(), 1);
}

#[test]
#[ignore = "all: slow"]
fn the_journal_recreates_tiny_keys_across_shards() {
    for seed in 0..30 {
        let (mut node, mut rng) =
            (Node::new(2 + seed as u16 % 3, seed), crate::rng::Rng::new(seed));
        node.journal = Some(Journal::of(&mut node, usize::MAX));
        let (client, mut copy) = (node.connect(), [shard().store]);
        let (loaders, mut replayed) = ([Loader::new(Partition::SINGLE.slots(ShardId(0)))], 0);
        for line in tiny_keys::script(&mut rng, 300) {
            call(&mut node, client, &line);
            node.drain();
            for records in &node.journal.as_ref().unwrap().batches[replayed..] {
                replayed += 1;
                replay_on_shards(&mut copy, &loaders, Position(replayed as u64), records);
            }
            let original = tiny_keys::state(node.seats.iter().map(|seat| &seat.shard.store));
            assert_eq!(tiny_keys::state(&copy), original, "seed {seed}: {line}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "all: slow"]
    fn moved_values_survive_a_restart(
        shards in 2..5u16, later in 1..5u16, seed: u64, begins in 1..300usize, stalled in 0..6u16,
    ) {
        let mut node = Node::new(shards, seed);
        let stalled = Some(ShardId(stalled));
        node.journal = Some(Journal { stalled, ..Journal::of(&mut node, begins) });
        let client = node.connect();
        for _ in 0..200 {
            call(&mut node, client, "MULTI");
            for _ in 0..=node.random() % 5 {
                let line = random_move(&mut node);
                call(&mut node, client, &line);
            }
            call(&mut node, client, "EXEC");
            let line = random_move(&mut node);
            call(&mut node, client, &line);
        }
        node.drain();
        let mut journal = node.journal.take().unwrap();
        journal.finish_snapshot(&mut node.seats);
        let expected = content(node.seats.iter().map(|seat| &seat.shard.store));
        for snapshot in [false, true] {
            prop_assert!(restart(&journal, later, snapshot).0 == expected, "snapshot: {snapshot}");
        }
    }

    #[test]
    #[ignore = "all: slow"]
    fn operations_are_atomic_at_every_journal_cut(
        shards in 1..5u16, later in 1..5u16, seed: u64, begins in 1..1_000usize,
    ) {
        let mut node = Node::new(shards, seed);
        node.journal = Some(Journal::of(&mut node, begins));
        let wrongs = play_on(&mut node, &ROLES);
        prop_assert!(wrongs.is_empty(), "{wrongs:?}");
        let mut journal = node.journal.take().expect("it was there");
        journal.finish_snapshot(&mut node.seats);
        let there = content(node.seats.iter().map(|seat| &seat.shard.store));
        for snapshot in [false, true] {
            let (found, half) = restart(&journal, later, snapshot);
            prop_assert_eq!(half, Ok(()));
            prop_assert!(found == there, "with a snapshot: {}", snapshot);
        }
    }
}
