//! Inspects stored files, and reconstructs damaged headers from the file contents.
//!
//! A file's salt (the seed of its checksums) can be derived from any of its checksums, and a
//! journal segment's first frame repeats the numbers in the segment header.

#![forbid(unsafe_code)]

use std::io;
use std::path::Path;

use store::journal::{
    BLOCK_BYTES, FileHeader, FileKind, FrameHead, MAX_FRAME_BYTES, NodeId, Position, Salt, Scanned,
    SegmentScan,
};
use store::snapshot::{CHUNK_HEAD_BYTES, ChunkHead};

use super::directory::{JOURNAL, SNAPSHOTS};
use super::disk::{Aligned, Disk, DiskFile};

/// The header fields needed to read a segment's frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHead {
    pub(super) salt: Salt,
    pub(super) first_frame: u64,
    pub(super) first_position: Position,
}

impl From<FileHeader> for SegmentHead {
    fn from(header: FileHeader) -> Self {
        let FileHeader { salt, first_frame, first_position, .. } = header;
        Self { salt: Salt::new(salt), first_frame, first_position }
    }
}

/// Reconstructs a segment header from the first frame. Returns `None` if that is damaged too.
pub(super) fn of_segment<D: Disk>(disk: &D, path: &Path) -> io::Result<Option<SegmentHead>> {
    let mut bytes = Aligned::new(MAX_FRAME_BYTES);
    let len = disk.open(path)?.read_all_at(&mut bytes, BLOCK_BYTES as u64)?;
    let bytes = &bytes[..len];
    let frame =
        FrameHead::salt(bytes).and_then(|salt| Some((salt, FrameHead::open(bytes, salt)?.0)));
    let Some((salt, head)) = frame else { return Ok(None) };
    // The payload checksum verifies the derived salt.
    let first = SegmentScan::new(bytes, salt, head.sequence, None).step();
    let (first_frame, first_position) = (head.sequence, head.position);
    let is_valid = matches!(first, Scanned::Frame(..));
    Ok(is_valid.then_some(SegmentHead { salt, first_frame, first_position }))
}

/// Derives a snapshot's salt (the seed of its checksums) from its first chunk. If that is damaged
/// too, the result matches no chunk.
pub(super) fn of_snapshot<D: Disk>(disk: &D, path: &Path) -> io::Result<Option<Salt>> {
    let mut bytes = Aligned::new(BLOCK_BYTES);
    let len = disk.open(path)?.read_all_at(&mut bytes, BLOCK_BYTES as u64)?;
    Ok(bytes[..len].first_chunk::<CHUNK_HEAD_BYTES>().and_then(ChunkHead::salt))
}

/// Returns the ID of the data directory that wrote the files under `root`, taken from the first
/// readable header of a snapshot or journal segment.
pub(super) fn owner<D: Disk>(disk: &D, root: &Path) -> Option<NodeId> {
    let files = [(SNAPSHOTS, FileKind::Snapshot), (JOURNAL, FileKind::Journal)];
    files.into_iter().find_map(|(dir, kind)| {
        let dir = root.join(dir);
        // Newest first, because old files may have been copied from another directory.
        disk.list(&dir).ok()?.iter().rev().find_map(|name| {
            let mut block = Aligned::new(BLOCK_BYTES);
            let len = disk.open(&dir.join(name)).ok()?.read_all_at(&mut block, 0).ok()?;
            Some(FileHeader::decode(&block[..len], kind).ok()?.node)
        })
    })
}

/// Whether a directory seems to hold keys: it has a snapshot, or a segment whose first frame was written.
pub(super) fn has_keys<D: Disk>(disk: &D, root: &Path) -> bool {
    let files = |dir: &str| {
        let dir = root.join(dir);
        let names = disk.list(&dir).unwrap_or_default().into_iter();
        names.filter(|name| name.parse::<u64>().is_ok()).map(move |name| dir.join(name))
    };
    let has_frame = |path: &Path| {
        let mut block = Aligned::new(BLOCK_BYTES);
        let read =
            disk.open(path).and_then(|file| file.read_all_at(&mut block, BLOCK_BYTES as u64));
        read.is_ok_and(|len| block[..len].iter().any(|byte| *byte != 0))
    };
    files(SNAPSHOTS).next().is_some() || files(JOURNAL).any(|path| has_frame(&path))
}
