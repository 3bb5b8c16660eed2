//! Measures the memory of a Brotli encoder, which grows with its input.

use brotli::enc::{BrotliAlloc, StandardAlloc};
use brotli::{Allocator, SliceWrapper};

/// The allocator of one Brotli encoder.
#[derive(Default)]
pub(super) struct MeteredAllocator {
    bytes: usize,
    /// The most memory that the encoder has held at one time.
    pub(super) peak_bytes: usize,
}

impl<T: Clone + Default> Allocator<T> for MeteredAllocator {
    type AllocatedMemory = <StandardAlloc as Allocator<T>>::AllocatedMemory;

    fn alloc_cell(&mut self, len: usize) -> Self::AllocatedMemory {
        self.bytes += len * size_of::<T>();
        self.peak_bytes = self.peak_bytes.max(self.bytes);
        Allocator::<T>::alloc_cell(&mut StandardAlloc::default(), len)
    }

    fn free_cell(&mut self, cell: Self::AllocatedMemory) {
        self.bytes = self.bytes.saturating_sub(size_of_val::<[T]>(cell.slice()));
    }
}

impl BrotliAlloc for MeteredAllocator {}
