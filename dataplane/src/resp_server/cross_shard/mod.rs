//! Requests whose keys belong to other shards: routing, forwarding and locks.

pub(super) mod in_flight;
pub(super) mod lock_queue;
pub(super) mod multi_shard;
pub(super) mod pipelines;
pub(super) mod remote;
pub(super) mod route;
