//! A simulated cluster: Raft as a register, one log that stands for its replica set, and a primary
//! with a real store.

use std::sync::Arc;

use base::ids::{DbId, ShardId, SlotId};
use base::pairing::Pairing;
use base::replica_map::{ClusterSpec, Epoch, ReplicaMap, ReplicaSet};
use base::slot::slot_of;
use base::time::Nanos;
use store::journal::{BatchHead, Loader, Part, Position, Record, Recorder, Records, put_string};
use store::snapshot::{Chunk, Walk};
use store::{Section, Store, StoreConfig};

use crate::ResyncChunk;
use crate::log::{Block, Log, LogPosition, Offset};
use crate::standby::{Access, LocalKeys, Pair, PrimaryView};

pub(super) const KEYS: u8 = 10;
const DB: DbId = DbId(0);
pub(super) const WINDOW: u64 = 4 << 10;
pub(super) const KEY_CAPACITY: u64 = 1 << 20;
const BACKLOG_BYTES: u64 = 48 << 10;

/// The encoded elements of each key's list, followed by the definition of one user.
pub(super) type Keys = Vec<Vec<u8>>;

pub(super) struct Cluster {
    pub(super) map: ReplicaMap,
    /// Every state of the pairing that Raft has committed.
    pub(super) pairings: Vec<Option<Pairing>>,
    /// The index in `pairings` that the primary knows.
    pub(super) knows: usize,
    pub(super) pair: Pair,
    pub(super) store: Store,
    /// The batches since the keys were last empty, each with its epoch.
    journal: Vec<(Epoch, Vec<u8>)>,
    first_epoch: Epoch,
    pub(super) log: Log,
    pub(super) committed: Offset,
    /// The access that the shards have reached; `None` while they are fenced.
    pub(super) access: Option<Access>,
    pub(super) walk: Option<(u64, Walk)>,
    /// Whether the memory is used up, until a full resync removes the keys.
    pub(super) is_full: bool,
    /// The memory that the keys are said to take.
    pub(super) key_bytes: u64,
}

/// A snapshot of all disks of a cluster.
pub(super) struct DiskSnapshot {
    map: ReplicaMap,
    pairings: Vec<Option<Pairing>>,
    journal: Vec<(Epoch, Vec<u8>)>,
}

fn new_store(epoch: Epoch) -> Store {
    Store::new(StoreConfig { databases: 1, seed: epoch, stats: Arc::default() })
}

impl Cluster {
    pub(super) fn new(name: &[u8]) -> Self {
        let mut cluster = Self {
            map: ReplicaMap::new(1, ClusterSpec::default(), ReplicaSet::new(1, 1)),
            pairings: vec![None],
            knows: 0,
            pair: Pair::new(0),
            store: new_store(1),
            journal: Vec::new(),
            first_epoch: 1,
            log: Log::starting_at(LogPosition { epoch: 1, offset: 0 }),
            committed: 0,
            access: None,
            walk: None,
            is_full: false,
            key_bytes: 0,
        };
        let mut setting = Vec::new();
        Record::Defined { section: Section::Setting, name: b"maxmemory", body: name }
            .encode(&mut setting);
        cluster.write(setting);
        cluster.committed = 1;
        cluster
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.map.sets[0].epoch
    }

    pub(super) fn pairing(&self) -> Option<&Pairing> {
        self.pairings.last()?.as_ref()
    }

    pub(super) fn local_keys(&self) -> LocalKeys {
        LocalKeys {
            is_read_only: matches!(self.access, Some(Access::ReadOnly | Access::Held)),
            takes_writes: self.access == Some(Access::ReadWrite),
            is_flushed: true,
            is_congested: false,
            room: self.is_full.then_some(0),
            key_bytes: self.key_bytes,
            key_capacity: KEY_CAPACITY,
            window: WINDOW,
        }
    }

