//! Numbers of the services on the peer port. They are part of the protocol between nodes.

/// Cluster membership: joins, reports and certificates.
pub(crate) const NODES: u8 = 0;
/// The Raft group of the configuration.
pub(crate) const CONFIG: u8 = 1;
/// The Raft group of jobs.
pub(crate) const JOBS: u8 = 2;
/// Calls between workers and the scheduler.
pub(crate) const JOB_CALLS: u8 = 3;
