//! The state of a pairing as `status` and the metrics show it.

use base::pairing::PairRole;
use base::time::Nanos;

use super::incoming::StreamError;
use super::peers::CallError;

/// One node's view of its cluster's pairing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairStatus {
    /// The name of the other cluster's RemoteCluster.
    pub peer: String,
    /// This cluster's role.
    pub role: PairRole,
    /// The pairing's generation.
    pub generation: u64,
    /// The age of the standby's copy. Only the primaries of the two clusters know it.
    pub lag: Option<Nanos>,
    /// On the standby's primary, the progress of the copy in percent while it is incomplete.
    pub resync_percent: Option<u8>,
    /// On a primary, why the standby does not follow or could not take over.
    pub problem: Option<PairProblem>,
}

/// A problem of a pairing. The messages follow the name of the other cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PairProblem {
    /// The calls to the other cluster fail.
    #[error("is not available: {0}")]
    Unreachable(CallError),
    /// The other cluster is not the source of this pairing.
    #[error(
        "is not the source of this standby. It needs spec.cluster without standbyOf, and a \
         RemoteCluster from `corelane cluster export NAME --share keys` in this cluster"
    )]
    NotAccepted,
    /// The other cluster has ended or forgotten the pairing.
    #[error(
        "no longer has this pairing. Remove standbyOf to unlink, or run `corelane cluster switchover \
         --force` at a standby to make it the source. To follow a source that was recovered, apply the \
         Keyspace with standbyOf, then without it, and then with it again. A rebuilt cluster needs standbyOf to follow again"
    )]
    Unlinked,
    /// The source has restarted empty.
    #[error(
        "has restarted without its keys, so this standby keeps its copy. `corelane cluster switchover \
         --force` makes the copy the original; to follow the source instead, remove standbyOf and apply \
         it again. If a full resync was running, the last complete copy is in before-resync.rdb"
    )]
    SourceLostKeys,
    /// The standby has stopped for lack of memory.
    #[error(
        "has more keys than fit into this standby's free memory. Delete keys there or raise the limit \
         here; the standby then catches up by itself"
    )]
    TooLarge,
    /// The keys cannot be saved before a full resync.
    #[error("cannot be copied until this cluster's keys are saved: {0}")]
    CannotSave(String),
    /// The source's stream is malformed, or of a later release.
    #[error("sends changes that this node cannot read: {0}")]
    Unreadable(StreamError),
    /// The standby sends no requests.
    #[error("does not fetch the changes; `corelane status` in that cluster has the reason")]
    NotFollowing,
    /// The source is sealed, and cannot learn the outcome of the switchover.
    #[error(
        "has begun a switchover and is not available, so this cluster rejects writes. If it is lost, run \
         `corelane cluster switchover --force` here"
    )]
    Undecided,
}
