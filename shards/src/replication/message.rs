//! The messages between the nodes of a replicated cache.

use super::log::{Block, LogPosition, Offset};
use crate::replica_map::{Epoch, Incarnation};
use crate::store::ScanCursor;
use crate::time::{Nanos, UnixMs};

/// How fit a node is to hold a copy, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing is wrong.
    #[default]
    Good,
    /// Its wall clock is far from the majority's: a good replica, but a bad primary.
    ClockSkewed,
    /// Its disk or memory takes no more changes.
    Faulted,
    /// It is shutting down.
    Leaving,
}

impl Health {
    pub(super) fn can_replicate(self) -> bool {
        self <= Self::ClockSkewed
    }
}

/// Hashes of what nodes may fail together with. A replica set spreads over both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomain {
    /// Of the setting `availability-zone`.
    pub zone: u64,
    /// Of the host in the node's peer address.
    pub host: u64,
}

impl FailureDomain {
    /// The domain of a node in this availability zone and on this host.
    pub fn new(zone: &[u8], host: &str) -> Self {
        Self { zone: crc32c::crc32c(zone).into(), host: crc32c::crc32c(host.as_bytes()).into() }
    }
}

/// A message with the highest epoch that its sender knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) epoch: Epoch,
    pub(super) body: Body,
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// From every node to every other one.
    Status(Status),
    /// From the primary to all nodes, including spares.
    Heartbeat(Heartbeat),
    /// From a follower to the primary.
    Ack(Ack),
    /// A new primary asks for the batches after its own position.
    Fetch(LogPosition),
    /// Batches, with the position that precedes them.
    Batches(LogPosition, Block),
    /// The follower is to drop its keys. Chunks and batches follow in one order.
    Resync(ResyncStart),
    /// Keys of a full resync.
    Chunk(ResyncChunk),
}

/// What a node says about itself, for elections, the choice of members and the clock check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// Version of the replica set that the node knows.
    pub(super) version: u64,
    pub(super) incarnation: Incarnation,
    pub(super) position: Option<LogPosition>,
    pub(super) health: Health,
    pub(super) domain: FailureDomain,
    pub(super) wall_clock: UnixMs,
}

/// Asks for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// On the primary's clock.
    pub(super) sent_at: Nanos,
    pub(super) end: Offset,
    /// Whether the primary takes clients.
    pub(super) is_serving: bool,
}

/// Grants a lease and confirms batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub(super) incarnation: Incarnation,
    /// [`Heartbeat::sent_at`] of the last answered heartbeat.
    pub(super) heartbeat: Nanos,
    pub(super) position: Option<LogPosition>,
    /// See [`super::LocalState::confirmed`].
    pub(super) confirmed: Option<Offset>,
    pub(super) resync: ResyncProgress,
    pub(super) health: Health,
}

/// How much of its latest full resync a follower has processed, for flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResyncProgress {
    pub(super) id: u64,
    pub(super) bytes: u64,
}

/// The beginning of a full resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncStart {
    pub(super) id: u64,
    /// The primary's hash seed, which decides which chunk a key belongs to.
    pub(super) seed: u64,
    /// The batches after this position follow.
    pub(super) position: LogPosition,
}

/// One step of a primary's shard through its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResyncChunk {
    /// The resync that it belongs to.
    pub resync: u64,
    /// The primary's shard.
    pub shard: u16,
    /// The range of keys that is complete with this chunk. `None` if the chunk continues.
    pub range: Option<(ScanCursor, ScanCursor)>,
    /// Journal records.
    pub records: Vec<u8>,
}

impl ResyncChunk {
    /// The chunk's share of the flow control window.
    pub(super) fn memory(&self) -> u64 {
        self.records.len() as u64 + 64
    }

    /// The chunk's share of [`ScanCursor::END`].
    pub(super) fn width(&self) -> u64 {
        self.range.map_or(0, |(from, to)| to.0.saturating_sub(from.0))
    }
}

impl Message {
    /// Whether the message can be long. A link keeps these in order, and lets all others overtake them.
    pub fn is_bulk(&self) -> bool {
        matches!(self.body, Body::Batches(..) | Body::Resync(_) | Body::Chunk(_))
    }
}
