//! A simulated node: the host of a [`Replicator`], with a real store and a journal in memory.

use std::collections::VecDeque;

use super::checker::{Checker, Reply, Violation};
use crate::ids::{DbId, ShardId, SlotId};
use crate::journal::{
    BatchHead, Loader, Part, Position, Record, Recorder, Records, SlotRange, put_string,
};
use crate::link::MemberId;
use crate::replica_map::{Epoch, Incarnation};
use crate::replication::{
    Action, Anchor, Checkpoint, ClusterView, Health, LocalState, NodeIdentity, Offset, Replicator,
    ResyncChunk, StoreMode,
};
use crate::slot::slot_of;
use crate::snapshot::{Chunk, Walk};
use crate::store::{Store, StoreConfig};
use crate::time::Now;

pub(super) const KEYS: u8 = 12;
const DB: DbId = DbId(0);
const ALL_SLOTS: SlotRange = SlotId::FIRST..=SlotId::LAST;

/// What outlives a process.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pub(super) journal: Vec<Vec<u8>>,
    /// Batches that a crash keeps for sure.
    pub(super) synced: usize,
    checkpoint: Checkpoint,
}

impl Disk {
    fn end(&self) -> Position {
        Position(self.journal.len() as u64)
    }
}

pub(super) struct Process {
    id: MemberId,
    pub(super) replicator: Replicator,
    pub(super) health: Health,
    store: Store,
    mode: Option<StoreMode>,
    walk: Option<(u64, Walk)>,
    /// The epoch whose clients are connected here.
    clients_of: Option<Epoch>,
    /// Replies with the journal's end when they were made.
    held: VecDeque<(Position, Reply)>,
}

impl Process {
    pub(super) fn start(
        (id, incarnation): (MemberId, Incarnation),
        disk: &mut Disk,
        view: ClusterView,
        now: Now,
    ) -> Result<Self, Violation> {
        let mut checkpoint = Checkpoint::decode(&disk.checkpoint.encode()).unwrap();
        checkpoint.recover(disk.end());
        let history = checkpoint.copy.clone().map(|(_, history)| history);
        (disk.checkpoint, disk.synced) = (checkpoint, disk.journal.len());
        let seed = id * 0x9E37;
        let mut process = Self {
            id,
            replicator: Replicator::new(
                NodeIdentity { id, incarnation, seed, databases: 1 },
                history,
                view,
                now.mono,
            ),
            health: Health::Good,
            store: Store::new(StoreConfig { databases: 1, seed, stats: Default::default() }),
            mode: None,
            walk: None,
            clients_of: None,
            held: VecDeque::new(),
        };
        disk.journal.iter().try_for_each(|records| process.load(records))?;
        Ok(process)
    }

    fn load(&mut self, records: &[u8]) -> Result<(), Violation> {
        let loaded =
            Loader::new(ALL_SLOTS).batch(&mut self.store, Position(1), records, Now::default());
        loaded.map_err(|error| Violation::Unloadable(self.id, error))
    }

