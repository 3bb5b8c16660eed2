//! The limits that the node sets for its shards when its memory runs out.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// What each consumer may still do. The default limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The memory of keys from which writes are refused; 0 for none.
    pub key_ceiling: u64,
    /// The memory of keys that this node could hold as a replica; 0 if it is not known.
    pub key_capacity: u64,
    /// Whether a replica must give its keys up.
    pub is_replica_full: bool,
    /// The memory of Redis clients from which the largest are closed; 0 for none.
    pub redis_clients: u64,
    /// Whether new HTTP clients are refused.
    pub refuses_http: bool,
    /// The unsent bytes of HTTP connections from which the proxy buffers as little as it can; 0 for none.
    pub http_unsent: u64,
}

/// The current [`MemoryLimits`]. One thread outside the shards writes them.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub struct MemoryPressure {
    key_ceiling: AtomicU64,
    key_capacity: AtomicU64,
    is_replica_full: AtomicBool,
    redis_clients: AtomicU64,
    refuses_http: AtomicBool,
    http_unsent: AtomicU64,
}

impl MemoryPressure {
    /// Publishes new limits. A shard follows them in its next event loop iteration.
    pub fn set(&self, limits: MemoryLimits) {
        self.key_ceiling.store(limits.key_ceiling, Relaxed);
        self.key_capacity.store(limits.key_capacity, Relaxed);
        self.is_replica_full.store(limits.is_replica_full, Relaxed);
        self.redis_clients.store(limits.redis_clients, Relaxed);
        self.refuses_http.store(limits.refuses_http, Relaxed);
        self.http_unsent.store(limits.http_unsent, Relaxed);
    }

    #[inline]
    pub(crate) fn key_ceiling(&self) -> u64 {
        self.key_ceiling.load(Relaxed)
    }

    /// The memory of keys that this node could hold.
    pub(crate) fn key_capacity(&self) -> Option<u64> {
        Some(self.key_capacity.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn is_replica_full(&self) -> bool {
        self.is_replica_full.load(Relaxed)
    }

    /// The memory that Redis clients may take, given `maxmemory-clients`. 0 is no limit.
    #[inline]
    pub fn client_limit(&self, configured: u64) -> u64 {
        match self.redis_clients.load(Relaxed) {
            0 => configured,
            limit if configured == 0 => limit,
            limit => limit.min(configured),
        }
    }

    /// Whether new HTTP clients are refused.
    #[inline]
    pub fn refuses_http(&self) -> bool {
        self.refuses_http.load(Relaxed)
    }

    /// One shard's part of [`MemoryLimits::http_unsent`].
    #[inline]
    pub fn http_unsent_share(&self, shards: usize) -> usize {
        /// One fast download never congests a shard.
        const MIN_BYTES: usize = 512 << 10;

        match self.http_unsent.load(Relaxed) {
            0 => 0,
            bytes => (bytes as usize).div_ceil(shards).max(MIN_BYTES),
        }
    }
}
