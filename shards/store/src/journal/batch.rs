//! Batches: the changes of one shard in one turn, or of one multi-shard operation.
//!
//! A batch is applied atomically. Large values are borrowed instead of copied, and are kept beside
//! the encoded records.
//!
//! ```text
//! u64 length of the records | records
//! ```

#![forbid(unsafe_code)]

use std::ops::Range;
use std::sync::Arc;

use base::room::{PendingBytes, STEP_BYTES};

use crate::pace;
use crate::store::{BlobExports, ExportId, ExportedBlob, StoredEntry, Value};

use super::part::encode_whole;
use super::record::{CollectionHead, SetHead};
use super::{Position, Record};

/// Minimum size of a value that the journal references in place instead of copying. Copying this
/// much takes 25 us.
pub(crate) const LEND_FROM_BYTES: usize = 256 << 10;

/// Minimum size of the records in a shared buffer that the journal references instead of copying.
const SHARE_FROM_BYTES: usize = 32 << 10;

/// The copies of a batch for the replicas: in the shard's buffer, and in the merged stream.
const REPLICA_COPIES: usize = 2;

/// Typical size of a record with a short key and a short value, for preallocation.
const SHORT_RECORD_BYTES: usize = 64;

/// The header of a batch of journal records, which holds their total length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHead(pub u64);

impl BatchHead {
    /// Size of the encoded header.
    pub const BYTES: usize = 8;
    /// Maximum length of a batch's records. The upper 16 bits are reserved, and a reader must stop
    /// if any is set.
    const MAX: u64 = (1 << 48) - 1;

    /// Encodes the header.
    pub fn encode(self) -> [u8; Self::BYTES] {
        debug_assert!(self.0 <= Self::MAX, "batch length exceeds 48 bits");
        self.0.to_le_bytes()
    }

    /// Decodes a header. Returns `None` if a reserved bit is set.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Option<Self> {
        let len = u64::from_le_bytes(bytes);
        (len <= Self::MAX).then_some(Self(len))
    }
}

/// A large value that the journal references in place instead of copying, to be spliced into the
/// encoded records.
#[derive(Debug)]
struct LentPart {
    /// Offset in the encoded records at which the value belongs.
    at: usize,
    value: LentBytes,
}

#[derive(Debug)]
enum LentBytes {
    /// A large value, which its shard keeps alive until the journal has written it.
    Value(ExportedBlob),
    /// Records in a buffer that a replica has received.
    Shared(Arc<Vec<u8>>, Range<usize>),
}

impl LentBytes {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Value(value) => value.bytes(),
            Self::Shared(buffer, range) => &buffer[range.clone()],
        }
    }

    /// Ends the loan. Returns the ID that a shard needs to release its value.
    fn discard(self) -> Option<ExportId> {
        match self {
            Self::Value(value) => Some(value.discard()),
            Self::Shared(..) => None,
        }
    }
}

/// A position in [`Records`], for [`Records::split_off`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordsMark {
    bytes: usize,
    lent: usize,
}

/// A buffer of encoded journal records, with the large values that they reference instead of
/// copying.
#[derive(Debug, Default)]
pub struct Records {
    bytes: Vec<u8>,
    lent: Vec<LentPart>,
    lent_bytes: usize,
    /// The room for the replicas' copies, which are made only when the records' batch ends.
    replica_copies: PendingBytes,
}

