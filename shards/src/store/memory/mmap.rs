//! Anonymous memory mappings that can be unmapped in steps.
//!
//! Mappings are zeroed and committed on first write. Huge pages are disabled, because zeroing one
//! stalls the thread. Unsafe because it calls `mmap` and `munmap`; users are responsible for their
//! own accesses.
#![allow(unsafe_code)]

use std::ptr::NonNull;

use rustix::mm::{
    Advice, MapFlags, MremapFlags, ProtFlags, madvise, mmap_anonymous, mremap, munmap,
};

use rustix::param::page_size;

use crate::store::OutOfMemory;

/// Bytes unmapped in one step: about 20 us. A multiple of every page size up to 64 KiB.
pub(in crate::store) const STEP_BYTES: usize = 256 << 10;

/// An owned anonymous mapping, unmapped on drop.
#[derive(Debug)]
pub(in crate::store) struct Mapping {
    start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: a mapping is the sole owner of its pages, which are not tied to a thread.
unsafe impl Send for Mapping {}
// SAFETY: no method that takes `&self` accesses the pages.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps at least `bytes` bytes of address space.
    pub(in crate::store) fn new(bytes: usize) -> Result<Self, OutOfMemory> {
        let bytes = bytes.max(1).next_multiple_of(page_size());
        // SAFETY: a fresh mapping at an address of the kernel's choice.
        let start = unsafe {
            mmap_anonymous(
                std::ptr::null_mut(),
                bytes,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::PRIVATE | MapFlags::NORESERVE,
            )
        };
        let start = start.ok().and_then(|p| NonNull::new(p.cast::<u8>())).ok_or(OutOfMemory)?;
        // SAFETY: the mapping just made. Failure costs speed only.
        let _ = unsafe { madvise(start.as_ptr().cast(), bytes, Advice::LinuxNoHugepage) };
        Ok(Self { start, bytes })
    }

    /// Pointer to the first byte of the mapping, which is page-aligned.
    pub(in crate::store) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// Number of bytes still mapped.
    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Prefaults pages, which is four times faster than faulting them one by one. The range must be
    /// whole pages of a mapping.
    pub(in crate::store) fn populate(start: NonNull<u8>, bytes: usize) {
        // SAFETY: changes no content, and fails where nothing is mapped. Failure costs speed only.
        let _ = unsafe { madvise(start.as_ptr().cast(), bytes, Advice::LinuxPopulateWrite) };
    }

    /// Gives up ownership without unmapping.
    pub(in crate::store) fn into_start(self) -> NonNull<u8> {
        std::mem::ManuallyDrop::new(self).start
    }

    /// Reconstructs a mapping from [`Mapping::into_start`].
    ///
    /// # Safety
    /// `start` must come from `into_start` of a mapping of `bytes` bytes, and the caller must be
    /// its only owner and user.
    pub(in crate::store) unsafe fn from_start(start: NonNull<u8>, bytes: usize) -> Self {
        Self { start, bytes }
    }

    /// Unmaps a bounded part from the mapping's end, and returns its size. The mapping must no
    /// longer be in use.
    pub(in crate::store) fn release_step(&mut self) -> usize {
        let keep = self.bytes.saturating_sub(1) / STEP_BYTES * STEP_BYTES;
        self.unmap_from(keep)
    }

    /// Unmaps the never-written pages after the first `len` bytes.
    pub(in crate::store) fn trim(&mut self, len: usize) {
        self.unmap_from(len.next_multiple_of(page_size()));
    }

    /// Grows the mapping to at least `bytes` bytes, possibly moving it. New bytes are zero.
    pub(in crate::store) fn grow(&mut self, bytes: usize) -> Result<(), OutOfMemory> {
        let bytes = bytes.next_multiple_of(page_size());
        if bytes <= self.bytes {
            return Ok(());
        }
        let old = self.start.as_ptr().cast();
        // SAFETY: the range is our whole mapping, and `&mut self` rules out references into it.
        let start = unsafe { mremap(old, self.bytes, bytes, MremapFlags::MAYMOVE) };
        let start = start.ok().and_then(|p| NonNull::new(p.cast::<u8>())).ok_or(OutOfMemory)?;
        (self.start, self.bytes) = (start, bytes);
        Ok(())
    }

    /// Unmaps all but the first `keep` bytes, and returns the bytes unmapped.
    fn unmap_from(&mut self, keep: usize) -> usize {
        let tail_bytes = self.bytes.saturating_sub(keep);
        if tail_bytes > 0 {
            // SAFETY: inside the mapping or just behind it.
            let tail = unsafe { self.start.as_ptr().add(keep) };
            // SAFETY: these are whole, unused pages of our mapping. A failure only leaks them.
            let _ = unsafe { munmap(tail.cast(), tail_bytes) };
            self.bytes = keep;
        }
        tail_bytes
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        self.unmap_from(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_is_released_in_steps_from_its_end() {
        let mut mapping = Mapping::new(2 * STEP_BYTES + 1).expect("memory");
        assert_eq!(mapping.bytes(), 2 * STEP_BYTES + page_size());
        assert_eq!(mapping.release_step(), page_size());
        assert_eq!(mapping.release_step(), STEP_BYTES);
        assert_eq!(mapping.release_step(), STEP_BYTES);
        assert_eq!((mapping.bytes(), mapping.release_step()), (0, 0));
    }

    #[test]
    fn growing_preserves_contents() {
        let mut mapping = Mapping::new(page_size()).expect("memory");
        // SAFETY: the first byte of a mapping that only this test uses.
        unsafe { mapping.start().write(7) };
        mapping.grow(100 * page_size() + 1).expect("memory");
        assert_eq!(mapping.bytes(), 101 * page_size());
        // SAFETY: as above, and the last byte of it.
        let (first, last) =
            unsafe { (mapping.start().read(), mapping.start().add(101 * page_size() - 1).read()) };
        assert_eq!((first, last), (7, 0));
        mapping.trim(1);
        assert_eq!(mapping.bytes(), page_size());
    }
}
