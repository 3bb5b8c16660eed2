//! Encodes a long string as several short records, so that neither side holds a second copy of it.
//!
//! The records set the key to an empty string, extend that with zeroes to its full length, and then
//! write its content. Every release applies them.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::ids::{DbId, SlotId};

use super::Record;

/// Aligned blocks of this size are left out if they are zero. The pages in the gaps of a sparse
/// bitmap take no memory, and writing zeroes to them would.
const PAGE_BYTES: usize = 4 << 10;

/// The key of a string that is encoded in parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LongString<'a> {
    pub(crate) db: DbId,
    pub(crate) slot: SlotId,
    pub(crate) key: &'a [u8],
}

impl LongString<'_> {
    /// Appends the record that replaces the key's value with an empty string.
    pub(crate) fn clear(&self, out: &mut Vec<u8>) {
        let Self { db, slot, key } = *self;

        Record::Set { db, slot, key, value: b"", expires: None, modified: false }.encode(out);
    }

    /// Appends the record that extends the string with zeroes to `len` bytes.
    pub(crate) fn extend_to(&self, len: usize, out: &mut Vec<u8>) {
        self.put(len, b"", out);
    }

    /// Appends the records that write `bytes` at `offset`, except for their empty pages.
    pub(crate) fn write(&self, offset: usize, bytes: &[u8], out: &mut Vec<u8>) {
        let mut put_run = |run: Range<usize>| {
            if !run.is_empty() {
                self.put(offset + run.start, &bytes[run], out);
            }
        };

        let mut run = 0..0;
        while run.end < bytes.len() {
            let page_end = (offset + run.end + 1).next_multiple_of(PAGE_BYTES) - offset;
            let end = page_end.min(bytes.len());

            if bytes[run.end..end] == [0; PAGE_BYTES][..end - run.end] {
                put_run(run);
                run = end..end;
            } else {
                run.end = end;
            }
        }
        put_run(run);
    }

    fn put(&self, offset: usize, bytes: &[u8], out: &mut Vec<u8>) {
        let Self { db, slot, key } = *self;

        Record::Written { db, slot, key, offset: offset as u32, bytes }.encode(out);
    }
}
