//! The state that a node keeps across its roles, and the types it exchanges with the I/O layer that
//! hosts it.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{
    ClusterSpec, Epoch, Incarnation, MapChange, ReplicaMap, ReplicaSet, set_id,
};
use base::room;
use base::stripes::StripeSet;
use base::time::Nanos;

use super::backlog_size::BacklogSize;
use super::delay::DiskLatency;
use super::log::{Block, History, Log, LogPosition, Offset};
use super::message::{Body, Capacity, FailureDomain, Health, Message, Successor};
use super::moves::SlotPlan;
use super::peers::Peers;
use super::replicator::Counters;
use super::resync::IncomingResync;
use super::{Mutant, millis};

/// Time after which a Raft proposal is retried. The earlier attempt may still commit.
pub(super) const PROPOSAL_RETRY: Nanos = millis(100);

/// The node's ID and the properties of its copy of the keys, as replication needs them at process
/// start.
#[derive(Clone, Copy, Debug)]
pub struct NodeIdentity {
    /// The node's number in the cluster.
    pub id: MemberId,
    /// A random number that identifies this process's copy of the keys.
    pub incarnation: Incarnation,
    /// The seed with which this node hashes keys.
    pub seed: u64,
    /// The number of databases.
    pub databases: u8,
}

/// This node's view of the cluster's membership and replica sets, as committed through Raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    pub(super) map: Arc<ReplicaMap>,
    pub(super) spec: ClusterSpec,
    /// The node's replica set. A spare node, which belongs to none, follows the first replica set.
    pub(super) set: ReplicaSet,
    /// The index of this node's replica set in the cluster's list of replica sets.
    pub(super) index: usize,
    /// All nodes of the cluster.
    pub(super) nodes: BTreeSet<MemberId>,
    /// Whether this node is in contact with a Raft leader, so that a proposal is likely to commit.
    pub(super) has_leader: bool,
}

impl ClusterView {
    /// Builds the view of the cluster's replica sets as node `me` sees it. `nodes` are all nodes of
    /// the cluster.
    pub fn new(
        map: Arc<ReplicaMap>,
        me: MemberId,
        nodes: BTreeSet<MemberId>,
        has_leader: bool,
    ) -> Self {
        let index = map.set_of(me).unwrap_or(0);
        Self { spec: map.spec, set: map.sets[index].clone(), index, map, nodes, has_leader }
    }

    /// Whether `node` belongs to a replica set other than this node's.
    pub(super) fn is_taken(&self, node: MemberId) -> bool {
        self.map.set_of(node).is_some_and(|set| set != self.index)
    }

    pub(super) fn is_draining(&self, node: MemberId) -> bool {
        self.map.draining.contains(&node)
    }
}

/// What may change a node's keys: its own clients, or only replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMode {
    /// Clients, expiry and eviction change the keys. The caller passes each resulting journal batch
    /// to the replicator.
    Primary,
    /// Only replication changes the keys, through the replicator's actions.
    Replica,
}

