//! The journal: what shards have changed, in the one order of their node.
//!
//! Owns the bytes: records (what a change came to), batches (what one shard changed in one
//! turn, applied whole or not at all), frames (one write to the disk), the heads of files, and
//! how a restart tells the end of the journal from damage in it. Never opens a file and never
//! waits for one: `dataplane::storage` does. docs/storage-format.md draws the bytes, which every
//! later release has to read.
//!
//! ```text
//! shard 0  Recorder -- Batches --+                          +-> Scan -> Replay -> Loader  shard 0
//! shard 1  Recorder -- Batches --+-> frames -> segments ----+
//!                                                           +-> ...              Loader  shard 1
//! ```

#![forbid(unsafe_code)]

mod batch;
mod followed;
mod held;
mod load;
mod part;
mod portion;
mod record;
mod recorder;
mod replay;
#[cfg(test)]
mod tests;

pub use base::file::Bytes;
pub use base::file::{
    BLOCK_BYTES, FRAME_HEAD_BYTES, FileHeader, FileKind, FrameHead, HEADER_BYTES, HeaderError,
    MAX_FRAME_BYTES, NodeId, Position, Salt, Scan, ScanEnd, Scanned, VERSION,
};
pub(crate) use batch::LEND_FROM_BYTES;
pub use batch::{BatchHead, Batches, LentPart, Mark, Records, RecordsMark};
pub use load::{LoadError, Loader};
pub use part::Part;
pub(crate) use part::{PartLog, put_string, string_bytes, take_string};
pub(crate) use portion::{Progress, encode_change, encode_portion};
pub use record::{Record, RecordError, SlotRange, split_records};
pub use recorder::{Recorder, WholeValues};
pub use replay::{Gap, Replay};
