//! The replication thread: it hosts the protocol of `replication` on a running node.
//!
//! The thread starts when the cache is first replicated. Until then shards only check an empty ring.
//!
//! ```text
//! shards --port--> stores --> service: Replicator <--> links --> other nodes
//!        <--------        \-> disk --> checkpoint, journal      \-> Raft (proposals)
//! ```

#![forbid(unsafe_code)]

mod backup;
mod batch_index;
mod disk;
mod failover;
mod frames;
mod gathering;
mod handle;
mod inline;
mod links;
mod liveness;
mod long_messages;
mod memory_guard;
mod placement;
pub(crate) mod port;
mod proxied_settings;
mod reads;
mod replica_set;
mod report;
mod service;
mod session;
mod slots;
mod spreading;
mod standby;
mod stores;
mod stream;

pub(crate) use batch_index::BatchIndex;
pub use disk::{CHECKPOINT_FILE, read_checkpoint, write_checkpoint};
pub use handle::{ClusterUpdate, Replication, ReplicationSetup, ReplicationStatus, ShareStatus};
pub use inline::{InlinePrimary, InlineReplica};
pub use memory_guard::{AWAITS_MEMORY, LACKS_MEMORY};
pub use port::{ReplicationPort, ThreadPorts};
pub use replica_set::{ReplicaSetNode, ReplicaSetView};
pub use standby::{Completion, SourceDialer, StandbyLink};

use rustix::time::{ClockId, clock_gettime};
use shards::time::Nanos;

/// The clock for leases. Unlike the monotonic clock, it keeps running while the machine is
/// suspended.
pub(crate) fn lease_clock() -> Nanos {
    let time = clock_gettime(ClockId::Boottime);
    Nanos(time.tv_sec as u64 * Nanos::SECOND.0 + time.tv_nsec as u64)
}
