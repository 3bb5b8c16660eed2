//! Channels between shards: one ring per direction and pair, and a doorbell per shard.
//!
//! Nothing here blocks or makes a system call. The doorbell decides who must be woken, and the
//! driver wakes it (`driver::Waker`). The users define the messages, and the credits that keep full
//! rings from deadlocking.
//!
//! Both are checked with loom, which explores all interleavings and all stale reads that the memory
//! model allows: `RUSTFLAGS="--cfg loom" cargo test -p lock-free --release mesh`.

pub mod doorbell;
pub mod ring;
pub(crate) mod sync;
