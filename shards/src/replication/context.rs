//! The state that a node keeps across its roles, and the types it exchanges with the I/O layer that
//! hosts it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::log::{Block, History, Log, LogPosition, Offset};
use super::message::{Body, Capacity, FailureDomain, Health, Message, Successor};
use super::moves::SlotPlan;
use super::peers::Peers;
use super::replicator::Counters;
use super::resync::IncomingResync;
use super::{Mutant, millis};
use crate::link::MemberId;
use crate::replica_map::{
    ClusterSpec, Epoch, Incarnation, MapChange, ReplicaMap, ReplicaSet, set_id,
};
use crate::stripes::StripeSet;
use crate::time::Nanos;

/// Time after which a Raft proposal is retried. The earlier attempt may still commit.
pub(super) const PROPOSAL_RETRY: Nanos = millis(100);

/// The identity of a node's copy of the keys at process start.
#[derive(Clone, Copy, Debug)]
pub struct NodeIdentity {
    /// The node's number in the cluster.
    pub id: MemberId,
    /// A random number that identifies this process's copy of the keys.
    pub incarnation: Incarnation,
    /// The hash seed of the stores.
    pub seed: u64,
    /// The number of databases.
    pub databases: u8,
}

/// This node's view of the committed replica map and cluster membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    pub(super) map: Arc<ReplicaMap>,
    pub(super) spec: ClusterSpec,
    /// The node's replica set. Spares follow the first one.
    pub(super) set: ReplicaSet,
    /// The index of this node's replica set in the map.
    pub(super) index: usize,
    /// All nodes of the cluster.
    pub(super) nodes: BTreeSet<MemberId>,
    /// Whether this node is in contact with a Raft leader, so that a proposal is likely to commit.
    pub(super) has_leader: bool,
}

impl ClusterView {
    /// The view of node `me`. `nodes` are all nodes of the cluster.
    pub fn new(
        map: Arc<ReplicaMap>,
        me: MemberId,
        nodes: BTreeSet<MemberId>,
        has_leader: bool,
    ) -> Self {
        let index = map.set_of(me).unwrap_or(0);
        Self { spec: map.spec, set: map.sets[index].clone(), index, map, nodes, has_leader }
    }

    /// Whether `node` belongs to another replica set.
    pub(super) fn is_taken(&self, node: MemberId) -> bool {
        self.map.set_of(node).is_some_and(|set| set != self.index)
    }

    pub(super) fn is_draining(&self, node: MemberId) -> bool {
        self.map.draining.contains(&node)
    }
}

/// The source of changes to a node's stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMode {
    /// Clients, expiry and eviction change the stores. The caller passes each batch to the
    /// replicator.
    Primary,
    /// Only the replicator's actions change the stores.
    Replica,
}

/// The node's local state, which the caller passes to each [`super::Replicator::tick`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalState {
    /// The mode that all shards have reached; `None` while they change it.
    pub mode: Option<StoreMode>,
    /// The last batch that the node confirms: on disk with `durability: always`, otherwise in
    /// memory. The caller holds this offset back to apply backpressure to the primary.
    pub confirmed: Option<Offset>,
    /// The last batch that would survive a restart. A node without a journal reports the end of its
    /// log.
    pub durable: Option<Offset>,
    /// Whether the journal or the shards are too far behind for more of a full resync.
    pub is_congested: bool,
    /// The node's health. The replicator adds the result of its clock check.
    pub health: Health,
    /// The node's zone and host.
    pub domain: FailureDomain,
    /// The node's memory use and limit.
    pub capacity: Capacity,
    /// The slot plan that all shards have switched to; `None` while they are switching to a new
    /// one.
    pub slots: Option<SlotPlan>,
    /// Whether the stores have no key in the slots that the current slot plan discards.
    pub is_clean: bool,
    /// Whether reads on this replica have recently waited for a commit.
    pub has_waiting_reads: bool,
    /// The handover that an operator has asked this node for.
    pub successor: Option<Successor>,
}

/// An effect that the caller of the [`super::Replicator`] must perform. The caller publishes the
/// [`super::Gate`] first, then runs the actions in order.
#[derive(Debug)]
pub enum Action {
    /// Send a message, or drop it if there is no link.
    Send(MemberId, Message),
    /// Propose a change of the map to Raft.
    Propose(MapChange),
    /// Apply records of slots that move to this primary, as its own writes.
    Import(Vec<u8>),
    /// Deliver messages that were published on another node.
    Publish(Arc<Vec<u8>>),
    /// Journal each batch as one batch, and apply it to the stores.
    Apply(Block),
    /// Journal and apply records of a full resync, in batches of any size.
    Load(Vec<u8>),
    /// Store a checkpoint which records that the node has no complete copy.
    Invalidate,
    /// Store a checkpoint that ties the journal's current end to this offset.
    Anchor(Offset, History),
    /// Store a checkpoint with the same anchor and this history.
    SaveHistory(History),
    /// Start scanning these slots for the full resync or slot move with this ID; `None` stops the
    /// scan.
    Walk(Option<(u64, StripeSet)>),
}

/// The part of a node's state that both the primary and the follower role use.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) me: MemberId,
    pub(super) incarnation: Incarnation,
    /// The hash seed of the stores.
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
    /// When this node last granted a lease to a primary. A new process assumes that it granted one
    /// just before it started.
    pub(super) last_grant: Nanos,
    /// The replica set version that this node's last Raft proposal was meant to replace.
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

    /// The end of the log, unless the log is incomplete or left over from another replica set.
    pub(super) fn position(&self) -> Option<LogPosition> {
        self.log.position().filter(|position| set_id(position.epoch) == self.view.set.id())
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

    /// The replica set for the next epoch, with a new primary. The old primary leaves the in-sync
    /// set unless too few would remain.
    pub(super) fn next_epoch(&self, primary: MemberId, incarnation: Incarnation) -> ReplicaSet {
        let mut next = self.view.set.clone();
        next.in_sync.insert(primary, incarnation);
        let has_enough = next.in_sync.len() > self.view.spec.min_in_sync();
        let has_enough = Mutant::ShrinksToOneCopy.replace(has_enough, true);
        if next.primary != primary && has_enough {
            next.in_sync.remove(&next.primary);
        }
        next.members.insert(primary);
        ReplicaSet { epoch: next.epoch + 1, primary, is_handover: false, ..next }
    }

    /// Appends a block that the stores do not have yet.
    pub(super) fn apply(&mut self, block: Block) {
        if self.log.append(block.clone()) {
            self.actions.push(Action::SaveHistory(self.log.history().clone()));
        }
        self.actions.push(Action::Apply(block));
    }

    /// Marks the log as complete: the stores hold everything up to its end.
    pub(super) fn complete_log(&mut self) {
        self.log.is_complete = true;
        self.actions.push(Action::Anchor(self.log.end(), self.log.history().clone()));
    }

    /// Removes all keys, users and functions. The shards must be in [`StoreMode::Replica`].
    pub(super) fn empty_stores(&mut self) {
        self.actions.push(Action::Load(IncomingResync::flush_records(self.databases)));
    }

    /// Discards a log that the stores no longer match. The new incarnation takes this node out of
    /// the in-sync set.
    pub(super) fn invalidate_log(&mut self) {
        self.log = Log::new(None);
        self.incarnation = self.incarnation.wrapping_add(1);
        (self.local.confirmed, self.local.durable) = (None, None);
        self.actions.push(Action::Invalidate);
    }
}