impl Records {
    /// Whether the buffer holds no record.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Encoded size of the records, including the large values that are referenced instead of
    /// copied.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.lent_bytes
    }

    /// Encoded size of the records, excluding the large values that are referenced instead of
    /// copied.
    #[inline]
    pub fn bytes_copied(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a record.
    #[inline]
    pub fn push(&mut self, record: &Record<'_>) {
        record.encode(&mut self.bytes);
    }

    /// Appends the record of a string key.
    #[inline]
    pub(super) fn push_string(&mut self, head: &SetHead<'_>, value: &[u8]) {
        head.encode(&mut self.bytes, value.len());
        pace::extend(&mut self.bytes, value);
    }

    /// Appends the journal record of a key. A large value is referenced through the `lender`
    /// registry instead of being copied.
    #[inline]
    pub fn push_entry(&mut self, entry: &StoredEntry<'_>, lender: &mut BlobExports) {
        self.push_entry_with(entry, Some(lender));
    }

    /// Appends the journal record of a key. A large value is referenced through the `lender`
    /// registry, or copied if there is none.
    #[inline]
    pub(super) fn push_entry_with(
        &mut self,
        entry: &StoredEntry<'_>,
        lender: Option<&mut BlobExports>,
    ) {
        let StoredEntry { db, slot, key, value, expires, modified, .. } = *entry;
        if let Some(collection) = &entry.collection {
            let (key, kind) = (key.bytes(), collection.kind());
            let head = CollectionHead { db, slot, key, kind, expires };
            return encode_whole(&head, collection, &mut self.bytes);
        }
        let len = value.bytes().len();
        let head = SetHead { db, slot, key: key.bytes(), expires, modified };
        head.encode(&mut self.bytes, len);
        match (value, lender) {
            (Value::Blob(blob), Some(lender)) if len >= LEND_FROM_BYTES => {
                let value = LentBytes::Value(lender.export(blob.clone()));
                self.lent.push(LentPart { at: self.bytes.len(), value });
                self.lent_bytes += len;
            }
            (value, _) => pace::extend(&mut self.bytes, value.bytes()),
        }
        if !entry.meta.is_empty() {
            self.push(&Record::Meta { db, slot, key: key.bytes(), meta: entry.meta });
        }
    }

    /// Counts the replicas' copies of these records as used memory, until their batch has ended.
    #[inline]
    pub fn reserve_replica_copies(&mut self) {
        self.reserve_copies_of(self.len());
    }

    #[inline]
    fn reserve_copies_of(&mut self, len: usize) {
        if REPLICA_COPIES * len >= self.replica_copies.bytes() + STEP_BYTES {
            self.replica_copies.grow_to(REPLICA_COPIES * len);
        }
    }

    /// The byte buffer, for encoding records directly into it.
    pub(crate) fn encoded(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Appends already encoded records.
    pub fn push_encoded(&mut self, records: &[u8]) {
        pace::extend(&mut self.bytes, records);
    }

    /// Appends the encoded records in `range` of a shared buffer. Long ones are not copied.
    pub fn push_shared(&mut self, buffer: &Arc<Vec<u8>>, range: Range<usize>) {
        // A lent part must follow at least one byte of its own batch.
        let shared = range.start + Self::bytes_to_copy(range.len())..range.end;
        self.push_encoded(&buffer[range.start..shared.start]);

        if !shared.is_empty() {
            self.lent_bytes += shared.len();
            let value = LentBytes::Shared(buffer.clone(), shared);
            self.lent.push(LentPart { at: self.bytes.len(), value });
        }
    }

    /// How many of `len` bytes [`Self::push_shared`] copies.
    pub fn bytes_to_copy(len: usize) -> usize {
        if len < SHARE_FROM_BYTES { len } else { 1 }
    }

    /// Takes the encoded records, with a copy of the referenced values. Adds the IDs of those to
    /// `returned`. The buffer keeps a capacity of at most `keep` bytes.
    pub fn take_bytes(&mut self, keep: usize, returned: &mut Vec<ExportId>) -> Vec<u8> {
        if self.lent.is_empty() && self.bytes.len() > keep {
            return std::mem::take(&mut self.bytes);
        }

        let mut bytes = Vec::with_capacity(self.len());
        self.pieces(&mut |piece| bytes.extend_from_slice(piece));

        self.clear(returned);
        if self.capacity() > keep {
            *self = Self::default();
        }
        bytes
    }

    /// Gives a new buffer the capacity `bytes`, so that it need not be copied while it fills.
    #[inline]
    pub fn reserve_once(&mut self, bytes: usize) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(bytes);
        }
    }

    /// Creates a buffer with capacity for `strings` short string records.
    pub(super) fn with_room(strings: usize) -> Self {
        Self { bytes: Vec::with_capacity(strings * SHORT_RECORD_BYTES), ..Self::default() }
    }

    /// Like [`Self::push_encoded`], for `records` that are no longer needed.
    #[inline]
    pub(super) fn move_encoded(&mut self, records: &mut [u8]) {
        pace::transfer(&mut self.bytes, records);
    }

    /// Moves all records of `other` to the end of this buffer.
    pub fn append(&mut self, other: &mut Self) {
        if self.is_empty() && self.bytes.capacity() < other.bytes.len() {
            return std::mem::swap(self, other);
        }
        let shift = self.bytes.len();
        pace::transfer(&mut self.bytes, &mut other.bytes);
        other.bytes.clear();
        let moved = other.lent.drain(..).map(|part| LentPart { at: part.at + shift, ..part });
        self.lent.extend(moved);
        self.lent_bytes += std::mem::take(&mut other.lent_bytes);
        self.replica_copies.append(&mut other.replica_copies);
    }

    /// Returns the current end of the buffer.
    pub fn mark(&self) -> RecordsMark {
        RecordsMark { bytes: self.bytes.len(), lent: self.lent.len() }
    }

    /// Removes and returns the records after `mark`.
    pub fn split_off(&mut self, mark: RecordsMark) -> Self {
        let mut lent = self.lent.split_off(mark.lent);
        lent.iter_mut().for_each(|part| part.at -= mark.bytes);
        let lent_bytes = lent.iter().map(|part| part.value.bytes().len()).sum();
        self.lent_bytes -= lent_bytes;

        let mut bytes = Vec::new();
        pace::transfer(&mut bytes, &mut self.bytes[mark.bytes..]);
        self.bytes.truncate(mark.bytes);

        let replica_copies =
            self.replica_copies.split_off(REPLICA_COPIES * (bytes.len() + lent_bytes));
        Self { bytes, lent, lent_bytes, replica_copies }
    }

    /// Visits the encoded bytes in order, including the large values that are referenced instead of
    /// copied.
    pub fn pieces(&self, visit: &mut dyn FnMut(&[u8])) {
        self.pieces_of(0..self.bytes.len(), visit);
    }

    fn pieces_of(&self, range: Range<usize>, visit: &mut dyn FnMut(&[u8])) {
        let mut from = range.start;
        // A value follows its record header, so one at the very start belongs to the previous
        // range.
        let lent = self.lent.iter().filter(|part| part.at > range.start && part.at <= range.end);
        for part in lent {
            visit(&self.bytes[from..part.at]);
            visit(part.value.bytes());
            from = part.at;
        }
        visit(&self.bytes[from..range.end]);
    }

    /// Clears the buffer, keeping its capacity. Adds the IDs of the large values that it referenced
    /// to `returned`, for their shard to release.
    pub fn clear(&mut self, returned: &mut Vec<ExportId>) {
        self.bytes.clear();
        returned.extend(self.lent.drain(..).filter_map(|part| part.value.discard()));
        self.lent_bytes = 0;
        self.replica_copies = PendingBytes::default();
    }

    /// The encoded records. The buffer must not reference large values stored outside it.
    pub fn bytes(&self) -> &[u8] {
        debug_assert!(self.lent.is_empty(), "the buffer holds borrowed values");
        &self.bytes
    }

    /// Allocated bytes of the buffer.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

