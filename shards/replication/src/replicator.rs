//! One node's replication state machine. It acts as primary, replica or spare, according to the
//! replica sets committed through Raft and its peers' messages.

use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{Acknowledge, Epoch, Incarnation, epoch_number, set_id};
use base::time::{Nanos, Now};

use super::context::{Action, ClusterView, Context, LocalState, NodeIdentity, StoreMode};
use super::delay::ReplicaDelay;
use super::feed::Feed;
use super::follower::Follower;
use super::log::{Block, History, Log, Offset};
use super::message::RECORD_LEVEL;
use super::message::{Body, Health, Message, NodeRoom, ResyncChunk, Status};
use super::moves::{CancelledMoves, MoveProgress, Mover, SlotPlan};
use super::peers::{Peers, STATUS_INTERVAL};
use super::primary::{Gate, Primary};
use super::read_lease::ReadLease;
use super::spare::Spare;
use super::standby::PrimaryView;
use super::topology::IncompatibleNode;

/// The shortest time between two statuses, while the room changes fast.
const MIN_STATUS_INTERVAL: Nanos = crate::millis(10);
/// Minimum gap between ticks that counts as a pause of this process. Such a pause must not count as
/// silence of other nodes.
const PAUSE: Nanos = super::millis(200);

/// A node's role in its replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node is the primary, and executes all commands.
    Primary,
    /// The node holds a copy of the keys, or is receiving one.
    Replica,
    /// The node holds no current copy of the keys, and can replace a member of a replica set.
    Spare,
}

/// Counters of replication events since the node began to replicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of times that this node has become the primary.
    pub promotions: u64,
    /// Full resyncs that this node has started to send.
    pub full_resyncs: u64,
    /// Number of replica streams that this node has resumed from its backlog.
    pub partial_resyncs: u64,
    /// Number of hash slot migrations that this node has completed as their source.
    pub moves: u64,
    /// Slot moves from this node that were cancelled.
    pub cancelled_moves: u64,
    /// Number of times that a slow replica of this primary has left the in-sync set.
    pub slow_removals: u64,
    /// Number of handovers that this node has begun because its disk was stalled.
    pub stall_handovers: u64,
    /// Number of requested failovers that this primary has cancelled, because commands did not end.
    pub cancelled_failovers: u64,
}

/// The primary's view of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The replica's node.
    pub node: MemberId,
    /// Whether the replica is listed as in sync in the cluster state committed through Raft.
    pub is_in_sync: bool,
    /// Whether the replica acknowledges heartbeats.
    pub is_connected: bool,
    /// The replication offset that the replica has acknowledged.
    pub confirmed: Option<Offset>,
    /// The offset of the last confirmed batch that the replica has reported to be on its disk.
    pub durable: Option<Offset>,
}

/// A node's replication state, for the `status` command and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The node's role.
    pub role: Role,
    /// The highest known epoch, which counts the primaries that the replica set has had.
    pub epoch: u64,
    /// Whether this node is listed as in sync in the cluster state committed through Raft.
    pub is_in_sync: bool,
    /// The end of this node's replication log; `None` without a complete copy of the keys.
    pub offset: Option<Offset>,
    /// Replication lag: the number of change batches that this node lacked at the primary's last
    /// heartbeat.
    pub lag: u64,
    /// Progress of this node's full resync in percent, if one is running.
    pub resync_percent: Option<u8>,
    /// Memory used by the replication backlog, in bytes.
    pub backlog_bytes: u64,
    /// Maximum memory of the replication backlog, in bytes.
    pub backlog_limit: u64,
    /// How far this node's wall clock is ahead of the majority's; `None` while the skew is within
    /// the limit.
    pub clock_skew_ms: Option<i64>,
    /// Event counters since replication started.
    pub counters: Counters,
    /// The slot move that this primary is sending, or is unable to begin.
    pub moving: Option<MoveProgress>,
    /// The cancelled moves of slots that this primary still has to send.
    pub cancelled_moves: Option<CancelledMoves>,
}

#[derive(Debug)]
enum State {
    Follower(Follower),
    Primary(Primary),
}