/// The node's local state, which the caller passes to each [`super::Replicator::tick`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalState {
    /// The mode (primary or replica) that all shards have switched to; `None` while they are
    /// switching.
    pub mode: Option<StoreMode>,
    /// The replication offset that this node may acknowledge to the primary: data up to it is on
    /// disk with `durability: always`, otherwise in memory. The caller can hold it back to apply
    /// backpressure to the primary.
    pub confirmed: Option<Offset>,
    /// The offset of the last journal batch that would survive a restart. A node without a journal
    /// reports the end of its log.
    pub durable: Option<Offset>,
    /// Whether the journal or the shards are too far behind to accept more data of a full resync.
    pub is_congested: bool,
    /// The node's health as the caller sees it. The replicator also takes its own check of the
    /// node's clock into account.
    pub health: Health,
    /// How long the node's disk takes for a write or a sync.
    pub disk: DiskLatency,
    /// The node's zone and host.
    pub domain: FailureDomain,
    /// The node's memory use and limit.
    pub capacity: Capacity,
    /// What the node's memory has left; `None` while that is ample.
    pub room: Option<crate::NodeRoom>,
    /// The last batch that this primary has sent to a standby cluster which keeps up with it.
    pub standby_sent: Option<Offset>,
    /// The memory that the backlog must leave free, for a long message that this standby is receiving.
    pub reserved_bytes: u64,
    /// The setting `repl-backlog-size`.
    pub backlog_size: BacklogSize,
    /// The hash slot assignment (which slots to serve, pause and delete) that all shards have
    /// applied; `None` while they are switching to a new one.
    pub slots: Option<SlotPlan>,
    /// Whether the shards have deleted all keys of the hash slots that the node has given up.
    pub is_clean: bool,
    /// Whether client reads on this replica have recently had to wait for the primary to report
    /// their data as committed.
    pub has_waiting_reads: bool,
    /// The node that an operator has asked to take over as primary from this node, if any.
    pub successor: Option<Successor>,
    /// Whether a fault of this node is the reason for `successor`, so that the request is never cancelled.
    pub is_resigning: bool,
    /// Whether a client may still await replies from this node. A planned handover waits for
    /// them ([`super::Replicator::is_draining`]).
    pub has_clients: bool,
    /// The age of the oldest running script, or the time for which a shard has not responded, as in a
    /// long command.
    pub oldest_command: Option<Nanos>,
}

/// An effect that the caller of the [`super::Replicator`] must perform. Before it runs a list of
/// actions in order, the caller must give the shards the current [`super::Gate`], which says when
/// they may reply to clients.
#[derive(Debug)]
pub enum Action {
    /// Send a message, or drop it if there is no link.
    Send(MemberId, Message),
    /// Propose a change of the cluster's replica sets to Raft.
    Propose(MapChange),
    /// Apply the journal records of slots that are migrating to this primary, as its own writes.
    Import(Vec<u8>),
    /// Deliver Pub/Sub messages that were published on another node.
    Publish(Arc<Vec<u8>>),
    /// Apply the primary's batches of changes to the stores, and journal them with the same batch
    /// boundaries.
    Apply(Block),
    /// Journal and apply records of a full resync, in batches of any size.
    Load(Vec<u8>),
    /// Store a checkpoint which records that the node has no complete copy of the keys.
    Invalidate,
    /// Store a checkpoint that maps the journal's current end to this replication offset, with this
    /// epoch history.
    Anchor(Offset, History),
    /// Store a checkpoint with this epoch history, keeping its mapping from journal positions to
    /// offsets.
    SaveHistory(History),
    /// Start scanning the keys of these hash slots, for the full resync or slot migration with this
    /// ID; `None` stops the scan.
    Walk(Option<(u64, StripeSet)>),
}

/// The part of a node's state that both the primary and the follower role use.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) me: MemberId,
    pub(super) incarnation: Incarnation,
    /// The seed with which this node hashes keys.
    pub(super) seed: u64,
    pub(super) databases: u8,
    pub(super) view: ClusterView,
    /// The highest epoch that this node has seen. Messages can carry a newer epoch than the replica
    /// map.
    pub(super) epoch: Epoch,
    pub(super) log: Log,
    pub(super) local: LocalState,
    pub(super) peers: Peers,
    pub(super) now: Nanos,
    /// When this node last granted a leader lease to a primary. A new process assumes that it
    /// granted one just before it started.
    pub(super) last_grant: Nanos,
    /// The version of the replica set on which this node based its last Raft proposal.
    pub(super) proposed_version: u64,
    pub(super) proposed_at: Nanos,
    pub(super) counters: Counters,
    pub(super) actions: Vec<Action>,
}

impl Context {
    pub(super) fn send(&mut self, to: MemberId, body: Body) {
        self.actions.push(Action::Send(to, Message { epoch: self.epoch, body }));
    }

    pub(super) fn broadcast(&mut self, body: &Body) {
        let is_for_all = !matches!(body, Body::Heartbeat(_));
        let hears = |node: MemberId| node != self.me && (is_for_all || !self.view.is_taken(node));
        let others = self.view.nodes.iter().filter(|node| hears(**node));
        let message = || Message { epoch: self.epoch, body: body.clone() };
        self.actions.extend(others.map(|node| Action::Send(*node, message())));
    }

