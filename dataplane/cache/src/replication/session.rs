//! A replication session, which lasts as long as one replica map (placement of the cache on nodes).
//! It runs the replication state machine's actions on the shards and the disk.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use replication::standby::Access;
use replication::{
    Action, Anchor, Block, Checkpoint, DRAIN_TIMEOUT, GateLease, LocalState, Offset, Replicator,
    StoreMode, join_ranges, millis,
};
use shards::replica_map::{MapChange, Proposal};
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::journal::{BatchHead, Position, split_records};
use store::snapshot::pauses_writes;

use super::backup::Backup;
use super::batch_index::SharedRecords;
use super::disk::Disk;
use super::failover::PendingFailover;
use super::gathering::Gathering;
use super::handle::ClusterUpdate;
use super::lease_clock;
use super::links::Links;
use super::memory_guard::is_long_queue;
use super::placement::ReplicaPlacement;
use super::port::{Mode, Route};
use super::slots::SlotControl;
use super::spreading::KeySpreading;
use super::standby::Standby;
use super::stores::Stores;
use super::stream::Output;

/// Bytes of replicated writes that a replica buffers before it passes them to the shards and the
/// write-ahead log.
pub(super) const GATHER_BYTES: usize = 128 << 10;
/// Maximum time that a replica buffers replicated writes, unless the primary is waiting for them to
/// reach this node's disk.
pub(super) const GATHER_TIME: Nanos = millis(5);
/// How long a node reports itself as faulty after it fails to apply replicated writes or to back up
/// its keys.
const FAULT_TIME: Nanos = Nanos(10 * Nanos::SECOND.0);

/// The value for the first unconfirmed position in the replication stream that makes shards hold
/// back every reply to clients.
const GATE_CLOSED: Position = Position(0);
const GATE_OPEN: Position = Position(u64::MAX);

/// The replication resources of a node that outlive a replication session.
pub(super) struct Resources {
    pub(super) stores: Stores,
    pub(super) disk: Disk,
    pub(super) links: Links,
    pub(super) slots: SlotControl,
    pub(super) spreading: KeySpreading,
    pub(super) placement: ReplicaPlacement,
    pub(super) data_dir: PathBuf,
}

impl Resources {
    /// Whether the journal, the shards or the memory cannot take more replicated writes now.
    pub(super) fn is_congested(&self) -> bool {
        let queued_bytes = self.stores.unapplied_bytes() + self.disk.unwritten_bytes();

        self.disk.is_congested()
            || self.stores.is_congested()
            || is_long_queue(queued_bytes)
            || pauses_writes()
    }
}

pub(super) struct Session {
    pub(super) replicator: Replicator,
    pub(super) standby: Standby,
    pub(super) cluster: ClusterUpdate,
    pub(super) checkpoint: Checkpoint,
    /// Number of hash slots, across the whole cache, that still have to migrate to another replica
    /// set.
    pub(super) unbalanced_slots: usize,
    /// Whether the shards may hold keys from before the node joined replication, which a full
    /// resync would destroy.
    has_own_keys: bool,
    backup: Option<Backup>,
    /// The RDB backup of the keys that the node had before it joined replication.
    pub(super) saved_keys: Option<PathBuf>,
    pub(super) fault: Option<Fault>,
    /// Bytes of replicated writes that are buffered for the shards and the write-ahead log.
    gathered_bytes: usize,
    pub(super) gathered_since: Option<Nanos>,
    /// The offset of the last batch that this replica has confirmed to the primary. It does not
    /// advance while the disk or the shards are congested.
    confirmed: Option<Offset>,
    failover: PendingFailover,
    gathering: Gathering,
    /// Since when the shards of this primary have been about to start or stop taking writes.
    switching_since: Option<Nanos>,
}

/// Candidate paths for the backup of the keys that a node had before it joined the replicated
/// cache. An existing file is never replaced.
pub(super) fn backup_paths(data_dir: &Path, map_id: u64) -> impl Iterator<Item = PathBuf> {
    let suffixes = std::iter::once(String::new()).chain((2_u64..).map(|n| format!("-{n}")));
    suffixes.map(move |suffix| data_dir.join(format!("before-replication-{map_id}{suffix}.rdb")))
}

