//! The follower role of a node that is not the primary: it grants leases, applies batches, and
//! takes over when the primary fails.

use base::link::MemberId;
use base::replica_map::ReplicaSet;
use base::time::Nanos;

use super::context::{Action, Context, StoreMode};
use super::delay::{is_stalled, should_yield_takeover};
use super::log::{Block, Log, LogPosition, Offset};
use super::message::{
    Ack, Body, Health, Heartbeat, LeaseRequest, ResyncChunk, ResyncProgress, ResyncStart,
};
use super::read_lease::HeldLease;
use super::resync::IncomingResync;
use super::{CLIENT_TIMEOUT, FAILOVER_TIMEOUT, Mutant};

/// Silence of a serving primary after which a new epoch is taken for a takeover. It is shorter than
/// the timeout, because another replica may have heard the primary less recently.
const LOST_PRIMARY_SILENCE: Nanos = Nanos(FAILOVER_TIMEOUT.0 / 2);

#[derive(Debug)]
pub(super) struct Follower {
    /// The primary of the current epoch with its latest heartbeat, once it has sent one.
    primary: Option<(MemberId, Heartbeat)>,
    silent_since: Nanos,
    /// Whether the previous epoch's primary fell silent while it served, and no other has served since.
    pub(super) has_lost_primary: bool,
    /// The send time of the last heartbeat that this node has acknowledged, and thereby renewed the
    /// primary's leader lease.
    granted: Option<Nanos>,
    last_ack: Option<Ack>,
    resync: Option<IncomingResync>,
    resync_received: ResyncProgress,
    pub(super) read_lease: HeldLease,
}

impl Follower {
    pub(super) fn new(now: Nanos) -> Self {
        Self {
            primary: None,
            silent_since: now,
            has_lost_primary: false,
            granted: None,
            last_ack: None,
            resync: None,
            resync_received: ResyncProgress::default(),
            read_lease: HeldLease::default(),
        }
    }

    /// Handles a message of the current epoch.
    pub(super) fn receive(&mut self, cx: &mut Context, from: MemberId, body: Body) {
        if let Body::Heartbeat(heartbeat) = body {
            (self.primary, self.silent_since) = (Some((from, heartbeat)), cx.now);
            self.has_lost_primary &= !heartbeat.is_serving;
        }
        // A former primary's log is not final until its shards have stopped writing.
        if cx.local.mode != Some(StoreMode::Replica) {
            return;
        }
        match body {
            Body::Heartbeat(heartbeat) => {
                (self.granted, cx.last_grant) = (Some(heartbeat.sent_at), cx.now);
            }
            Body::Lease(grant) => self.read_lease.receive(grant),
            Body::Fetch(after) => send_tail(cx, from, after),
            Body::Batches(previous, block) => self.receive_batches(cx, previous, &block),
            Body::Resync(start) => self.begin_resync(cx, start),
            Body::Chunk(chunk) => self.receive_chunk(cx, chunk),
            _ => {}
        }
    }

    fn receive_batches(&mut self, cx: &mut Context, previous: LogPosition, block: &Block) {
        let Some(block) = cx.log.continuation(previous, block) else { return };
        if let Some(resync) = &mut self.resync {
            self.resync_received.bytes += block.memory();
            cx.actions.push(Action::Load(resync.changes(&block)));
            cx.log.append(block);
        } else if cx.log.is_complete {
            cx.apply(block);
        }
        cx.log.trim(cx.backlog_limit(), Offset::MAX);
    }

    fn begin_resync(&mut self, cx: &mut Context, start: ResyncStart) {
        cx.invalidate_log();
        cx.log = Log::starting_at(start.position);
        cx.empty_stores();
        self.resync = Some(IncomingResync::new(start.seed));
        self.resync_received = ResyncProgress { id: start.id, bytes: 0 };
    }

    fn receive_chunk(&mut self, cx: &mut Context, chunk: ResyncChunk) {
        let is_current = chunk.resync == self.resync_received.id;
        let Some(resync) = self.resync.as_mut().filter(|_| is_current) else { return };
        self.resync_received.bytes += chunk.memory();
        cx.actions.push(Action::Load(resync.chunk(chunk)));
        if resync.is_done() {
            self.resync = None;
            cx.complete_log();
        }
    }

    /// Subtracts the time `pause`, for which this process was stalled, from how long the primary
    /// has been silent.
    pub(super) fn discount_pause(&mut self, pause: Nanos, now: Nanos) {
        self.silent_since = self.silent_since.after(pause).min(now);
    }

    /// Aborts a full resync, because some of its messages may be lost.
    pub(super) fn abort_resync(&mut self) {
        self.resync = None;
    }