    /// The position of the end of the replication log; `None` if the node's copy of the keys is
    /// incomplete, or left over from another replica set.
    pub(super) fn position(&self) -> Option<LogPosition> {
        self.log.position().filter(|position| set_id(position.epoch) == self.view.set.id())
    }

    /// The maximum memory of the backlog. It gives way to the keys when the node lacks room.
    pub(super) fn backlog_limit(&self) -> u64 {
        let limit = self.local.backlog_size.limit(self.local.capacity.used);

        room::current().map_or(limit, |room| {
            let available = room.cache_limit(self.log.backlog_bytes());
            limit.min(available.saturating_sub(self.local.reserved_bytes).max(room.unit))
        })
    }

    /// What the memory of another node has left; `None` if that is ample or unknown.
    pub(super) fn room_of(&self, node: MemberId) -> Option<crate::NodeRoom> {
        self.peers.status(node, self.now)?.room
    }

    pub(super) fn health(&self) -> Health {
        let is_skewed = self.peers.clock_skew_ms.is_some();
        self.local.health.max(if is_skewed { Health::ClockSkewed } else { Health::Good })
    }

    /// The hash of a reachable node's availability zone.
    pub(super) fn zone_of(&self, node: MemberId) -> Option<u64> {
        if node == self.me {
            return Some(self.local.domain.zone);
        }
        self.peers.status(node, self.now).map(|status| status.domain.zone)
    }

    pub(super) fn is_in_sync(&self) -> bool {
        let is_in_sync = self.view.set.is_in_sync(self.me, self.incarnation);
        Mutant::TrustsRestartedNode
            .replace(is_in_sync, self.view.set.in_sync.contains_key(&self.me))
    }

    pub(super) fn may_propose(&self) -> bool {
        self.proposed_version != self.view.set.version
            || self.now >= self.proposed_at.after(PROPOSAL_RETRY)
    }

    pub(super) fn propose(&mut self, next: ReplicaSet) {
        let version = self.view.set.version;
        (self.proposed_version, self.proposed_at) = (version, self.now);
        self.actions
            .push(Action::Propose(MapChange::Set(ReplicaSet { version: version + 1, ..next })));
    }

    /// Builds the replica set's configuration for the next epoch, with a new primary. The old
    /// primary leaves the in-sync members, unless too few would remain.
    pub(super) fn next_epoch(&self, primary: MemberId, incarnation: Incarnation) -> ReplicaSet {
        let mut next = self.view.set.clone();
        next.in_sync.insert(primary, incarnation);
        let has_enough = next.in_sync.len() > self.view.spec.min_in_sync();
        let has_enough = Mutant::ShrinksToOneCopy.replace(has_enough, true);
        if next.primary != primary && has_enough {
            next.in_sync.remove(&next.primary);
        }
        next.members.insert(primary);

        let epoch = self.view.map.next_epoch(next.epoch, incarnation);
        ReplicaSet { epoch, primary, is_handover: false, ..next }
    }

    /// Appends replicated batches to the log, and has the caller apply them to the stores.
    pub(super) fn apply(&mut self, block: Block) {
        if self.log.append(block.clone()) {
            self.actions.push(Action::SaveHistory(self.log.history().clone()));
        }
        self.actions.push(Action::Apply(block));
    }

    /// Marks the node's copy of the keys as complete: it reflects the whole replication log.
    pub(super) fn complete_log(&mut self) {
        self.log.is_complete = true;
        self.actions.push(Action::Anchor(self.log.end(), self.log.history().clone()));
    }

    /// Removes all keys, users and functions. The shards must be in [`StoreMode::Replica`].
    pub(super) fn empty_stores(&mut self) {
        self.actions.push(Action::Load(IncomingResync::flush_records(self.databases)));
    }

    /// Discards a replication log that the node's keys no longer match. The node's copy of the keys
    /// gets a new ID (incarnation), so it no longer counts as in sync.
    pub(super) fn invalidate_log(&mut self) {
        self.log = Log::new(None);
        self.incarnation = self.incarnation.wrapping_add(1);
        (self.local.confirmed, self.local.durable) = (None, None);
        self.actions.push(Action::Invalidate);
    }
}
