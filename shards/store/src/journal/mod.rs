//! The journal: the changes of all shards in one node-wide order.
//!
//! This module defines records (the effect of one change) and batches (one shard's changes in one
//! turn, applied atomically), and how they are recorded and replayed. It does no I/O;
//! `dataplane::storage` does. docs/internals/storage-format.md specifies the format, which every later
//! release must be able to read.
//!
//! ```text
//! shard 0  Recorder -- Batches --+                          +-> scan -> Replay -> Loader  shard 0
//! shard 1  Recorder -- Batches --+-> frames -> segments ----+
//!                                                           +-> ...              Loader  shard 1
//! ```

#![forbid(unsafe_code)]

mod batch;
mod chunk;
mod followed;
mod fragments;
mod held;
mod load;
mod long_string;
mod longest_element;
mod merger;
mod name_lengths;
mod part;
mod record;
mod recorder;
mod replay;
mod splitter;
pub mod test_support;
#[cfg(test)]
mod tests;
mod transfer;

pub use base::file::Bytes;
pub use base::file::{
    BLOCK_BYTES, FRAME_HEAD_BYTES, FileHeader, FileKind, FrameHead, HEADER_BYTES, HeaderError,
    MAX_FRAME_BYTES, NodeId, Position, Salt, ScanEnd, Scanned, SegmentScan, VERSION,
};
pub(crate) use batch::LEND_FROM_BYTES;
pub use batch::{BatchHead, Batches, Mark, Records, RecordsMark};
pub(crate) use chunk::{Progress, encode_change, encode_chunk, encode_string_chunk};
pub use fragments::Fragments;
pub use load::{LoadError, Loader};
pub(crate) use long_string::LongString;
pub use longest_element::{LONGEST_ELEMENT, LongestElement, NAME_COPIES};
pub use merger::{FragmentBuffer, FragmentPlace, Merger};
pub(crate) use name_lengths::TrackedName;
pub use part::{Part, put_message, put_string, take_message, take_string};
pub(crate) use part::{PartLog, string_bytes};
pub use record::{Record, RecordError, SlotRange, TransferSource, split_records};
pub use recorder::Recorder;
pub use replay::{Gap, Replay, Replayed};
pub use splitter::RecordSplitter;
pub use transfer::{CrossShardTransfer, TransferredValue, WholeValues};
