//! Divides a long sequence of records into short pieces while it is being read.
//!
//! Applying the pieces in order has the effect of the sequence. A long string becomes several records
//! ([`LongString`]). Any other long record is a piece of its own: its writer has held it whole, too.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};

use super::long_string::LongString;
use super::record::{RECORD_HEAD_BYTES, finish, string_head_bytes};
use super::{Record, RecordError};

/// Size from which a piece ends after the current record.
const PIECE_BYTES: usize = 64 << 10;
/// Size above which a record is long.
const MAX_SHORT_BYTES: usize = 1 << 20;

/// Turns the bytes of a snapshot chunk or a journal batch into pieces of whole records.
#[derive(Debug, Default)]
pub struct RecordSplitter {
    /// The whole records of the next piece, and then the beginning of the current record.
    buffer: Vec<u8>,
    /// Offset of the current record in `buffer`.
    start: usize,
    string: Option<OpenString>,
}

/// A long string whose value is being read.
#[derive(Debug)]
struct OpenString {
    db: DbId,
    slot: SlotId,
    key: Box<[u8]>,
    offset: usize,
    len: usize,
}

impl OpenString {
    fn encoder(&self) -> LongString<'_> {
        LongString { db: self.db, slot: self.slot, key: &self.key }
    }
}

impl RecordSplitter {
    /// Consumes `input` up to the end of the next piece. Returns `None` if that needs more input.
    ///
    /// # Errors
    /// Fails if the record of a long string is malformed. Other records are not decoded.
    pub fn next_piece(&mut self, input: &mut &[u8]) -> Result<Option<Vec<u8>>, RecordError> {
        loop {
            let is_before_long_record = self.start > 0 && self.record_bytes() > MAX_SHORT_BYTES;
            if self.start >= PIECE_BYTES || is_before_long_record {
                let current = self.buffer.split_off(std::mem::take(&mut self.start));
                return Ok(Some(std::mem::replace(&mut self.buffer, current)));
            }

            let has_advanced = if self.string.is_some() {
                self.read_value(input)
            } else {
                self.read_record(input)?
            };
            if !has_advanced {
                return Ok(None);
            }
        }
    }

    /// Returns the last piece, which may be empty.
    ///
    /// # Errors
    /// Fails if the input has ended within a record.
    pub fn finish(self) -> Result<Vec<u8>, RecordError> {
        if self.string.is_some() || self.start < self.buffer.len() {
            return Err(RecordError::Malformed { kind: 0 });
        }
        Ok(self.buffer)
    }

    /// The bytes that the buffer still needs for the current record, if that is long and has no parts.
    pub fn missing_bytes(&self) -> usize {
        let record = &self.buffer[self.start..];
        let is_whole = self.record_bytes() > MAX_SHORT_BYTES && string_head_bytes(record).is_none();

        if is_whole { self.record_bytes() - record.len() } else { 0 }
    }

    /// The size of the current record, or that of its header while this is incomplete.
    fn record_bytes(&self) -> usize {
        match self.buffer[self.start..].first_chunk::<RECORD_HEAD_BYTES>() {
            Some(&[a, b, c, d, ..]) => {
                RECORD_HEAD_BYTES + u32::from_le_bytes([a, b, c, d]) as usize
            }
            None => RECORD_HEAD_BYTES,
        }
    }

    /// Reads more of the current record, or ends it. Returns `false` if that needs more input.
    fn read_record(&mut self, input: &mut &[u8]) -> Result<bool, RecordError> {
        let record = &self.buffer[self.start..];
        let total = self.record_bytes();
        // Each part of a string repeats its key, which must be short for that.
        let string_head = string_head_bytes(record)
            .filter(|head| total > MAX_SHORT_BYTES && *head <= PIECE_BYTES);

        let missing = string_head.unwrap_or(total) - record.len();
        if missing > 0 {
            let bytes = take(input, missing);
            self.buffer.extend_from_slice(bytes);
            return Ok(!bytes.is_empty());
        }

        if let Some(head) = string_head {
            self.begin_value(total - head)?;
        }
        self.start = self.buffer.len();
        Ok(true)
    }

