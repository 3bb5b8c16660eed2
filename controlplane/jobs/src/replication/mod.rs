//! Durable storage of job state: a log file on a single node, a Raft group in a cluster.

mod attachments;
pub(super) mod clocks;
mod damaged_snapshot;
mod footprint;
pub(super) mod group;
pub(super) mod leave;
pub(super) mod log;
pub(super) mod log_file;
pub(super) mod member;
