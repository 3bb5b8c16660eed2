//! Accounts for the memory and the file descriptors of the node's response cache.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use base::room::{self, Need};
use host_info::descriptors;

/// Maximum number of memory files. Each has a mapping, which counts against `vm.max_map_count`.
const MAX_FILES: u64 = 8_192;

/// The memory limit of the response cache, and its use by all shards.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Memory {
    pub(super) configured: AtomicUsize,
    /// The configured limit, or less while the node lacks room.
    pub(super) limit: AtomicUsize,
    /// Bytes of all responses, including evicted ones that a client still reads.
    used: AtomicUsize,
    /// The length of the longest cached body so far. Eviction keeps enough memory free for a body
    /// of this length.
    longest: AtomicUsize,
    /// Bytes of the responses that are in the cache's index, excluding evicted ones that clients
    /// still read.
    pub(super) stored: AtomicUsize,
    pub(super) entries: AtomicUsize,
    pub(super) evictions: AtomicU64,
    /// Number of open memory files.
    files: AtomicU64,
}

/// A snapshot of the response cache's size, for the metrics.
#[derive(Clone, Copy, Debug)]
pub struct CacheUsage {
    /// The memory limit in bytes.
    pub limit_bytes: u64,
    /// Bytes of all cached responses, including those still being received from a backend or sent
    /// to a client.
    pub used_bytes: u64,
    /// Number of stored responses.
    pub entries: u64,
    /// Number of responses that were removed to make room.
    pub evictions: u64,
}

/// A share of the cache's memory, which is returned on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    memory: Arc<Memory>,
    pub(super) bytes: usize,
}

/// The right to keep one memory file open, which is returned on drop.
#[derive(Debug)]
pub(super) struct FilePermit(Arc<Memory>);

impl Memory {
    /// Counts another memory file, unless the cache has its share of the file descriptors.
    pub(super) fn permit_file(self: &Arc<Self>) -> Option<FilePermit> {
        let max = descriptors::max_cache_files().min(MAX_FILES);
        self.files.try_update(Relaxed, Relaxed, |files| (files < max).then_some(files + 1)).ok()?;
        Some(FilePermit(self.clone()))
    }

    /// Reserves memory, unless that would exceed the limit or the node's room.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        if !room::has(Need::Buffer, bytes) {
            return None;
        }

        let limit = self.limit.load(Relaxed);
        let add = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= limit);
        self.used.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Reservation { memory: self.clone(), bytes })
    }

    /// Reserves cache memory even if that exceeds the limit, for a response that clients are
    /// already reading.
    pub(super) fn overdraw(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, Relaxed);
        Reservation { memory: self.clone(), bytes }
    }

    pub(super) fn is_overdrawn(&self) -> bool {
        self.used.load(Relaxed) > self.limit.load(Relaxed)
    }

    /// The cache size above which responses are evicted. The rest of the memory limit is headroom
    /// for new responses.
    pub(super) fn target(&self) -> usize {
        let limit = self.limit.load(Relaxed);
        limit - (limit / 8).max(limit / 16 + self.longest.load(Relaxed).min(limit / 4))
    }

    pub(super) fn note_body(&self, bytes: usize) {
        if bytes > self.longest.load(Relaxed) {
            self.longest.fetch_max(bytes, Relaxed);
        }
    }

    pub(super) fn is_above_target(&self) -> bool {
        self.stored.load(Relaxed) > self.target()
    }

    /// Maximum bytes of one response, or of all variants of one URL together.
    pub(super) fn max_url_bytes(&self) -> usize {
        self.limit.load(Relaxed) / 4
    }

    pub(super) fn usage(&self) -> CacheUsage {
        CacheUsage {
            limit_bytes: self.configured.load(Relaxed) as u64,
            used_bytes: self.used.load(Relaxed) as u64,
            entries: self.entries.load(Relaxed) as u64,
            evictions: self.evictions.load(Relaxed),
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes, Relaxed);
    }
}

impl Drop for FilePermit {
    fn drop(&mut self) {
        self.0.files.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_leaves_room_for_the_longest_body() {
        let memory = Arc::new(Memory { limit: (64 << 20).into(), ..Memory::default() });
        memory.note_body(memory.max_url_bytes());
        let _stored = memory.reserve(memory.target()).unwrap();
        assert!(memory.reserve(memory.max_url_bytes()).is_some());
    }
}
