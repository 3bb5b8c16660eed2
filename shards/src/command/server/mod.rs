//! Commands that inspect or administer the node.

pub(super) mod acl;
pub(super) mod acl_file;
pub(super) mod cluster;
mod cluster_view;
pub(super) mod config;
pub(super) mod definitions;
pub(super) mod disk_wait;
pub(super) mod export;
pub(super) mod failover;
pub(super) mod info;
pub(super) mod introspect;
pub(super) mod latency;
pub(super) mod latency_graph;
pub(super) mod memory;
pub(super) mod replication;
mod rewrite_file;
pub(super) mod saving;
pub(super) mod slow_log;
pub(super) mod stored_settings;
