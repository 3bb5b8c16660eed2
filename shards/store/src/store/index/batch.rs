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
use crate::store::entry::Header;
use crate::store::memory::slab::{Slab, SlabPtr};

/// Maximum number of entries in a batch.
pub(super) const MAX_ENTRIES: usize = 128;
/// Number of leaves or entries between the one that is prefetched and the one that is read.
/// Prefetching a whole batch at once hides only half of the misses on AMD EPYC.
const PREFETCH_DISTANCE: usize = 16;
/// Offset of the 16th byte of a short key in its entry, which may be in a second cache line.
const KEY_PREFIX_END: usize = size_of::<Header>() + 15;

/// The entries of consecutive whole slots.
pub(in crate::store) struct SlotBatch {
    /// Slab pointers. [`leaf::places`] needs room for a whole line after the last one.
    pointers: [u64; MAX_ENTRIES + LINE_WORDS],
    len: usize,
    /// The slot after the last one in the batch.
    pub(in crate::store) end: u16,
}

impl SlotBatch {
    pub(in crate::store) fn len(&self) -> usize {
        self.len
    }

    /// Visits the entries, and prefetches the header and the start of the key of later ones.
    #[inline]
    pub(in crate::store) fn for_each(&self, slab: &Slab, mut visit: impl FnMut(SlabPtr)) {
        let prefetch = |bits| {
            slab.prefetch(SlabPtr::from_bits(bits), 0);
            slab.prefetch(SlabPtr::from_bits(bits), KEY_PREFIX_END);
        };

        let pointers = &self.pointers[..self.len];
        visit_with_prefetch(pointers, prefetch, |bits| visit(SlabPtr::from_bits(bits)));
    }
}

impl Index {
    /// Collects up to `max` entries from the start of `slots`. Stops before the first slot that
    /// does not fit, that is hidden, or that the index does not cover.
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

        let head_of = |slot: u16| self.heads[usize::from(slot - self.slots.start)];
        let end = slots.end.min(self.slots.end);
        let mut room = max.min(MAX_ENTRIES);

        let mut batch_slots = [0; MAX_ENTRIES];
        let mut slot_count = 0;
        let mut slot = self.next_occupied(slots.start);
        while slot < end && slot_count < batch_slots.len() {
            let head = head_of(slot);
            let fits = head.table == 0 && usize::from(head.words) <= room;
            if !fits || is_hidden(SlotId::of_crc(slot)) {
                break;
            }

            room -= usize::from(head.words);
            batch_slots[slot_count] = slot;
            slot_count += 1;
            slot = self.next_occupied(slot + 1);
        }
        batch.end = slot.min(end);

        let prefetch = |slot| {
            let head = head_of(slot);
            for line in 0..usize::from(head.lines) {
                slab.prefetch(SlabPtr::from_bits(head.leaf), line * size_of::<[u64; LINE_WORDS]>());
            }
        };
        visit_with_prefetch(&batch_slots[..slot_count], prefetch, |slot| {
            let head = head_of(slot);
            for line in slab.lines(SlabPtr::from_bits(head.leaf), head.lines.into()) {
                let out = batch.pointers[batch.len..].first_chunk_mut().expect("the slot fits");
                batch.len += leaf::places(line, out);
            }
        });

        batch
    }
}

/// Visits `items` in order, and prefetches each one [`PREFETCH_DISTANCE`] visits before its own.
#[inline]
fn visit_with_prefetch<T: Copy>(items: &[T], prefetch: impl Fn(T), mut visit: impl FnMut(T)) {
    let (first, later) = items.split_at(items.len().min(PREFETCH_DISTANCE));
    first.iter().copied().for_each(&prefetch);

    for (n, item) in items.iter().enumerate() {
        if let Some(later) = later.get(n) {
            prefetch(*later);
        }
        visit(*item);
    }
}
