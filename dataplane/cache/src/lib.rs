//! The cache's I/O: the Redis and memcached servers, the relay, the Redis proxy and replication.
//!
//! Start with [`shard::CacheServer`], which the event loop drives. This crate reaches the proxies only
//! through [`shard::ShardHost`].

use lock_free::{channel, publish};

mod relay;
pub mod replication;
pub mod resp;
mod resp_proxy;
mod resp_server;
pub mod shard;
pub mod transfer;
