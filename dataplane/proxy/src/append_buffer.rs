//! A fixed-size buffer that one thread appends to while others read its filled part.
//!
//! Unsafe because readers and the writer share the memory. Bytes below `len` are initialized and
//! never written again, and only the holder of `is_writing` touches the rest.
#![allow(unsafe_code)]

use std::cell::UnsafeCell;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// An append-only byte buffer that can be read without a lock.
pub(crate) struct AppendBuffer {
    memory: Box<[MaybeUninit<UnsafeCell<u8>>]>,
    len: AtomicUsize,
    is_writing: AtomicBool,
}

// SAFETY: readers only see bytes that a release store of `len` has published, and these never
// change. `is_writing` admits one writer at a time to the others.
unsafe impl Sync for AppendBuffer {}

impl AppendBuffer {
    /// Creates an empty buffer. Its pages are not touched until they are filled.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { memory: Box::new_uninit_slice(capacity), len: 0.into(), is_writing: false.into() }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.memory.len()
    }

    /// The bytes that have been appended so far.
    pub(crate) fn bytes(&self) -> &[u8] {
        let len = self.len.load(Ordering::Acquire);
        // SAFETY: the first `len` bytes are initialized, and no longer written.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr().cast(), len) }
    }

    /// Appends as much of `data` as fits, and returns that length.
    ///
    /// # Panics
    /// If another thread appends at the same time.
    pub(crate) fn append(&self, data: &[u8]) -> usize {
        assert!(!self.is_writing.swap(true, Ordering::Acquire), "a buffer has one writer");
        let start = self.len.load(Ordering::Relaxed);
        let free = &self.memory[start..];
        let len = data.len().min(free.len());
        // SAFETY: `free` has room for `len` bytes in `UnsafeCell`s, which no reader can see yet and
        // no other writer can reach. `data` is initialized memory, so it cannot overlap them.
        unsafe {
            UnsafeCell::<u8>::raw_get(free.as_ptr().cast())
                .copy_from_nonoverlapping(data.as_ptr(), len)
        };
        self.len.store(start + len, Ordering::Release);
        self.is_writing.store(false, Ordering::Release);
        len
    }
}

impl std::fmt::Debug for AppendBuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AppendBuffer({} of {} bytes)", self.bytes().len(), self.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_sees_a_growing_prefix() {
        let expected: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        let buffer = AppendBuffer::new(9_999);
        std::thread::scope(|scope| {
            scope.spawn(|| expected.chunks(7).for_each(|piece| _ = buffer.append(piece)));
            while buffer.bytes().len() < buffer.capacity() {
                assert!(expected.starts_with(buffer.bytes()));
                std::thread::yield_now();
            }
        });
        assert_eq!((buffer.append(b"x"), buffer.bytes()), (0, &expected[..9_999]));
    }
}
