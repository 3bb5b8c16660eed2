//! The messages between the nodes of a replicated cache.

use std::sync::Arc;

use base::link::MemberId;
use base::replica_map::{Epoch, Incarnation};
use base::stripes::StripeSet;
use base::time::{Nanos, UnixMs};
use store::ScanCursor;

use super::delay::DiskLatency;
use super::log::{Block, LogPosition, Offset};

/// A node's fitness to be a replica or primary, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The node has no known problem.
    #[default]
    Good,
    /// The node's wall clock is far from the majority's, so it is fit to be a replica but not a
    /// primary.
    ClockSkewed,
    /// The node's disk or memory accepts no more changes.
    Faulted,
    /// The node is shutting down.
    Leaving,
}

impl Health {
    pub(super) fn can_replicate(self) -> bool {
        self <= Self::ClockSkewed
    }
}

/// Hashes of a node's zone and host. A replica set spreads its members over both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomain {
    /// Hash of the setting `availability-zone`.
    pub zone: u64,
    /// Hash of the host in the node's peer address.
    pub host: u64,
}

impl FailureDomain {
    /// The failure domain of a node in this availability zone and on this host.
    pub fn new(zone: &[u8], host: &str) -> Self {
        Self { zone: crc32c::crc32c(zone).into(), host: crc32c::crc32c(host.as_bytes()).into() }
    }
}

/// A node's memory use and limit, which decide whether it can take more keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Bytes that the node's keys use.
    pub used: u64,
    /// `maxmemory`, or else the machine's memory. 0 if neither is known.
    pub limit: u64,
    /// Whether an RDB export is reading the node's keys.
    pub is_exporting: bool,
}

impl Capacity {
    /// Bytes of memory available for the keys of an incoming hash slot migration, after a reserve
    /// for client writes.
    pub fn free(&self) -> u64 {
        if self.limit == 0 {
            u64::MAX
        } else {
            (self.limit - self.limit / 32).saturating_sub(self.used)
        }
    }
}

/// A replication message, with the highest epoch that its sender knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) epoch: Epoch,
    pub(super) body: Body,
}

/// The payload of a replication message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// A node's periodic status, sent to all other nodes.
    Status(Status),
    /// The primary's periodic request to renew its leader lease, sent to its replicas and to the
    /// spare nodes.
    Heartbeat(Heartbeat),
    /// A follower's acknowledgement, sent to the primary.
    Ack(Ack),
    /// A newly elected primary's request for the part of the replication log that follows its own
    /// position.
    Fetch(LogPosition),
    /// Batches of changes from the replication log, with the log position that precedes them.
    Batches(LogPosition, Block),
    /// Starts a full resync: the follower drops its keys. Chunks of keys and batches of changes
    /// follow in one ordered stream.
    Resync(ResyncStart),
    /// A chunk of keys in a full resync.
    Chunk(ResyncChunk),
    /// Journal records of migrating hash slots, sent from the source primary to the target primary.
    MoveData(MoveData),
    /// The target primary's acknowledgement of the records of a hash slot migration.
    MoveAck(MoveAck),
    /// Pub/Sub messages, sent from any node to all others.
    Publish(Arc<Vec<u8>>),
    /// The primary grants, renews or revokes a read lease. Sent only after a [`LeaseRequest`], so
    /// older releases never get it.
    Lease(LeaseGrant),
}

/// The stages of a hash slot migration between two primaries, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MoveStage {
    /// The moving slots' keys and their changes are being sent to the target.
    Copying,
    /// The source has sent all keys of the migrating slots, and continues to send their changes.
    Copied,
    /// All keys and changes of the migrating slots have been sent, and no more will follow.
    Sealed,
}

/// One message in the stream of journal records that a hash slot migration sends to its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveData {
    pub(super) id: u64,
    /// Offset of this message in the move's record stream, which lets the target detect a gap.
    pub(super) offset: u64,
    /// The stage of the move after this message.
    pub(super) stage: MoveStage,
    pub(super) records: Vec<u8>,
}

/// The target primary's acknowledgement of its progress in a hash slot migration. The first one
/// confirms that it has no keys in those slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveAck {
    pub(super) id: u64,
    /// Bytes of the record stream that the target has received, for flow control.
    pub(super) received: u64,
    /// The last stage of the slot migration whose records the target and its in-sync replicas have
    /// all received.
    pub(super) stage: MoveStage,
    /// Whether the target has run out of memory.
    pub(super) is_full: bool,
}

/// A node's periodic report, used for elections, member selection and the clock check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The version of the replica set's configuration that the node knows.
    pub(super) version: u64,
    pub(super) incarnation: Incarnation,
    pub(super) position: Option<LogPosition>,
    pub(super) health: Health,
    pub(super) domain: FailureDomain,
    pub(super) wall_clock: UnixMs,
    /// The ID of the sender's replica set, to which the `version` and `position` in this status
    /// refer.
    pub(super) set: u32,
    pub(super) capacity: Capacity,
    /// Whether the node is in contact with a Raft leader. Older releases do not send this.
    pub(super) has_leader: bool,
    /// The version of the journal record format that the node can read ([`RECORD_LEVEL`]). Older
    /// releases do not send this, and count as 0.
    pub(super) record_level: u64,
    /// The offset of the last batch of the node's log that is on its disk. Older releases do not
    /// send this.
    pub(super) durable: Option<Offset>,
    /// The latency of the node's disk. Older releases do not send this.
    pub(super) disk: Option<DiskLatency>,
    /// `None` while the node's memory is ample. Older releases do not send this.
    pub(super) room: Option<NodeRoom>,
}

