//! Returns free heap memory to the operating system.
//!
//! glibc trims only the top of its heaps, so memory that buffered data for a burst of slow peers
//! would stay resident after it is freed. Unsafe because it calls glibc.
#![allow(unsafe_code)]

use crate::driver::MMAP_THRESHOLD_BYTES;

/// The free memory that the top of a heap keeps, so that large buffers need no new pages.
const MAX_FREE_TOP_BYTES: usize = 2 * MMAP_THRESHOLD_BYTES;

/// Releases free heap memory. Takes milliseconds and blocks other allocations, so a shard's
/// thread calls it only to save a script that has written, or further connections.
pub fn trim_heap() {
    // SAFETY: has no conditions; it touches only what is free, under the allocator's own locks.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes glibc trim the top of each heap once a few megabytes are free there. By default it keeps
/// up to 64 MiB per heap after a large buffer is freed, which [`trim_heap`] cannot release. It also
/// turns off the fast bins, whose chunks glibc merges all at once, for up to 100 ms after a flush.
/// Call this before other threads start.
pub fn limit_free_memory() {
    // SAFETY: no other thread uses the allocator yet.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES as i32);
        libc::mallopt(libc::M_TRIM_THRESHOLD, MAX_FREE_TOP_BYTES as i32);
        libc::mallopt(libc::M_MXFAST, 0);
    }
}

/// Lets the top of each heap keep at most `bytes` free. Each thread has a heap, so with the amount of
/// [`limit_free_memory`] they could fill the reserve of a small node.
pub fn limit_free_top(bytes: usize) {
    // SAFETY: it only stores the threshold, which glibc itself changes while other threads allocate.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes.min(MAX_FREE_TOP_BYTES) as i32);
    }
}
