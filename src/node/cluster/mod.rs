//! Connects the node to its cluster: peers, replication, rate limits, jobs and the service mesh.

pub(crate) mod bootstrap;
pub(crate) mod limits;
pub(crate) mod mesh;
pub(crate) mod peers;
pub(crate) mod ports;
pub(crate) mod rejoin;
pub(crate) mod replication;
pub(crate) mod scheduler;
mod standby;
mod verify;
