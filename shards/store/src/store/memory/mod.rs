//! Memory accounting of one store, and the queue of memory pending release.
//!
//! A store's databases, values and builders share one instance on their thread, and update it as
//! they allocate and free, so totals are always current. Large allocations are never released when
//! their last reference drops, because that may happen during a request.
//!
//! ```text
//! the system -> living (being received, stored or sent) -> waiting -> the system
//! ```

pub(super) mod blob;
mod blob_account;
pub(super) mod defrag;
mod heap_compaction;
pub(super) mod large_values;
pub(super) mod lazy_free;
pub(super) mod mmap;
pub(super) mod remote_blob;
pub(super) mod repacking;
mod shared_strings;
pub(super) mod size_classes;
pub(crate) mod slab;
mod spare_mappings;
mod spare_ranges;

use std::cell::{Cell, RefCell};

use base::room::{self, Need};
use base::time::Nanos;

use super::OutOfMemory;
use super::expiry::use_count::UseCounter;
use super::key::DbGeneration;
use super::types::object::Object;
use blob_account::LooseBlobs;
use mmap::{Mapping, STEP_BYTES};
use spare_mappings::{Loan, SpareMappings};

/// A store's memory counters, and its freed values pending release.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Bytes in use by entries, the index and the large values of keys.
    living: Cell<usize>,
    loose_blobs: LooseBlobs,
    /// Bytes that are unused but not yet returned to the system.
    waiting: Cell<usize>,
    /// Bytes obtained from the system since the store last returned memory to it.
    taken: Cell<usize>,
    /// Bytes of large values that have been freed since heap compaction was last planned.
    freed_heap: Cell<usize>,
    dead: RefCell<Vec<Mapping>>,
    /// Mappings of dropped values that wait for reuse. They are not part of `waiting`.
    spare: RefCell<SpareMappings>,
    /// Dropped large collections, to be freed incrementally.
    dead_objects: RefCell<Vec<Object>>,
    /// Total number of values ever queued for incremental freeing.
    freed_later: Cell<u64>,
    /// Number of entries moved or removed so far in all databases of a store. A prefetched entry
    /// location is valid only while this is unchanged.
    moves: Cell<u64>,
    /// Settings and state of the LFU counters.
    pub(super) uses: UseCounter,
    last_generation: Cell<u32>,
    /// Number of upcoming allocations to fail, for fault injection.
    rejections: Cell<u32>,
    /// Whether bulk-load mode is on, in which slab pages are prefaulted whole.
    filling: Cell<bool>,
}

impl Memory {
    /// Fault injection point: returns an error while allocation failures are injected. Call it
    /// before allocating from the system.
    pub(super) fn ask(&self) -> Result<(), OutOfMemory> {
        match self.rejections.get().checked_sub(1) {
            None => Ok(()),
            Some(left) => {
                self.rejections.set(left);
                Err(OutOfMemory)
            }
        }
    }

    pub(super) fn set_filling(&self, filling: bool) {
        self.filling.set(filling);
    }

    pub(super) fn is_filling(&self) -> bool {
        self.filling.get()
    }

    /// Whether compaction may take `bytes` of new memory for its copies. Like DEL, it may use the
    /// reserve. Loading has the node to itself, and cannot go on without compaction.
    pub(super) fn has_room_to_compact(&self, bytes: usize) -> bool {
        self.is_filling() || room::with_reserve(|| room::has(Need::Work, bytes))
    }

    /// Makes the next `requests` allocations fail.
    pub(super) fn refuse(&self, requests: u32) {
        self.rejections.set(requests);
    }

    /// Number of injected allocation failures still pending.
    pub(super) fn rejections(&self) -> u32 {
        self.rejections.get()
    }

    /// Bytes in use.
    #[inline]
    pub(super) fn living(&self) -> usize {
        self.living.get() + self.loose_blobs.living()
    }

    /// Bytes in use, without the large values that no key holds.
    #[inline]
    pub(super) fn of_keys(&self) -> usize {
        self.living.get()
    }

    /// Bytes that are unused but not yet returned to the system.
    pub(super) fn waiting(&self) -> usize {
        self.collect_dead();
        self.waiting.get()
    }

    /// Adds to the bytes in use.
    #[inline]
    pub(super) fn grow(&self, bytes: usize) {
        self.living.set(self.living.get() + bytes);
    }

    /// Subtracts from the bytes in use.
    #[inline]
    pub(super) fn shrink(&self, bytes: usize) {
        debug_assert!(self.living.get() >= bytes, "cannot free more than is in use");
        self.living.set(self.living.get().saturating_sub(bytes));
    }

    /// Records bytes newly obtained from the system.
    pub(super) fn take(&self, bytes: usize) {
        self.taken.set(self.taken.get() + bytes);
    }

    fn note_freed_heap(&self, bytes: usize) {
        self.freed_heap.set(self.freed_heap.get().saturating_add(bytes));
    }

