//! Received buffers that are retained beyond their turn, so that their bytes are sent on from
//! there.
//!
//! Owns a share of a receive buffer; the buffer serves again once its last share is gone. Never
//! copies. At most half of a driver's buffers are retained: see [`super::Driver::retain`].

#![forbid(unsafe_code)]

use std::ops::Range;
use std::rc::Rc;

use super::pipes::Pipe;
use super::uring::RingShare;

/// See the module's text.
#[derive(Clone, Debug)]
pub struct RetainedBuffer {
    memory: Memory,
    range: Range<usize>,
}

#[derive(Clone, Debug)]
enum Memory {
    /// A buffer of the ring's.
    Ring(RingShare),
    /// A buffer by itself.
    Heap(Rc<Box<[u8]>>),
    /// Bytes that stay in the kernel. They can only be sent, as a whole and once.
    Pipe(Rc<Pipe>),
}

impl RetainedBuffer {
    pub(super) fn of_ring(share: RingShare, len: usize) -> Self {
        Self { memory: Memory::Ring(share), range: 0..len }
    }

    pub(super) fn of_heap(buffer: Rc<Box<[u8]>>, len: usize) -> Self {
        Self { memory: Memory::Heap(buffer), range: 0..len }
    }

    pub(super) fn of_pipe(pipe: Rc<Pipe>) -> Self {
        Self { memory: Memory::Pipe(pipe), range: 0..0 }
    }

    #[inline]
    pub(super) fn pipe(&self) -> Option<&Pipe> {
        if let Memory::Pipe(pipe) = &self.memory { Some(pipe) } else { None }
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
        };
        &all[self.range.clone()]
    }

    /// A part of them, with a share of its own.
    pub fn slice(&self, part: Range<usize>) -> Self {
        assert!(part.start <= part.end && part.end <= self.range.len(), "a part is within");
        let start = self.range.start;
        Self { memory: self.memory.clone(), range: start + part.start..start + part.end }
    }
}
