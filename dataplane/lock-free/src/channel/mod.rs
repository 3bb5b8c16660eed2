//! Channels between shards: one ring buffer per direction and pair of shards, and one wake-up
//! signal ("doorbell") per shard.
//!
//! Nothing here blocks or makes a system call. The doorbell decides who must be woken, and the I/O
//! driver wakes it (`driver::Waker`). Callers define the messages, and the credit-based flow
//! control that keeps full rings from deadlocking.
//!
//! The `log` orders what concerns several shards. A `ready` set tells a shard which rings to read.
//!
//! All are checked with loom, which explores all interleavings and all stale reads that the memory
//! model allows: `RUSTFLAGS="--cfg loom" cargo test -p lock-free --release mesh`.

pub mod doorbell;
pub mod log;
pub mod ready;
pub mod ring;
pub(crate) mod sync;
