//! Memory accounting for large values (blobs) that no key holds: those being received, and deleted
//! ones that are still being sent.
//!
//! Such a value can outlive its key on a shard that no longer owns the key, so any thread may drop
//! it.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use super::mmap::Mapping;

/// Memory counters for the large values that no key holds, shared by a store and those values.
#[derive(Debug)]
pub(in crate::store) struct BlobAccount {
    living: AtomicUsize,
    /// Bytes obtained from the system since the store last returned memory to it.
    taken: AtomicUsize,
    dead: mpsc::Sender<Mapping>,
    dead_count: AtomicUsize,
}

impl BlobAccount {
    pub(super) fn grow(&self, bytes: usize) {
        self.living.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn shrink(&self, bytes: usize) {
        let before = self.living.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(before >= bytes, "cannot free more than is in use");
    }

    /// Adds `bytes` to the used memory, and counts them as newly obtained from the system.
    pub(super) fn fill(&self, bytes: usize) {
        self.grow(bytes);
        self.taken.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Queues the memory mapping of a dropped large value for the store to unmap in steps, or
    /// unmaps it at once if the store is gone.
    pub(super) fn unmap_later(&self, mapping: Mapping) {
        if self.dead.send(mapping).is_ok() {
            self.dead_count.fetch_add(1, Ordering::Release);
        }
    }
}

/// The store's handle to its [`BlobAccount`], which tracks the memory of large values that no key
/// holds.
#[derive(Debug)]
pub(super) struct LooseBlobs {
    pub(super) account: Arc<BlobAccount>,
    dead: mpsc::Receiver<Mapping>,
}

impl Default for LooseBlobs {
    fn default() -> Self {
        let (sender, dead) = mpsc::channel();
        let [living, taken, dead_count] = Default::default();
        Self { account: Arc::new(BlobAccount { living, taken, dead: sender, dead_count }), dead }
    }
}

impl LooseBlobs {
    #[inline]
    pub(super) fn living(&self) -> usize {
        self.account.living.load(Ordering::Relaxed)
    }

    /// Returns and resets the count of bytes obtained from the system.
    #[inline]
    pub(super) fn taken(&self) -> usize {
        match self.account.taken.load(Ordering::Relaxed) {
            0 => 0,
            _ => self.account.taken.swap(0, Ordering::Relaxed),
        }
    }

    /// Whether [`Self::next_dead`] may find a mapping.
    #[inline]
    pub(super) fn has_dead(&self) -> bool {
        self.account.dead_count.load(Ordering::Acquire) != 0
    }

    /// Takes the next memory mapping of a dropped large value that is waiting to be unmapped.
    #[inline]
    pub(super) fn next_dead(&self) -> Option<Mapping> {
        if !self.has_dead() {
            return None;
        }
        let mapping = self.dead.try_recv().ok()?;
        self.account.dead_count.fetch_sub(1, Ordering::Relaxed);
        Some(mapping)
    }
}