    /// The encoded elements of a list.
    pub(super) fn list(&mut self, key: u8) -> Vec<u8> {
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

    /// Runs a client's command, which appends `element` or only reads.
    pub(super) fn execute(
        &mut self,
        disk: &mut Disk,
        checker: &Checker,
        key: u8,
        element: Option<u32>,
    ) -> Result<(), Violation> {
        let Some(epoch) = self.clients_of.filter(|_| self.mode == Some(StoreMode::Primary)) else {
            return Ok(());
        };
        if disk.checkpoint.copy.is_none() || self.replicator.gate().is_behind {
            return Ok(());
        }
        if let Some(element) = element {
            let (mut items, mut records, name) = (Vec::new(), Vec::new(), [key]);
            put_string(&mut items, format!("e{element}").as_bytes());
            let (slot, part) = (slot_of(&name), Part::PushedRight);
            Record::Part { db: DB, slot, key: &name, part, items: &items }.encode(&mut records);
            self.load(&records)?;
            let head = BatchHead(records.len() as u64).encode();
            self.replicator.append([&head[..], &records].concat(), 1);
            disk.journal.push(records);
        }
        let reply = Reply { key, list: self.list(key), epoch, known: checker.known(key) };
        self.held.push_back((disk.end(), reply));
        Ok(())
    }

    /// Lets the replies go that the gate and the disk allow.
    pub(super) fn release(
        &mut self,
        disk: &Disk,
        checker: &mut Checker,
        always: bool,
        now: Now,
    ) -> Result<(), Violation> {
        let gate = self.replicator.gate();
        let offset = |position| disk.checkpoint.anchor()?.offset_at(position);
        while let Some((position, _)) = self.held.front()
            && now.mono < gate.lease_until
            && gate.confirmed.is_none_or(|confirmed| offset(*position) <= Some(confirmed))
            && (!always || position.0 <= disk.synced as u64)
            && let Some((_, reply)) = self.held.pop_front()
        {
            checker.check(reply)?;
        }
        Ok(())
    }

    /// One turn of the host. Returns the actions that concern other nodes.
    pub(super) fn turn(
        &mut self,
        disk: &mut Disk,
        always: bool,
        shards_settle: bool,
        now: Now,
    ) -> Result<Vec<Action>, Violation> {
        let mut outgoing = self.act(disk)?;
        self.step_walk();
        let wanted = self.replicator.wanted_mode();
        self.mode = Some(wanted).filter(|_| shards_settle || self.mode == Some(wanted));
        let offset = |end: usize| -> Option<Offset> {
            disk.checkpoint.anchor()?.offset_at(Position(end as u64))
        };
        let local = LocalState {
            mode: self.mode,
            confirmed: offset(if always { disk.synced } else { disk.journal.len() }),
            durable: offset(disk.synced),
            health: self.health,
            ..LocalState::default()
        };
        self.replicator.tick(local, now);
        outgoing.append(&mut self.act(disk)?);
        let serving = self.replicator.serving_primary().filter(|(node, _)| *node == self.id);
        let epoch = serving.map(|(_, epoch)| epoch);
        if std::mem::replace(&mut self.clients_of, epoch) != epoch {
            self.held.clear();
        }
        Ok(outgoing)
    }

    fn act(&mut self, disk: &mut Disk) -> Result<Vec<Action>, Violation> {
        let mut outgoing = Vec::new();
        for action in self.replicator.take_actions() {
            match action {
                Action::Apply(block) => {
                    for records in block.batches() {
                        self.load(records)?;
                        disk.journal.push(records.to_vec());
                    }
                }
                Action::Load(records) if records.is_empty() => {}
                Action::Load(records) => {
                    self.load(&records)?;
                    disk.journal.push(records);
                }
                Action::Invalidate => disk.checkpoint.copy = None,
                Action::Anchor(offset, history) => {
                    disk.checkpoint.copy = Some((Anchor { position: disk.end(), offset }, history));
                }
                Action::SaveHistory(history) => {
                    disk.checkpoint.copy = disk.checkpoint.anchor().zip(Some(history));
                }
                Action::Walk(id) => self.walk = id.map(|id| (id, Walk::new(ALL_SLOTS))),
                Action::Send(..) | Action::Propose(_) => outgoing.push(action),
            }
        }
        Ok(outgoing)
    }

    fn step_walk(&mut self) {
        for _ in 0..4 {
            let Some((resync, walk)) = &mut self.walk else { return };
            if walk.is_done() || !self.replicator.wants_chunks() {
                return;
            }
            // The lists are small, so the walk needs no recorder that follows them.
            let (mut chunk, mut recorder) = (Chunk::default(), Recorder::new(ShardId(0)));
            walk.step(&self.store, &mut recorder, Position(0), &mut chunk).unwrap();
            assert!(!chunk.goes_on);
            let (range, records) =
                (Some((chunk.head.from, chunk.head.to)), chunk.records.bytes().to_vec());
            self.replicator.add_chunk(ResyncChunk { resync: *resync, shard: 0, range, records });
        }
    }
}
