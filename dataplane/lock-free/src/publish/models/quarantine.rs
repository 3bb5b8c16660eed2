//! An allocator that delays the reuse of addresses.
//!
//! Loom needs deterministic runs, but crossbeam compares the addresses of participants, including
//! freed ones. The result must not depend on malloc.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Freed blocks of at least this size are not reused at once. That includes crossbeam-epoch's
/// per-thread state, which holds up to 64 deferred closures.
const LARGE_BYTES: usize = 2048;
/// Number of freed blocks that the test allocator withholds from reuse. It exceeds what one run of
/// a loom model frees.
const BLOCKS: usize = 4096;

static LAST: [Mutex<Option<Block>>; BLOCKS] = [const { Mutex::new(None) }; BLOCKS];
static FREED: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: Quarantine = Quarantine;

struct Quarantine;

struct Block(*mut u8, Layout);

// SAFETY: freed memory has no other owner.
unsafe impl Send for Block {}

// SAFETY: delegates to `System`, and only delays some deallocations.
unsafe impl GlobalAlloc for Quarantine {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let mut due = Some(Block(block, layout));
        if layout.size() >= LARGE_BYTES {
            let place = FREED.fetch_add(1, Ordering::Relaxed) % BLOCKS;
            let mut place = LAST[place].lock().unwrap();
            due = std::mem::replace(&mut *place, due);
        }
        if let Some(Block(block, layout)) = due {
            // SAFETY: the block and layout come from this or an earlier `dealloc` call.
            unsafe { System.dealloc(block, layout) }
        }
    }
}
