//! Collects the entries of several whole slots at once, for SCAN and KEYS.
//!
//! [`Index::walk`] can stop at any cache line, which costs a lookup and unpredictable
//! branches per line. Most slots are small enough to be taken whole, and the cache
//! misses of their entries then overlap.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::ids::SlotId;

use super::Index;
use super::leaf::{self, LINE_WORDS};
use crate::store::memory::slab::{Slab, SlabPtr};

/// Maximum number of entries in a batch.
const MAX_ENTRIES: usize = 128;

/// The entries of consecutive whole slots.
pub(in crate::store) struct SlotBatch {
    /// Slab pointers. [`leaf::places`] needs room for a whole line after the last one.
    pointers: [u64; MAX_ENTRIES + LINE_WORDS],
    len: usize,
    /// The slot after the last one in the batch.
    pub(in crate::store) end: u16,
}

impl SlotBatch {
    pub(in crate::store) fn entries(&self) -> impl ExactSizeIterator<Item = SlabPtr> {
        self.pointers[..self.len].iter().map(|bits| SlabPtr::from_bits(*bits))
    }
}

impl Index {
    /// Collects and prefetches up to `max` entries from the start of `slots`. Stops before the
    /// first slot that does not fit, that is hidden, or that the index does not cover.
    pub(in crate::store) fn batch(
        &self,
        slab: &Slab,
        slots: Range<u16>,
        max: usize,
        is_hidden: impl Fn(SlotId) -> bool,
    ) -> SlotBatch {
        let mut batch =
            SlotBatch { pointers: [0; MAX_ENTRIES + LINE_WORDS], len: 0, end: slots.start };
        if self.slot_mask == 0 || !self.slots.contains(&slots.start) {
            return batch;
        }
        let (end, max) = (slots.end.min(self.slots.end), max.min(MAX_ENTRIES));
        let (mut len, mut slot) = (0, self.next_occupied(slots.start));
        while slot < end {
            let head = self.heads[usize::from(slot - self.slots.start)];
            let fits = head.table == 0 && len + usize::from(head.words) <= max;
            if !fits || is_hidden(SlotId::of_crc(slot)) {
                break;
            }
            for line in slab.lines(SlabPtr::from_bits(head.leaf), head.lines.into()) {
                let room = batch.pointers[len..].first_chunk_mut().expect("the slot fits");
                len += leaf::places(line, room);
            }
            slot = self.next_occupied(slot + 1);
        }
        (batch.len, batch.end) = (len, slot.min(end));
        batch.entries().for_each(|ptr| slab.prefetch(ptr, 0));
        batch
    }
}
