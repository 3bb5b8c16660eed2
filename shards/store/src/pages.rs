//! Returns the pages of bytes that are no longer needed, while their buffer stays allocated.
//!
//! Unsafe because it calls `madvise`.
#![allow(unsafe_code)]

use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// Returns the pages that lie wholly within `bytes` to the system. Their contents are lost.
pub(crate) fn discard(bytes: &mut [u8]) {
    let start = bytes.as_mut_ptr();
    let skipped = start.addr().next_multiple_of(page_size()) - start.addr();
    let len = bytes.len().saturating_sub(skipped) / page_size() * page_size();

    if len > 0 {
        // SAFETY: the pages lie within the exclusive slice, and stay mapped and readable. After a
        // failure they only stay resident.
        let _ = unsafe { madvise(start.add(skipped).cast(), len, Advice::LinuxDontNeed) };
    }
}
