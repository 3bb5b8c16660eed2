//! A fixed-size memory file that one thread appends to while others read or send its filled part.
//!
//! No byte is ever written twice, and a file is never reused. So a socket may keep its pages
//! for any time, even after the file has been closed. Unsafe because readers use a mapping.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize};

use host_info::descriptors::outside_reserve;
use host_info::{Resource, rlimit};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::param::page_size;

/// An append-only memory file that can be read without a lock.
#[derive(Debug)]
pub(crate) struct AppendFile {
    file: File,
    /// The start of a read-only mapping of the whole file. It never changes.
    mapping: AtomicPtr<u8>,
    mapped_bytes: usize,
    /// The size of the file, or its filled length once a write has failed.
    capacity: AtomicUsize,
    len: AtomicUsize,
    is_writing: AtomicBool,
}

impl AppendFile {
    /// Creates an empty file. Its pages are allocated when they are filled.
    ///
    /// # Errors
    /// Fails if the host forbids such a file, or has no descriptor or mapping left for it.
    pub(crate) fn new(name: &str, capacity: usize) -> io::Result<Self> {
        // Exceeding this limit would raise SIGXFSZ.
        if rlimit(Resource::Fsize).current.is_some_and(|max| max < capacity as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = File::from(outside_reserve(memfd_create(name, MemfdFlags::CLOEXEC)?)?);
        file.set_len(capacity as u64)?;
        // With huge pages for shared memory, even a short file would take megabytes.
        if file.metadata()?.blksize() > page_size() as u64 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start = unsafe {
            mmap(std::ptr::null_mut(), capacity, ProtFlags::READ, MapFlags::SHARED, &file, 0)?
        };
        Ok(Self {
            file,
            mapping: start.cast::<u8>().into(),
            mapped_bytes: capacity,
            capacity: capacity.into(),
            len: 0.into(),
            is_writing: false.into(),
        })
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity.load(Acquire)
    }

    /// The bytes that have been appended so far.
    pub(crate) fn bytes(&self) -> &[u8] {
        let len = self.len.load(Acquire);
        // SAFETY: the mapping lives as long as `self`, and the file never shrinks. Its first `len`
        // bytes have been written, and never change.
        unsafe { std::slice::from_raw_parts(self.mapping.load(Relaxed), len) }
    }

    /// Appends as much of `data` as fits, and returns that length. If the write fails, the capacity
    /// drops to the filled length.
    ///
    /// # Panics
    /// If another thread appends at the same time.
    pub(crate) fn append(&self, data: &[u8]) -> usize {
        assert!(!self.is_writing.swap(true, Acquire), "a file has one writer");
        let start = self.len.load(Relaxed);
        let mut len = data.len().min(self.capacity() - start);
        // Unlike a store through a mapping, a write needs no page fault and can report an error.
        if self.file.write_all_at(&data[..len], start as u64).is_err() {
            self.capacity.store(start, Release);
            len = 0;
        }
        self.len.store(start + len, Release);
        self.is_writing.store(false, Release);
        len
    }
}

impl Drop for AppendFile {
    fn drop(&mut self) {
        // SAFETY: our whole mapping, which no slice borrows any more. A failure only leaks it.
        let _ = unsafe { munmap(self.mapping.get_mut().cast(), self.mapped_bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_ends_the_file_and_keeps_its_bytes() {
        let mut file = AppendFile::new("test", 10).unwrap();
        assert_eq!((file.append(b"abcd"), file.capacity()), (4, 10));
        file.file = File::open("/dev/null").unwrap();
        assert_eq!((file.append(b"ef"), file.capacity(), file.bytes()), (0, 4, &b"abcd"[..]));
    }
}
