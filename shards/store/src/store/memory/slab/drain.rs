//! Selects the sparse slab segments that compaction empties (drains), and excludes them from
//! allocation.

#![forbid(unsafe_code)]

use base::room::{self, Need};

use super::{
    ALL_PAGES, GRANULE, NO_PAGE, PAGE_BYTES, PAGE_PLACES, PAGES, Page, SEGMENT_BYTES, SizeClass,
    Slab, SlabPtr,
};
use crate::pages;

/// Bytes that a compaction pass may copy even in a small slab.
const MIN_COPY_BYTES: usize = 4 << 20;
/// Maximum share of the live bytes that a compaction pass copies in a large slab.
const MAX_COPIED_SHARE: f64 = 1.0 / 3.0;
/// Compaction empties only slab segments with fewer live bytes than this.
const SPARSE_BYTES: usize = SEGMENT_BYTES / 8 * 7;
/// Maximum segments in one compaction pass, which bounds the time to start the pass.
const MAX_SEGMENTS_PER_PASS: usize = 4_096;

/// The live bytes divided by this may be unused without a compaction.
const WASTE_DIVISOR: usize = 6;
/// The same while the store is being filled at startup. It is stricter, because the keys may have filled
/// the node's memory at a time when they were compact.
const FILLING_WASTE_DIVISOR: usize = 32;
/// The same while the node is short of memory.
const SHORTAGE_WASTE_DIVISOR: usize = 128;
/// Replaces [`SPARSE_BYTES`] while the node is short of memory. Evicted keys leave gaps in all segments.
const SHORTAGE_SPARSE_BYTES: usize = SEGMENT_BYTES / 64 * 63;

impl Page {
    fn has_room(&self) -> bool {
        self.free != 0 || usize::from(self.fresh) + self.class.bytes() / GRANULE <= PAGE_PLACES
    }
}

impl Slab {
    /// Whether the allocation at `ptr` should be moved, because compaction is emptying its segment.
    #[inline]
    pub(in crate::store) fn is_draining(&self, ptr: SlabPtr) -> bool {
        self.segments[ptr.segment()].is_draining
    }

    /// Whether compaction may allocate a block of `class`. Only one that begins an untouched page asks for room.
    pub(in crate::store) fn has_room_to_move(&self, class: SizeClass) -> bool {
        self.partial[class.index()] != NO_PAGE
            || self.next_free_page().is_some_and(|page| page.fresh > 0)
            || self.memory.has_room_to_compact(PAGE_BYTES)
    }

    /// The page that `take_page` would take without a new segment.
    fn next_free_page(&self) -> Option<&Page> {
        let segment = &self.segments[*self.non_full.first()? as usize];

        segment.pages.get(segment.free.trailing_zeros() as usize)
    }

    /// Marks the sparsest segments to be emptied by compaction, if enough memory is wasted. Returns
    /// whether any segment was marked.
    pub(in crate::store) fn begin_draining(&mut self) -> bool {
        let waste = (self.mapped - self.waiting()).saturating_sub(self.allocated);
        let is_short = waste > 2 * SEGMENT_BYTES && room::is_short();
        let Some(min_waste) = self.min_sparse_waste(waste, is_short) else { return false };
        let max_live_bytes = if is_short { SHORTAGE_SPARSE_BYTES } else { SPARSE_BYTES };

        let mut sparse: Vec<(usize, usize)> = (1..self.segments.len())
            .filter(|segment| self.bases[*segment].is_some())
            .map(|segment| (self.live_bytes(segment), segment))
            .filter(|(bytes, _)| (1..max_live_bytes).contains(bytes))
            .collect();
        // Otherwise the unused ends of pages could keep the last segment moving for ever.
        if sparse.iter().map(|(bytes, _)| SEGMENT_BYTES - bytes).sum::<usize>() < min_waste {
            return false;
        }

        self.searched_waste = 0;
        sparse.sort_unstable();
        let min_copy_bytes = if is_short { SEGMENT_BYTES } else { MIN_COPY_BYTES };
        let mut copy_budget = self.copy_budget(waste).max(min_copy_bytes);
        for (bytes, segment) in sparse.iter().copied().take(MAX_SEGMENTS_PER_PASS) {
            let Some(left) = copy_budget.checked_sub(bytes) else { break };
            copy_budget = left;
            self.segments[segment].is_draining = true;
            self.non_full.remove(&(segment as u32));
            self.partial_pages(segment).for_each(|page| self.unlink(page));
        }
        true
    }

