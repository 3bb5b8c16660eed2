//! The slab allocator of one database: size-classed allocations in the pages of 1 MiB segments.
//!
//! An empty page can be reused for any class, and an empty segment returns to the system.
//! Allocations move only at the request of their owner.
//!
//! ```text
//! segment 1 MiB = 16 pages of 64 KiB; a page serves one class
//! SlabPtr, 38 bits  = segment (21, from 1) | offset in units of 8 bytes (17)
//! free blocks of a page are chained by u16: 1 + the next one's offset in the page
//! ```
//!
//! Unsafe because segments are raw mappings. Every access is bounds-checked, the memory starts
//! zeroed and holds only plain data, and references to it borrow the slab. A stale pointer can
//! therefore read stale bytes, but never outside the segments.
#![allow(unsafe_code)]

mod drain;
mod repack;

use std::collections::BTreeSet;
use std::ptr::NonNull;
use std::rc::Rc;

use super::Memory;
use super::mmap::Mapping;
use super::size_classes::{CLASSES, SizeClass};
use crate::store::OutOfMemory;

const SEGMENT_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 64 << 10;
const PAGES: usize = SEGMENT_BYTES / PAGE_BYTES;
const GRANULE: usize = 8;
const PLACE_BITS: u32 = (SEGMENT_BYTES / GRANULE).ilog2();
const PAGE_PLACES: usize = PAGE_BYTES / GRANULE;
/// Number of significant bits in a [`SlabPtr`].
pub(in crate::store) const SLAB_PTR_BITS: u32 = 38;
const MAX_SEGMENTS: usize = 1 << (SLAB_PTR_BITS - PLACE_BITS);
const ALL_PAGES: u16 = u16::MAX;
const NO_PAGE: u32 = u32::MAX;

const _: () = assert!(PAGES == 16, "free pages of a segment are a u16");
const _: () = assert!(PAGE_PLACES < u16::MAX as usize, "a place in a page and a mark fit u16");

/// A compact pointer into a slab. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct SlabPtr(u64);

impl SlabPtr {
    pub(in crate::store) const fn bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub(in crate::store) const fn from_bits(bits: u64) -> Self {
        Self(bits & ((1 << SLAB_PTR_BITS) - 1))
    }

    #[inline]
    const fn segment(self) -> usize {
        (self.0 >> PLACE_BITS) as usize
    }

    const fn page(self) -> u32 {
        (self.0 / PAGE_PLACES as u64) as u32
    }

    #[inline]
    const fn offset(self) -> usize {
        (self.0 & ((1 << PLACE_BITS) - 1)) as usize * GRANULE
    }
}

/// Allocation state of a page.
#[derive(Clone, Copy, Debug)]
struct Page {
    class: SizeClass,
    used: u16,
    /// 1 + the offset of the page's first free block, or 0 if there is none. Offsets are in units
    /// of the slab's minimum alignment (granules).
    free: u16,
    /// Offset of the first part of the page that has never been allocated.
    fresh: u16,
    /// The next page in the size class's list of non-full pages.
    next: u32,
    previous: u32,
}

struct Segment {
    pages: [Page; PAGES],
    /// Bitmask of the segment's free pages.
    free: u16,
    /// Whether compaction is emptying the segment. It serves no allocations meanwhile.
    is_draining: bool,
}

/// A size-class allocator for the entries and the key index of one database.
pub(in crate::store) struct Slab {
    /// Start address of each segment. Index 0 is unused, so that no pointer is 0.
    bases: Vec<Option<NonNull<u8>>>,
    segments: Vec<Segment>,
    /// Segments with a free page. The lowest-numbered one is used first, so that the others can
    /// become empty and be unmapped.
    non_full: BTreeSet<u32>,
    /// Numbers of unmapped segments, for reuse.
    holes: Vec<u32>,
    /// Empty segments. [`Slab::release_step`] unmaps all but one.
    empty: BTreeSet<u32>,
    /// The segment that is being unmapped.
    going: Option<Mapping>,
    /// Mapped bytes: all segments, plus the remainder of the segment that is being unmapped.
    mapped: usize,
    /// Head of each class's list of non-full pages.
    partial: [u32; CLASSES],
    /// Total size of the live allocations.
    allocated: usize,
    /// Whether the whole slab is pending release, after [`Slab::free_all_later`].
    is_freeing: bool,
    /// Whether a compaction pass has ended since the last empty segment was unmapped.
    has_drained: bool,
    /// The unused bytes at the last search for sparse segments, or the fewest since then.
    searched_waste: usize,
    memory: Rc<Memory>,
}