    pub(super) fn link_reset(&mut self, peer: MemberId) {
        if self.primary.is_none_or(|(primary, _)| primary == peer) {
            self.abort_resync();
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        // The keys may have taken the backlog's room since the last batch.
        if cx.local.room.is_some() {
            cx.log.trim(cx.backlog_limit(), Offset::MAX);
        }

        self.read_lease.activate(cx);
        self.acknowledge(cx);
        let silence = cx.now.since(self.silent_since);
        let is_ready = cx.local.mode == Some(StoreMode::Replica) && cx.epoch == cx.view.set.epoch;
        if silence < FAILOVER_TIMEOUT || !is_ready || !cx.may_propose() {
            return;
        }
        // Healthy replicas in the primary's zone get a head start.
        let may_take_over = match cx.health() {
            Health::Good if !should_yield_takeover(cx) && !has_nearer_replica(cx) => true,
            Health::Good | Health::ClockSkewed | Health::Faulted => {
                silence.0 >= 3 * FAILOVER_TIMEOUT.0
            }
            Health::Leaving => false,
        };
        // With several sets, a spare may be about to join any of them.
        let may_compete = cx.view.set.has(cx.me) || !cx.view.map.is_sharded();
        if !may_take_over || !may_compete || !cx.view.nodes.contains(&cx.me) {
            return;
        }
        let is_in_sync = cx.is_in_sync();
        let is_in_sync = Mutant::LaggingReplicaTakesOver.replace(is_in_sync, true);
        if is_in_sync {
            cx.propose(cx.next_epoch(cx.me, cx.incarnation));
        } else if let Some(next) = elect_after_total_loss(cx) {
            // This node may never have granted the leases that the old primary held.
            cx.last_grant = cx.now;
            cx.propose(next);
        }
    }

    /// Sends the primary an acknowledgement, if its content has changed since the last one.
    fn acknowledge(&mut self, cx: &mut Context) {
        let (Some((primary, _)), Some(heartbeat)) = (self.primary, self.granted) else { return };
        let reported = self.last_ack.map(|ack| ack.resync);
        let held_back = reported.filter(|progress| progress.id == self.resync_received.id);
        let ack = Ack {
            incarnation: cx.incarnation,
            heartbeat,
            position: cx.position(),
            confirmed: cx.local.confirmed.filter(|_| cx.position().is_some()),
            resync: held_back.filter(|_| cx.local.is_congested).unwrap_or(self.resync_received),
            health: cx.health(),
            lease: Some(LeaseRequest {
                sent_at: cx.last_grant,
                generation: self.read_lease.generation,
                wants_commits: cx.local.has_waiting_reads,
            }),
            successor: cx.local.successor,
        };
        if self.last_ack.replace(ack) != Some(ack) {
            cx.send(primary, Body::Ack(ack));
        }
    }

    /// The primary that currently serves clients, if any.
    pub(super) fn serving_primary(&self, now: Nanos) -> Option<MemberId> {
        let (primary, heartbeat) = self.primary?;
        (heartbeat.is_serving && now.since(self.silent_since) < CLIENT_TIMEOUT).then_some(primary)
    }

    /// Whether the primary was serving at its last heartbeat.
    pub(super) fn is_primary_serving(&self) -> Option<bool> {
        self.primary.map(|(_, heartbeat)| heartbeat.is_serving)
    }

    /// Whether the primary was serving, and has fallen silent.
    pub(super) fn is_primary_lost(&self, now: Nanos) -> bool {
        self.is_primary_serving() == Some(true)
            && now.since(self.silent_since) >= LOST_PRIMARY_SILENCE
    }

    /// The end of the primary's log at its last heartbeat.
    pub(super) fn primary_end(&self) -> Option<Offset> {
        self.primary.map(|(_, heartbeat)| heartbeat.end)
    }

    pub(super) fn resync_percent(&self) -> Option<u8> {
        self.resync.as_ref().map(IncomingResync::percent)
    }
}

/// Whether this node is outside the primary's zone, and a replica in that zone could take over.
fn has_nearer_replica(cx: &Context) -> bool {
    let set = &cx.view.set;
    let Some(zone) = cx.peers.last_zone(set.primary).filter(|zone| *zone != cx.local.domain.zone)
    else {
        return false;
    };
    set.in_sync.iter().filter(|(node, _)| **node != set.primary).any(|(&node, &incarnation)| {
        cx.peers.status(node, cx.now).is_some_and(|status| {
            (status.domain.zone, status.incarnation, status.health)
                == (zone, incarnation, Health::Good)
        }) && !is_stalled(cx, node)
    })
}

/// Sends a newly elected primary the part of the replication log that follows its position `after`,
/// if its log is a prefix of this node's.
fn send_tail(cx: &mut Context, to: MemberId, after: LogPosition) {
    if !cx.log.is_complete || !cx.log.contains(after) {
        return;
    }
    let mut offset = after.offset;
    while let Some((previous, block)) = cx.log.block_after(offset) {
        offset = block.last();
        cx.send(to, Body::Batches(previous, block));
    }
}

/// Elects a primary after all in-sync members of the replica set have restarted. Returns the
/// replica set with this node as its primary, if this node's log is the longest.
///
/// Every in-sync node must have reported its position, because any of them may be the only one that
/// kept the latest batches.
fn elect_after_total_loss(cx: &Context) -> Option<ReplicaSet> {
    let set = &cx.view.set;
    let rank = |node: MemberId, position| (position, node == set.primary, std::cmp::Reverse(node));
    for &node in cx.view.nodes.iter().filter(|node| **node != cx.me) {
        let competes = set.has(node) || !cx.view.map.is_sharded();
        let status = cx.peers.status(node, cx.now).filter(|it| competes && it.set == set.id());
        // A status with an older version could come from a process before the listed one.
        let has_restarted = status.is_some_and(|status| {
            status.version == set.version && !set.is_in_sync(node, status.incarnation)
        });
        let is_awaited = set.in_sync.contains_key(&node) && !has_restarted;
        let is_awaited = Mutant::ElectsWithoutAllCopies.replace(is_awaited, false);
        if is_awaited {
            return None;
        }
        let own = rank(cx.me, cx.position());
        let is_better = status.is_some_and(|status| rank(node, status.position) > own);
        let is_better = Mutant::ElectsAnyCopy.replace(is_better, false);
        if is_better {
            return None;
        }
    }
    Some(cx.next_epoch(cx.me, cx.incarnation))
}
