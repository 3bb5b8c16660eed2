//! The node's files: the journal, snapshots, and what a restart makes of them.
//!
//! Two kinds of threads beside the shards own them. The log thread writes the journal, with one
//! sync for what all shards have changed. Long files go through a glommio executor, or through
//! the thread that needs them where there is no io_uring. Shards touch rings and words only
//! (`port`, `loading`); control threads have channels. The formats are `shards::journal`'s and
//! `shards::snapshot`'s, and docs/storage-format.md draws them.
//!
//! ```text
//! shards --port--> log_thread -> journal -> segments -> disk | sim
//!        <--loading-- recover <- bulk <- ring (glommio)   <--+
//! ```

#![forbid(unsafe_code)]

pub mod bulk;
pub mod directory;
pub mod disk;
mod group_commit;
mod headers;
pub mod journal;
pub mod loading;
pub mod log_thread;
pub mod port;
pub mod rebuild;
pub mod recover;
pub mod ring;
pub mod segments;
pub mod sim;
pub mod snapshot_file;
pub mod snapshots;
pub mod transfer;
