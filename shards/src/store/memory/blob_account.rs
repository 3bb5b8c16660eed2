//! The memory of blobs that no key holds: those being received, and removed ones still being sent.
//!
//! A blob can outlive its key on a shard that no longer owns the key, so any thread may drop it.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use super::mmap::Mapping;

/// Memory counters shared by a store and its blobs, for blobs that no key holds.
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

    /// Passes the mapping of a dropped blob to the store, or unmaps it if the store is gone.
    pub(super) fn unmap_later(&self, mapping: Mapping) {
        if self.dead.send(mapping).is_ok() {
            self.dead_count.fetch_add(1, Ordering::Release);
        }
    }
}

/// The store's side of its [`BlobAccount`].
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

    /// The mapping of a dropped blob, if any is queued.
    #[inline]
    pub(super) fn next_dead(&self) -> Option<Mapping> {
        if self.account.dead_count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mapping = self.dead.try_recv().ok()?;
        self.account.dead_count.fetch_sub(1, Ordering::Relaxed);
        Some(mapping)
    }
}
