//! The allocator of this crate's tests, which counts the heap of each thread.
//!
//! Unsafe because it implements `GlobalAlloc`.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static GROWTH: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// The bytes by which this thread's heap has grown within [`peak_growth`].
pub(crate) fn growth() -> isize {
    GROWTH.get()
}

/// Runs `work`, and returns the most that it has added to the heap at any time.
pub(crate) fn peak_growth(work: impl FnOnce()) -> usize {
    GROWTH.set(0);
    PEAK.set(0);

    work();
    PEAK.get() as usize
}

fn count(bytes: isize) {
    GROWTH.set(GROWTH.get() + bytes);
    PEAK.set(PEAK.get().max(GROWTH.get()));
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: as our caller promised.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: as our caller promised.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: as our caller promised.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as isize - layout.size() as isize);
        // SAFETY: as our caller promised.
        unsafe { System.realloc(pointer, layout, size) }
    }
}
