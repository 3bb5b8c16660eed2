//! The I/O layer: each shard's event loop, the protocol codecs, the servers and storage.

pub use http_codec as http;
pub use lock_free::{channel, publish};

pub mod limits;
mod relay;
pub mod replication;
pub mod resp;
mod resp_proxy;
mod resp_server;
pub mod shard;
pub mod transfer;
pub mod trim;

/// Persistence, and the transfer of keys in an upgrade.
pub mod storage {
    pub use ::storage::*;

    pub use crate::transfer;
}