/// The replication protocol of one node.
///
/// The caller calls [`Replicator::tick`] after other calls, and at least every 20 ms. `now.mono`
/// must keep running while the machine is suspended.
#[derive(Debug)]
pub struct Replicator {
    cx: Context,
    state: State,
    mover: Mover,
    spare: Spare,
    /// The last epoch in which this process was the primary. After stepping down, it never serves
    /// in that epoch again.
    led_epoch: Epoch,
    next_status: Nanos,
    /// The room in the latest status.
    reported_room: Option<NodeRoom>,
    last_tick: Nanos,
}

impl Replicator {
    /// Creates the state machine with the log history recovered from disk.
    pub fn new(
        identity: NodeIdentity,
        history: Option<History>,
        view: ClusterView,
        now: Nanos,
    ) -> Self {
        let cx = Context {
            me: identity.id,
            incarnation: identity.incarnation,
            seed: identity.seed,
            databases: identity.databases,
            epoch: view.set.epoch,
            view,
            log: Log::new(history),
            local: LocalState::default(),
            peers: Peers::default(),
            now,
            last_grant: now,
            proposed_version: 0,
            proposed_at: now,
            counters: Counters::default(),
            actions: Vec::new(),
        };
        let state = State::Follower(Follower::new(now));
        let mut replicator = Self {
            cx,
            state,
            mover: Mover::default(),
            spare: Spare::new(now),
            led_epoch: 0,
            next_status: now,
            reported_room: None,
            last_tick: now,
        };
        replicator.update_role();
        replicator
    }

    /// Applies a new view from the control plane. Call [`Replicator::tick`] before using
    /// [`Replicator::gate`] again.
    pub fn set_view(&mut self, view: ClusterView, now: Nanos) {
        let has_changed_set = view.set.id() != self.cx.view.set.id();
        if has_changed_set || view.set.version >= self.cx.view.set.version {
            self.cx.now = now;
            if has_changed_set {
                // The log stays: after a restart, Raft replays maps that are long outdated.
                (self.cx.epoch, self.led_epoch, self.cx.proposed_version) = (view.set.epoch, 0, 0);
                self.step_down();
            }
            self.observe_epoch(view.set.epoch);
            self.cx.view = view;
            self.update_role();
        }
    }

    fn observe_epoch(&mut self, epoch: Epoch) {
        if epoch > self.cx.epoch {
            self.cx.epoch = epoch;
            self.step_down();
        }
    }

    fn step_down(&mut self) {
        let mut follower = Follower::new(self.cx.now);
        match &self.state {
            State::Primary(_) => self.cx.actions.push(Action::Walk(None)),
            // Time since the last tick may be a pause of this process.
            State::Follower(old) => {
                follower.has_lost_primary =
                    old.has_lost_primary || old.is_primary_lost(self.last_tick);
            }
        }

        self.state = State::Follower(follower);
        self.mover = Mover::default();
    }

    fn update_role(&mut self) {
        let (cx, set) = (&self.cx, &self.cx.view.set);
        let is_named = set.primary == cx.me
            && set.epoch == cx.epoch
            && cx.is_in_sync()
            && cx.view.nodes.contains(&cx.me);
        match &self.state {
            State::Primary(primary) if !is_named || primary.has_resigned(cx.now) => {
                self.step_down()
            }
            State::Follower(_) if is_named && set.epoch > self.led_epoch => {
                self.led_epoch = set.epoch;
                let starts_empty = self.spare.starts_empty(set);
                self.state = State::Primary(Primary::new(&mut self.cx, starts_empty));
                self.cx.counters.promotions += 1;
            }
            _ => {}
        }
    }

    /// Handles a message from a member of the cluster.
    pub fn receive(&mut self, from: MemberId, Message { epoch, body }: Message, now: Now) {
        self.cx.now = now.mono;
        if set_id(epoch) == self.cx.view.set.id() {
            self.observe_epoch(epoch);
        }
        let body = match body {
            Body::Status(status) => {
                return self.cx.peers.receive(from, status, now.mono, now.unix_ms());
            }
            Body::Publish(messages) => return self.cx.actions.push(Action::Publish(messages)),
            Body::MoveData(data) => return self.mover.receive_data(&mut self.cx, data),
            Body::MoveAck(ack) => return self.mover.receive_ack(&self.cx, ack),
            body => body,
        };
        match &mut self.state {
            _ if epoch != self.cx.epoch => {}
            State::Follower(follower) => follower.receive(&mut self.cx, from, body),
            State::Primary(primary) => primary.receive(&mut self.cx, from, body),
        }
    }

