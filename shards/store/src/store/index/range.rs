//! Visits the keys of a slot in a range of tags, for snapshots, resyncs and exports.
//!
//! [`Index::walk`] prefetches one cache line of the index at a time, and then waits for its entries.
//! Here the cache misses of all entries of a leaf overlap.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::ids::SlotId;

use super::Index;
use super::leaf::{self, Tag};
use crate::store::memory::slab::{Slab, SlabPtr};

impl Index {
    /// Visits the keys of `slot` whose tags are in `tags`, in no particular order.
    pub(in crate::store) fn visit_range(
        &self,
        slab: &Slab,
        slot: SlotId,
        tags: Range<u32>,
        mut visit: impl FnMut(Tag, SlabPtr),
    ) {
        let mut from = tags.start;
        while from < tags.end && self.slot_len(slot) > 0 {
            let (head, bits) = self.head(slot, Tag(from));
            let to = tags.end.min(((from >> bits) + 1) << bits);
            if head.lines != 0 {
                let lines = slab.lines(SlabPtr::from_bits(head.leaf), head.lines.into());
                let home = |tag| leaf::home(Tag(tag), bits, lines.len());
                let holding = leaf::lines_holding(lines, home(from)..=home(to - 1));
                let words = || {
                    let all = holding.clone().flat_map(leaf::words);
                    all.filter(|word| (from..to).contains(&word.tag().0))
                };
                words().for_each(|word| {
                    slab.prefetch(SlabPtr::from_bits(word.place()), 0);
                    slab.prefetch(SlabPtr::from_bits(word.place()), 64);
                });
                words().for_each(|word| visit(word.tag(), SlabPtr::from_bits(word.place())));
            }
            from = to;
        }
    }
}