fn unbalanced_slots(cluster: &ClusterUpdate) -> usize {
    cluster
        .map
        .iter()
        .flat_map(|map| map.plan())
        .map(|transfer| transfer.stripes.slot_count())
        .sum()
}

/// A temporary failure that keeps this node from replicating: its reason, and when it expires.
pub(super) struct Fault {
    pub(super) reason: String,
    until: Nanos,
}

impl Session {
    /// Creates a replication session. `stored` is the node's replication checkpoint, if it is from
    /// the same replicated cache.
    pub(super) fn new(
        (replicator, mut standby): (Replicator, Standby),
        cluster: ClusterUpdate,
        data_dir: &Path,
        map_id: u64,
        stored: Option<Checkpoint>,
    ) -> Self {
        standby.pair.set_pairing(cluster.pairing.clone(), lease_clock());
        Self {
            replicator,
            standby,
            unbalanced_slots: unbalanced_slots(&cluster),
            cluster,
            has_own_keys: stored.is_none(),
            checkpoint: stored.unwrap_or(Checkpoint { map_id, copy: None }),
            backup: None,
            saved_keys: backup_paths(data_dir, map_id).take_while(|path| path.exists()).last(),
            fault: None,
            gathered_bytes: 0,
            gathered_since: None,
            confirmed: None,
            failover: PendingFailover::default(),
            gathering: Gathering::default(),
            switching_since: None,
        }
    }

    pub(super) fn set_cluster(&mut self, cluster: ClusterUpdate) {
        self.standby.pair.set_pairing(cluster.pairing.clone(), lease_clock());
        (self.unbalanced_slots, self.cluster) = (unbalanced_slots(&cluster), cluster);
    }

    pub(super) fn tick_standby(&mut self, node: &mut Resources, settings: &Settings, now: Now) {
        if let Err(error) =
            self.standby.tick(node, (&self.replicator, &self.cluster), settings, now)
        {
            self.fail(format!("it cannot read the source's changes: {error}"), now.mono);
        }
    }

    /// How much longer this primary leaves new writes with its shards; see [`Gathering`].
    pub(super) fn gathers_for(&self, now: Nanos) -> Option<Nanos> {
        self.gathering.time_left(now).filter(|_| self.replicator.awaits_confirmation())
    }

    /// Passes the shards' new writes and key chunks to the replication state machine.
    pub(super) fn collect(&mut self, node: &mut Resources, now: Nanos) {
        let round_trip = self.replicator.confirmation_round_trip();
        let records_changes = node.stores.reads.has_distant_replica(round_trip, now);
        node.stores.shared.changes.set_recording(records_changes);
        let mut position = node.stores.next_batch.unwrap_or(Position(0));
        let (outputs, has_discarded) = node.stores.collect();
        for output in outputs {
            match output {
                Output::Batches(bytes, count) => {
                    self.standby.restore_batches(position, bytes, count, |bytes, count| {
                        if records_changes {
                            node.stores.shared.changes.record(position, &bytes);
                            node.stores.wake_gated_shards();
                        }
                        position.0 += count;
                        self.gathering.record(bytes.len(), count, now);
                        self.replicator.append(bytes, count);
                    });
                }
                Output::Chunk(chunk) => {
                    let view = self.replicator.primary_view();
                    if let Some(chunk) = self.standby.pair.add_chunk(view.as_ref(), chunk) {
                        self.replicator.add_chunk(chunk);
                    }
                }
                Output::Published(messages) => self.replicator.publish(messages),
                Output::Dump(_, chunk) => match &self.backup {
                    Some(backup) => backup.add(chunk),
                    None => self.standby.add_dump(chunk),
                },
            }
        }
        if node.stores.take_failure() {
            self.fail("it cannot apply the primary's changes; its log has the reason".into(), now);
        } else if has_discarded
            && node.stores.mode() == Mode::Replica
            && self.checkpoint.copy.is_some()
        {
            tracing::warn!("a command has changed this replica's keys, so it needs a full resync");
            self.replicator.invalidate();
        }
        self.fault.take_if(|fault| now >= fault.until);
    }

    /// Makes this node count as unfit for a copy of the keys, for some seconds.
    pub(super) fn report_fault(&mut self, reason: String, now: Nanos) {
        self.fault = Some(Fault { reason, until: now.after(FAULT_TIME) });
    }

