//! Tests of the cache: cluster ports, durability, memory limits, import and export.

pub(crate) mod backlog;
pub(crate) mod cluster;
pub(crate) mod cluster_clients;
pub(crate) mod cluster_differential;
pub(crate) mod cluster_isolation;
pub(crate) mod crashes;
pub(crate) mod durability;
pub(crate) mod follow;
mod json;
mod key_shards;
mod lasting_settings;
mod many_mappings;
mod memcached;
mod memory_limit;
mod newer_commands;
mod rebalance;
mod redis_server;
pub(crate) mod replication;
pub(crate) mod sharding;
mod shards;
mod short_io;
mod small_disk;
mod stalled_disk;
pub(crate) mod stalled_shard;
pub(crate) mod throttle;
pub(crate) mod transfer;
pub(crate) mod transfer_gaps;
