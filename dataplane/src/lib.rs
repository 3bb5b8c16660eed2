//! Each shard's event loop, which drives the crates `proxy` and `cache`, and the links of rate limits.

pub use cache::{replication, resp};
pub use driver::trim;
pub use http_codec as http;
pub use lock_free::{channel, publish};

pub mod limits;
pub mod shard;

/// Persistence, and the transfer of keys in an upgrade.
pub mod storage {
    pub use cache::transfer;
    pub use storage::*;
}