/// The journal position of one batch of records, and its location within the [`Batches`] buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The batch's journal position.
    pub position: Position,
    /// Number of shards that each record a fragment of the batch; 1 if this is all of it.
    pub fragments: u16,
    /// End offset of the batch in the record buffer.
    end: usize,
    /// Encoded size of the batch's records, including the large values that are referenced instead
    /// of copied.
    len: usize,
}

/// A buffer of one shard's journal batches, each an atomic group of change records, to be written
/// to the journal or read from it.
#[derive(Debug, Default)]
pub struct Batches {
    records: Records,
    marks: Vec<Mark>,
    /// Total bytes of the completed batches.
    ended_bytes: usize,
    /// IDs of large values that the journal has finished writing, and that their shard may now
    /// release.
    pub returned: Vec<ExportId>,
}

impl Batches {
    /// The buffer of journal records. Records appended to it join the batch that has not been ended
    /// yet.
    #[inline]
    pub fn records(&mut self) -> &mut Records {
        &mut self.records
    }

    /// Whether records were appended since the last batch ended.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.records.len() > self.ended_bytes
    }

    /// Like [`Records::reserve_replica_copies`], for the open batch.
    #[inline]
    pub(super) fn reserve_replica_copies(&mut self) {
        self.records.reserve_copies_of(self.records.len() - self.ended_bytes);
    }

    /// Ends the reservation of the completed batches. The open one keeps its own.
    #[inline]
    pub(super) fn release_replica_copies(&mut self) {
        if !self.is_open() {
            self.records.replica_copies = PendingBytes::default();
        }
    }

    /// Whether the buffer holds no completed batch.
    pub fn is_empty(&self) -> bool {
        self.marks.is_empty()
    }

    /// The total size in bytes of all journal records in the buffer.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Ends the open batch and assigns its journal position.
    pub fn end(&mut self, position: Position) {
        self.end_fragment(position, 1);
    }

    /// Ends the open batch as one of `fragments` of the batch at `position`.
    #[inline]
    pub fn end_fragment(&mut self, position: Position, fragments: u16) {
        let len = self.records.len() - self.ended_bytes;
        self.ended_bytes = self.records.len();
        self.marks.push(Mark { position, fragments, end: self.records.bytes.len(), len });
    }

    /// Adds a batch without records ahead of the open one.
    pub fn add_empty(&mut self, position: Position) {
        let end = self.marks.last().map_or(0, |last| last.end);
        self.marks.push(Mark { position, fragments: 1, end, len: 0 });
    }

    /// The positions and extents of the completed batches, in order.
    pub fn marks(&self) -> &[Mark] {
        &self.marks
    }

    /// Visits the bytes of batch `number` in file format, header first.
    pub fn pieces(&self, number: usize, visit: &mut dyn FnMut(&[u8])) {
        visit(&BatchHead(self.marks[number].len as u64).encode());
        self.record_pieces(number, visit);
    }

    pub(super) fn record_pieces(&self, number: usize, visit: &mut dyn FnMut(&[u8])) {
        let start = number.checked_sub(1).map_or(0, |before| self.marks[before].end);
        self.records.pieces_of(start..self.marks[number].end, visit);
    }

    /// The size in bytes, including its header, that the batch at index `number` takes in the
    /// journal file.
    pub fn file_bytes(&self, number: usize) -> usize {
        BatchHead::BYTES + self.marks[number].len
    }

    /// Iterates over the journal position and records of each batch. The batches must not reference
    /// large values stored outside the buffer.
    pub fn iter(&self) -> impl Iterator<Item = (Position, &[u8])> {
        let starts = std::iter::once(0).chain(self.marks.iter().map(|mark| mark.end));
        let bytes = self.records.bytes();
        self.marks.iter().zip(starts).map(|(mark, start)| (mark.position, &bytes[start..mark.end]))
    }

    /// Removes all batches, and frees the buffer if its capacity exceeds `keep` bytes.
    pub fn clear(&mut self, keep: usize) {
        self.records.clear(&mut self.returned);
        if self.records.capacity() > keep {
            self.records = Records::default();
        }
        self.marks.clear();
        self.ended_bytes = 0;
    }
}
