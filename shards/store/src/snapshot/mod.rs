//! Snapshots: all keys of a node, taken while writes continue.
//!
//! A snapshot consists of chunks. Each covers some slots, or part of a large one, and records the
//! journal position at which its shard wrote it. For each key, recovery replays the journal records
//! that are newer than its chunk. Nothing is locked, and the shard count may change. This
//! module does no I/O; `dataplane::storage` does.
//!
//! ```text
//! slots      0 ..... 40 | 41 ..... 90 | 91 (first half) | 91 (second half) | 92 ...
//! position   1000       | 1007        | 1010            | 1012             | 1015
//! ```

#![forbid(unsafe_code)]

mod chunk;
mod copy_claims;
mod large;
mod positions;
#[cfg(test)]
mod tests;
mod walk;
mod write_pause;

pub use chunk::{CHUNK_HEAD_BYTES, Chunk, ChunkHead, ChunkKind};
pub use positions::{IncompleteSnapshot, Positions, places};
pub use walk::Walk;
pub use write_pause::{expire_write_pause, pauses_writes, take_abandoned_pause};
