//! The primary role during one epoch (term): it recovers the replication log, streams it to the
//! followers, and decides which of them are in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{Acknowledge, Epoch, Incarnation, ReplicaSet, SlowNodes};
use base::room;
use base::stripes::StripeSet;
use base::time::Nanos;
use store::journal::BatchHead;

use super::backlog_size::BACKLOG_BYTES;
use super::context::{Action, Context, StoreMode};
use super::delay::{DISK_STALL_TIME, Delays, MIN_COPIES, exceeds_stall_time, is_stalled};
use super::failover::{Failover, FailoverStep};
use super::feed::Feed;
use super::log::{Block, Log, LogPosition, Offset};
use super::membership::Membership;
use super::message::{Body, Health, Heartbeat, ResyncChunk, Successor};
use super::standby::PrimaryView;
use super::{CLIENT_TIMEOUT, FAILOVER_TIMEOUT, HEARTBEAT_INTERVAL, Mutant, millis};

/// How long a new primary waits for progress while it fetches a longer log from another replica.
const FETCH_TIMEOUT: Nanos = millis(500);
/// Timeout of the primary's planned handover to a successor. After it, the replicas fail over by
/// themselves.
const HANDOVER_TIMEOUT: Nanos = millis(3_000);
/// The same from its first proposal, if the primary's disk is stalled. Its Raft log is on that disk,
/// so the proposal may never leave the node.
const STALLED_HANDOVER_TIMEOUT: Nanos = millis(500);
/// How long a planned change of a primary's role waits for its clients' commands to be committed.
/// New clients wait 5 s for a primary, which must also cover the handover.
pub const DRAIN_TIMEOUT: Nanos = millis(4_000);
/// The same for a primary whose disk or memory has failed, and which may never commit them.
const FAULTED_DRAIN_TIMEOUT: Nanos = millis(1_000);
/// How often the primary reconsiders its replica set's members. Which of them are in sync is
/// checked more often.
const MEMBERSHIP_INTERVAL: Nanos = millis(20);

/// The conditions under which the primary may send a reply to a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gate {
    /// End of the primary's lease. A reply may be sent only if the clock, read after the command
    /// has executed, is before this time.
    pub lease_until: Nanos,
    /// The replication offset that the replicas have acknowledged. A reply may be sent only if its
    /// command saw no change beyond it. `None` means no limit.
    pub confirmed: Option<Offset>,
    /// Whether in-sync replicas are so far behind that clients which write must wait.
    pub is_behind: bool,
    /// Whether commands that only remove data are exempt from `is_behind`, because an awaited replica
    /// reports a fault. If it lacks memory, it may never catch up without them.
    pub admits_removals: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The new primary waits for the leases of earlier primaries to expire, and fetches the batches
    /// of changes that only other replicas have.
    Recovering { leases_expire: Nanos, fetch_until: Nanos },
    /// The primary is serving. Holds the offset at which its epoch begins.
    Active(Offset),
    /// The primary has stopped serving this epoch and proposes a successor.
    HandingOver { deadline: Nanos, to: Successor },
}

#[derive(Debug)]
pub(super) struct Primary {
    pub(super) epoch: Epoch,
    phase: Phase,
    /// Whether the node holds keys that do not belong to this replica set, and must delete them
    /// before it serves as the primary.
    has_stale_copy: bool,
    pub(super) feeds: BTreeMap<MemberId, Feed>,
    pub(super) delays: Delays,
    /// Replicas, each with the ID of its copy of the keys, that a pending Raft proposal may still
    /// mark as in sync. Cleared when the replica set's version changes, since the proposal can then
    /// no longer commit.
    proposed: BTreeSet<(MemberId, Incarnation)>,
    proposed_version: u64,
    pub(super) membership: Membership,
    wanted_members: BTreeSet<MemberId>,
    next_membership_check: Nanos,
    last_heartbeat: Option<Heartbeat>,
    last_served: Option<Nanos>,
    failover: Option<Failover>,
    /// Since when a handover has been due, and waits for the commands of the primary's clients.
    draining_since: Option<Nanos>,
    walk: Option<u64>,
}

