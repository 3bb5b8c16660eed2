//! Types that the data plane and the control plane share: time, ids, slots, rates and file frames.
//!
//! No I/O, thread or clock of its own. An edit here recompiles every other crate, so keep it small.

pub mod audit;
pub mod durability;
pub mod file;
pub mod ids;
pub mod link;
pub mod pairing;
pub mod partition;
pub mod quota;
pub mod rate;
pub mod replica_map;
pub mod rng;
pub mod room;
pub mod size;
pub mod slot;
pub mod slot_map;
pub mod stripes;
pub mod swar;
pub mod tap;
pub mod time;
pub mod timer_wheel;
mod unused_claims;

pub use quota::spend;
