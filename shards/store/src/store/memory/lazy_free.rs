//! Frees a flushed database incrementally.
//!
//! From the flush on, its memory counts as pending release instead of used.

#![forbid(unsafe_code)]

use std::rc::Rc;

use super::Memory;
use super::large_values::LargeValues;
use super::mmap::STEP_BYTES;
use super::slab::Slab;
use crate::store::expiry::expiry_index::ExpiryIndex;
use crate::store::index::Index;

/// Maximum large values dropped per step.
const VALUES: usize = 64;

/// A flushed database whose memory is being freed in steps.
pub(in crate::store) struct FreeingDb {
    large_values: LargeValues,
    slab: Slab,
    index: Option<Index>,
    expiry_index: Option<Box<ExpiryIndex>>,
    memory: Rc<Memory>,
}

impl FreeingDb {
    pub(in crate::store) fn new(
        large_values: LargeValues,
        mut slab: Slab,
        index: Index,
        expiry_index: Option<Box<ExpiryIndex>>,
        memory: Rc<Memory>,
    ) -> Self {
        slab.free_all_later();
        let bytes = large_values.bytes() + index.memory();
        memory.shrink(bytes);
        memory.wait(bytes);
        Self { large_values, slab, index: Some(index), expiry_index, memory }
    }

    /// Frees a bounded amount of the database's memory. Returns the bytes freed, or 0 if nothing is
    /// left.
    pub(in crate::store) fn free_step(&mut self) -> usize {
        if !self.large_values.is_empty() {
            return self.release_values();
        }
        let released = self.slab.free_step();
        if released > 0 {
            return released;
        }
        self.expiry_index = None;
        let Some(index) = self.index.take() else { return 0 };
        self.memory.sub_waiting(index.memory());
        index.memory()
    }

    /// Whether everything has been freed.
    pub(in crate::store) fn is_freed(&self) -> bool {
        self.index.is_none()
    }

    /// Drops some of the flushed database's large values. A value that a reply still holds stays
    /// alive. Memory mappings are queued to be unmapped in steps.
    fn release_values(&mut self) -> usize {
        let before = self.memory.waiting();
        let released = || before.saturating_sub(self.memory.waiting());
        for _ in 0..VALUES {
            if self.large_values.is_empty() || released() >= STEP_BYTES {
                break;
            }
            self.large_values.drop_any(|bytes| {
                self.memory.sub_waiting(bytes);
                self.memory.grow(bytes);
            });
        }
        released().max(1)
    }
}

impl Drop for FreeingDb {
    fn drop(&mut self) {
        while !self.is_freed() {
            self.free_step();
        }
    }
}
