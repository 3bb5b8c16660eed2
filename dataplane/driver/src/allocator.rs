//! The program's allocator: that of the system, except that a growing buffer never exists twice on a
//! node that is short of memory.
//!
//! `realloc` grows a buffer without a copy only if it has a mapping of its own. But glibc takes a buffer
//! of any size from a heap that has a large enough hole, and then copies it when it grows. Callers ask
//! for the room of the growth only, and cannot know which kind they have.
//!
//! Unsafe because it implements `GlobalAlloc`, and calls `madvise` and glibc.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// The bytes that exist twice while a buffer moves. A multiple of each page size.
const PIECE_BYTES: usize = 256 << 10;
/// A buffer may exist twice if the node has room for this many copies. Other threads may be copying, too.
const SPARE_COPIES: usize = 32;

/// Size above which a buffer moves in pieces.
static MAX_COPIED_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Tells the [`Allocator`] how many bytes the node has left.
pub fn set_free_memory(bytes: usize) {
    MAX_COPIED_BYTES.store((bytes / SPARE_COPIES).max(PIECE_BYTES), Relaxed);
}

/// The system's allocator, with a `realloc` that follows [`set_free_memory`].
#[derive(Debug)]
pub struct Allocator;

// SAFETY: each block comes from the system's allocator, and returns to it with its layout.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as our caller promised.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as our caller promised.
        unsafe { System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as our caller promised.
        unsafe { System.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let is_long = layout.size() > PIECE_BYTES && layout.size() > MAX_COPIED_BYTES.load(Relaxed);

        // SAFETY: as our caller promised.
        unsafe {
            if is_long && size > layout.size() && !has_own_mapping(block) {
                grow_in_pieces(block, layout, size)
            } else {
                System.realloc(block, layout, size)
            }
        }
    }
}

/// Whether `block` ends with a page. In a heap of glibc it never does, since it ends with the header of
/// the next. A wrong answer only costs a copy.
///
/// # Safety
/// `block` is a live allocation of [`System`].
#[cold]
unsafe fn has_own_mapping(block: *mut u8) -> bool {
    // SAFETY: as our caller promised.
    let usable_bytes = unsafe { libc::malloc_usable_size(block.cast()) };

    (block.addr() + usable_bytes).is_multiple_of(page_size())
}

/// Moves `block` to a larger one, and returns each of its pages to the system once it has been copied.
///
/// # Safety
/// As for [`GlobalAlloc::realloc`] of [`System`], and `size` is above that of `layout`.
#[cold]
unsafe fn grow_in_pieces(block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    // SAFETY: the caller of `realloc` promises that this layout is valid, and not empty.
    let larger = unsafe { System.alloc(Layout::from_size_align_unchecked(size, layout.align())) };
    if larger.is_null() {
        return larger;
    }

    // The first and the last page also hold other blocks, so pieces end where pages do.
    let first_page = block.addr().next_multiple_of(page_size()) - block.addr();
    let mut copied = 0;
    let mut discarded = first_page;

    while discarded + PIECE_BYTES <= layout.size() {
        let end = discarded + PIECE_BYTES;

        // SAFETY: both blocks have `end` bytes, and do not overlap. The discarded pages lie within the
        // old one, which is not read there again. After a failure they only stay resident.
        unsafe {
            ptr::copy_nonoverlapping(block.add(copied), larger.add(copied), end - copied);
            let _ = madvise(block.add(discarded).cast(), PIECE_BYTES, Advice::LinuxDontNeed);
        }
        copied = end;
        discarded = end;
    }

    // SAFETY: as above, and `block` has been allocated with `layout`.
    unsafe {
        ptr::copy_nonoverlapping(block.add(copied), larger.add(copied), layout.size() - copied);
        System.dealloc(block, layout);
    }
    larger
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;

    fn pattern(len: usize) -> Vec<u8> {
        (0..=250).cycle().take(len).collect()
    }

    #[test]
    fn a_block_that_moves_in_pieces_keeps_its_bytes() {
        for len in [1, PIECE_BYTES, PIECE_BYTES + page_size(), 5 * PIECE_BYTES + 17] {
            let bytes = pattern(len);
            let layout = Layout::for_value(&bytes[..]);

            // SAFETY: each block is used within its size, and freed with its layout.
            let moved = unsafe {
                let block = System.alloc(layout);
                ptr::copy_nonoverlapping(bytes.as_ptr(), block, len);

                let larger = grow_in_pieces(block, layout, 2 * len);
                let moved = slice::from_raw_parts(larger, len).to_vec();
                System.dealloc(larger, Layout::array::<u8>(2 * len).unwrap());
                moved
            };

            assert!(moved == bytes, "{len} bytes");
        }
    }

    #[test]
    #[cfg(target_env = "gnu")]
    fn only_a_block_outside_the_heaps_has_its_own_mapping() {
        // A thread's heap has 64 MiB.
        let results = [4 << 10, 64 << 10, 1 << 30].map(|len| {
            let mut block = Vec::<u8>::with_capacity(len);

            // SAFETY: the tests of this crate allocate with the system's allocator.
            unsafe { has_own_mapping(block.as_mut_ptr()) }
        });

        assert_eq!(results, [false, false, true]);
    }
}
