//! Raft for any state machine, built on openraft: log storage, snapshots and transport.
//!
//! ```text
//! propose --> openraft --> log_store --> log_file (one sync a batch)
//!               |  ^
//!      peers <--+  +--> machine --> your StateMachine, snapshot file
//! ```
//! Owns all bytes that Raft stores and sends: no type of a library is serialised as it is. A group
//! is one log with one state machine; groups share the connections between nodes.

#![forbid(unsafe_code)]

mod compaction;
mod config;
mod disk_space;
mod footprint;
mod group;
mod heartbeat;
mod joint_consensus;
mod log_file;
mod log_store;
mod machine;
mod memory_check;
mod messages;
mod mutant;
mod network;
pub mod peer;
mod pool;
mod reversion;
mod snapshot;
mod stopped;
mod storage_health;
mod types;
mod wire;

pub use footprint::{Footprint, FootprintEstimator};
pub use group::{Group, GroupStatus, IsRemoved, ProposeError, Settings};
pub use machine::{SnapshotWriter, StateMachine};
pub use memory_check::GrowthLimit;
pub use stopped::{LogPosition, Replayed, replay};
pub use types::NodeId;
#[doc(hidden)]
pub use wire::check_round_trips;

/// Wall-clock time in milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed();
    since_epoch.unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests;
