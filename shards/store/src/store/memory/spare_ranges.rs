//! Address ranges that stay mapped after their pages were returned, for later mappings.
//!
//! The kernel merges adjacent mappings, and each hole splits one. A process with too many of them
//! (`vm.max_map_count`) cannot even start a thread. Keeping the ranges makes no holes.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Size from which a range is worth a hole. Unmapping it also frees its page tables.
const MAX_KEPT_BYTES: usize = 64 << 20;

/// Unused address ranges. Adjacent ones are merged.
#[derive(Debug)]
pub(super) struct SpareRanges {
    len_by_start: BTreeMap<usize, usize>,
    /// The length and the start of each range.
    by_len: BTreeSet<(usize, usize)>,
}

impl SpareRanges {
    pub(super) const fn new() -> Self {
        Self { len_by_start: BTreeMap::new(), by_len: BTreeSet::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.by_len.len()
    }

    /// Takes `len` bytes from the smallest range that has them, and returns their start.
    pub(super) fn take(&mut self, len: usize) -> Option<usize> {
        let (_, start) = *self.by_len.range((len, 0)..).next()?;
        let rest = start + len..self.remove(start)?.end;
        if !rest.is_empty() {
            self.insert(&rest);
        }
        Some(start)
    }

    /// Adds a range. If it completes a large one, returns that for the caller to unmap.
    pub(super) fn put(&mut self, mut range: Range<usize>) -> Option<Range<usize>> {
        let previous = self.len_by_start.range(..range.start).next_back();
        if let Some((&start, _)) = previous.filter(|(start, len)| *start + *len == range.start) {
            self.remove(start);
            range.start = start;
        }
        range.end = self.remove(range.end).map_or(range.end, |next| next.end);
        if range.len() >= MAX_KEPT_BYTES {
            return Some(range);
        }
        self.insert(&range);
        None
    }

    fn insert(&mut self, range: &Range<usize>) {
        self.len_by_start.insert(range.start, range.len());
        self.by_len.insert((range.len(), range.start));
    }

    fn remove(&mut self, start: usize) -> Option<Range<usize>> {
        let len = self.len_by_start.remove(&start)?;
        self.by_len.remove(&(len, start));
        Some(start..start + len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_merge_and_the_smallest_that_fits_is_used() {
        let mut spare = SpareRanges::new();
        for range in [10..20, 30..40, 20..30, 50..60] {
            assert_eq!(spare.put(range), None);
        }
        assert_eq!(spare.count(), 2);
        assert_eq!(
            [31, 4, 7, 6, 23].map(|len| spare.take(len)),
            [None, Some(50), Some(10), Some(54), Some(17)]
        );
        assert_eq!(spare.count(), 0);
    }

    #[test]
    fn a_large_range_is_given_back_whole() {
        let mut spare = SpareRanges::new();
        assert_eq!(spare.put(0..MAX_KEPT_BYTES - 1), None);
        assert_eq!(spare.put(MAX_KEPT_BYTES - 1..MAX_KEPT_BYTES), Some(0..MAX_KEPT_BYTES));
        assert_eq!(spare.count(), 0);
    }
}
