//! The limit service's side of the protocol: exchanges heartbeats, publishes a [`View`] to the
//! shards, and passes each incoming frame to the shard that it concerns.
//!
//! It keeps no bucket and no request. A response names its shard in the request ID, and any other
//! frame by the slot of its bucket.

mod remote_clusters;

use std::sync::Arc;

use base::ids::ShardId;
use base::link::MemberId;
use base::partition::Partition;
use base::time::Nanos;

use super::clusters::Clusters;
use super::coordinator::{REPORT_INTERVAL, owner, shard_of_request};
use super::mail::{Barrier, Mail, Notice, Order, Outbox, Peer};
use super::peers::{PING_INTERVAL, Peers};
use super::protocol::{FEATURE_LEVEL, MAX_FRAME_BYTES, Message, SharedState};
use super::view::View;

/// Maximum bytes of one peer's frames that wait for a stalled shard. Beyond it, only responses are
/// kept.
const MAX_WAITING_BYTES: usize = 16 << 20;

/// Time for which a shard may leave the requests of other nodes unread. The node then stops
/// responding, so that they choose another home.
const STALL_TIMEOUT: Nanos = Nanos::SECOND;
/// How long the node stays silent after a stall: long enough for the others to notice, and so to
/// reroute the requests that it has ignored.
const STALL_SILENCE: Nanos = Nanos(600 * Nanos::MILLISECOND.0);

/// A peer has sent bytes that are no frames of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed frame")]
pub struct MalformedFrame;

#[derive(Clone, Copy, Debug, Default)]
struct ShardStatus {
    is_sharing: bool,
    awaited: Option<Barrier>,
    /// Whether the shard has been sent frames of other nodes since its last probe.
    has_frames: bool,
    /// When the probe was sent that the shard has yet to respond to.
    probed: Option<Nanos>,
}

#[derive(Debug, Default)]
struct Timers {
    tick: Nanos,
    ping: Nanos,
    /// Until when the node ignores other nodes, because a shard has stalled.
    silence: Nanos,
}

/// Connects the shards of a node to the other members of its cluster.
#[derive(Debug)]
pub struct Router {
    partition: Partition,
    shards: Vec<ShardStatus>,
    peers: Peers,
    clusters: Clusters,
    /// The next view, apart from what `peers` knows.
    draft: View,
    published: Arc<View>,
    /// Whether the shards are saving for the last time, so that their buckets must not change.
    is_sealed: bool,
    timers: Timers,
    /// Mail for the shards.
    pub outbox: Outbox,
    /// The service's own frames for other nodes. The caller sends and clears them.
    pub for_nodes: Mail,
    /// Members that have become reachable (`true`) or unreachable, for the log.
    pub changes: Vec<(MemberId, bool)>,
}

impl Router {
    /// Creates the router for a node whose buckets are distributed by `partition`.
    pub fn new(partition: Partition) -> Self {
        Self {
            partition,
            shards: vec![ShardStatus::default(); partition.shards().into()],
            peers: Peers::default(),
            clusters: Clusters::default(),
            draft: View::default(),
            published: Arc::default(),
            is_sealed: false,
            timers: Timers::default(),
            outbox: Outbox::new(partition.shards()),
            for_nodes: Mail::default(),
            changes: Vec::new(),
        }
    }

    /// Sets the sorted members of the cluster, and those that are about to exit. They are ignored
    /// while no shard needs them. Call this after [`Self::read_mail`], and before each
    /// [`Self::tick`].
    pub fn set_members(
        &mut self,
        me: MemberId,
        members: &[MemberId],
        leaving: &[MemberId],
        now: Nanos,
    ) {
        let draft = &mut self.draft;
        let before = (draft.is_active, draft.directory_len, draft.is_member, draft.resyncs);
        draft.is_active = self.shards.iter().any(|shard| shard.is_sharing);
        if !self.peers.is_guest() {
            let members = if draft.is_active { members } else { &[] };
            let was_member = std::mem::replace(&mut draft.is_member, members.contains(&me));
            draft.directory_len = members.len();
            draft.resyncs += u64::from(self.peers.set_members(me, members, was_member, now));
        }
        draft.resyncs += u64::from(self.peers.set_leaving(leaving, now));
        if before != (draft.is_active, draft.directory_len, draft.is_member, draft.resyncs) {
            self.publish();
        }
    }