/// What the memory of a node has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRoom {
    /// The bytes up to which the node's keys may grow.
    pub key_ceiling: u64,
    /// The bytes that are left for data in transit.
    pub free: u64,
}

/// The primary's periodic heartbeat, which asks the followers to renew its leader lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Send time on the primary's clock.
    pub(super) sent_at: Nanos,
    pub(super) end: Offset,
    /// Whether the primary is serving clients.
    pub(super) is_serving: bool,
}

/// A follower's acknowledgement, which renews the primary's leader lease and reports the follower's
/// replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub(super) incarnation: Incarnation,
    /// The send time of the last heartbeat that the follower has acknowledged, on the primary's
    /// clock.
    pub(super) heartbeat: Nanos,
    pub(super) position: Option<LogPosition>,
    /// The replication offset up to which the follower acknowledges the log; see
    /// [`super::LocalState::confirmed`].
    pub(super) confirmed: Option<Offset>,
    pub(super) resync: ResyncProgress,
    pub(super) health: Health,
    /// The follower's request for a read lease. Older releases neither send nor read this.
    pub(super) lease: Option<LeaseRequest>,
    /// An operator's request that the primary hand its role over to a replica. Older releases
    /// neither send nor read this.
    pub(super) successor: Option<Successor>,
}

/// The replica that an operator wants as the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// The primary chooses among the in-sync replicas.
    Any,
    /// The replica on the node with this ID becomes the next primary.
    Node(MemberId),
}

impl Successor {
    /// Whether the operator's choice of the next primary permits `node`.
    pub fn allows(self, node: MemberId) -> bool {
        self == Self::Any || self == Self::Node(node)
    }

    /// Encodes an operator's optional choice of the next primary as a `u64`, with 0 for `None`.
    pub(super) fn encode(request: Option<Self>) -> u64 {
        match request {
            None => 0,
            Some(Self::Any) => 1,
            Some(Self::Node(node)) => node.saturating_add(2),
        }
    }

    pub(super) fn decode(word: u64) -> Option<Self> {
        (word > 0).then(|| word.checked_sub(2).map_or(Self::Any, Self::Node))
    }
}

/// A follower's request for a read lease: the primary's time-limited permission to serve reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseRequest {
    /// A time before the request was sent, on the follower's clock.
    pub(super) sent_at: Nanos,
    /// The revocation counter of the last read lease that the follower has received. Echoing it
    /// confirms to the primary that the follower knows of the revocations so far.
    pub(super) generation: u64,
    /// Whether client reads on the follower are waiting for changes to be committed, so that the
    /// primary should report each commit at once.
    pub(super) wants_commits: bool,
}

/// The message with which the primary grants a replica a read lease: time-limited permission to
/// serve reads. It replaces all earlier grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The ID of the replica's copy of the keys for which the read lease is valid. A restart or
    /// full resync changes that ID.
    pub(super) incarnation: Incarnation,
    /// A counter that the primary increments whenever it revokes hash slots from the read lease.
    /// The follower echoes it in its next request to confirm the revocation.
    pub(super) generation: u64,
    /// When the follower sent its lease request, on its own clock. The read lease's `duration`
    /// counts from then.
    pub(super) requested_at: Nanos,
    pub(super) duration: Nanos,
    pub(super) stripes: StripeSet,
    /// The replication offset that the follower must reach before it serves reads under this lease.
    pub(super) required: Offset,
    /// The replication offset that all in-sync replicas have reached; `None` if writes are
    /// acknowledged without waiting for replicas (`acknowledge: primary`).
    pub(super) committed: Option<Offset>,
}

/// A follower's progress in its latest full resync, for flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResyncProgress {
    pub(super) id: u64,
    pub(super) bytes: u64,
}

/// The beginning of a full resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncStart {
    pub(super) id: u64,
    /// The seed with which the primary hashes keys. The follower needs it to tell which chunk of
    /// the resync a key belongs to.
    pub(super) seed: u64,
    /// The log position at which the resync starts. The primary streams the batches after it.
    pub(super) position: LogPosition,
}

/// A part of one primary shard's keys in a full resync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResyncChunk {
    /// The ID of the resync.
    pub resync: u64,
    /// Index of the primary's shard that produced the chunk.
    pub shard: u16,
    /// The range of scan cursors whose keys have all been sent once this message arrives; `None` if
    /// the range's data continues in further messages.
    pub range: Option<(ScanCursor, ScanCursor)>,
    /// The chunk's keys, as journal records.
    pub records: Vec<u8>,
}

impl ResyncChunk {
    /// The bytes that the chunk counts against the flow control window.
    pub(super) fn memory(&self) -> u64 {
        self.records.len() as u64 + 64
    }

    /// The size of the range of scan cursors that the chunk covers, for progress reports. All
    /// chunks of a resync add up to [`ScanCursor::END`].
    pub(super) fn width(&self) -> u64 {
        self.range.map_or(0, |(from, to)| to.0.saturating_sub(from.0))
    }
}

impl Message {
    /// Whether the message can be large. The connection between two nodes keeps such messages in
    /// order, and lets small ones overtake them.
    pub fn is_bulk(&self) -> bool {
        use Body::{Batches, Chunk, MoveData, Publish, Resync};
        matches!(self.body, Batches(..) | Resync(_) | Chunk(_) | MoveData(_) | Publish(_))
    }

    /// Whether a link may drop the message when it is congested.
    pub fn is_droppable(&self) -> bool {
        matches!(self.body, Body::Publish(_))
    }
}

/// The version of the journal record format that this release reads. Version 1 adds stored
/// settings, JSON, the metadata of memcached items, and the idempotent producers of streams.
pub(super) const RECORD_LEVEL: u64 = 1;