    /// Ends the current record as that of an empty string, whose `len` bytes follow.
    fn begin_value(&mut self, len: usize) -> Result<(), RecordError> {
        finish(&mut self.buffer, self.start);

        let record = Record::next(&mut &self.buffer[self.start..])?;
        let (db, slot, key) =
            record.and_then(|record| record.key()).ok_or(RecordError::Malformed { kind: 0 })?;
        let string = OpenString { db, slot, key: key.into(), offset: 0, len };

        string.encoder().extend_to(len, &mut self.buffer);
        self.string = Some(string);
        Ok(())
    }

    /// Reads more of a long string's value. Returns `false` if that needs more input.
    fn read_value(&mut self, input: &mut &[u8]) -> bool {
        let Some(string) = &mut self.string else { return false };

        let bytes = take(input, PIECE_BYTES.min(string.len - string.offset));
        string.encoder().write(string.offset, bytes, &mut self.buffer);
        string.offset += bytes.len();

        self.start = self.buffer.len();
        self.string.take_if(|string| string.offset == string.len);
        !bytes.is_empty()
    }
}

/// Removes and returns up to `max` leading bytes.
fn take<'a>(input: &mut &'a [u8], max: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(max.min(input.len()));
    *input = rest;
    taken
}

#[cfg(test)]
mod tests {
    use base::slot::slot_of;
    use base::time::{Now, UnixMs};

    use super::*;
    use crate::journal::{Loader, Part, put_string};
    use crate::store::{ScanCursor, Store, StoreConfig};

    const DB: DbId = DbId(0);
    const LONG_BYTES: usize = MAX_SHORT_BYTES + 12_345;

    fn set(key: &[u8], value: &[u8], expires: Option<UnixMs>) -> Vec<u8> {
        let mut record = Vec::new();
        Record::Set { db: DB, slot: slot_of(key), key, value, expires, modified: false }
            .encode(&mut record);
        record
    }

    fn split(records: &[u8], read_bytes: usize) -> Result<Vec<Vec<u8>>, RecordError> {
        let mut splitter = RecordSplitter::default();
        let mut pieces = Vec::new();

        for mut input in records.chunks(read_bytes) {
            while let Some(piece) = splitter.next_piece(&mut input)? {
                pieces.push(piece);
            }
        }
        pieces.push(splitter.finish()?);
        Ok(pieces)
    }

    fn load(pieces: &[Vec<u8>]) -> Vec<(Vec<u8>, Option<UnixMs>)> {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        let loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        for piece in pieces {
            loader.chunk(&mut store, piece, Now::default()).unwrap();
        }

        let mut values = Vec::new();
        store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
            let is_string = entry.collection.is_none();
            let value = if is_string { entry.value.bytes().to_vec() } else { entry.dump_payload() };
            values.push((value, entry.expires));
        });
        values
    }

    #[test]
    #[ignore = "ci: slow"]
    fn pieces_are_short_and_have_the_effect_of_the_records() {
        let value: Vec<u8> = (0..LONG_BYTES).map(|at| (at / 5_000 % 3 * at) as u8).collect();

        let mut items = Vec::new();
        put_string(&mut items, &value);
        let mut push = Vec::new();
        let slot = slot_of(b"list");
        Record::Part { db: DB, slot, key: b"list", part: Part::PushedRight, items: &items }
            .encode(&mut push);

        let records = [
            set(b"replaced", &[1; 5_000], Some(UnixMs(7))),
            set(b"replaced", &value, None),
            set(b"short", b"", None),
            push.clone(),
            set(b"expiring", &value, Some(UnixMs(9))),
        ];
        let expected = load(&records);

        for read_bytes in [7, 4_096, usize::MAX] {
            let pieces = split(&records.concat(), read_bytes).unwrap();

            assert!(pieces.iter().all(|it| it.len() < 3 * PIECE_BYTES || *it == push));
            assert!(load(&pieces) == expected, "reads of {read_bytes} bytes");
        }
    }

    #[test]
    fn empty_pages_of_a_string_are_not_written() {
        let mut value = vec![0; LONG_BYTES];
        value[500_000] = 1;

        let pieces = split(&set(b"bitmap", &value, None), 100_000).unwrap();

        assert!(pieces.concat().len() < 5_000);
        assert!(load(&pieces) == [(value, None)]);
    }

    #[test]
    fn an_incomplete_record_is_an_error() {
        let record = set(b"key", &vec![1; LONG_BYTES], None);

        for len in [3, 12, 18, record.len() - 1] {
            assert!(split(&record[..len], usize::MAX).is_err(), "{len} bytes");
        }
    }
}