    fn fail(&mut self, reason: String, now: Nanos) {
        self.report_fault(reason, now);
        self.replicator.invalidate();
    }

    /// The replication mode that the shards must enter next on their way to the one that the
    /// replication state machine wants. With `may_spread`, the keys of a node that is about to follow
    /// another one first move to all shards.
    pub(super) fn next_mode(&mut self, node: &mut Resources, may_spread: bool, now: Nanos) -> Mode {
        let stores = &mut node.stores;
        let end = node.disk.end();
        let is_drained = stores.is_settled()
            && stores.next_batch.is_none_or(|next| next == node.disk.end().next());
        let takes_writes = self.standby.pair.access(now) == Access::ReadWrite;
        let primary = if takes_writes { Mode::Primary } else { Mode::Standby };

        if self.awaits_clients(stores, primary, now) {
            return stores.mode();
        }

        let will_follow = self.replicator.wanted_mode() == StoreMode::Replica || !takes_writes;
        if node.spreading.must_wait(stores.mode(), may_spread && will_follow && is_drained, now) {
            stores.wake_first_shard();
            return Mode::Fencing;
        }

        match (self.replicator.wanted_mode(), stores.mode()) {
            (StoreMode::Primary, Mode::Replica) => {
                stores.next_batch = self.checkpoint.anchor().map(|_| end.next());
                primary
            }
            (StoreMode::Primary, Mode::Standalone) if takes_writes => primary,
            (StoreMode::Primary, Mode::Fencing) if is_drained => primary,
            // No command may see some shards that take writes, and others that do not.
            (StoreMode::Primary, mode) if mode != primary => Mode::Fencing,
            (StoreMode::Primary, _) => primary,
            (StoreMode::Replica, Mode::Fencing) if is_drained => {
                stores.next_batch = None;
                Mode::Replica
            }
            (StoreMode::Replica, Mode::Replica) => Mode::Replica,
            (StoreMode::Replica, _) => Mode::Fencing,
        }
    }

    /// Whether a primary must stay in its mode until its clients are drained, because a switchover
    /// of regions needs the mode `wanted`.
    fn awaits_clients(&mut self, stores: &Stores, wanted: Mode, now: Nanos) -> bool {
        // A shard that has not seen this mode yet would otherwise admit new clients.
        if stores.mode() == Mode::Fencing {
            return false;
        }

        let is_switching = self.replicator.wanted_mode() == StoreMode::Primary
            && stores.route() == Route::Local
            && stores.mode().is_primary()
            && stores.mode() != wanted;
        self.switching_since = is_switching.then(|| self.switching_since.unwrap_or(now));

        self.switching_since
            .is_some_and(|since| !stores.has_drained_clients() && now.since(since) < DRAIN_TIMEOUT)
    }

    /// Whether the shards must drain their clients, before a handover or a switchover of regions.
    pub(super) fn drains_clients(&self) -> bool {
        self.replicator.is_draining() || self.switching_since.is_some()
    }

    /// Whether the shards are those of a replica with a complete copy of the keys.
    pub(super) fn has_replica_copy(&self, node: &Resources) -> bool {
        node.stores.mode() == Mode::Replica
            && node.stores.is_settled()
            && self.replicator.wanted_mode() == StoreMode::Replica
            && self.checkpoint.anchor().is_some()
    }

    /// Whether this node, which is the primary, serves clients while its shards are directed to `mode`.
    pub(super) fn admits_clients(&self, node: &Resources, mode: Mode, now: Nanos) -> bool {
        let stores = &node.stores;
        let is_reached =
            stores.route() == Route::Local || stores.mode() == mode && stores.is_settled();
        mode.is_primary() && is_reached && self.standby.pair.access(now) != Access::Held
    }

    /// The replication mode that all shards have actually reached, which the replication state
    /// machine may rely on. `None` during a transition.
    fn reached_mode(&mut self, node: &mut Resources, now: Nanos) -> Option<StoreMode> {
        match node.stores.mode() {
            _ if !node.stores.is_settled() => None,
            Mode::Primary | Mode::Standby => Some(StoreMode::Primary),
            Mode::Replica if self.has_own_keys => {
                self.save_own_keys(node, now);
                None
            }
            Mode::Replica => Some(StoreMode::Replica),
            Mode::Standalone | Mode::Fencing => None,
        }
    }