    /// Reports that `node` is loading its stored keys, so that no spare should replace it yet.
    pub fn keep_member(&mut self, node: MemberId, now: Nanos) {
        if let State::Primary(primary) = &mut self.state {
            primary.membership.keep(node, now);
        }
    }

    /// Reports that the link to `peer` has broken or is new, so messages may have been lost.
    pub fn link_reset(&mut self, peer: MemberId) {
        self.next_status = self.cx.now;
        self.mover.link_reset(peer);
        match &mut self.state {
            State::Follower(follower) => follower.link_reset(peer),
            State::Primary(primary) => primary.link_reset(peer),
        }
    }

    /// Appends `count` batches of changes that this node's shards have written to the replication
    /// log. In `bytes`, each is encoded as its length and its journal records.
    pub fn append(&mut self, bytes: impl Into<Arc<Vec<u8>>>, count: u64) {
        let tail = self.cx.log.tail();
        let bytes = bytes.into();
        let block = Block { epoch: tail.epoch, first: tail.offset + 1, count, bytes };
        self.mover.observe(&block);
        self.cx.log.append(block);
    }

    /// Forwards encoded Pub/Sub messages to all other nodes, with at-most-once delivery.
    pub fn publish(&mut self, messages: Vec<u8>) {
        self.cx.broadcast(&Body::Publish(Arc::new(messages)));
    }

    /// Reports that a shard could not store the migrating keys of an [`Action::Import`]; `is_full`
    /// if it lacked memory. The caller must report this before it reports any later hash slot
    /// assignment as applied.
    pub fn import_failed(&mut self, is_full: bool) {
        self.mover.import_failed(is_full);
    }

    /// The hash slots that the shards should serve, pause commands for, and delete the keys of;
    /// `None` if the cache has never had several primaries.
    pub fn wanted_slots(&self) -> Option<SlotPlan> {
        self.cx.view.map.slots.as_ref()?;
        let is_primary = self.wanted_mode() == StoreMode::Primary;
        Some(if is_primary { self.mover.plan(&self.cx) } else { SlotPlan::default() })
    }

    /// Whether the shards should produce more chunks for the current full resync or slot move.
    pub fn wants_chunks(&self) -> bool {
        self.mover.wants_chunks()
            || matches!(&self.state, State::Primary(primary) if primary.feeds.values().any(Feed::wants_chunks))
    }

    /// Queues a chunk of keys for a full resync or slot migration. To keep the stream in order,
    /// call this after appending all changes that the chunk reflects, and before appending any
    /// later change to its keys.
    pub fn add_chunk(&mut self, chunk: ResyncChunk) {
        if let (State::Primary(primary), Some(chunk)) =
            (&mut self.state, self.mover.add_chunk(chunk, self.cx.now))
        {
            primary.add_chunk(&self.cx, chunk);
        }
    }

    /// Reports that the node's keys no longer match its replication log, for example because a
    /// batch could not be applied.
    pub fn invalidate(&mut self) {
        self.cx.invalidate_log();
        if let State::Follower(follower) = &mut self.state {
            follower.abort_resync();
        }
        self.update_role();
    }

    /// The memory of the keys of the primary, if that is another node and serves. For a node without
    /// a complete copy it need not serve, since it may be waiting for this node's resync.
    pub fn primary_bytes(&self) -> Option<u64> {
        let cx = &self.cx;
        let serving = self.serving_primary().map(|(node, _)| node);
        let primary = serving.or_else(|| cx.position().is_none().then_some(cx.view.set.primary));

        let primary = primary.filter(|node| *node != cx.me)?;
        Some(cx.peers.status(primary, cx.now)?.capacity.used)
    }

    /// Deletes this replica's keys, which then needs a full resync. Returns `false`, and does
    /// nothing, unless another node serves them or the copy is incomplete.
    pub fn drop_copy(&mut self) -> bool {
        if self.primary_bytes().is_none() || self.cx.local.mode != Some(StoreMode::Replica) {
            return false;
        }

        self.invalidate();
        self.cx.empty_stores();
        true
    }