    /// The unused bytes that the sparse segments must have for a pass to begin. `None` if the slab's
    /// `waste` is not worth a search for them.
    fn min_sparse_waste(&mut self, waste: usize, is_short: bool) -> Option<usize> {
        let unavoidable = self.unavoidable_waste();
        if !self.memory.is_filling() && !is_short {
            return (waste >= unavoidable + self.allocated / WASTE_DIVISOR).then_some(unavoidable);
        }

        // Loading and eviction ask very often, and a search visits all pages.
        let divisor = if is_short { SHORTAGE_WASTE_DIVISOR } else { FILLING_WASTE_DIVISOR };
        let tolerated = self.allocated / divisor;
        self.searched_waste = self.searched_waste.min(waste);
        if waste < (unavoidable + tolerated).max(self.searched_waste + tolerated / 4) {
            return None;
        }

        self.searched_waste = waste;
        Some(unavoidable + tolerated)
    }

    /// The bytes that one compaction pass may copy: about as many as fit into the gaps of the segments
    /// that stay. A copy that finds no gap is additional memory until the pass ends, so a pass
    /// also stays within half of the node's room.
    fn copy_budget(&self, waste: usize) -> usize {
        let unused_share = waste as f64 / (waste + self.allocated) as f64;
        let bytes = (self.allocated as f64 * unused_share.min(MAX_COPIED_SHARE)) as usize;

        if self.memory.is_filling() {
            return bytes;
        }
        bytes.min(room::with_reserve(|| room::left(Need::Work)) / 2)
    }

    /// The unused memory that even a compact slab may have: an empty segment, a partly used one, and
    /// a nearly empty page for each size class in use.
    fn unavoidable_waste(&self) -> usize {
        let classes = self.partial.iter().filter(|page| **page != NO_PAGE).count();

        2 * SEGMENT_BYTES + classes * PAGE_BYTES
    }

    /// Ends a compaction pass: segments that it has not managed to empty serve allocations again.
    /// Returns `true` if it has emptied all of them.
    pub(in crate::store) fn end_draining(&mut self) -> bool {
        self.has_drained = true;

        let mut all_emptied = true;
        for segment in 0..self.segments.len() {
            if std::mem::take(&mut self.segments[segment].is_draining) {
                all_emptied = false;
                self.discard_free_pages(segment);
                self.partial_pages(segment).for_each(|page| self.link(page));
                if self.segments[segment].free != 0 {
                    self.non_full.insert(segment as u32);
                }
            }
        }
        all_emptied
    }

    /// Returns the free pages of a segment to the system. That makes room for the entries which a pass
    /// could not move out of it.
    fn discard_free_pages(&mut self, segment: usize) {
        let free = self.segments[segment].free;

        for index in (0..PAGES).filter(|index| free & (1 << index) != 0) {
            let number = segment * PAGES + index;
            let start = SlabPtr((number * PAGE_PLACES) as u64);

            pages::discard(self.bytes_mut(start, PAGE_BYTES));
            self.page(number as u32).fresh = 0;
        }
    }

    /// The number of pages that hold memory of the system.
    #[cfg(test)]
    pub(in crate::store) fn touched_pages(&self) -> usize {
        let segments = self.segments.iter().zip(&self.bases).filter(|(_, base)| base.is_some());

        segments.flat_map(|(segment, _)| &segment.pages).filter(|page| page.fresh > 0).count()
    }

    /// Unmaps the segment that is kept for reuse, once a compaction has shown that the slab shrinks.
    pub(in crate::store) fn release_spare_after_draining(&mut self) {
        if self.has_drained && self.waiting() == 0 {
            self.has_drained = false;

            let spare = self.empty.pop_last().and_then(|segment| self.take_segment(segment));
            self.mapped -= spare.map_or(0, |mapping| mapping.bytes());
        }
    }

    /// Records that a page has become empty in a segment that compaction is emptying. With its last
    /// page, the segment becomes an ordinary empty one.
    pub(super) fn free_draining_page(&mut self, number: u32) {
        let segment = &mut self.segments[number as usize / PAGES];
        segment.free |= 1 << (number as usize % PAGES);
        if segment.free == ALL_PAGES {
            segment.is_draining = false;
            self.release_page(number);
        }
    }

    /// Includes the end of each page that no piece fits into, since compaction cannot free it.
    fn live_bytes(&self, segment: usize) -> usize {
        let share =
            |page: &Page| usize::from(page.used) * PAGE_BYTES / (PAGE_BYTES / page.class.bytes());

        self.segments[segment].pages.iter().map(share).sum()
    }

    /// Numbers of the pages of a segment that are in use and have room.
    fn partial_pages(&self, segment: usize) -> impl Iterator<Item = u32> + use<> {
        let pages = self.segments[segment].pages.into_iter().zip((segment * PAGES) as u32..);
        pages.filter(|(page, _)| page.used > 0 && page.has_room()).map(|(_, number)| number)
    }
}