    /// Advances the backup of the node's pre-existing keys, which must complete before the first
    /// full resync replaces them.
    fn save_own_keys(&mut self, node: &mut Resources, now: Nanos) {
        let saved = match self.backup.take_if(|backup| backup.is_finished()) {
            Some(backup) => {
                node.stores.dump(false);
                backup.finish().map(|path| {
                    tracing::warn!(file = %path.display(), "saved this node's own keys, which the primary's keys replace");
                    self.saved_keys = Some(path);
                })
            }
            None if self.backup.is_some() || self.fault.is_some() => return,
            None if node.stores.keys() == 0 => Ok(()),
            None => match Backup::start(
                backup_paths(&node.data_dir, self.checkpoint.map_id)
                    .find(|path| !path.exists())
                    .unwrap_or_default(),
                node.stores.shared.shards.len(),
                node.stores.fields_expire(),
            ) {
                Ok(backup) => {
                    self.backup = Some(backup);
                    return node.stores.dump(true);
                }
                Err(error) => Err(error.into()),
            },
        };
        match saved {
            Ok(()) => self.save_checkpoint(node),
            Err(error) => {
                let reason = format!("it cannot save the keys that it had before: {error}");
                self.fault = Some(Fault { reason, until: now.after(FAULT_TIME) });
            }
        }
    }

    pub(super) fn save_checkpoint(&mut self, node: &mut Resources) {
        self.has_own_keys = false;
        let mut checkpoint = self.checkpoint.clone();
        checkpoint.copy.take_if(|_| !node.disk.has_journal());
        node.disk.save(Some(checkpoint));
    }

    /// Collects the node's state for the replication state machine, except for its health, capacity
    /// and failure domain.
    pub(super) fn local_state(
        &mut self,
        node: &mut Resources,
        always: bool,
        lacks_memory: bool,
        now: Nanos,
    ) -> LocalState {
        let mode = self.reached_mode(node, now);
        let offset = |position| self.checkpoint.anchor()?.offset_at(position);
        let is_congested = lacks_memory || node.is_congested();
        let durable = offset(node.disk.written());
        if mode == Some(StoreMode::Replica) && !is_congested {
            self.confirmed = if always { durable } else { offset(node.disk.end()) };
        }
        let reached = node.slots.reached(&node.stores, &node.disk, always);
        if let Some(is_full) = node.stores.take_import_failure() {
            self.replicator.import_failed(is_full);
        }
        LocalState {
            slots: reached.map(|(plan, _)| plan),
            is_clean: reached.is_some_and(|(_, is_clean)| is_clean),
            mode,
            confirmed: self.confirmed,
            durable,
            is_congested,
            standby_sent: self.standby.pair.sent(now),
            reserved_bytes: self.standby.pair.needed_bytes().unwrap_or(0),
            has_clients: !node.stores.has_drained_clients(),
            has_waiting_reads: node.stores.reads.has_waiting_reads(now),
            successor: self.failover.poll(&node.stores.shared, &self.replicator, now),
            is_resigning: self.failover.is_resignation(),
            oldest_command: node.stores.oldest_command(now),
            ..LocalState::default()
        }
    }

    /// Tells the shards which held replies may be sent, and executes the replication state
    /// machine's actions. With `is_silent`, as when a shard is hung, nothing is sent to other
    /// nodes.
    pub(super) fn act(&mut self, node: &mut Resources, is_silent: bool, now: Now) {
        self.publish_gate(node);
        let actions = self.replicator.take_actions();
        let has_anchor = actions.iter().any(|action| matches!(action, Action::Anchor(..)));
        for action in actions {
            match action {
                // Messages may be lost only together with their link.
                Action::Send(to, _) if is_silent => node.links.disconnect(to),
                Action::Propose(_) if is_silent => {}
                Action::Send(to, message) => node.links.send(to, message),
                Action::Propose(change) => self.propose(change),
                Action::Import(records) => {
                    if node.stores.import(records).is_err() {
                        self.replicator.import_failed(false);
                    }
                }
                Action::Publish(messages) => node.stores.publish(&messages),
                Action::Apply(block) => self.store_block(node, &block, now.mono),
                Action::Load(records) => self.store_resync_keys(node, records, now.mono),
                Action::Invalidate => {
                    (self.checkpoint.copy, self.confirmed, node.stores.next_batch) =
                        (None, None, None);
                    self.save_checkpoint(node);
                }
                Action::Anchor(offset, history) => {
                    let position = node.disk.end();
                    node.stores.next_batch =
                        node.stores.mode().is_primary().then_some(position.next());
                    self.checkpoint.copy = Some((Anchor { position, offset }, history));
                    self.save_checkpoint(node);
                }
                Action::SaveHistory(history) => {
                    self.checkpoint.copy = self.checkpoint.anchor().zip(Some(history));
                    self.save_checkpoint(node);
                }
                Action::Walk(walk) => node.stores.walk(walk),
            }
        }
        if has_anchor {
            self.publish_gate(node);
        }
        if self.replicator.wants_chunks() || self.backup.as_ref().is_some_and(Backup::wants_chunks)
        {
            node.stores.grant_chunks();
        }
    }

