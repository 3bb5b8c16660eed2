//! The keys of one shard, their journal records and snapshots, and the formats of their values.
//!
//! Start with [`Store`]. Like `shards`, this crate has no sockets, threads, clocks or entropy, and it
//! knows no Redis command.

pub mod config_text;
pub mod counter;
pub mod culprit;
pub mod fault;
pub mod fetch_leases;
pub mod glob;
pub mod heap;
pub mod journal;
pub mod json;
pub mod latency;
pub mod lock_table;
pub mod notify;
pub mod number;
pub mod pace;
mod pages;
pub mod pause;
pub mod persistence;
pub mod rdb;
pub mod server_mode;
pub mod simd;
pub mod sketch;
pub mod snapshot;
pub mod stats;
mod store;
pub mod tap;
pub mod watch;

pub use self::store::*;
