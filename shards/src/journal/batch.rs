//! Batches: what one shard changed in one turn, or what an operation changed at several.
//!
//! Owns how records and batches lie one behind the other, and values too long to be copied,
//! which are lent and lie beside them. A batch is applied whole or not at all.
//!
//! ```text
//! u64 length of the records | records
//! ```

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::store::{BlobExports, ExportId, ExportedBlob, StoredEntry, Value};

use super::part::encode_whole;
use super::record::{CollectionHead, SetHead};
use super::{Position, Record};

/// Values from this length on are lent: copying one takes 25 us.
pub(crate) const LEND_FROM_BYTES: usize = 256 << 10;

/// Bytes of a record with a short key and a short value.
const SHORT_RECORD_BYTES: usize = 64;

/// What comes before the records of a batch: their length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHead(pub u64);

impl BatchHead {
    /// Its length in the file.
    pub const BYTES: usize = 8;
    /// The upper 16 bits are for later; a reader that finds some must not go on.
    const MAX: u64 = (1 << 48) - 1;

    /// The head's bytes.
    pub fn encode(self) -> [u8; Self::BYTES] {
        debug_assert!(self.0 <= Self::MAX, "no memory holds that much");
        self.0.to_le_bytes()
    }

    /// Reads a head; none where a newer release has given its upper bits a meaning.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Option<Self> {
        let len = u64::from_le_bytes(bytes);
        (len <= Self::MAX).then_some(Self(len))
    }
}

/// A long value that belongs between two of the bytes beside it.
#[derive(Debug)]
pub struct LentPart {
    /// Before which byte.
    pub at: usize,
    /// The value.
    pub value: ExportedBlob,
}

/// How far records had come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordsMark {
    bytes: usize,
    lent: usize,
}

/// Records one behind the other.
#[derive(Debug, Default)]
pub struct Records {
    bytes: Vec<u8>,
    lent: Vec<LentPart>,
    lent_bytes: usize,
}

impl Records {
    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Their length in the file.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.lent_bytes
    }

    /// Their length without what is lent.
    pub fn bytes_copied(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a record.
    #[inline]
    pub fn push(&mut self, record: &Record<'_>) {
        record.encode(&mut self.bytes);
    }

    /// Appends a string with its key.
    #[inline]
    pub(super) fn push_string(&mut self, head: &SetHead<'_>, value: &[u8]) {
        head.encode(&mut self.bytes, value.len());
        self.bytes.extend_from_slice(value);
    }

    /// Appends what an entry of a store is; a long value is lent.
    #[inline]
    pub fn push_entry(&mut self, entry: &StoredEntry<'_>, lender: &mut BlobExports) {
        self.push_entry_with(entry, Some(lender));
    }

    /// Appends the record of an entry. Without a lender, a long value is copied.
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
                let value = lender.export(blob.clone());
                self.lent.push(LentPart { at: self.bytes.len(), value });
                self.lent_bytes += len;
            }
            (value, _) => self.bytes.extend_from_slice(value.bytes()),
        }
    }

    /// Where records can be appended that are encoded elsewhere.
    pub(crate) fn encoded(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Appends bytes that are records already.
    pub fn push_encoded(&mut self, records: &[u8]) {
        self.bytes.extend_from_slice(records);
    }

    /// With room for so many short strings.
    pub(super) fn with_room(strings: usize) -> Self {
        Self { bytes: Vec::with_capacity(strings * SHORT_RECORD_BYTES), ..Self::default() }
    }

    /// Moves all of another one's behind these.
    pub fn append(&mut self, other: &mut Self) {
        if self.is_empty() && self.bytes.capacity() < other.bytes.len() {
            return std::mem::swap(self, other);
        }
        let shift = self.bytes.len();
        self.bytes.append(&mut other.bytes);
        let moved = other.lent.drain(..).map(|part| LentPart { at: part.at + shift, ..part });
        self.lent.extend(moved);
        self.lent_bytes += std::mem::take(&mut other.lent_bytes);
    }

    /// Where they stand.
    pub fn mark(&self) -> RecordsMark {
        RecordsMark { bytes: self.bytes.len(), lent: self.lent.len() }
    }

    /// Takes away what has come since.
    pub fn split_off(&mut self, mark: RecordsMark) -> Self {
        let mut lent = self.lent.split_off(mark.lent);
        lent.iter_mut().for_each(|part| part.at -= mark.bytes);
        let lent_bytes = lent.iter().map(|part| part.value.bytes().len()).sum();
        self.lent_bytes -= lent_bytes;
        Self { bytes: self.bytes.split_off(mark.bytes), lent, lent_bytes }
    }

    /// Visits their bytes in order.
    pub fn pieces(&self, visit: &mut dyn FnMut(&[u8])) {
        self.pieces_of(0..self.bytes.len(), visit);
    }

    fn pieces_of(&self, range: Range<usize>, visit: &mut dyn FnMut(&[u8])) {
        let mut from = range.start;
        // A value's own head comes before it, so one at the very start belongs to the range before.
        let lent = self.lent.iter().filter(|part| part.at > range.start && part.at <= range.end);
        for part in lent {
            visit(&self.bytes[from..part.at]);
            visit(part.value.bytes());
            from = part.at;
        }
        visit(&self.bytes[from..range.end]);
    }

    /// Empties it and keeps its memory; what was lent is to go home.
    pub fn clear(&mut self, returned: &mut Vec<ExportId>) {
        self.bytes.clear();
        returned.extend(self.lent.drain(..).map(|part| part.value.discard()));
        self.lent_bytes = 0;
    }

    /// The bytes, where nothing is lent.
    pub fn bytes(&self) -> &[u8] {
        debug_assert!(self.lent.is_empty(), "lent values lie elsewhere");
        &self.bytes
    }

    /// Bytes of memory that it keeps.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

/// Where a batch ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The batch's place in the journal.
    pub position: Position,
    /// Where its records end among the bytes.
    end: usize,
    /// Their length in the file.
    len: usize,
}