    /// Runs `work` with the protocol and the primary's view.
    pub(super) fn with_view<T>(
        &mut self,
        work: impl FnOnce(&mut Pair, &PrimaryView<'_>) -> T,
    ) -> T {
        let view = PrimaryView {
            log: &self.log,
            epoch: self.epoch(),
            seed: self.epoch(),
            databases: 1,
            committed: Some(self.committed),
            has_lease: self.access.is_some(),
            has_leader: true,
            is_behind: false,
            is_resyncing: false,
        };
        work(&mut self.pair, &view)
    }

    fn append(&mut self, epoch: Epoch, records: Vec<u8>) {
        let loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        loader.batch(&mut self.store, Position(1), &records, Default::default()).unwrap();
        let bytes = Arc::new([&BatchHead(records.len() as u64).encode()[..], &records].concat());
        self.log.append(Block { epoch, first: self.log.end() + 1, count: 1, bytes });
        self.log.trim(BACKLOG_BYTES, Offset::MAX);
        self.journal.push((epoch, records));
    }

    pub(super) fn write(&mut self, records: Vec<u8>) {
        self.append(self.epoch(), records);
    }

    /// A client's transaction, which appends `element` to two lists and stores it as a user.
    pub(super) fn execute(&mut self, keys: [u8; 2], element: u32) {
        let (mut items, mut records) = (Vec::new(), Vec::new());
        put_string(&mut items, format!("e{element}").as_bytes());
        for key in keys.map(|key| [key]) {
            let (slot, part) = (slot_of(&key), Part::PushedRight);
            Record::Part { db: DB, slot, key: &key, part, items: &items }.encode(&mut records);
        }
        Record::Defined { section: Section::User, name: b"user", body: &items }
            .encode(&mut records);
        self.write(records);
    }

    /// Starts a new primary with the first `kept` batches, or without a log.
    pub(super) fn replace_primary(&mut self, kept: Option<Offset>, has_backlog: bool, now: Nanos) {
        self.map.sets[0].epoch = self.map.next_epoch(self.epoch(), now.0 >> 20);
        let mut journal = std::mem::take(&mut self.journal);
        journal.truncate(kept.unwrap_or(0) as usize);
        self.first_epoch = if kept.is_some() { self.first_epoch } else { self.epoch() };
        self.log = Log::starting_at(LogPosition { epoch: self.first_epoch, offset: 0 });
        self.store = new_store(self.epoch());
        journal.into_iter().for_each(|(epoch, records)| self.append(epoch, records));
        if !has_backlog {
            self.log = Log::new(Some(self.log.history().clone()));
        }
        if kept.is_some() {
            self.write(Vec::new());
        }
        (self.committed, self.access, self.walk) = (self.log.end(), None, None);
        self.pair = Pair::new(now.0);
        // The new epoch is committed after all earlier changes of the pairing.
        self.knows = self.pairings.len() - 1;
    }

    pub(super) fn snapshot(&self) -> DiskSnapshot {
        DiskSnapshot {
            map: self.map.clone(),
            pairings: self.pairings.clone(),
            journal: self.journal.clone(),
        }
    }

    /// Restarts the cluster from `snapshot`.
    pub(super) fn restore(&mut self, snapshot: DiskSnapshot, now: Nanos) {
        self.map = snapshot.map;
        self.pairings = snapshot.pairings;
        self.journal = snapshot.journal;

        self.replace_primary(Some(self.journal.len() as Offset), false, now);
    }

    pub(super) fn step_walk(&mut self) {
        while self.pair.wants_chunks(WINDOW)
            && let Some((resync, walk)) = self.walk.as_mut().filter(|(_, walk)| !walk.is_done())
        {
            let (mut chunk, mut recorder) = (Chunk::default(), Recorder::new(ShardId(0)));
            walk.step(&self.store, &mut recorder, Position(0), &mut chunk).unwrap();
            assert!(!chunk.continues, "the lists are small");
            let (range, records) =
                (Some((chunk.head.from, chunk.head.to)), chunk.records.bytes().to_vec());
            let (has_keys, chunk) =
                (!records.is_empty(), ResyncChunk { resync: *resync, shard: 0, range, records });
            self.with_view(|pair, view| pair.add_chunk(Some(view), chunk));
            if has_keys {
                return; // lets clients write between two chunks
            }
        }
    }

    pub(super) fn keys(&mut self) -> Keys {
        let user = self.store.catalog.get(Section::User, b"user").unwrap_or_default().to_vec();
        (0..KEYS).map(|key| self.list(key)).chain([user]).collect()
    }

    fn list(&mut self, key: u8) -> Vec<u8> {
        let name = [key];
        let Some(entry) = self.store.stored_entry(DB, self.store.hasher().key(&name)) else {
            return Vec::new();
        };
        let mut records = Records::default();
        records.push_entry(&entry, Recorder::new(ShardId(0)).lender());
        match Record::next(&mut records.bytes()) {
            Ok(Some(Record::Collection { items, .. })) => items.to_vec(),
            other => panic!("no list: {other:?}"),
        }
    }
}
