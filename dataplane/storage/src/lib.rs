//! Persistence: the journal, snapshots and recovery.
//!
//! The log thread writes the journal, with one sync for the changes of all shards. Syncs that no
//! reply waits for run on a second thread. Large files go through a glommio executor or, without
//! io_uring, through the calling thread. Shards use only
//! lock-free rings and atomics (`port`, `loading`); control threads use channels. `store::journal`
//! and `store::snapshot` define the formats, which docs/internals/storage-format.md describes.
//!
//! ```text
//! shards --port--> log_thread -> journal -> segments -> disk | sim
//!        <--loading-- recover <- bulk <- ring (glommio)   <--+
//! ```

#![forbid(unsafe_code)]

pub mod bulk;
pub mod delay;
pub mod directory;
pub mod disk;
mod group_commit;
mod headers;
pub mod host;
pub mod journal;
pub mod loading;
pub mod log_thread;
pub mod port;
pub mod read_only;
pub mod real_disk;
pub mod rebuild;
pub mod recover;
pub mod ring;
pub mod segments;
pub mod sim;
pub mod snapshot_file;
pub mod snapshots;
pub mod text_file;
