//! The steps that start a node: cores, sockets, the data directory and the shard threads.

pub(crate) mod announce;
pub(crate) mod body_storage;
pub(crate) mod budgets;
pub(crate) mod control_setup;
pub(crate) mod cores;
pub(crate) mod crashes;
pub(crate) mod data_dir;
pub(crate) mod data_plane;
pub(crate) mod early_start;
pub(crate) mod eviction_state;
pub(crate) mod key_sources;
pub(crate) mod loaded_size;
pub(crate) mod memcached;
pub(crate) mod node_settings;
pub(crate) mod phase_options;
pub(crate) mod preload;
pub(crate) mod prepare;
pub(crate) mod proxy_setup;
pub(crate) mod shard_threads;
pub(crate) mod sockets;
pub(crate) mod storage;
pub(crate) mod telemetry;
pub(super) mod unix_socket;
