//! Requests whose keys belong to other shards: routing, forwarding, the log and locks.

pub(super) mod groups;
pub(super) mod held_clients;
pub(super) mod in_flight;
pub(super) mod lock_queue;
pub(super) mod long_scripts;
pub(super) mod multi_shard;
pub(super) mod outgoing;
pub(super) mod pipeline_window;
pub(super) mod pipelines;
pub(super) mod queued;
pub(super) mod remote;
pub(super) mod route;
mod subscriptions;
