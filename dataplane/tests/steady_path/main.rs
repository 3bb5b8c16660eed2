//! On the steady path a shard asks neither the allocator nor a futex for anything.
//!
//! A whole shard runs on a thread whose allocations and futex calls are counted. Requests warm it
//! up; from then on there may be neither. One test runs at a time, since all shards share the
//! counters.
#![allow(clippy::unwrap_used)]

mod cache;
mod counting;
mod http2;
mod proxy;
