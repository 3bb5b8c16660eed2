//! Divides a snapshot file into sections that are read in turn, so that all shards load at once.
//!
//! A node with one key shard writes its slots in order. A single reader would feed one shard after
//! the other. The file has no index, but a chunk can be recognized by its salted checksums.

use std::io;
use std::path::Path;

use store::journal::{BLOCK_BYTES, Salt};

use super::chunks::ChunkReader;
use crate::bulk::Bulk;
use crate::disk::Disk;

/// Minimum size of a section, which is also about the memory of its reader.
const MIN_SECTION_BYTES: u64 = 4 << 20;
/// How far a section's first chunk is searched for. If a large value is in the way, the previous
/// section gets longer.
const MAX_SEARCH_BYTES: u64 = MIN_SECTION_BYTES / 2;
/// Number of sections above which each reads less far ahead.
const FEW_SECTIONS: u64 = 4;

/// Consecutive chunks of a snapshot.
pub(super) struct Section<D: Disk> {
    pub(super) chunks: ChunkReader<D>,
    /// File offset of the next section.
    end: u64,
}

impl<D: Disk> Section<D> {
    /// Whether the next chunk belongs to the next section. Never true for the last one.
    pub(super) fn is_done(&self) -> bool {
        self.chunks.offset >= self.end
    }
}

/// Opens at most `max_count` sections of about the same size, which cover the file.
pub(super) fn open<D: Disk>(
    bulk: &Bulk<D>,
    path: &Path,
    salt: Salt,
    max_count: u16,
) -> io::Result<Vec<Section<D>>> {
    let file = bulk.reader(path)?;
    let len = file.len();
    let count = (len / MIN_SECTION_BYTES).clamp(1, max_count.into());
    let mut sections = Vec::new();
    let mut previous = ChunkReader::new(file, salt)?;
    for number in 1..count {
        let start = (len / count * number).next_multiple_of(BLOCK_BYTES as u64);
        let mut file = bulk.reader_from(path, start)?;
        if count > FEW_SECTIONS {
            file.share_disk();
        }
        if let Some(next) = ChunkReader::find(file, salt, start, MAX_SEARCH_BYTES)? {
            let end = next.offset;
            sections.push(Section { chunks: std::mem::replace(&mut previous, next), end });
        }
    }
    sections.push(Section { chunks: previous, end: u64::MAX });
    Ok(sections)
}
