//! Numbers of the services on the peer port. They are part of the protocol between nodes.

/// The ID of the node-to-node RPC service for cluster membership: joins, status reports and
/// certificates.
pub const NODES: u8 = 0;
/// The ID of the node-to-node RPC service for the Raft group that stores the configuration.
pub const CONFIG: u8 = 1;
/// The ID of the node-to-node RPC service for the Raft group that stores job state.
pub const JOBS: u8 = 2;
/// The ID of the node-to-node RPC service for calls between workers and the job scheduler.
pub const JOB_CALLS: u8 = 3;
