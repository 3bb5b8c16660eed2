//! Numbers of the services on the peer port. They are part of the protocol between nodes.

/// The peer service for cluster membership: joins, reports and certificates.
pub(crate) const NODES: u8 = 0;
/// The peer service of the Raft group of the configuration.
pub(crate) const CONFIG: u8 = 1;
/// The peer service of the Raft group of jobs.
pub(crate) const JOBS: u8 = 2;
/// The peer service for calls between workers and the scheduler.
pub(crate) const JOB_CALLS: u8 = 3;