    /// Frees the backlog of a node that is not the primary.
    pub fn drop_backlog(&mut self) {
        if matches!(self.state, State::Follower(_)) {
            self.cx.log.clear_backlog();
        }
    }

    /// The most room among the other healthy replicas that are in sync, where `u64::MAX` is ample.
    /// `None` without such a replica.
    pub fn roomiest_replica(&self) -> Option<NodeRoom> {
        self.most_room(|health| health != Health::Faulted)
    }

    /// The room that limits a primary's keys. Without a healthy replica the set needs a faulted one.
    pub fn limiting_room(&self) -> Option<NodeRoom> {
        self.roomiest_replica().or_else(|| self.most_room(|_| true))
    }

    fn most_room(&self, is_candidate: impl Fn(Health) -> bool) -> Option<NodeRoom> {
        let cx = &self.cx;
        let (primary, _) = self.serving_primary()?;

        let replicas = cx.view.set.in_sync.keys().filter(|node| ![primary, cx.me].contains(node));
        replicas
            .filter_map(|node| cx.peers.status(*node, cx.now))
            .filter(|status| is_candidate(status.health))
            .map(|status| status.room.unwrap_or(NodeRoom { key_ceiling: u64::MAX, free: u64::MAX }))
            .reduce(|first, second| NodeRoom {
                key_ceiling: first.key_ceiling.max(second.key_ceiling),
                free: first.free.max(second.free),
            })
    }

    /// Advances timers, sends due messages and makes proposals.
    pub fn tick(&mut self, local: LocalState, now: Now) {
        (self.cx.local, self.cx.now) = (local, now.mono);
        self.update_role();
        let gap = now.mono.since(std::mem::replace(&mut self.last_tick, now.mono));
        match &mut self.state {
            _ if gap < PAUSE => {}
            State::Follower(follower) => follower.discount_pause(gap, now.mono),
            State::Primary(primary) => {
                primary.feeds.values_mut().for_each(|feed| feed.discount_pause(gap, now.mono))
            }
        }
        let cx = &mut self.cx;
        match &mut self.state {
            State::Follower(follower) => {
                follower.tick(cx);
                self.spare.drop_obsolete_copy(cx, follower.resync_percent().is_some());
                self.spare.tick(cx);
            }
            State::Primary(primary) => {
                primary.tick(cx);
                self.mover.tick(cx, primary);
                let plan = self.mover.plan(cx);
                primary.update_read_leases(cx, plan.executed - plan.held);
            }
        }
        let may_send = cx.now.after(STATUS_INTERVAL) >= self.next_status.after(MIN_STATUS_INTERVAL);
        if cx.now >= self.next_status || may_send && has_changed(self.reported_room, local.room) {
            self.reported_room = local.room;
            self.next_status = cx.now.after(STATUS_INTERVAL);
            cx.broadcast(&Body::Status(Status {
                version: cx.view.set.version,
                incarnation: cx.incarnation,
                position: cx.position(),
                health: cx.health(),
                domain: local.domain,
                wall_clock: now.unix_ms(),
                set: cx.view.set.id(),
                capacity: local.capacity,
                has_leader: cx.view.has_leader,
                record_level: RECORD_LEVEL,
                durable: local.durable,
                disk: Some(local.disk),
                room: local.room,
            }));
        }
    }