impl Slab {
    pub(in crate::store) fn new(memory: Rc<Memory>) -> Self {
        let page = Page {
            class: SizeClass::of(0),
            used: 0,
            free: 0,
            fresh: 0,
            next: NO_PAGE,
            previous: NO_PAGE,
        };
        Self {
            bases: vec![None],
            segments: vec![Segment { pages: [page; PAGES], free: 0, is_draining: false }],
            non_full: BTreeSet::new(),
            holes: Vec::new(),
            empty: BTreeSet::new(),
            going: None,
            mapped: 0,
            partial: [NO_PAGE; CLASSES],
            allocated: 0,
            is_freeing: false,
            has_drained: false,
            searched_waste: 0,
            memory,
        }
    }

    #[cfg(test)]
    pub(in crate::store) fn mapped(&self) -> usize {
        self.mapped
    }

    /// Whether the slab has never had a segment.
    pub(in crate::store) fn is_untouched(&self) -> bool {
        self.segments.len() == 1
    }

    /// Counts the slab's memory against the counters `memory` from now on.
    pub(in crate::store) fn rebind(&mut self, memory: &Rc<Memory>) {
        let previous = std::mem::replace(&mut self.memory, memory.clone());
        previous.transfer(memory, self.allocated, self.waiting());
    }

    /// Bytes of this slab that are unused but not yet returned to the system.
    fn waiting(&self) -> usize {
        let going = self.going.as_ref().map_or(0, Mapping::bytes);
        going + self.empty.len().saturating_sub(1) * SEGMENT_BYTES
    }

    /// Marks the whole slab as pending release by [`Slab::free_step`].
    pub(in crate::store) fn free_all_later(&mut self) {
        if std::mem::replace(&mut self.is_freeing, true) {
            return;
        }
        self.memory.shrink(std::mem::take(&mut self.allocated));
        self.memory.wait(self.mapped - self.waiting());
    }

    fn page(&mut self, number: u32) -> &mut Page {
        &mut self.segments[number as usize / PAGES].pages[number as usize % PAGES]
    }

    /// Resolves a pointer, checking that `len` bytes are within its segment.
    #[inline]
    fn address(&self, ptr: SlabPtr, len: usize) -> NonNull<u8> {
        let base = self.bases[ptr.segment()].expect("the pointer refers to a mapped segment");
        assert!(ptr.offset() + len <= SEGMENT_BYTES, "a piece does not leave its segment");
        // SAFETY: inside the mapping by the assertion.
        unsafe { base.add(ptr.offset()) }
    }

    /// The first `len` bytes of the allocation at `ptr`.
    #[inline]
    pub(in crate::store) fn bytes(&self, ptr: SlabPtr, len: usize) -> &[u8] {
        // SAFETY: the range is mapped and zero-initialized, and `&self` excludes writers.
        unsafe { std::slice::from_raw_parts(self.address(ptr, len).as_ptr(), len) }
    }

    /// Mutable access to the first `len` bytes of the allocation at `ptr`.
    #[inline]
    pub(in crate::store) fn bytes_mut(&mut self, ptr: SlabPtr, len: usize) -> &mut [u8] {
        // SAFETY: as for `bytes`, and `&mut self` gives exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.address(ptr, len).as_ptr(), len) }
    }

    /// The first 64-bit word of the allocation at `ptr`.
    #[inline]
    pub(in crate::store) fn word(&self, ptr: SlabPtr) -> u64 {
        // SAFETY: as for `bytes`, and pieces are 8-byte aligned.
        unsafe { self.address(ptr, 8).cast::<u64>().read() }
    }

    /// Views the allocation at `ptr` as `n` cache lines of eight words.
    #[inline]
    pub(in crate::store) fn lines(&self, ptr: SlabPtr, n: usize) -> &[[u64; 8]] {
        // SAFETY: as for `bytes`; pieces are 8-byte aligned and any bits are words.
        unsafe { std::slice::from_raw_parts(self.address(ptr, n * 64).cast().as_ptr(), n) }
    }

    /// Mutably views the allocation at `ptr` as `n` cache lines of eight words.
    #[inline]
    pub(in crate::store) fn lines_mut(&mut self, ptr: SlabPtr, n: usize) -> &mut [[u64; 8]] {
        // SAFETY: as for `lines`, and `&mut self` gives exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.address(ptr, n * 64).cast().as_ptr(), n) }
    }

    /// Prefetches the cache line at `offset` of an allocation. The pointer need not be valid.
    #[inline]
    pub(in crate::store) fn prefetch(&self, ptr: SlabPtr, offset: usize) {
        if let Some(Some(base)) = self.bases.get(ptr.segment()) {
            prefetch(base.as_ptr().wrapping_add(ptr.offset() + offset));
        }
    }

