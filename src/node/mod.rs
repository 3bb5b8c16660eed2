//! `corelane serve`: starts a node, reloads its configuration and shuts it down.

pub(crate) mod access_log;
pub(crate) mod announce;
pub(crate) mod certificates;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod cores;
pub(crate) mod data_dir;
pub(crate) mod flag_file;
pub(crate) mod listeners;
pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod names;
pub(crate) mod node_settings;
pub(crate) mod peers;
pub(crate) mod proxy_setup;
pub(crate) mod reload;
pub(crate) mod route_list;
pub(crate) mod scheduler;
pub(crate) mod serve;
pub(crate) mod shard_threads;
pub(crate) mod signals;
pub(crate) mod sockets;
pub(crate) mod storage;
pub(crate) mod traces;
pub(crate) mod trim;
pub(crate) mod upstream_tls;