    /// Takes the pending actions. The caller must run them before it computes the next
    /// [`LocalState`].
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.cx.actions)
    }

    /// Whether the caller must run the shards as a primary or as a replica.
    pub fn wanted_mode(&self) -> StoreMode {
        match &self.state {
            State::Follower(_) => StoreMode::Replica,
            State::Primary(primary) => primary.wanted_mode(&self.cx),
        }
    }

    /// Whether this primary has accepted a requested failover, and so needs a current
    /// [`LocalState::oldest_command`].
    pub fn has_failover(&self) -> bool {
        matches!(&self.state, State::Primary(primary) if primary.has_failover())
    }

    /// Whether this primary is about to hand over. The caller must start no further command, release
    /// the replies of those that have run, and then clear [`LocalState::has_clients`].
    pub fn is_draining(&self) -> bool {
        matches!(&self.state, State::Primary(primary) if primary.is_draining())
    }

    /// Whether this node is a serving primary with batches that an in-sync replica has not confirmed.
    pub fn awaits_confirmation(&self) -> bool {
        let cx = &self.cx;
        matches!(&self.state, State::Primary(it) if it.is_active(cx) && !it.is_replicated(cx, cx.log.end()))
    }

    /// The conditions under which this node may send replies to clients.
    pub fn gate(&self) -> Gate {
        match &self.state {
            State::Follower(_) => Gate::default(),
            State::Primary(primary) => {
                let gate = primary.gate(&self.cx);
                Gate { is_behind: gate.is_behind || self.mover.is_behind(), ..gate }
            }
        }
    }

    /// The state that the standby protocol needs; `None` unless this node is an active primary.
    pub fn primary_view(&self) -> Option<PrimaryView<'_>> {
        let State::Primary(primary) = &self.state else { return None };
        primary.view(&self.cx)
    }

    /// The lease under which this replica may serve reads. The caller must pass it to the shards
    /// together with [`Replicator::gate`], before it sends messages, because the next
    /// acknowledgement tells the primary that revoked slots are no longer read.
    pub fn read_lease(&self) -> Option<ReadLease> {
        match &self.state {
            State::Follower(follower) => follower.read_lease.get(&self.cx),
            State::Primary(_) => None,
        }
    }

    /// The primary that serves clients, with its epoch. Clients are disconnected when this changes.
    pub fn serving_primary(&self) -> Option<(MemberId, Epoch)> {
        let node = match &self.state {
            State::Follower(follower) => follower.serving_primary(self.cx.now),
            State::Primary(primary) => primary.is_serving(self.cx.now).then_some(self.cx.me),
        };
        node.map(|node| (node, self.cx.epoch))
    }

    /// Whether the previous [`Self::serving_primary`] has stopped serving by itself, and not failed.
    pub fn is_primary_change_planned(&self) -> bool {
        let is_handover = self.cx.view.set.is_handover;

        match &self.state {
            // The view may still be that of the previous epoch, and a new primary does not serve at once.
            State::Follower(follower) if follower.has_lost_primary => false,
            State::Follower(follower) => match follower.is_primary_serving() {
                Some(true) => is_handover && follower.serving_primary(self.cx.now).is_some(),
                Some(false) => true,
                None => is_handover,
            },
            State::Primary(_) => is_handover,
        }
    }

    /// Whether a node that is [`Health::Leaving`] can stop now without making other nodes wait for
    /// a timeout.
    pub fn can_leave(&self) -> bool {
        let (cx, set) = (&self.cx, &self.cx.view.set);
        match &self.state {
            State::Primary(primary) => !primary.has_successor(cx),
            // The successor may need this node's Raft vote or leadership to learn of the handover.
            State::Follower(follower) if follower.primary_end().is_none() => self.led_epoch == 0,
            State::Follower(_) => {
                cx.local.health == Health::Leaving
                    && (!cx.is_in_sync() || set.in_sync.len() <= cx.view.spec.min_in_sync())
            }
        }
    }

    /// The phase of the slot move that this node is sending, if any.
    #[cfg(test)]
    pub(super) fn move_step(&self) -> Option<String> {
        self.mover.step()
    }

    /// The random ID of this process's copy of the keys, which changes with a restart or a full
    /// resync.
    pub fn incarnation(&self) -> Incarnation {
        self.cx.incarnation
    }

    /// The highest epoch that this node has seen.
    pub fn epoch(&self) -> Epoch {
        self.cx.epoch
    }

    /// The counters of replication events.
    pub fn counters(&self) -> &Counters {
        &self.cx.counters
    }

    /// Whether this node is listed as in sync in the cluster state committed through Raft.
    pub fn is_in_sync(&self) -> bool {
        self.cx.is_in_sync()
    }

    /// Whether the set counts on this node's keys. Unlike [`Self::is_in_sync`], it outlasts a restart.
    pub fn is_listed(&self) -> bool {
        self.cx.view.set.in_sync.contains_key(&self.cx.me)
    }

    /// Whether this node is listed and has a complete copy, so that the set would lose one with it.
    pub fn has_listed_copy(&self) -> bool {
        self.is_listed() && self.cx.position().is_some()
    }

    /// The replication offset that `node` last reported, if it is reachable.
    pub fn offset_of(&self, node: MemberId) -> Option<Offset> {
        Some(self.cx.peers.status(node, self.cx.now)?.position?.offset)
    }

    /// A node of the cluster that may not be able to read all journal records of this release. A
    /// node that has not reported counts, unless the cluster `admits_only_new`.
    pub fn incompatible_node(&self, admits_only_new: bool) -> Option<IncompatibleNode> {
        let mut others = self.cx.view.nodes.iter().filter(|node| **node != self.cx.me);
        others.find_map(|&node| match self.cx.peers.is_old(node) {
            Some(is_old) => is_old.then_some(IncompatibleNode::Old(node)),
            None => (!admits_only_new).then_some(IncompatibleNode::Unknown(node)),
        })
    }

    /// Sets the number of databases that a full resync empties.
    pub fn set_databases(&mut self, databases: u8) {
        self.cx.databases = databases;
    }

    /// The other members of the replica set, if this node is the primary.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaState> {
        let (cx, set) = (&self.cx, &self.cx.view.set);
        set.members.iter().filter(|node| **node != cx.me).filter_map(move |&node| {
            let State::Primary(primary) = &self.state else { return None };
            let feed = primary.feeds.get(&node);
            // A status from before the replica joined this epoch may describe another log.
            let epoch = cx.position().map(|position| position.epoch);
            let status = cx.peers.status(node, cx.now).filter(|status| {
                status.position.map(|position| position.epoch) == epoch
                    && feed.is_some_and(|feed| feed.ack.incarnation == status.incarnation)
            });
            Some(ReplicaState {
                durable: status.and_then(|status| status.durable.min(feed?.confirmed)),
                node,
                is_in_sync: feed.is_some_and(|feed| set.is_in_sync(node, feed.ack.incarnation)),
                is_connected: feed.is_some_and(|feed| !feed.is_silent(cx.now)),
                confirmed: feed.and_then(|feed| feed.confirmed),
            })
        })
    }

    /// The delay of each replica that responds, if this node is the primary.
    pub fn replica_delays(&self) -> Vec<ReplicaDelay> {
        match &self.state {
            State::Primary(primary) => primary.delays.report(&primary.feeds, self.cx.now),
            State::Follower(_) => Vec::new(),
        }
    }

    /// The round trip to the most distant replica that replies wait for; 0 if there is none.
    pub fn confirmation_round_trip(&self) -> Nanos {
        match &self.state {
            State::Primary(primary) if self.cx.view.spec.acknowledge == Acknowledge::Replicas => {
                primary.delays.longest_round_trip(&self.cx)
            }
            _ => Nanos(0),
        }
    }

    /// The node's role in its replica set.
    pub fn role(&self) -> Role {
        match &self.state {
            State::Primary(_) => Role::Primary,
            State::Follower(_) if self.cx.view.set.members.contains(&self.cx.me) => Role::Replica,
            State::Follower(_) => Role::Spare,
        }
    }

    /// The node's replication state, for the `status` command and metrics.
    pub fn progress(&self) -> Progress {
        let cx = &self.cx;
        let role = self.role();
        let follower = match &self.state {
            State::Follower(follower) if role == Role::Replica => Some(follower),
            _ => None,
        };
        let primary_end = follower.and_then(Follower::primary_end);
        Progress {
            role,
            epoch: epoch_number(cx.epoch),
            is_in_sync: cx.is_in_sync(),
            offset: cx.position().map(|position| position.offset),
            lag: primary_end.map_or(0, |end| end.saturating_sub(cx.log.end())),
            resync_percent: follower.and_then(Follower::resync_percent),
            backlog_bytes: cx.log.backlog_bytes(),
            backlog_limit: cx.backlog_limit(),
            clock_skew_ms: cx.peers.clock_skew_ms,
            counters: cx.counters,
            moving: self.mover.progress(),
            cancelled_moves: self.mover.cancelled,
        }
    }
}

/// Whether the primary should learn of a node's room before the next regular status.
fn has_changed(reported: Option<NodeRoom>, room: Option<NodeRoom>) -> bool {
    reported.zip(room).is_some_and(|(old, new)| {
        old.free.abs_diff(new.free) > old.free / 8
            || old.key_ceiling.abs_diff(new.key_ceiling) > old.free / 8
    })
}
