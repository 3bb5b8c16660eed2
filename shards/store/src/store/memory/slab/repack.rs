//! Moves single allocations out of sparse pages, so that those pages can serve other size classes.

#![forbid(unsafe_code)]

use super::{NO_PAGE, PAGE_BYTES, PAGES, Slab, SlabPtr};

/// A page with fewer live bytes than this is worth emptying.
const SPARSE_BYTES: usize = PAGE_BYTES / 8 * 7;

impl Slab {
    /// Moves the cache lines at `ptr` into a gap of another page, if their own page is sparse.
    /// Returns their location. Never takes a new page.
    #[inline]
    pub(in crate::store) fn repack(&mut self, ptr: SlabPtr, lines: usize) -> SlabPtr {
        let page = &self.segments[ptr.segment()].pages[ptr.page() as usize % PAGES];
        let (class, target) = (page.class, self.partial[page.class.index()]);
        let is_sparse = usize::from(page.used) * class.bytes() < SPARSE_BYTES;
        if !is_sparse || target == NO_PAGE || target == ptr.page() {
            return ptr;
        }
        let Ok(moved) = self.allocate(class) else { return ptr };
        for n in 0..lines {
            let line = self.lines(ptr, lines)[n];
            self.lines_mut(moved, lines)[n] = line;
        }
        self.free(ptr, class);
        moved
    }
}