    /// Allocates a block of the given size class. Its contents are arbitrary.
    pub(in crate::store) fn allocate(&mut self, class: SizeClass) -> Result<SlabPtr, OutOfMemory> {
        let mut number = self.partial[class.index()];
        if number == NO_PAGE {
            number = self.take_page(class)?;
        }
        let start = SlabPtr(
            (number as u64 / PAGES as u64) << PLACE_BITS
                | (number as usize % PAGES * PAGE_PLACES) as u64,
        );
        let page = *self.page(number);
        let place = if page.free != 0 { page.free - 1 } else { page.fresh };
        let ptr = SlabPtr(start.0 + u64::from(place));
        let step = (class.bytes() / GRANULE) as u16;
        let next_free = if page.free != 0 { self.word(ptr) as u16 } else { 0 };
        let page = self.page(number);
        if page.free == 0 {
            page.fresh += step;
        }
        page.free = next_free;
        page.used += 1;
        if page.free == 0 && usize::from(page.fresh + step) > PAGE_PLACES {
            self.unlink(number);
        }
        self.allocated += class.bytes();
        self.memory.grow(class.bytes());
        Ok(ptr)
    }

    /// Frees a block that was allocated with `class`.
    pub(in crate::store) fn free(&mut self, ptr: SlabPtr, class: SizeClass) {
        let number = ptr.page();
        let place = (ptr.offset() % PAGE_BYTES / GRANULE) as u16;
        let step = (class.bytes() / GRANULE) as u16;
        let page = self.page(number);
        debug_assert_eq!(page.class, class, "freed with the class it was allocated with");
        debug_assert!(page.used > 0, "freed once");
        let was_full = page.free == 0 && usize::from(page.fresh + step) > PAGE_PLACES;
        let next_free = page.free;
        page.free = place + 1;
        page.used -= 1;
        let empty = page.used == 0;
        self.bytes_mut(ptr, 8).copy_from_slice(&u64::from(next_free).to_le_bytes());
        self.allocated -= class.bytes();
        self.memory.shrink(class.bytes());
        if self.is_draining(ptr) {
            if empty {
                self.free_draining_page(number);
            }
            return;
        }
        if was_full {
            self.link(number);
        }
        if empty {
            self.unlink(number);
            self.release_page(number);
        }
    }

    /// Unmaps a bounded part of the empty segments, keeping one segment for reuse. Returns the
    /// bytes released, or 0 if none are left.
    pub(in crate::store) fn release_step(&mut self) -> usize {
        if self.going.is_none() && self.empty.len() > 1 {
            self.going = self.empty.pop_last().and_then(|segment| self.take_segment(segment));
        }
        self.continue_unmapping()
    }

    /// Unmaps a bounded part of any segment, to tear the slab down. Returns the bytes released, or
    /// 0 if none are left.
    pub(in crate::store) fn free_step(&mut self) -> usize {
        while self.going.is_none()
            && let Some(last) = self.bases.len().checked_sub(1)
        {
            self.going = self.take_segment(last as u32);
            self.bases.pop();
        }
        self.continue_unmapping()
    }

    /// Unmaps the next part of the segment that is being released.
    fn continue_unmapping(&mut self) -> usize {
        let Some(going) = &mut self.going else { return 0 };
        let released = going.release_step();
        if going.bytes() == 0 {
            self.going = None;
        }
        self.mapped -= released;
        self.memory.sub_waiting(released);
        released
    }

    /// Takes a segment out of use.
    fn take_segment(&mut self, segment: u32) -> Option<Mapping> {
        let base = self.bases[segment as usize].take()?;
        self.non_full.remove(&segment);
        self.holes.push(segment);
        // SAFETY: `map_segment` leaked this whole mapping, `&mut self` rules out borrows, and its
        // base has just been cleared.
        Some(unsafe { Mapping::from_start(base, SEGMENT_BYTES) })
    }

    fn take_page(&mut self, class: SizeClass) -> Result<u32, OutOfMemory> {
        let segment = match self.non_full.first() {
            Some(segment) => *segment,
            None => self.map_segment()?,
        };
        let entry = &mut self.segments[segment as usize];
        if entry.free == ALL_PAGES {
            self.empty.remove(&segment);
            if !self.empty.is_empty() {
                self.memory.sub_waiting(SEGMENT_BYTES);
            }
        }
        let index = entry.free.trailing_zeros();
        entry.free &= !(1 << index);
        if entry.free == 0 {
            self.non_full.remove(&segment);
        }
        let number = segment * PAGES as u32 + index;
        if self.memory.is_filling() {
            let page = SlabPtr(
                (u64::from(segment) << PLACE_BITS) | (u64::from(index) * PAGE_PLACES as u64),
            );
            // The page's end, into which no block fits, must not become resident.
            let last_block = (PAGE_BYTES / class.bytes() - 1) * class.bytes();
            Mapping::populate(self.address(page, PAGE_BYTES), last_block + GRANULE);
        }
        *self.page(number) =
            Page { class, used: 0, free: 0, fresh: 0, next: NO_PAGE, previous: NO_PAGE };
        self.link(number);
        Ok(number)
    }

