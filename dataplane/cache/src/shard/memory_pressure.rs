//! The limits that the node sets for its shards when its memory runs out.

#![forbid(unsafe_code)]

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// What each consumer may still do. The default limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The memory of keys from which writes are refused; 0 for none.
    pub key_ceiling: u64,
    /// The memory of keys that this node could hold as a replica; 0 if it is not known.
    pub key_capacity: u64,
    /// The memory of other processes that counts against the node's limit.
    pub foreign_bytes: u64,
    /// The memory of Redis clients from which the largest are closed; 0 for none.
    pub redis_clients: u64,
    /// The unsent bytes of HTTP connections from which the proxy buffers as little as it can; 0 for none.
    pub http_unsent: u64,
}

/// The current [`MemoryLimits`]. One thread outside the shards writes them.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub struct MemoryPressure {
    key_ceiling: AtomicU64,
    key_capacity: AtomicU64,
    foreign_bytes: AtomicU64,
    redis_clients: AtomicU64,
    http_unsent: AtomicU64,
    /// The ceiling of the roomiest replica, written by the replication thread; 0 for none.
    replica_ceiling: AtomicU64,
    /// Written by the shards.
    wanted_room: AtomicU64,
}

impl MemoryPressure {
    /// Publishes new limits. A shard follows them in its next event loop iteration.
    pub fn set(&self, limits: MemoryLimits) {
        self.key_ceiling.store(limits.key_ceiling, Relaxed);
        self.key_capacity.store(limits.key_capacity, Relaxed);
        self.foreign_bytes.store(limits.foreign_bytes, Relaxed);
        self.redis_clients.store(limits.redis_clients, Relaxed);
        self.http_unsent.store(limits.http_unsent, Relaxed);
    }

    /// The memory of keys from which this node, or its roomiest replica, lacks room; 0 for none.
    #[inline]
    pub fn key_ceiling(&self) -> u64 {
        lower_limit(self.key_ceiling.load(Relaxed), self.replica_ceiling.load(Relaxed))
    }

    pub(crate) fn own_key_ceiling(&self) -> Option<u64> {
        Some(self.key_ceiling.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn set_replica_ceiling(&self, ceiling: Option<u64>) {
        let ceiling = ceiling.unwrap_or(0);

        // The shards read this cache line in each turn.
        if ceiling != self.replica_ceiling.load(Relaxed) {
            self.replica_ceiling.store(ceiling, Relaxed);
        }
    }

    /// The memory of keys that this node could hold.
    pub(crate) fn key_capacity(&self) -> Option<u64> {
        Some(self.key_capacity.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(crate) fn foreign_bytes(&self) -> u64 {
        self.foreign_bytes.load(Relaxed)
    }

    /// The memory that Redis clients may take, given `maxmemory-clients`. 0 is no limit.
    #[inline]
    pub fn client_limit(&self, configured: u64) -> u64 {
        lower_limit(configured, self.redis_clients.load(Relaxed))
    }

    /// Asks for a lower ceiling, so that eviction makes room for a write of `bytes`.
    pub(crate) fn want_room(&self, bytes: usize) {
        self.wanted_room.fetch_max(bytes as u64, Relaxed);
    }

    /// The largest write that has wanted room since the last call; 0 if none has.
    pub fn take_wanted_room(&self) -> u64 {
        self.wanted_room.swap(0, Relaxed)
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

/// The lower of two limits, of which 0 is none.
#[inline]
fn lower_limit(first: u64, second: u64) -> u64 {
    match second {
        0 => first,
        _ if first == 0 => second,
        _ => first.min(second),
    }
}