/// Batches of one shard, in their order: on the way to the journal, or from it.
#[derive(Debug, Default)]
pub struct Batches {
    records: Records,
    marks: Vec<Mark>,
    /// Length of all batches that have ended.
    ended_bytes: usize,
    /// What was lent and is read no more: on the way home.
    pub returned: Vec<ExportId>,
}

impl Batches {
    /// The records of the batch that has not ended.
    #[inline]
    pub fn records(&mut self) -> &mut Records {
        &mut self.records
    }

    /// Whether there is a record behind the last batch that has ended.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.records.len() > self.ended_bytes
    }

    /// Whether there is no batch that has ended.
    pub fn is_empty(&self) -> bool {
        self.marks.is_empty()
    }

    /// Length of all records.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Ends a batch, which has this place.
    pub fn end(&mut self, position: Position) {
        let len = self.records.len() - self.ended_bytes;
        self.ended_bytes = self.records.len();
        self.marks.push(Mark { position, end: self.records.bytes.len(), len });
    }

    /// The places of its batches.
    pub fn marks(&self) -> &[Mark] {
        &self.marks
    }

    /// Visits the bytes of a batch as they are to lie in the file, its head first.
    pub fn pieces(&self, number: usize, visit: &mut dyn FnMut(&[u8])) {
        let start = number.checked_sub(1).map_or(0, |before| self.marks[before].end);
        let Mark { end, len, .. } = self.marks[number];
        visit(&BatchHead(len as u64).encode());
        self.records.pieces_of(start..end, visit);
    }

    /// Copies the bytes of a batch, as they are to lie in the file, from a place on and as far as
    /// there is room; says how many.
    pub fn copy(&self, number: usize, from: usize, into: &mut [u8]) -> usize {
        let (mut skip, mut copied) = (from, 0);
        self.pieces(number, &mut |piece| {
            let skipped = skip.min(piece.len());
            skip -= skipped;
            let piece = &piece[skipped..];
            let len = piece.len().min(into.len() - copied);
            into[copied..copied + len].copy_from_slice(&piece[..len]);
            copied += len;
        });
        copied
    }

    /// Length of a batch in the file.
    pub fn file_bytes(&self, number: usize) -> usize {
        BatchHead::BYTES + self.marks[number].len
    }

    /// The records of each batch with its place, where nothing is lent.
    pub fn iter(&self) -> impl Iterator<Item = (Position, &[u8])> {
        let starts = std::iter::once(0).chain(self.marks.iter().map(|mark| mark.end));
        let bytes = self.records.bytes();
        self.marks.iter().zip(starts).map(|(mark, start)| (mark.position, &bytes[start..mark.end]))
    }

    /// Empties it and keeps its memory, unless that is more than `keep` bytes.
    pub fn clear(&mut self, keep: usize) {
        self.records.clear(&mut self.returned);
        if self.records.capacity() > keep {
            self.records = Records::default();
        }
        self.marks.clear();
        self.ended_bytes = 0;
    }
}
