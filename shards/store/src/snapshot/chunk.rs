//! Snapshot chunks and their header format.

#![forbid(unsafe_code)]

use crate::journal::{Position, Records, Salt};
use crate::store::ScanCursor;

/// Size of a chunk header.
pub const CHUNK_HEAD_BYTES: usize = 48;

/// The type of a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkKind {
    /// A chunk that holds the records of keys.
    Entries,
    /// The last chunk: only a header, with the totals of the snapshot.
    End,
}

/// The header of a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkHead {
    /// Length of the records.
    pub len: u64,
    /// The journal position at which the chunk was taken: its keys include all changes up to there.
    /// In the trailer (`ChunkKind::End`), the journal's end after the last data chunk was taken.
    pub position: Position,
    /// Start of the range of scan cursors that the chunk covers. In the snapshot's final chunk
    /// (`ChunkKind::End`): the number of chunks.
    pub from: ScanCursor,
    /// Exclusive end of the range of scan cursors that the chunk covers. In the snapshot's final
    /// chunk (`ChunkKind::End`): the number of keys.
    pub to: ScanCursor,
    /// Number of entries in the chunk.
    pub entries: u32,
    /// The chunk's type.
    pub kind: ChunkKind,
}

impl ChunkHead {
    /// The header of an empty chunk at position 0.
    pub(super) const NOTHING: Self = Self {
        len: 0,
        position: Position(0),
        from: ScanCursor(0),
        to: ScanCursor(0),
        entries: 0,
        kind: ChunkKind::Entries,
    };

    /// Encodes the header for records with the checksum `records_sum`.
    pub fn encode(&self, records_sum: u32, salt: Salt) -> [u8; CHUNK_HEAD_BYTES] {
        let mut bytes = Vec::with_capacity(CHUNK_HEAD_BYTES);
        for word in [self.len, self.position.0, self.from.0, self.to.0] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&self.entries.to_le_bytes());
        let kind: u16 = match self.kind {
            ChunkKind::Entries => 0,
            ChunkKind::End => 1,
        };
        bytes.extend_from_slice(&kind.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&records_sum.to_le_bytes());
        bytes.extend_from_slice(&salt.sum(&bytes).to_le_bytes());
        bytes.try_into().expect("4 * 8 + 4 + 2 + 2 + 4 + 4 bytes")
    }

    /// Derives the file's salt (the seed of its checksums) from a chunk header. The result is
    /// correct only if the header is intact.
    pub fn salt(bytes: &[u8; CHUNK_HEAD_BYTES]) -> Option<Salt> {
        let (head, sum) = bytes.split_last_chunk()?;
        Some(Salt::behind(head, u32::from_le_bytes(*sum)))
    }

    /// Decodes a header and the checksum of its records. Returns `None` if it is corrupt or of an
    /// unknown kind.
    pub fn decode(bytes: &[u8; CHUNK_HEAD_BYTES], salt: Salt) -> Option<(Self, u32)> {
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        if salt.sum(body) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut rest = crate::journal::Bytes(body);
        let (len, position) = (rest.u64()?, Position(rest.u64()?));
        let (from, to) = (ScanCursor(rest.u64()?), ScanCursor(rest.u64()?));
        let entries = rest.u32()?;
        let kind = match (rest.u16()?, rest.u16()?) {
            (0, 0) if from < to && to <= ScanCursor::END => ChunkKind::Entries,
            (1, 0) if len == 0 => ChunkKind::End,
            _ => return None,
        };
        Some((Self { len, position, from, to, entries, kind }, rest.u32()?))
    }
}

/// A snapshot chunk, or part of one, waiting to be written.
#[derive(Debug)]
pub struct Chunk {
    /// The header, except for its length.
    pub head: ChunkHead,
    /// The records of the chunk's keys.
    pub records: Records,
    /// Whether more parts of this chunk follow. The last part carries the header.
    pub continues: bool,
}

impl Default for Chunk {
    fn default() -> Self {
        Self { head: ChunkHead::NOTHING, records: Records::default(), continues: false }
    }
}