    /// Returns and resets the count of bytes obtained from the system.
    pub(super) fn taken(&self) -> usize {
        self.taken.take() + self.loose_blobs.taken()
    }

    /// Adds to the bytes pending release.
    pub(super) fn wait(&self, bytes: usize) {
        self.waiting.set(self.waiting.get() + bytes);
    }

    /// Subtracts from the bytes pending release.
    pub(super) fn sub_waiting(&self, bytes: usize) {
        debug_assert!(self.waiting.get() >= bytes, "cannot release more than is pending");
        self.waiting.set(self.waiting.get().saturating_sub(bytes));
    }

    /// Keeps the mappings of dropped values for reuse, or queues them for unmapping.
    #[inline]
    fn collect_dead(&self) {
        if self.loose_blobs.has_dead() {
            self.recycle_dead();
        }
    }

    #[inline(never)]
    fn recycle_dead(&self) {
        while let Some(dead) = self.loose_blobs.next_dead() {
            self.freed_later.set(self.freed_later.get() + 1);

            if dead.is_reusable {
                self.spare.borrow_mut().put(dead.mapping, self.living(), |it| self.unmap_later(it));
            } else {
                self.unmap_later(dead.mapping);
            }
        }
    }

    fn unmap_later(&self, mapping: Mapping) {
        self.wait(mapping.bytes());
        self.dead.borrow_mut().push(mapping);
    }

    /// Returns a reused mapping for a value of `len` bytes that a client is about to send.
    fn take_spare(&self, len: usize) -> Option<(Mapping, Loan)> {
        self.collect_dead();
        self.spare.borrow_mut().take(len)
    }

    /// Queues the spare mappings for unmapping if they are no longer needed. While some are kept,
    /// returns the time until the next check.
    #[inline]
    pub(super) fn expire_spare(&self, now: Nanos) -> Option<Nanos> {
        self.collect_dead();
        self.spare.borrow_mut().expire(now, |mapping| self.unmap_later(mapping))
    }

    /// Bytes that are unused but not yet returned to the system, including those kept for reuse.
    pub(super) fn unused(&self) -> usize {
        let waiting = self.waiting();
        waiting + self.spare.borrow().bytes()
    }

    /// Moves `living` bytes in use and `waiting` bytes pending release from these counters to those
    /// of `other`.
    pub(super) fn transfer(&self, other: &Self, living: usize, waiting: usize) {
        self.shrink(living);
        other.grow(living);
        self.sub_waiting(waiting);
        other.wait(waiting);
    }

    /// Queues a dropped collection for incremental freeing. A small one is freed at once.
    pub(super) fn free_later(&self, object: Object) {
        if object.bytes() > STEP_BYTES {
            self.freed_later.set(self.freed_later.get() + 1);
            self.wait(object.bytes());
            self.dead_objects.borrow_mut().push(object);
        }
    }

    /// Frees a bounded part of the dropped collections. Returns the bytes freed, or 0 if there are
    /// none.
    fn free_step(&self) -> usize {
        let mut objects = self.dead_objects.borrow_mut();
        let mut released = 0;
        while released < STEP_BYTES
            && let Some(object) = objects.last_mut()
        {
            crate::pace::lookup();

            let before = object.bytes();
            let left = if object.free_step() { object.bytes() } else { 0 };
            released += before - left;
            if left == 0 {
                objects.pop();
            }
        }
        self.sub_waiting(released);
        released
    }

    /// Returns the number of values queued for freeing now, and in total.
    pub(super) fn freed_later(&self) -> (usize, u64) {
        self.collect_dead();
        (self.dead.borrow().len() + self.dead_objects.borrow().len(), self.freed_later.get())
    }

    /// Returns a bounded part of the dropped values' memory to the system. Returns the bytes
    /// released, or 0 if there are none.
    pub(super) fn release_step(&self) -> usize {
        let released = self.free_step();
        if released > 0 {
            return released;
        }
        self.collect_dead();
        let mut dead = self.dead.borrow_mut();
        loop {
            let Some(mapping) = dead.last_mut() else { return 0 };
            let released = mapping.release_step();
            if mapping.bytes() == 0 {
                dead.pop();
            }
            if released > 0 {
                self.sub_waiting(released);
                return released;
            }
        }
    }

    /// Allocates a fresh ID for the contents of a new or flushed database, so that entry pointers
    /// prefetched earlier are recognized as stale.
    pub(super) fn next_generation(&self) -> DbGeneration {
        let generation = self.last_generation.get();
        self.last_generation.set((generation + 1) % DbGeneration::NUMBERS);
        DbGeneration(generation)
    }

    /// Number of entry moves and removals so far.
    #[inline]
    pub(super) fn moves(&self) -> u64 {
        self.moves.get()
    }

    /// Invalidates all prefetched entry locations, after an entry was moved or removed or databases
    /// were swapped.
    #[inline]
    pub(super) fn note_move(&self) {
        self.moves.set(self.moves.get() + 1);
    }
}
