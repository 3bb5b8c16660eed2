//! Tracks which journal changes a snapshot already contains.

#![forbid(unsafe_code)]

use std::fmt;

use base::ids::{SLOTS, SlotId};

use super::ChunkHead;
use crate::journal::{Position, Record, RecordError};
use crate::store::{Hasher, ScanCursor};

/// Maps scan cursors to the journal position at which their snapshot chunk was taken.
#[derive(Clone, Debug, Default)]
pub struct Positions {
    /// End cursor and journal position of each chunk, sorted and without gaps.
    chunks: Vec<(ScanCursor, Position)>,
    /// For each hash slot, the index in `chunks` of the first snapshot chunk that overlaps it.
    first: Vec<u32>,
}

/// Error for a snapshot whose chunks do not cover every slot exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncompleteSnapshot {
    /// The first slot that is missing or duplicated.
    pub slot: u16,
}

impl fmt::Display for IncompleteSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slot {} is missing or duplicated", self.slot)
    }
}

impl std::error::Error for IncompleteSnapshot {}

impl Positions {
    /// Builds the map from all chunk headers of a snapshot.
    ///
    /// # Errors
    /// Fails if the chunks leave a gap or overlap.
    pub fn new(mut heads: Vec<ChunkHead>) -> Result<Self, IncompleteSnapshot> {
        heads.sort_unstable_by_key(|head| head.from);
        let mut end = ScanCursor(0);
        for head in &heads {
            if head.from != end {
                return Err(IncompleteSnapshot { slot: slot_number(end.min(head.from)) });
            }
            end = head.to;
        }
        if end != ScanCursor::END {
            return Err(IncompleteSnapshot { slot: slot_number(end) });
        }
        Ok(Self::of_sorted(&heads))
    }

    /// Builds the mapping from scan cursors to journal positions out of the surviving chunks of a
    /// damaged snapshot. Missing cursor ranges get position 0, so that all journal records for them
    /// are replayed.
    pub fn patched(mut heads: Vec<ChunkHead>) -> Self {
        heads.sort_unstable_by_key(|head| head.from);
        let mut whole: Vec<ChunkHead> = Vec::with_capacity(heads.len());
        let end = ChunkHead { from: ScanCursor::END, to: ScanCursor::END, ..ChunkHead::NOTHING };
        for mut head in heads.into_iter().chain([end]) {
            let covered = whole.last().map_or(ScanCursor(0), |before| before.to);
            if head.from > covered {
                whole.push(ChunkHead { from: covered, to: head.from, ..ChunkHead::NOTHING });
            }
            head.from = head.from.max(covered);
            if head.from < head.to {
                whole.push(head);
            }
        }
        Self::of_sorted(&whole)
    }

    /// Builds the mapping from scan cursors to journal positions out of individual keys; all other
    /// cursors get the position `rest`. For snapshots whose hash seed is lost, which makes the
    /// chunks' cursor ranges meaningless.
    pub fn of_keys(mut keys: Vec<(ScanCursor, Position)>, rest: Position) -> Self {
        keys.retain(|(_, position)| *position != rest);
        keys.sort_unstable();
        let (mut chunks, mut end) = (Vec::with_capacity(2 * keys.len() + 1), ScanCursor(0));
        for (place, position) in keys {
            // Two keys may share a cursor. The earlier position replays more, so nothing is lost.
            if place < end {
                continue;
            }
            if place > end {
                chunks.push((place, rest));
            }
            end = ScanCursor(place.0 + 1);
            chunks.push((end, position));
        }
        chunks.push((ScanCursor::END, rest));
        Self::with_chunks(chunks)
    }

    fn of_sorted(heads: &[ChunkHead]) -> Self {
        Self::with_chunks(heads.iter().map(|head| (head.to, head.position)).collect())
    }

    fn with_chunks(chunks: Vec<(ScanCursor, Position)>) -> Self {
        let starts = (0..SLOTS).filter_map(SlotId::new).map(|slot| ScanCursor::within(slot, 0, 1));
        let first = starts.map(|at| chunks.partition_point(|(to, _)| *to <= at) as u32).collect();
        Self { chunks, first }
    }

    /// The lowest journal position at which any chunk of the snapshot was taken. The snapshot
    /// contains all changes up to it.
    pub fn earliest(&self) -> Position {
        self.chunks.iter().map(|(_, at)| *at).min().unwrap_or_default()
    }

    /// The highest journal position at which any chunk of the snapshot was taken.
    pub fn latest(&self) -> Position {
        self.chunks.iter().map(|(_, at)| *at).max().unwrap_or_default()
    }

    /// The last journal position that the snapshot reflects for keys at cursor `at`.
    #[inline]
    pub fn of(&self, at: ScanCursor) -> Position {
        let Some(slot) = at.slot().filter(|_| !self.chunks.is_empty()) else { return Position(0) };
        let slot = usize::from(slot.get());
        let first = self.first[slot] as usize;
        // The last chunk of a slot may extend into the next slot.
        let last = self.first.get(slot + 1).map_or(self.chunks.len() - 1, |last| *last as usize);
        let before = self.chunks[first..last].partition_point(|(to, _)| *to <= at);
        self.chunks[first + before].1
    }
}

/// Pairs the cursor of each key in a chunk with the chunk's position, for [`Positions::of_keys`].
///
/// # Errors
/// Fails if a record cannot be decoded.
pub fn places(
    hasher: &Hasher,
    head: &ChunkHead,
    mut records: &[u8],
) -> Result<Vec<(ScanCursor, Position)>, RecordError> {
    let mut places = Vec::with_capacity(head.entries as usize);
    while let Some(record) = Record::next(&mut records)? {
        if let Some((_, _, key)) = record.key() {
            places.push((ScanCursor(hasher.hash(key).short()), head.position));
        }
    }
    Ok(places)
}

fn slot_number(at: ScanCursor) -> u16 {
    at.slot().map_or(SLOTS, SlotId::get)
}