impl Primary {
    /// Creates the primary's state. With `starts_empty` the replica set begins without keys,
    /// whatever this node's stores still hold.
    pub(super) fn new(cx: &mut Context, starts_empty: bool) -> Self {
        let is_of_other_set = cx.log.is_complete && cx.position().is_none();
        let has_stale_copy = starts_empty || is_of_other_set;
        if has_stale_copy {
            cx.log = Log::new(None);
            cx.actions.push(Action::Invalidate);
        }
        let set = &cx.view.set;
        let leases_expire =
            if set.is_handover { cx.now } else { cx.last_grant.after(FAILOVER_TIMEOUT) };
        let leases_expire = Mutant::SkipsLeaseWait.replace(leases_expire, cx.now);
        Self {
            epoch: set.epoch,
            phase: Phase::Recovering { leases_expire, fetch_until: cx.now.after(FETCH_TIMEOUT) },
            has_stale_copy,
            feeds: BTreeMap::new(),
            delays: Delays::default(),
            proposed: BTreeSet::new(),
            proposed_version: set.version,
            membership: Membership::new(cx.now),
            wanted_members: set.members.clone(),
            next_membership_check: cx.now,
            last_heartbeat: None,
            // The first primary keeps the clients that it had before.
            last_served: (set.epoch == 1).then_some(cx.now),
            failover: None,
            draining_since: None,
            walk: None,
        }
    }

    pub(super) fn wanted_mode(&self, cx: &Context) -> StoreMode {
        match self.phase {
            Phase::Recovering { .. } if cx.log.is_complete || self.has_stale_copy => {
                StoreMode::Replica
            }
            Phase::HandingOver { .. } => {
                Mutant::ServesDuringHandover.replace(StoreMode::Replica, StoreMode::Primary)
            }
            _ => StoreMode::Primary,
        }
    }

    pub(super) fn is_serving(&self, now: Nanos) -> bool {
        self.last_served.is_some_and(|at| now.since(at) < CLIENT_TIMEOUT)
    }

    /// Whether this primary has finished its recovery and its shards accept writes.
    pub(super) fn is_active(&self, cx: &Context) -> bool {
        matches!(self.phase, Phase::Active(_)) && cx.local.mode == Some(StoreMode::Primary)
    }

    pub(super) fn has_failover(&self) -> bool {
        self.failover.is_some()
    }

    /// Whether a handover is due or has begun, so that no further command may start.
    pub(super) fn is_draining(&self) -> bool {
        self.draining_since.is_some() || matches!(self.phase, Phase::HandingOver { .. })
    }

    /// Whether the shards are scanning their stores for a full resync.
    pub(super) fn is_resyncing(&self) -> bool {
        self.walk.is_some()
    }

    /// Whether all replicas that are in sync, or may become so, have the batches up to `offset`.
    pub(super) fn is_replicated(&self, cx: &Context, offset: Offset) -> bool {
        self.awaited(cx).all(|feed| feed.and_then(|feed| feed.confirmed) >= Some(offset))
    }

