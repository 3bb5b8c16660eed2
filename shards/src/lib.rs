//! The data and command logic of one shard, without I/O.
//!
//! This crate has no sockets, threads, clocks or entropy. Bytes, the time and a seed come in, and
//! bytes and effects go out, so whole shards can be simulated.

pub mod acl;
pub mod blocking;
pub mod change_table;
pub mod command;
pub mod effects;
pub mod memory_budget;
pub mod multi_shard;
pub mod pubsub;
pub mod reply;
pub mod reply_queue;
pub mod reply_transit;
pub mod script;
pub mod session;
pub mod settings;
pub mod slot_routing;
pub mod slow_log;
#[cfg(test)]
mod test_allocator;
pub mod tracking;

pub use base::{
    audit, ids, link, pairing, partition, quota, replica_map, rng, room, slot, slot_map, stripes,
    swar, time, timer_wheel,
};
