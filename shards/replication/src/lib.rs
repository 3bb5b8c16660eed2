//! The replication protocol of the cache, without I/O: PacificA over the journal's batches.
//!
//! A [`Replicator`] is one node's state machine. Its host feeds it messages, the replica map and
//! the time, and carries out its [`Action`]s. docs/internals/replication.md states the rules.
//!
//! ```text
//! shards --batches--> primary --Batches, Heartbeat--> follower --Apply--> journal, shards
//!        <---Gate----         <--------Ack-----------
//!                        \----- Propose: compare-and-swap in Raft -----/
//! ```

#![forbid(unsafe_code)]

mod backlog_size;
mod checkpoint;
mod context;
mod delay;
mod failover;
mod feed;
mod follower;
mod log;
mod membership;
mod message;
mod moves;
mod peers;
mod primary;
mod ranges;
mod read_gate;
mod read_lease;
mod replicator;
mod resync;
#[cfg(test)]
mod simulation;
mod spare;
pub mod standby;
mod topology;
mod unconfirmed;
pub mod verification;
mod wire;

pub use backlog_size::BacklogSize;
pub use checkpoint::{Anchor, CHECKPOINT_BYTES, Checkpoint};
pub use context::{Action, ClusterView, LocalState, NodeIdentity, StoreMode};
pub use delay::{DISK_STALL_TIME, DiskLatency, ReplicaDelay};
pub use log::{Block, History, LogPosition, Offset};
pub use message::{
    Body, Capacity, FailureDomain, Health, Message, NodeRoom, ResyncChunk, Successor,
};
pub use moves::{CancelReason, CancelledMoves, MoveObstacle, MoveProgress, SlotPlan};
pub use primary::{DRAIN_TIMEOUT, Gate};
pub use ranges::join_ranges;
pub use read_gate::{GateLease, PendingRead, ReadGate, ReadOutcome, ReadTicket};
pub use read_lease::ReadLease;
pub use replicator::{Counters, Progress, ReplicaState, Replicator, Role};
pub use topology::{
    ConfirmedPositions, Endpoint, FailoverRequest, IncompatibleNode, ReplicaInfo, ReplicaPositions,
    ReplicaRoom, ShardReplica, ShardReplication, Topology, Upstream,
};
pub use wire::WireError;

use base::time::Nanos;

/// A duration in milliseconds.
pub const fn millis(count: u64) -> Nanos {
    Nanos(count * Nanos::MILLISECOND.0)
}

const HEARTBEAT_INTERVAL: Nanos = millis(100);
/// Duration of the primary's leader lease, counted from the send time of a heartbeat that the
/// replicas have acknowledged.
const LEASE: Nanos = millis(800);
/// How long the primary may be silent before a replica takes over. The margin over [`LEASE`] covers
/// clock drift.
const FAILOVER_TIMEOUT: Nanos = millis(1_000);
/// Time without a working primary after which clients are disconnected, so that they try elsewhere.
const CLIENT_TIMEOUT: Nanos = millis(2_000);

/// A safety rule that the simulation breaks on purpose, to prove that the checker detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    ServesWithoutLease,
    RepliesBeforeConfirmation,
    DropsReplicaBeforeCommit,
    AddsReplicaThatLags,
    ForgetsLateProposal,
    LaggingReplicaTakesOver,
    ShrinksToOneCopy,
    SkipsLeaseWait,
    TrustsRestartedNode,
    ElectsWithoutAllCopies,
    ElectsAnyCopy,
    ServesDuringHandover,
    ResumesDivergedLog,
    ServesAfterProposingMove,
    FinishesBeforeSeal,
    ConfirmsMoveUnreplicated,
    KeepsCancelledImport,
    IgnoresFlushDuringMove,
    ReadsAfterLease,
    ReadsUnappliedSlot,
    ReadsUncommittedChange,
    RemovesLeaseHolder,
    HandsOverWithReadLease,
    MovesLeasedSlots,
    RepliesWithoutSlowReplica,
}

impl Mutant {
    /// A mutation testing hook: returns `correct`, or `broken` in a simulation run that
    /// deliberately breaks this safety rule.
    #[inline(always)]
    fn replace<T>(self, correct: T, broken: T) -> T {
        #[cfg(test)]
        let is_active = simulation::MUTANT.get() == Some(self);
        #[cfg(not(test))]
        let is_active = false;
        if is_active { broken } else { correct }
    }
}
