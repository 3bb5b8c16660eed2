//! The elements, weights or values of a SORT, in one buffer.
//!
//! A million separate allocations would take longer to free than to sort.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::room;
use store::pace;

/// A sequence of byte strings, any of which may be missing.
#[derive(Debug, Default)]
pub(crate) struct Column {
    bytes: Vec<u8>,
    rows: Vec<Option<Range<usize>>>,
}

impl Column {
    /// Memory of one row, without its string.
    pub(super) const ROW_BYTES: usize = size_of::<Option<Range<usize>>>();

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes.len() + self.rows.len() * Self::ROW_BYTES
    }

    /// Like [`Self::push`]. Returns `false`, and adds nothing, if the node has no room.
    pub(super) fn try_push(&mut self, value: Option<&[u8]>) -> bool {
        let len = value.map_or(0, <[u8]>::len);

        if self.memory() + len >= room::STEP_BYTES {
            let is_full = self.rows.len() == self.rows.capacity();
            let moved_rows = if is_full { self.rows.len() } else { 0 };
            let moved = pace::growth_copy(&self.bytes, len) + moved_rows * Self::ROW_BYTES;
            if !room::take(len + Self::ROW_BYTES + moved) {
                return false;
            }
        }

        self.push(value);
        true
    }

    pub(crate) fn push(&mut self, value: Option<&[u8]>) {
        let start = self.bytes.len();
        pace::item();
        pace::keep_room(&mut self.bytes);
        pace::extend(&mut self.bytes, value.unwrap_or_default());
        pace::push(&mut self.rows, value.map(|_| start..self.bytes.len()));
    }

    /// The string in a row, which must exist.
    pub(crate) fn get(&self, row: usize) -> Option<&[u8]> {
        pace::item();
        self.rows[row].clone().map(|range| &self.bytes[range])
    }

    /// All strings. A missing one is empty.
    pub(crate) fn strings(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        (0..self.len()).map(|row| self.get(row).unwrap_or_default())
    }
}

impl<'a> FromIterator<&'a [u8]> for Column {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(strings: I) -> Self {
        let mut column = Self::default();
        strings.into_iter().for_each(|string| column.push(Some(string)));
        column
    }
}

impl Drop for Column {
    fn drop(&mut self) {
        pace::free(std::mem::take(&mut self.bytes));
        pace::free(std::mem::take(&mut self.rows));
    }
}