    fn release_page(&mut self, number: u32) {
        let segment = number / PAGES as u32;
        let entry = &mut self.segments[segment as usize];
        entry.free |= 1 << (number % PAGES as u32);
        let empty = entry.free == ALL_PAGES;
        self.non_full.insert(segment);
        if empty {
            if !self.empty.is_empty() {
                self.memory.wait(SEGMENT_BYTES);
            }
            self.empty.insert(segment);
        }
    }

    fn map_segment(&mut self) -> Result<u32, OutOfMemory> {
        if self.holes.is_empty() && self.bases.len() == MAX_SEGMENTS {
            return Err(OutOfMemory);
        }
        self.memory.ask()?;
        let base = Mapping::new(SEGMENT_BYTES)?.into_start();
        self.memory.take(SEGMENT_BYTES);
        self.mapped += SEGMENT_BYTES;
        let number = self.holes.pop().unwrap_or(self.bases.len() as u32);
        let page = *self.page(0);
        let segment = Segment { pages: [page; PAGES], free: ALL_PAGES, is_draining: false };
        if number as usize == self.bases.len() {
            self.bases.push(Some(base));
            self.segments.push(segment);
        } else {
            self.bases[number as usize] = Some(base);
            self.segments[number as usize] = segment;
        }
        debug_assert!(self.non_full.is_empty(), "mapped when there is no room, so none is empty");
        self.non_full.insert(number);
        self.empty.insert(number);
        Ok(number)
    }

    /// Pushes a page onto its class's list of non-full pages.
    fn link(&mut self, number: u32) {
        let class = self.page(number).class.index();
        let next = std::mem::replace(&mut self.partial[class], number);
        let page = self.page(number);
        page.next = next;
        page.previous = NO_PAGE;
        if next != NO_PAGE {
            self.page(next).previous = number;
        }
    }

    fn unlink(&mut self, number: u32) {
        let Page { class, next, previous, .. } = *self.page(number);
        if next != NO_PAGE {
            self.page(next).previous = previous;
        }
        if previous != NO_PAGE {
            self.page(previous).next = next;
        } else {
            debug_assert_eq!(self.partial[class.index()], number);
            self.partial[class.index()] = next;
        }
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        self.free_all_later();
        while self.free_step() > 0 {}
    }
}

/// Prefetches the cache line of an address, which need not be valid.
#[inline]
pub fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch reads nothing that the program can see and never faults.
    unsafe {
        std::arch::x86_64::_mm_prefetch(address.cast(), std::arch::x86_64::_MM_HINT_T0);
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(readonly, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}

/// Prefetches `len` bytes from `start`, which need not be valid.
#[inline]
pub fn prefetch_range(start: *const u8, len: usize) {
    const CACHE_LINE_BYTES: usize = 64;

    for line in 0..len.div_ceil(CACHE_LINE_BYTES) {
        prefetch(start.wrapping_add(line * CACHE_LINE_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Checks that slab allocations keep their contents while others are allocated and freed,
        /// and that all memory is released in the end.
        #[test]
        #[ignore = "ci: slow"]
        fn pieces_do_not_overlap_and_memory_returns(
            steps in prop::collection::vec((any::<bool>(), 0..16_384usize, any::<usize>()), 1..400),
        ) {
            let memory = Rc::new(Memory::default());
            let mut slab = Slab::new(memory.clone());
            let mut model: Vec<(SlabPtr, usize, u8)> = Vec::new();
            for (n, (take, size, pick)) in steps.into_iter().enumerate() {
                if take || model.is_empty() {
                    let ptr = slab.allocate(SizeClass::of(size)).unwrap();
                    let mark = n as u8;
                    slab.bytes_mut(ptr, size).fill(mark);
                    model.push((ptr, size, mark));
                } else {
                    let (ptr, size, mark) = model.swap_remove(pick % model.len());
                    prop_assert!(slab.bytes(ptr, size).iter().all(|b| *b == mark));
                    slab.free(ptr, SizeClass::of(size));
                }
                let held: usize = model.iter().map(|(_, s, _)| SizeClass::of(*s).bytes()).sum();
                prop_assert_eq!((slab.allocated, memory.living()), (held, held));
                prop_assert_eq!(slab.waiting(), memory.waiting());
            }
            for (ptr, size, mark) in model {
                prop_assert!(slab.bytes(ptr, size).iter().all(|b| *b == mark));
                slab.free(ptr, SizeClass::of(size));
            }
            while slab.release_step() > 0 {}
            prop_assert_eq!((slab.allocated, memory.living(), memory.waiting()), (0, 0, 0));
            prop_assert!(slab.mapped <= SEGMENT_BYTES, "one spare segment at most");
            drop(slab);
            prop_assert_eq!(memory.waiting(), 0);
        }
    }
}