    /// The state that the standby protocol needs, once this primary's epoch has begun.
    pub(super) fn view<'a>(&self, cx: &'a Context) -> Option<PrimaryView<'a>> {
        let (gate, end) = (self.gate(cx), Some(cx.log.end()));
        let confirmed = self.awaited(cx).map(|feed| feed.and_then(|feed| feed.confirmed));
        matches!(self.phase, Phase::Active(_)).then(|| PrimaryView {
            log: &cx.log,
            epoch: self.epoch,
            seed: cx.seed,
            databases: cx.databases,
            committed: confirmed.fold(end, Option::min),
            has_lease: gate.lease_until > cx.now,
            has_leader: cx.view.has_leader,
            is_behind: gate.is_behind,
            is_resyncing: self.is_resyncing(),
        })
    }

    /// Whether the primary's handover to a successor has timed out.
    pub(super) fn has_resigned(&self, now: Nanos) -> bool {
        matches!(self.phase, Phase::HandingOver { deadline, .. } if now >= deadline)
    }

    /// Handles a message of the current epoch.
    pub(super) fn receive(&mut self, cx: &mut Context, from: MemberId, body: Body) {
        match (body, &mut self.phase) {
            (Body::Ack(ack), phase) => {
                let is_new = !self.feeds.contains_key(&from);
                let feed = self.feeds.entry(from).or_insert_with(|| Feed::new(ack, cx.now));
                self.delays.receive(from, feed, &ack, cx.now);
                feed.receive(cx, ack);
                if let (true, Phase::Recovering { .. }) = (is_new, phase)
                    && let Some(own) = cx.log.position().filter(|own| ack.position > Some(*own))
                {
                    cx.send(from, Body::Fetch(own));
                }
            }
            (Body::Batches(previous, block), Phase::Recovering { fetch_until, .. }) => {
                let may_apply = cx.log.is_complete && cx.local.mode == Some(StoreMode::Replica);
                if let Some(block) = cx.log.continuation(previous, &block).filter(|_| may_apply) {
                    cx.apply(block);
                    *fetch_until = cx.now.after(FETCH_TIMEOUT);
                }
            }
            _ => {}
        }
    }

    pub(super) fn link_reset(&mut self, peer: MemberId) {
        if let Some(feed) = self.feeds.get_mut(&peer) {
            feed.stop();
            feed.read_lease.link_reset();
        }
        self.last_heartbeat = None;
    }

    pub(super) fn add_chunk(&mut self, cx: &Context, chunk: ResyncChunk) {
        let id = Some(chunk.resync);
        if let Some(feed) = self.feeds.values_mut().find(|feed| feed.resync_id() == id) {
            feed.add_chunk(cx.log.end(), chunk);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        if self.proposed_version != cx.view.set.version {
            self.proposed_version = cx.view.set.version;
            self.proposed.clear();
        }
        if let Phase::Recovering { leases_expire, fetch_until } = self.phase {
            self.recover(cx, leases_expire, fetch_until);
        }
        let flees_disk = self.should_leave_disk(cx);
        self.accept_failover(cx);
        let resigns = self.failover.is_some_and(|failover| failover.is_resignation);
        let is_forced = matches!(self.phase, Phase::Active(_))
            && (resigns || flees_disk || self.should_hand_over(cx));
        let is_due = self.follow_failover(cx, is_forced) || is_forced;
        let since = self.draining_since.unwrap_or(cx.now);
        self.draining_since = is_due.then_some(since);

        let is_faulted = flees_disk || cx.health() == Health::Faulted;
        let timeout = if is_faulted { FAULTED_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        let is_drained = !cx.local.has_clients || is_forced && cx.now.since(since) >= timeout;

        match self.phase {
            Phase::Recovering { .. } => {}
            Phase::Active(_) if is_due && is_drained => {
                let to = self.failover.map_or(Successor::Any, |failover| failover.to);
                self.phase = Phase::HandingOver { deadline: cx.now.after(HANDOVER_TIMEOUT), to };
                self.last_served = None;
                cx.counters.stall_handovers += u64::from(flees_disk);
            }
            Phase::Active(_) if self.is_stranded(cx) => {
                // It cannot propose a successor, so it stops its heartbeats and the replicas fail over.
                self.phase = Phase::HandingOver { deadline: cx.now, to: Successor::Any };
            }
            Phase::Active(start) => {
                self.delays.tick(cx, &self.feeds);
                let excluded = self.delays.excluded(cx, &self.feeds);
                self.feed_followers(cx, Some(start), &excluded);
                self.update_set(cx, start, &excluded);
            }
            Phase::HandingOver { to, .. } => {
                self.feed_followers(cx, None, &[]);
                self.name_successor(cx, to);
            }
        }
        if self.gate(cx).lease_until > cx.now {
            self.last_served = Some(cx.now);
        }
        self.send_heartbeats(cx);

        let confirmed = self.awaited(cx).flatten().filter_map(|feed| feed.confirmed);
        let needed = confirmed.chain(self.oldest_sent(cx)).min();
        cx.log.trim(cx.backlog_limit(), needed.unwrap_or(Offset::MAX));
    }

    /// Accepts a requested failover, and keeps it while a handover would succeed.
    fn accept_failover(&mut self, cx: &Context) {
        let is_active = matches!(self.phase, Phase::Active(_));
        let since = self.failover.map_or(cx.now, |failover| failover.since);
        let is_resignation =
            cx.local.is_resigning || self.failover.is_some_and(|failover| failover.is_resignation);

        let requested = self.requested_successor(cx).filter(|_| is_active);
        self.failover = requested.map(|to| Failover { to, since, is_resignation });
    }

    /// Continues or cancels a requested failover. Returns whether its handover is due. One that
    /// `is_forced` by a stop or a fault as well is never cancelled.
    fn follow_failover(&mut self, cx: &mut Context, is_forced: bool) -> bool {
        let Some(failover) = self.failover else { return false };
        let step = failover.step(cx.local.oldest_command, self.draining_since, cx.now);
        if step == FailoverStep::Cancel && !is_forced {
            self.failover = None;
            cx.counters.cancelled_failovers += 1;
        }

        step == FailoverStep::Drain
    }

    /// The lowest offset up to which a follower or the standby has been sent the log, unless that is
    /// excluded as slow, or beyond the configured backlog. When the backlog shrinks for lack of memory,
    /// it keeps what follows, and writers wait instead. A resync could otherwise never end.
    fn oldest_sent(&self, cx: &Context) -> Option<Offset> {
        cx.local.room?;
        let max_bytes = cx.local.backlog_size.limit(cx.local.capacity.used);

        let excluded = self.delays.excluded(cx, &self.feeds);
        let feeds = self.feeds.iter().filter(|(node, _)| !excluded.contains(node));
        feeds
            .filter_map(|(_, feed)| feed.sent_while_advancing(cx.now))
            .chain(cx.local.standby_sent)
            .filter(|sent| cx.log.bytes_after(*sent) <= max_bytes)
            .min()
    }

    /// Grants the in-sync replicas leases to serve reads of the hash slots in `stripes`, and
    /// revokes all other read leases.
    pub(super) fn update_read_leases(&mut self, cx: &mut Context, stripes: StripeSet) {
        let gate = self.gate(cx);
        for (&node, feed) in &mut self.feeds {
            let Some(request) = feed.ack.lease else { continue };
            let incarnation = feed.ack.incarnation;
            let may_read = gate.lease_until > cx.now && cx.view.set.is_in_sync(node, incarnation);
            let stripes = if may_read { stripes } else { StripeSet::EMPTY };
            if let Some(grant) = feed.read_lease.update(cx, (incarnation, request), stripes, gate) {
                cx.send(node, Body::Lease(grant));
            }
        }
    }

    /// The slots from which any replica may still be serving reads.
    pub(super) fn leased_stripes(&self, now: Nanos) -> StripeSet {
        self.feeds.values().fold(StripeSet::EMPTY, |all, feed| all | feed.read_lease.stripes(now))
    }

    fn send_heartbeats(&mut self, cx: &mut Context) {
        let is_serving = self.is_serving(cx.now);
        let is_due = |last: Heartbeat| {
            last.is_serving != is_serving || cx.now.since(last.sent_at) >= HEARTBEAT_INTERVAL
        };
        if self.last_heartbeat.is_none_or(is_due) {
            let heartbeat = Heartbeat { sent_at: cx.now, end: cx.log.end(), is_serving };
            self.last_heartbeat = Some(heartbeat);
            cx.broadcast(&Body::Heartbeat(heartbeat));
        }
    }

    /// Starts serving as the primary once no earlier primary can still reply to clients, and no
    /// replica has further batches to fetch.
    ///
    /// This node's log already has all acknowledged batches. It fetches the unacknowledged ones so
    /// that the replicas that hold them need no full resync.
    fn recover(&mut self, cx: &mut Context, leases_expire: Nanos, fetch_until: Nanos) {
        if self.has_stale_copy && cx.local.mode == Some(StoreMode::Replica) {
            self.has_stale_copy = false;
            cx.empty_stores();
        }
        if cx.now < leases_expire || cx.local.mode != Some(self.wanted_mode(cx)) {
            return;
        }
        let Some(own) = cx.log.position() else {
            // Nobody has a log, so this node's keys are the beginning of one.
            cx.log = Log::starting_at(LogPosition { epoch: self.epoch, offset: 0 });
            cx.complete_log();
            self.phase = Phase::Active(0);
            return;
        };
        let mut others = cx.view.set.in_sync.keys().filter(|node| **node != cx.me);
        let has_no_more = |feed: &Feed| feed.ack.position <= Some(own);
        if cx.now >= fetch_until || others.all(|node| self.feeds.get(node).is_some_and(has_no_more))
        {
            // An empty batch marks the epoch, so that its logs outrank longer ones of older epochs.
            let (first, bytes) = (own.offset + 1, Arc::new(BatchHead(0).encode().to_vec()));
            cx.apply(Block { epoch: self.epoch, first, count: 1, bytes });
            self.phase = Phase::Active(first);
        }
    }

    /// Streams batches of changes to the replicas. Full resyncs run one at a time, and only once
    /// this primary is serving. The `excluded` replicas are slow.
    fn feed_followers(
        &mut self,
        cx: &mut Context,
        epoch_start: Option<Offset>,
        excluded: &[MemberId],
    ) {
        let mut walk = self.feeds.values().find_map(Feed::resync_id);
        // A full resync destroys a copy, so this node's disk must hold what that copy may have held.
        let may_resync = epoch_start.is_some_and(|start| cx.local.durable >= Some(start))
            && cx.local.mode == Some(StoreMode::Primary);
        for (&node, feed) in &mut self.feeds {
            let set = &cx.view.set;
            let is_awaited = set.in_sync.contains_key(&node)
                || self.proposed.contains(&(node, feed.ack.incarnation));
            let is_lost = feed.resync_id().is_some() && !feed.ack.health.can_replicate();
            if is_lost || !set.members.contains(&node) && !is_awaited {
                feed.stop();
                continue;
            }
            if feed.start(cx)
                && may_resync
                && walk.is_none()
                && self.delays.may_resync(cx, node, excluded)
            {
                self.delays.record_resync(node, cx.now);
                let id = cx.incarnation.wrapping_add(cx.counters.full_resyncs).max(1);
                feed.start_resync(cx, node, id);
                walk = Some(id);
            }
            feed.send(cx, node);
        }
        if std::mem::replace(&mut self.walk, walk) != walk {
            cx.actions.push(Action::Walk(walk.map(|id| (id, StripeSet::ALL))));
        }
    }

    /// The primary's replication state for the replica on `node`, if that node still has the copy
    /// of the keys that `incarnation` identifies.
    fn feed_of(&self, node: MemberId, incarnation: Incarnation) -> Option<&Feed> {
        let feed = self.feeds.get(&node);
        let listed = feed.filter(|feed| feed.ack.incarnation == incarnation);
        Mutant::TrustsRestartedNode.replace(listed, feed)
    }

    /// The replicas that the replica map lists as in sync, each with the state of its replication
    /// stream.
    pub(super) fn in_sync<'a>(
        &'a self,
        cx: &'a Context,
    ) -> impl Iterator<Item = (MemberId, Option<&'a Feed>)> {
        let replicas = cx.view.set.in_sync.iter().filter(|(node, _)| **node != cx.me);
        replicas.map(|(node, incarnation)| (*node, self.feed_of(*node, *incarnation)))
    }

    /// The replication state of each replica that client replies must wait for: those that are in
    /// sync, may become so, or hold a read lease. Yields `None` for a replica that has lost its
    /// copy of the keys.
    fn awaited<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = Option<&'a Feed>> {
        let is_fast = |(node, _): &(MemberId, _)| !self.delays.is_avoided(cx, *node);
        let listed = self
            .in_sync(cx)
            .filter(move |it| Mutant::RepliesWithoutSlowReplica.replace(true, is_fast(it)))
            .map(|(_, feed)| feed);
        let is_responsive = |feed: &Option<&Feed>| feed.is_none_or(|feed| !feed.is_silent(cx.now));
        let listed = listed.filter(move |feed| {
            Mutant::DropsReplicaBeforeCommit.replace(true, is_responsive(feed))
        });
        let proposed =
            self.proposed.iter().map(|(node, incarnation)| self.feed_of(*node, *incarnation));
        let proposed = proposed.take(Mutant::ForgetsLateProposal.replace(usize::MAX, 0));
        let unlisted = self.feeds.values().filter(|feed| {
            feed.joining_at.is_some()
                || Mutant::RemovesLeaseHolder.replace(feed.may_serve_reads(cx.now), false)
        });
        listed.chain(proposed).chain(unlisted.map(Some))
    }

    pub(super) fn gate(&self, cx: &Context) -> Gate {
        let start = match self.phase {
            Phase::Active(start) if cx.local.mode == Some(StoreMode::Primary) => start,
            Phase::HandingOver { .. } if Mutant::ServesDuringHandover.replace(false, true) => 0,
            _ => return Gate::default(),
        };
        let (mut lease_until, mut confirmed, mut lag) = (Nanos(u64::MAX), cx.log.end(), 0);
        for feed in self.awaited(cx) {
            let offset = feed.and_then(|feed| feed.confirmed);
            let lease = feed.filter(|_| offset >= Some(start)).map_or(Nanos(0), Feed::lease_until);
            let lease = Mutant::ServesWithoutLease.replace(lease, lease_until);
            lease_until = lease_until.min(lease);
            confirmed = confirmed.min(offset.unwrap_or(0));
            lag = lag.max(offset.map_or(0, |offset| cx.log.bytes_after(offset)));
        }
        let waits = cx.view.spec.acknowledge == Acknowledge::Replicas;
        let waits = Mutant::RepliesBeforeConfirmation.replace(waits, false);
        let unsent = self.oldest_sent(cx).map_or(0, |sent| cx.log.bytes_after(sent));
        let is_faulted = |feed: &Feed| feed.ack.health == Health::Faulted;

        Gate {
            lease_until,
            confirmed: waits.then_some(confirmed),
            is_behind: lag > BACKLOG_BYTES / 2 || room::is_long_queue(lag.max(unsent)),
            admits_removals: self.awaited(cx).flatten().any(is_faulted),
        }
    }

    /// Proposes a change of the replica set's members, or of which are in sync, when the followers'
    /// state requires it. The `excluded` replicas are slow.
    fn update_set(&mut self, cx: &mut Context, epoch_start: Offset, excluded: &[MemberId]) {
        if cx.now >= self.next_membership_check {
            self.next_membership_check = cx.now.after(MEMBERSHIP_INTERVAL);
            self.wanted_members = self.membership.wanted(cx);
        }
        let (set, members) = (&cx.view.set, &self.wanted_members);
        let mut in_sync = BTreeMap::from([(cx.me, cx.incarnation)]);
        // A new replica can take over, so the lease that it has granted must cover all read leases.
        let reads_until = self.feeds.values().map(|feed| feed.read_lease.until).max();
        for (&node, feed) in &mut self.feeds {
            let is_wanted =
                members.contains(&node) && feed.is_working(cx) && !excluded.contains(&node);
            let is_listed = set.is_in_sync(node, feed.ack.incarnation);
            if is_listed || !is_wanted || !feed.is_streaming() {
                feed.joining_at = None;
            } else if feed.has_caught_up(cx, epoch_start) {
                feed.joining_at.get_or_insert(cx.log.end());
            }
            let has_joined = feed.joining_at.is_some()
                && feed.confirmed >= feed.joining_at
                && Some(feed.lease_until()) >= reads_until;
            let has_joined = Mutant::AddsReplicaThatLags.replace(has_joined, true);
            if is_wanted && (is_listed || has_joined) {
                in_sync.insert(node, feed.ack.incarnation);
            }
        }
        // A listed replica stays while it may still answer this new primary, or while the set would
        // be too small without it. Of those, reachable ones are kept first.
        let min = cx.view.spec.min_in_sync();
        let min = Mutant::ShrinksToOneCopy.replace(min, 1);
        let mut listed: Vec<_> = self.in_sync(cx).collect();
        listed.sort_by_key(|(_, feed)| feed.is_none_or(|feed| feed.is_silent(cx.now)));
        for (node, feed) in listed {
            // A replica that waits for its disk has failed only once writes would wait for it, too.
            let waits_for_disk = |feed: &Feed| {
                cx.view.spec.slow_nodes == SlowNodes::Avoid
                    && feed.is_responsive(cx.now)
                    && exceeds_stall_time(cx, node)
                    && !self.gate(cx).is_behind
            };
            let is_only_slow = members.contains(&node)
                && feed.is_some_and(|feed| feed.is_working(cx) || waits_for_disk(feed));
            let min = if is_only_slow { min.max(MIN_COPIES) } else { min };
            let is_pending = !self.feeds.contains_key(&node) && !self.membership.is_settled(cx.now);
            if is_pending || in_sync.len() < min {
                in_sync.entry(node).or_insert(set.in_sync[&node]);
            }
        }
        // An earlier proposal that adds a replica is settled only by a new version.
        let is_settled = in_sync == set.in_sync && *members == set.members;
        if is_settled && self.proposed.is_empty() || !cx.may_propose() {
            return;
        }
        let added =
            in_sync.iter().filter(|(node, it)| **node != cx.me && !set.is_in_sync(**node, **it));
        self.proposed.extend(added.map(|(node, incarnation)| (*node, *incarnation)));
        cx.propose(ReplicaSet { in_sync, members: members.clone(), ..set.clone() });
    }

    /// The in-sync replicas that could take over now.
    fn successors<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = (MemberId, &'a Feed)> {
        let feeds = self.in_sync(cx).filter_map(|(node, feed)| Some((node, feed?)));
        feeds.filter(|(node, feed)| feed.is_working(cx) && !cx.view.is_draining(*node))
    }

    pub(super) fn has_successor(&self, cx: &Context) -> bool {
        self.successors(cx).next().is_some()
    }

    /// Whether this primary can leave its replica set: all intended members are in sync, and enough
    /// of them remain without this node.
    fn is_replaced(&self, cx: &Context) -> bool {
        let set = &cx.view.set;
        let is_complete = self.wanted_members.iter().all(|node| set.in_sync.contains_key(node));
        is_complete
            && self.membership.is_settled(cx.now)
            && cx.view.has_leader
            && self.successors(cx).count() >= cx.view.spec.min_in_sync()
    }

    /// Whether this primary is stuck: it has lost its leader lease and cannot reach a Raft leader,
    /// while a healthy replica that could take over can.
    fn is_stranded(&self, cx: &Context) -> bool {
        let reaches_raft = |(node, feed): (MemberId, &Feed)| {
            feed.ack.health == Health::Good
                && cx.peers.status(node, cx.now).is_some_and(|status| status.has_leader)
        };
        !cx.view.has_leader
            && !self.is_serving(cx.now)
            && self.membership.is_settled(cx.now)
            && self.gate(cx).lease_until <= cx.now
            && self.successors(cx).any(reaches_raft)
    }

    /// The next primary that an operator has requested, through this node or a follower, if a
    /// handover to it would succeed.
    fn requested_successor(&self, cx: &Context) -> Option<Successor> {
        // A node that resigns soon loses its Raft leader. It then falls silent, and the replicas fail over.
        let resigns = self.failover.is_some_and(|failover| failover.is_resignation);
        let can_propose = || cx.view.has_leader && self.gate(cx).lease_until > cx.now;

        let followers = self.feeds.values().filter(|feed| !feed.is_silent(cx.now));
        let mut requests = followers
            .filter_map(|feed| feed.ack.successor)
            .chain(cx.local.successor)
            .chain(self.failover.map(|failover| failover.to));
        requests.find(|to| {
            let is_fit = |(node, feed): (MemberId, &Feed)| {
                to.allows(node) && feed.ack.health == Health::Good
            };
            (resigns || can_propose()) && self.successors(cx).any(is_fit)
        })
    }

    /// Whether this primary's disk is stalled, and enough replicas would do better without it.
    fn should_leave_disk(&self, cx: &Context) -> bool {
        if cx.local.disk.pending < DISK_STALL_TIME || cx.view.spec.slow_nodes != SlowNodes::Avoid {
            return false;
        }
        let is_better = |(node, feed): (MemberId, &Feed)| {
            // The stalled disk may have stopped this node's part in Raft.
            let reaches_raft = cx.peers.status(node, cx.now).is_some_and(|it| it.has_leader);
            feed.ack.health == Health::Good && reaches_raft && self.delays.has_better_disk(cx, node)
        };
        self.successors(cx).filter(|(node, _)| !is_stalled(cx, *node)).count() >= MIN_COPIES
            && self.successors(cx).any(is_better)
    }

    fn should_hand_over(&self, cx: &Context) -> bool {
        let health = cx.health();
        if health == Health::Good {
            return cx.view.is_draining(cx.me) && self.is_replaced(cx);
        }
        let has_healthy = self.successors(cx).any(|(_, feed)| feed.ack.health == Health::Good);
        // A faulted primary still serves reads, which a set that is too small would not.
        let remaining = self.successors(cx).count() + usize::from(health.can_replicate());
        match health {
            Health::Leaving => self.has_successor(cx),
            _ => has_healthy && cx.view.has_leader && remaining >= cx.view.spec.min_in_sync(),
        }
    }

    /// Proposes a replica that has the whole log as the next primary. It need not wait for a lease
    /// to expire, since this node has stopped serving and no read lease is left.
    fn name_successor(&mut self, cx: &mut Context, to: Successor) {
        let is_leased = !self.leased_stripes(cx.now).is_empty();
        if Mutant::HandsOverWithReadLease.replace(is_leased, false) {
            return;
        }
        let is_final = cx.local.mode == Some(StoreMode::Replica);
        let is_final = Mutant::ServesDuringHandover.replace(is_final, true);
        let is_disk_stalled = cx.local.disk.pending >= DISK_STALL_TIME;
        let rank = |node: MemberId, feed: &Feed| {
            let has_no_better_disk = is_disk_stalled && !self.delays.has_better_disk(cx, node);
            (
                feed.ack.health,
                !to.allows(node),
                has_no_better_disk,
                self.delays.is_avoided(cx, node),
                cx.zone_of(node) != Some(cx.local.domain.zone),
            )
        };
        let best = self.successors(cx).map(|(node, feed)| rank(node, feed)).min();
        let successor = self.successors(cx).find(|(node, feed)| {
            Some(rank(*node, feed)) == best && feed.confirmed == Some(cx.log.end())
        });
        if let Some((node, feed)) = successor.filter(|_| is_final && cx.may_propose()) {
            let next = cx.next_epoch(node, feed.ack.incarnation);
            cx.propose(ReplicaSet { is_handover: true, ..next });
            if let (true, Phase::HandingOver { deadline, .. }) = (is_disk_stalled, &mut self.phase)
            {
                *deadline = cx.now.after(STALLED_HANDOVER_TIMEOUT).min(*deadline);
            }
        }
    }
}