    /// Makes the shards send the operations of cluster limits to [`Peer::Delegate`].
    pub fn delegate(&mut self) {
        self.draft.has_delegate = true;
        self.publish();
    }

    /// Hands this node's cluster membership over to the new process of a hot upgrade. From now on
    /// this process is no home, and the members respond to it as to a [`Peer::Guest`].
    pub fn become_guest(&mut self, now: Nanos) {
        self.is_sealed = false;
        self.peers.become_guest(now);
        self.publish();
    }

    fn publish(&mut self) {
        let view = self.peers.view(&self.draft, &self.published);
        if view != *self.published {
            self.published = Arc::new(view);
            self.order_all(&Order::View(self.published.clone()));
        }
    }

    fn order_all(&mut self, order: &Order) {
        for shard in (0..self.partition.shards()).map(ShardId) {
            self.outbox.for_shard(shard).orders.push(order.clone());
        }
    }

    /// Merges in a bucket that the old process of an upgrade saved `age` ago.
    pub fn inherit(&mut self, name: &[u8], state: &[u8], age: Nanos) {
        let order = Order::Inherit(name.into(), state.into(), age);
        self.outbox.for_shard(owner(self.partition, name)).orders.push(order);
    }

    /// Charges a bucket for tokens that the old process of an upgrade has admitted.
    pub fn inherit_charge(&mut self, name: &[u8], tokens: u32) {
        let order = Order::Charge(name.into(), tokens);
        self.outbox.for_shard(owner(self.partition, name)).orders.push(order);
    }

    /// Orders all shards to reach `barrier`. After a barrier that saves, the requests of other
    /// nodes are ignored, and go to another member.
    pub fn begin(&mut self, barrier: Barrier) {
        self.is_sealed |= matches!(barrier, Barrier::Save | Barrier::SaveAll);
        self.shards.iter_mut().for_each(|shard| shard.awaited = Some(barrier));
        self.order_all(&Order::Reach(barrier));
    }

    /// Whether all shards have reached the last barrier.
    pub fn is_reached(&self) -> bool {
        self.shards.iter().all(|shard| shard.awaited.is_none())
    }

    /// Handles a mail of the shard with the number `shard`, except its frames for nodes.
    pub fn read_mail(&mut self, shard: usize, mail: &Mail) {
        mail.streams().for_each(|(to, frames)| self.send_to_cluster(to, frames));
        let status = &mut self.shards[shard];
        for notice in &mail.notices {
            match *notice {
                Notice::Shared(ref config) => self.clusters.configure(config.clone()),
                Notice::Sharing(is_sharing) => status.is_sharing = is_sharing,
                Notice::Alive => status.probed = None,
                Notice::Reached(barrier) => {
                    status.awaited = status.awaited.filter(|it| *it != barrier)
                }
            }
        }
    }

    /// Handles the complete frames at the front of `bytes`, and returns their length.
    ///
    /// # Errors
    /// If a frame is malformed. The link must then be closed.
    pub fn receive(
        &mut self,
        from: Peer,
        bytes: &[u8],
        now: Nanos,
    ) -> Result<usize, MalformedFrame> {
        let (mut rest, mut has_responded) = (bytes, false);
        while let Some(len) = rest.first_chunk().map(|len| u32::from_le_bytes(*len) as usize) {
            if len > MAX_FRAME_BYTES {
                return Err(MalformedFrame);
            }
            let Some((frame, after)) = rest.split_at_checked(4 + len) else { break };
            rest = after;
            match Message::decode(&frame[4..]).ok_or(MalformedFrame)? {
                Message::Response(id, _) => {
                    has_responded = true;
                    let shard = shard_of_request(id);
                    if shard.0 < self.partition.shards() {
                        self.outbox.for_shard(shard).frames_of(from).extend_from_slice(frame);
                    }
                }
                Message::Pong(sent, level) => self.receive_pong(from, sent, level, now),
                Message::Confirm(shared) => self.clusters.gather(shared.call, frame),
                _ if self.is_sealed || now < self.timers.silence => {}
                Message::Ping(sent, level) => self.receive_ping(from, sent, level, now),
                Message::Request(_, name, _)
                | Message::Copy(name, _)
                | Message::Report(name, ..)
                | Message::Fetch(name)
                | Message::Share(SharedState { name, .. }) => self.pass_to_owner(from, name, frame),
            }
        }
        if let (Peer::Member(member), true) = (from, has_responded) {
            self.peers.record_contact(member, now);
        }
        Ok(bytes.len() - rest.len())
    }

