//! The I/O layer: each shard's event loop, the protocol codecs, the servers and storage.

pub use http_codec as http;
pub use lock_free::{channel, publish};

mod append_buffer;
mod append_file;
pub mod limits;
pub mod path_policy;
pub mod proxy;
mod relay;
pub mod replication;
pub mod resp;
mod resp_proxy;
mod resp_server;
pub mod shard;
mod shared_counters;
pub mod storage;
pub mod trim;
