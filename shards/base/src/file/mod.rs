//! Headers and checksummed frames of stored files, shared by the journal, snapshots and Raft logs.
//!
//! docs/internals/storage-format.md specifies the bytes.

#![forbid(unsafe_code)]

mod frame;
mod header;
mod scan;

pub use frame::{FRAME_HEAD_BYTES, FrameHead, MAX_FRAME_BYTES, Salt};
pub use header::{FileHeader, FileKind, HEADER_BYTES, HeaderError, NodeId, VERSION};
pub use scan::{ScanEnd, Scanned, SegmentScan};

/// Block size of all file I/O. Direct I/O requires whole blocks.
pub const BLOCK_BYTES: usize = 4096;

/// The sequence number of a batch of changes in the journal, counted from 1. 0 precedes all
/// batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl Position {
    /// The following position.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The preceding position, saturating at 0.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// A cursor that reads little-endian numbers from a byte slice.
pub struct Bytes<'a>(pub &'a [u8]);

impl<'a> Bytes<'a> {
    /// Takes the next `len` bytes.
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*taken)
    }

    /// Takes the next `u8`.
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Takes the next `u16`.
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// Takes the next `u32`.
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Takes the next `u64`.
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
}