    fn pass_to_owner(&mut self, from: Peer, bucket: &[u8], frame: &[u8]) {
        let owner = owner(self.partition, bucket);
        self.shards[usize::from(owner.0)].has_frames = true;
        let frames = self.outbox.for_shard(owner).frames_of(from);
        if frames.len() < MAX_WAITING_BYTES {
            frames.extend_from_slice(frame);
        }
    }

    fn probe_shards(&mut self, now: Nanos) {
        for (shard, status) in (0..).map(ShardId).zip(&mut self.shards) {
            match status.probed {
                Some(sent) if now.since(sent) > STALL_TIMEOUT => {
                    self.timers.silence = now.after(STALL_SILENCE);
                }
                None if std::mem::take(&mut status.has_frames) => {
                    status.probed = Some(now);
                    self.outbox.for_shard(shard).orders.push(Order::Probe);
                }
                _ => {}
            }
        }
    }

    fn receive_ping(&mut self, from: Peer, sent: Nanos, level: u32, now: Nanos) {
        if let Peer::Member(member) = from {
            self.peers.set_level(member, level);
            // A member pings only once it knows the limits. It has dropped earlier copies.
            self.draft.resyncs += u64::from(self.peers.is_first_ping(member, now));
            self.publish();
        } else if self.peers.is_alone() {
            return;
        }
        Message::Pong(sent, FEATURE_LEVEL).encode(self.for_nodes.frames_of(from));
    }

    fn receive_pong(&mut self, from: Peer, sent: Nanos, level: u32, now: Nanos) {
        let Peer::Member(member) = from else { return };
        self.peers.set_level(member, level);
        if self.peers.pong(member, sent, now) {
            self.changes.push((member, true));
            self.draft.resyncs += 1;
        }
        self.publish();
    }

    /// Handles a link to a member that has broken, or could not be opened.
    pub fn link_failed(&mut self, member: MemberId, now: Nanos) {
        if self.peers.mark_down(member, now) {
            self.changes.push((member, false));
            self.draft.resyncs += 1;
            self.publish();
        }
    }

    /// Whether a member has stopped responding to this node. It may still send its own pings.
    pub fn is_down(&self, member: MemberId) -> bool {
        self.peers.is_down(member)
    }

    /// The longest smoothed round trip to another member.
    pub fn max_round_trip(&self) -> Nanos {
        self.peers.max_round_trip()
    }

    /// When [`Self::tick`] has to be called next.
    pub fn next_tick(&self) -> Option<Nanos> {
        if !self.peers.is_alone() || self.clusters.has_timers() {
            return Some(self.timers.tick);
        }
        // A single node with cluster limits has to notice new members.
        self.draft.is_active.then_some(self.timers.tick.after(Nanos(4 * REPORT_INTERVAL.0)))
    }

    /// Starts the pings and calls that are due, and gives up on silent members. It must follow each
    /// other call.
    pub fn tick(&mut self, now: Nanos) {
        self.clusters.tick(!self.is_sealed && !self.peers.is_guest(), now);
        if std::mem::take(&mut self.clusters.has_changed) {
            self.draft.clusters = self.clusters.view(&self.published.clusters);
            self.draft.losses = self.clusters.losses;
            self.draft.reconnections = self.clusters.reconnections;
            self.publish();
        }
        if now < self.timers.tick {
            return;
        }
        self.timers.tick = now.after(REPORT_INTERVAL);
        self.probe_shards(now);
        for member in self.peers.silent(now) {
            self.link_failed(member, now);
        }
        if now >= self.timers.ping {
            self.timers.ping = now.after(PING_INTERVAL);
            for member in self.peers.all().map(Peer::Member) {
                Message::Ping(now, FEATURE_LEVEL).encode(self.for_nodes.frames_of(member));
            }
        }
    }
}
