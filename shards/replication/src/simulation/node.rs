//! A simulated node: the host of a [`Replicator`], with a real store and a journal in memory.

use std::collections::VecDeque;

use base::ids::{DbId, ShardId, SlotId};
use base::link::MemberId;
use base::replica_map::{Epoch, Incarnation};
use base::slot::slot_of;
use base::stripes::StripeSet;
use base::time::Now;
use store::journal::{
    BatchHead, Loader, Part, Position, Record, Recorder, Records, SlotRange, put_string,
};
use store::snapshot::{Chunk, Walk};
use store::{Store, StoreConfig};

use super::checker::{Checker, Reply, Violation};
use super::reads::Reads;
use crate::{
    Action, Anchor, Checkpoint, ClusterView, DiskLatency, FailureDomain, GateLease, Health,
    LocalState, NodeIdentity, Offset, Replicator, ResyncChunk, SlotPlan, StoreMode, Successor,
};

pub(super) const KEYS: u8 = 12;
const DB: DbId = DbId(0);
const ALL_SLOTS: SlotRange = SlotId::FIRST..=SlotId::LAST;

/// A node's persistent state, which survives a crash.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) journal: Vec<Vec<u8>>,
    /// Number of batches that are synced and survive a crash.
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
    pub(super) disk_latency: DiskLatency,
    pub(super) domain: FailureDomain,
    /// The next primary that the simulated operator has requested through this node, if any.
    pub(super) successor: Option<Successor>,
    pub(super) is_resigning: bool,
    pub(super) reads: Reads,
    /// Whether the node's clients come through proxy ports, whose links a handover drains.
    pub(super) is_proxied: bool,
    /// Whether a client's command is running, so that no drain ends.
    pub(super) has_slow_command: bool,
    /// What the node's memory has left; `None` while that is ample.
    pub(super) room: Option<crate::NodeRoom>,
    /// The offset beyond which the node confirms nothing, as with a full disk.
    pub(super) stuck_at: Option<Offset>,
    /// Number of executed commands whose clients were disconnected without a reply.
    pub(super) dropped_replies: usize,
    store: Store,
    mode: Option<StoreMode>,
    /// The ID of the running resync, and the key scans of its remaining slot ranges in reverse
    /// order.
    walk: Option<(u64, Vec<Walk>)>,
    /// The hash slot assignment that the node's shards have applied, with the journal's length at
    /// the time they switched to it.
    slots: Option<(SlotPlan, usize)>,
    /// The epoch in which the node's current clients connected.
    clients_of: Option<Epoch>,
    /// Client replies that are not sent yet, each with the journal position at which its command
    /// ran.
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
            disk_latency: DiskLatency::default(),
            domain: FailureDomain::default(),
            successor: None,
            is_resigning: false,
            reads: Reads::default(),
            is_proxied: false,
            has_slow_command: false,
            room: None,
            stuck_at: None,
            dropped_replies: 0,
            store: Store::new(StoreConfig { databases: 1, seed, stats: Default::default() }),
            mode: None,
            walk: None,
            slots: None,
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

    /// Lets the shard apply the batches that the replica has journaled.
    pub(super) fn apply_batches(&mut self) -> Result<(), Violation> {
        while let Some((position, records)) = self.reads.unapplied.pop_front() {
            self.load(&records)?;
            self.reads.applied = position;
        }
        Ok(())
    }

    /// Runs a client's read on a replica.
    pub(super) fn read(
        &mut self,
        key: u8,
        checker: &mut Checker,
        now: Now,
    ) -> Result<(), Violation> {
        let store = &mut self.store;
        self.reads.read(key, |key| list_in(store, key), checker, now.mono)
    }

    /// The encoded elements of the list that this simulated node stores under `key`.
    pub(super) fn list(&mut self, key: u8) -> Vec<u8> {
        list_in(&mut self.store, key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.store.len(DB) == 0
    }

    fn can_write(&self, disk: &Disk) -> bool {
        self.mode == Some(StoreMode::Primary) && disk.checkpoint.copy.is_some()
    }

    pub(super) fn executes(&self, key: u8) -> bool {
        let plan = self.slots.map(|(plan, _)| plan).or(self.replicator.wanted_slots());
        plan.is_none_or(|plan| plan.executed.contains(slot_of(&[key])))
    }

    /// Whether the simulated node's shards have applied the hash slot assignment that its
    /// replicator asks for.
    pub(super) fn has_settled_slots(&self) -> bool {
        self.slots.map(|(plan, _)| plan) == self.replicator.wanted_slots()
    }

    /// Applies, journals and replicates one batch of the primary.
    fn write(&mut self, disk: &mut Disk, records: Vec<u8>) -> Result<(), Violation> {
        self.load(&records)?;
        let head = BatchHead(records.len() as u64).encode();
        self.replicator.append([&head[..], &records].concat(), 1);
        disk.journal.push(records);
        Ok(())
    }

    /// Runs a transaction that flushes the database and then writes the served lists again, so that
    /// the checker still sees them only grow.
    pub(super) fn flush_and_rewrite(&mut self, disk: &mut Disk) -> Result<(), Violation> {
        if !self.can_write(disk) || self.slots.is_none_or(|(plan, _)| !plan.held.is_empty()) {
            return Ok(());
        }
        let mut records = Vec::new();
        Record::Emptied { db: DB, slots: ALL_SLOTS }.encode(&mut records);
        for key in 0..KEYS {
            let (items, slot, part) = (self.list(key), slot_of(&[key]), Part::PushedRight);
            if self.executes(key) && !items.is_empty() {
                Record::Part { db: DB, slot, key: &[key], part, items: &items }
                    .encode(&mut records);
            }
        }
        self.write(disk, records)
    }

    /// Applies the hash slot assignment that the replicator asks for to the simulated shards, and
    /// removes the keys of the slots that the node gives up.
    fn follow_slots(&mut self, disk: &mut Disk) -> Result<(), Violation> {
        let Some(plan) = self.replicator.wanted_slots().filter(|_| !self.has_settled_slots())
        else {
            return Ok(());
        };
        if self.replicator.wanted_mode() == StoreMode::Primary && !self.can_write(disk) {
            return Ok(());
        }
        for slot in (0..KEYS).map(|key| slot_of(&[key])) {
            if plan.discarded.contains(slot) && self.store.slot_len(slot) > 0 {
                let mut records = Vec::new();
                Record::Emptied { db: DB, slots: slot..=slot }.encode(&mut records);
                self.write(disk, records)?;
            }
        }
        if plan.needs_sync {
            disk.synced = disk.journal.len();
        }
        self.slots = Some((plan, disk.journal.len()));
        Ok(())
    }

    /// Runs a client's command, which appends `element` or only reads.
    pub(super) fn execute(
        &mut self,
        disk: &mut Disk,
        checker: &Checker,
        key: u8,
        element: Option<u32>,
    ) -> Result<(), Violation> {
        let Some(epoch) = self.clients_of.filter(|_| self.can_write(disk)) else {
            return Ok(());
        };
        // Held slots are still executed, as for a command that was admitted earlier.
        let is_drained = self.is_proxied && self.replicator.is_draining();
        if !self.executes(key) || self.replicator.gate().is_behind || is_drained {
            return Ok(());
        }
        if let Some(element) = element {
            let (mut items, mut records, name) = (Vec::new(), Vec::new(), [key]);
            put_string(&mut items, format!("e{element}").as_bytes());
            let (slot, part) = (slot_of(&name), Part::PushedRight);
            Record::Part { db: DB, slot, key: &name, part, items: &items }.encode(&mut records);
            self.write(disk, records)?;
        }
        let reply = Reply { key, list: self.list(key), epoch, known: checker.known(key, epoch) };
        self.held.push_back((disk.end(), reply));
        Ok(())
    }

    /// Sends the withheld client replies that the lease, the replicas' acknowledgements and the
    /// durability setting allow.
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

    /// Runs one event loop iteration of the node. Returns the actions that concern other nodes.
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
        self.mode = (shards_settle || self.mode == Some(wanted)).then_some(wanted);
        if shards_settle {
            self.apply_batches()?;
            self.follow_slots(disk)?;
        }
        let reached = self
            .slots
            .filter(|(_, end)| self.has_settled_slots() && (!always || disk.synced >= *end));
        let offset = |end: usize| -> Option<Offset> {
            disk.checkpoint.anchor()?.offset_at(Position(end as u64))
        };
        let stored = offset(if always { disk.synced } else { disk.journal.len() });
        let local = LocalState {
            mode: self.mode,
            confirmed: self.stuck_at.or(stored),
            durable: offset(disk.synced),
            health: self.health,
            disk: self.disk_latency,
            domain: self.domain,
            slots: reached.map(|(plan, _)| plan),
            room: self.room,
            is_clean: true,
            has_waiting_reads: self.reads.has_waiters(),
            successor: self.successor,
            is_resigning: self.is_resigning && self.successor.is_some(),
            has_clients: self.has_slow_command
                || self.is_proxied && !(self.replicator.is_draining() && self.held.is_empty()),
            ..LocalState::default()
        };
        self.replicator.tick(local, now);
        outgoing.append(&mut self.act(disk)?);
        let serving = self.replicator.serving_primary().filter(|(node, _)| *node == self.id);
        let epoch = serving.map(|(_, epoch)| epoch);
        if std::mem::replace(&mut self.clients_of, epoch) != epoch {
            self.dropped_replies += std::mem::take(&mut self.held).len();
        }
        Ok(outgoing)
    }

    fn act(&mut self, disk: &mut Disk) -> Result<Vec<Action>, Violation> {
        let mut outgoing = Vec::new();
        self.reads
            .set_lease(GateLease::new(self.replicator.read_lease(), disk.checkpoint.anchor()));
        for action in self.replicator.take_actions() {
            match action {
                Action::Apply(block) => {
                    for records in block.batches() {
                        disk.journal.push(records.to_vec());
                        self.reads.receive_batch(disk.end(), records);
                    }
                }
                Action::Load(records) if records.is_empty() => {}
                Action::Load(records) => {
                    self.reads.receive_batch(disk.end().next(), &records);
                    disk.journal.push(records);
                }
                Action::Invalidate => disk.checkpoint.copy = None,
                Action::Anchor(offset, history) => {
                    disk.checkpoint.copy = Some((Anchor { position: disk.end(), offset }, history));
                }
                Action::SaveHistory(history) => {
                    disk.checkpoint.copy = disk.checkpoint.anchor().zip(Some(history));
                }
                Action::Walk(walk) => {
                    let walks = |stripes: StripeSet| {
                        stripes.ranges(&ALL_SLOTS).into_iter().rev().map(Walk::new).collect()
                    };
                    self.walk = walk.map(|(id, stripes)| (id, walks(stripes)));
                }
                Action::Import(records) if self.can_write(disk) => self.write(disk, records)?,
                Action::Import(_) => self.replicator.import_failed(false),
                Action::Publish(_) => {}
                Action::Send(..) | Action::Propose(_) => outgoing.push(action),
            }
        }
        Ok(outgoing)
    }

    fn step_walk(&mut self) {
        for _ in 0..if self.slots.is_some() { 16 } else { 4 } {
            let Some((resync, walks)) = &mut self.walk else { return };
            walks.pop_if(|walk| walk.is_done());
            let Some(walk) = walks.last_mut().filter(|_| self.replicator.wants_chunks()) else {
                return;
            };
            // The lists are small, so the walk needs no recorder that follows them.
            let (mut chunk, mut recorder) = (Chunk::default(), Recorder::new(ShardId(0)));
            walk.step(&self.store, &mut recorder, Position(0), &mut chunk).unwrap();
            assert!(!chunk.continues);
            let (range, records) =
                (Some((chunk.head.from, chunk.head.to)), chunk.records.bytes().to_vec());
            self.replicator.add_chunk(ResyncChunk { resync: *resync, shard: 0, range, records });
        }
    }
}

fn list_in(store: &mut Store, key: u8) -> Vec<u8> {
    let name = [key];
    let Some(entry) = store.stored_entry(DB, store.hasher().key(&name)) else {
        return Vec::new();
    };
    let mut records = Records::default();
    records.push_entry(&entry, Recorder::new(ShardId(0)).lender());
    match Record::next(&mut records.bytes()) {
        Ok(Some(Record::Collection { items, .. })) => items.to_vec(),
        other => panic!("no list: {other:?}"),
    }
}
