//! One block of a cached body: on the heap, or in a memory file that is sent without a copy.

use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};

use rustix::param::page_size;

use super::memory::{FilePermit, Memory, Reservation};
use crate::append_buffer::AppendBuffer;
use crate::append_file::AppendFile;

/// Minimum capacity of a block that gets a memory file.
const MIN_FILE_BYTES: usize = 128 << 10;
/// Estimated kernel memory for the inode, descriptor and mapping of a memory file.
const FILE_OVERHEAD_BYTES: usize = 2 << 10;

/// One block in the chain that holds a cached body.
#[derive(Debug)]
pub(super) struct Block {
    storage: Storage,
    /// The next block of the body, set once this block is full.
    pub(super) next: OnceLock<Arc<Block>>,
    reservation: Reservation,
}

#[derive(Debug)]
enum Storage {
    Heap(AppendBuffer),
    File { file: AppendFile, _permit: FilePermit },
}

impl Block {
    /// Creates the first block of a body that is to be stored. Returns `None` if the cache has no room.
    pub(super) fn reserve(memory: &Arc<Memory>, capacity: usize) -> Option<Arc<Self>> {
        Self::in_file(memory, capacity).or_else(|| memory.reserve(capacity).map(Self::on_heap))
    }

    /// Creates a block with the capacity of `reservation`.
    pub(super) fn on_heap(reservation: Reservation) -> Arc<Self> {
        let storage = Storage::Heap(AppendBuffer::new(reservation.bytes));
        Arc::new(Self { storage, next: OnceLock::new(), reservation })
    }

    fn in_file(memory: &Arc<Memory>, capacity: usize) -> Option<Arc<Self>> {
        if capacity < MIN_FILE_BYTES {
            return None;
        }
        let bytes = capacity.next_multiple_of(page_size()) + FILE_OVERHEAD_BYTES;
        let (reservation, _permit) = (memory.reserve(bytes)?, memory.permit_file()?);
        let file = AppendFile::new("response-cache", capacity).ok()?;
        let storage = Storage::File { file, _permit };
        Some(Arc::new(Self { storage, next: OnceLock::new(), reservation }))
    }

    /// The block's share of the cache's memory.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.reservation.bytes
    }

    pub(super) fn capacity(&self) -> usize {
        match &self.storage {
            Storage::Heap(buffer) => buffer.capacity(),
            Storage::File { file, .. } => file.capacity(),
        }
    }

    /// The bytes that have been appended so far.
    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.storage {
            Storage::Heap(buffer) => buffer.bytes(),
            Storage::File { file, .. } => file.bytes(),
        }
    }

    /// The memory file that holds [`Self::bytes`] from its start, if there is one.
    pub(super) fn file(&self) -> Option<BorrowedFd<'_>> {
        match &self.storage {
            Storage::Heap(_) => None,
            Storage::File { file, .. } => Some(file.fd()),
        }
    }

    /// Appends as much of `data` as fits, and returns that length.
    pub(super) fn append(&self, data: &[u8]) -> usize {
        match &self.storage {
            Storage::Heap(buffer) => buffer.append(data),
            Storage::File { file, .. } => file.append(data),
        }
    }
}

impl Drop for Block {
    /// Frees the body's linked list of blocks iteratively, since recursion could overflow the
    /// stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut block) = next.and_then(Arc::into_inner) {
            next = block.next.take();
        }
    }
}