    fn propose(&self, change: MapChange) {
        (self.cluster.propose)(Proposal { map_id: self.checkpoint.map_id, change });
    }

    fn store_block(&mut self, node: &mut Resources, block: &Block, now: Nanos) {
        let mut end = 0;

        for records in block.batches() {
            let start = end + BatchHead::BYTES;
            end = start + records.len();
            self.store(node, SharedRecords { block: block.bytes(), range: start..end }, now);
        }
    }

    /// Stores the records of a full resync, in batches of about [`GATHER_BYTES`].
    fn store_resync_keys(&mut self, node: &mut Resources, records: Vec<u8>, now: Nanos) {
        let block = Arc::new(records);
        let mut start = 0;

        while start < block.len() {
            let (batch, _) = split_records(&block[start..], GATHER_BYTES);
            let end = start + batch.len();

            node.stores.expect_resync_keys();
            self.store(node, SharedRecords { block: &block, range: start..end }, now);
            start = end;
        }
    }

    /// Appends one batch of replicated writes to the write-ahead log, and queues it for the shards.
    fn store(&mut self, node: &mut Resources, batch: SharedRecords<'_>, now: Nanos) {
        let joined;
        let batch = match join_ranges(batch.bytes()) {
            Cow::Borrowed(_) => batch,
            Cow::Owned(records) => {
                joined = Arc::new(records);
                SharedRecords::whole(&joined)
            }
        };

        let position = node.disk.append(&batch);
        if let Err(error) = node.stores.apply(position, &batch, now) {
            self.fail(format!("it cannot read the primary's changes: {error}"), now);
        }

        node.placement.note_batch(batch.range.len());
        self.gathered_since.get_or_insert(now);
        self.gathered_bytes += batch.range.len();
        if self.gathered_bytes >= GATHER_BYTES {
            self.flush(node);
        }
    }

    /// Passes the buffered batches of replicated writes to the write-ahead log and the shards.
    pub(super) fn flush(&mut self, node: &mut Resources) {
        (self.gathered_bytes, self.gathered_since) = (0, None);
        node.disk.flush();
        node.stores.flush_batches();
    }

    fn publish_gate(&self, node: &mut Resources) {
        let (gate, anchor) = (self.replicator.gate(), self.checkpoint.anchor());
        let position = |offset| -> Option<Position> { anchor?.position_of(offset) };
        // The first batch that replies must wait for.
        let unconfirmed = match gate.confirmed {
            Some(offset) => position(offset).map_or(GATE_CLOSED, Position::next),
            None if gate.lease_until == Nanos(0) => GATE_CLOSED,
            None => GATE_OPEN,
        };
        let in_sync = || self.replicator.replicas().filter(|replica| replica.is_in_sync);
        let confirmed = &node.stores.shared.confirmed_by_replicas;
        confirmed.received.set(in_sync().filter_map(|replica| position(replica.confirmed?)));
        confirmed.durable.set(in_sync().filter_map(|replica| position(replica.durable?)));
        node.stores.shared.admits_removals.store(gate.admits_removals, Ordering::Relaxed);
        node.stores.set_gate(gate.lease_until, unconfirmed, gate.is_behind);
        let lease = GateLease::new(self.replicator.read_lease(), anchor);
        if node.stores.reads.publish(lease, self.replicator.is_in_sync()) {
            node.stores.wake_gated_shards();
        }
    }
}
