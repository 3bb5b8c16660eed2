//! The data and command logic of one shard, without I/O.
//!
//! This crate has no sockets, threads, clocks or entropy. Bytes, the time and a seed come in, and
//! bytes and effects go out, so whole shards can be simulated.

pub mod acl;
pub mod blocking;
pub mod command;
pub mod config_text;
mod counter;
pub mod effects;
pub mod fault;
pub mod fetch_leases;
pub mod glob;
pub mod journal;
pub mod json;
pub mod latency;
pub mod limit;
pub mod lock_table;
pub mod memory_budget;
pub mod multi_shard;
pub mod notify;
pub mod number;
pub mod pause;
pub mod persistence;
pub mod pubsub;
pub mod rdb;
pub mod replication;
pub mod reply;
pub mod reply_queue;
pub mod script;
pub mod session;
pub mod settings;
mod simd;
pub mod sketch;
pub mod slow_log;
pub mod snapshot;
pub mod stats;
pub mod store;
pub mod tap;
pub mod tracking;
pub mod watch;

pub use base::{
    ids, link, pairing, partition, replica_map, rng, slot, slot_map, stripes, swar, time,
    timer_wheel,
};
