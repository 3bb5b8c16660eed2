//! Tests that in steady state, a shard neither allocates nor waits on a futex.
//!
//! Each shard runs on a thread whose allocations and futex waits are counted. After a warm-up, both
//! counts must stay at zero. Tests run one at a time, since they share the counters.
//!
//! `pauses` runs the same shard without the counters, and with a quota of zero.
#![allow(clippy::unwrap_used)]

mod cache;
mod counting;
mod http2;
mod pauses;
mod proxy;
