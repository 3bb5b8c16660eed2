//! Receive buffers that are retained beyond their event loop iteration, for forwarding without a
//! copy.
//!
//! A buffer is reused once its last reference drops. At most half of a ring's buffers are retained:
//! see [`super::Driver::retain`].

#![forbid(unsafe_code)]

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::rc::Rc;

use super::pipes::Pipe;
use super::uring::RingShare;

/// A shared reference to received bytes, in memory or in a pipe.
#[derive(Clone, Debug)]
pub struct RetainedBuffer {
    memory: Memory,
    range: Range<usize>,
}

/// Memory that several connections send from. The bytes that it returns never change or move.
pub trait SharedBytes: std::fmt::Debug {
    /// The shared bytes.
    fn bytes(&self) -> &[u8];

    /// A memory file that has the same bytes from its start. A socket may keep its pages for any
    /// time, so they must never be written again.
    fn file(&self) -> Option<BorrowedFd<'_>>;
}

#[derive(Clone, Debug)]
enum Memory {
    /// A provided buffer of io_uring.
    Ring(RingShare),
    /// A heap-allocated buffer.
    Heap(Rc<Box<[u8]>>),
    /// Bytes that stay in a kernel pipe for splicing. They cannot be read or sliced, and can be
    /// sent only once.
    Pipe(Rc<Pipe>),
    /// Memory of the response cache.
    Shared(Rc<dyn SharedBytes>),
}

impl RetainedBuffer {
    pub(super) fn of_ring(share: RingShare, len: usize) -> Self {
        Self { memory: Memory::Ring(share), range: 0..len }
    }

    pub(super) fn of_heap(buffer: Rc<Box<[u8]>>, len: usize) -> Self {
        Self { memory: Memory::Heap(buffer), range: 0..len }
    }

    /// Refers to `range` of `bytes`, and keeps them alive.
    pub fn of_shared(bytes: Rc<dyn SharedBytes>, range: Range<usize>) -> Self {
        Self { memory: Memory::Shared(bytes), range }
    }

    pub(super) fn of_pipe(pipe: Rc<Pipe>) -> Self {
        Self { memory: Memory::Pipe(pipe), range: 0..0 }
    }

    #[inline]
    pub(super) fn pipe(&self) -> Option<&Pipe> {
        if let Memory::Pipe(pipe) = &self.memory { Some(pipe) } else { None }
    }

    /// A memory file that also has the bytes, and their offset in it.
    #[inline]
    pub(super) fn file(&self) -> Option<(BorrowedFd<'_>, usize)> {
        let Memory::Shared(shared) = &self.memory else { return None };
        Some((shared.file()?, self.range.start))
    }

    /// The number of bytes, in memory or in a pipe.
    #[inline]
    pub fn size(&self) -> usize {
        self.pipe().map_or(self.range.len(), Pipe::len)
    }

    /// The bytes, or none if they are in a pipe.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        let all: &[u8] = match &self.memory {
            Memory::Ring(share) => share.bytes(),
            Memory::Heap(buffer) => buffer,
            Memory::Pipe(_) => &[],
            Memory::Shared(shared) => shared.bytes(),
        };
        &all[self.range.clone()]
    }

    /// A new reference to a subrange of the bytes.
    pub fn slice(&self, part: Range<usize>) -> Self {
        assert!(part.start <= part.end && part.end <= self.range.len(), "a part is within");
        let start = self.range.start;
        Self { memory: self.memory.clone(), range: start + part.start..start + part.end }
    }
}
