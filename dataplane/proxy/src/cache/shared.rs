//! The part of the response cache that all shards of a node share. A hit only reads it.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};

use base::time::Nanos;
use driver::Waker;
use rapidhash::v3::{RapidSecrets, rapidhash_v3_seeded};

use super::freshness::Credentials;
use super::handover::{Handover, OutsideStamp};
use super::memory::{CacheUsage, Memory};
use super::mix;
use super::purge::{Purge, PurgeError, PurgeOrder, PurgeQueue};

/// The default memory limit of the response cache.
const DEFAULT_CACHE_BYTES: usize = 256 << 20;
/// Number of groups (stripes) into which the response cache hashes URLs. Each has one owning shard
/// and one invalidation counter.
const STRIPES: usize = 1 << 14;
/// Number of cache keys that can be marked as uncacheable at the same time.
const MARKS: usize = 1 << 16;
/// The bits of an uncacheable-key marker that hold its expiry, in seconds of the monotonic clock.
/// The other bits hold the key's hash.
const EXPIRY_BITS: u64 = u32::MAX as u64;

/// The response cache of a node.
#[derive(Debug)]
pub struct ResponseCache {
    pub(super) memory: Arc<Memory>,
    pub(super) purges: PurgeQueue,
    pub(super) handover: Handover,
    /// The cache's shared tables, allocated by the first request that uses the cache.
    tables: OnceLock<Tables>,
}

/// The lock-free tables of a [`ResponseCache`].
pub(super) struct Tables {
    secrets: RapidSecrets,
    stripes: Box<[Stripe]>,
    uncacheable: Box<[AtomicU64]>,
    /// The hashes of keys whose latest response could be stored. Each has the [`Credentials::bits`]
    /// of the requests that could get it. They outlive purges and evictions, and are only hints.
    shared: Box<[AtomicU64]>,
}

/// The counters of one hash bucket of URLs in the response cache. They let all shards see an
/// invalidation or a new response before the shard that owns the URLs has got the message about it.
#[derive(Debug, Default)]
pub(super) struct Stripe {
    /// Number of invalidations. An unsafe request, such as a POST, to any of the URLs begins one.
    begun: AtomicU32,
    /// Number of cache invalidations for this hash bucket of URLs that the shard which owns them
    /// has finished applying.
    done: AtomicU32,
    /// Number of new responses that have been sent to the owning shard and have not arrived yet.
    stores_in_flight: AtomicU32,
}

/// The response cache's purge and invalidation counts when a request began. If they have grown by
/// the time its response is stored, the response may already be invalid.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamp {
    pub(super) purges: u64,
    pub(super) invalidations: u32,
    pub(super) outside: OutsideStamp,
}

impl Stamp {
    pub(super) fn hash(&self) -> u64 {
        mix(mix(self.purges, self.invalidations.into()), self.outside.count().into())
    }
}

impl Default for ResponseCache {
    fn default() -> Self {
        let (memory, purges, handover, tables) = Default::default();
        let cache = Self { memory, purges, handover, tables };
        cache.set_limit(DEFAULT_CACHE_BYTES);
        cache
    }
}

impl ResponseCache {
    /// Sets the memory limit in bytes.
    pub fn set_limit(&self, bytes: usize) {
        self.memory.configured.store(bytes, Relaxed);
        self.memory.limit.store(bytes, Relaxed);
    }

    /// Keeps the cache below `bytes`, too. The shards evict once they are awake.
    pub fn set_ceiling(&self, bytes: usize) {
        let limit = bytes.min(self.memory.configured.load(Relaxed));

        if limit != self.memory.limit.load(Relaxed) {
            self.memory.limit.store(limit, Relaxed);
        }
    }

    /// The current size of the cache.
    pub fn usage(&self) -> CacheUsage {
        self.memory.usage()
    }

    /// Removes the matching responses, including responses still being fetched, and returns their
    /// number. Wakes the shards through `wakers`, and blocks until all have finished.
    ///
    /// # Errors
    /// If a shard does not respond in time. It still purges when it continues.
    pub fn purge(&self, purge: Purge, wakers: &[Waker]) -> Result<u64, PurgeError> {
        let order = self.start_purge(purge);
        wakers.iter().for_each(Waker::wake);
        order.wait(wakers.len())
    }

    /// Starts a cache purge without waiting for it. Each shard begins it in its next event loop
    /// iteration.
    pub fn start_purge(&self, purge: Purge) -> Arc<PurgeOrder> {
        self.purges.push(purge)
    }

    #[inline]
    pub(super) fn tables(&self, seed: u64) -> &Tables {
        self.tables.get_or_init(|| Tables {
            secrets: RapidSecrets::seed(seed),
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
            uncacheable: (0..MARKS).map(|_| AtomicU64::new(0)).collect(),
            shared: (0..MARKS).map(|_| AtomicU64::new(0)).collect(),
        })
    }
}

/// The index of the hash bucket ([`Stripe`]) that counts a URL's cache invalidations.
pub(super) fn stripe_of(url_hash: u64) -> usize {
    url_hash as usize % STRIPES
}

impl Tables {
    #[inline]
    pub(super) fn hash(&self, bytes: &[u8]) -> u64 {
        rapidhash_v3_seeded(bytes, &self.secrets)
    }

    #[inline]
    pub(super) fn stripe(&self, url_hash: u64) -> &Stripe {
        &self.stripes[stripe_of(url_hash)]
    }

    fn mark(&self, hash: u64) -> &AtomicU64 {
        &self.uncacheable[hash as usize % MARKS]
    }

    /// The seconds for which a key stays marked as uncacheable.
    fn marked_seconds(&self, hash: u64, now: Nanos) -> u64 {
        let mark = self.mark(hash).load(Relaxed);
        let left = (mark & EXPIRY_BITS).saturating_sub(now.0 / Nanos::SECOND.0);
        if (mark ^ hash) & !EXPIRY_BITS == 0 { left } else { 0 }
    }

    pub(super) fn is_uncacheable(&self, hash: u64, now: Nanos) -> bool {
        self.marked_seconds(hash, now) > 0
    }

    /// Marks a cache key as uncacheable for `seconds`. Skips the write to shared memory if an
    /// existing mark lasts more than half that long.
    pub(super) fn mark_uncacheable(&self, hash: u64, seconds: u64, now: Nanos) {
        if self.marked_seconds(hash, now) <= seconds / 2 {
            let expiry = (now.0 / Nanos::SECOND.0 + seconds) & EXPIRY_BITS;
            self.mark(hash).store(hash & !EXPIRY_BITS | expiry, Relaxed);
        }
    }

    /// Whether the latest response for a key could be shared with requests with these credentials.
    pub(super) fn was_shared(&self, key_hash: u64, credentials: Credentials) -> bool {
        let mark = self.shared[key_hash as usize % MARKS].load(Relaxed);
        (mark ^ key_hash) & !Credentials::MASK == 0 && credentials.bits() & !mark == 0
    }

    /// Records that the response for a key can be shared with requests that have at most `admitted`.
    pub(super) fn mark_shared(&self, key_hash: u64, admitted: Credentials) {
        let mark = key_hash & !Credentials::MASK | admitted.bits();
        self.shared[key_hash as usize % MARKS].store(mark, Relaxed);
    }

    /// Records that a request with these credentials has got a response that cannot be shared.
    pub(super) fn mark_unshared(&self, key_hash: u64, credentials: Credentials) {
        if self.was_shared(key_hash, credentials) {
            let kept = if credentials.is_anonymous() { 0 } else { !credentials.bits() };
            self.shared[key_hash as usize % MARKS].fetch_and(kept, Relaxed);
        }
    }

    pub(super) fn mark_cacheable(&self, hash: u64, now: Nanos) {
        if self.is_uncacheable(hash, now) {
            self.mark(hash).store(0, Relaxed);
        }
    }
}

impl Stripe {
    /// Returns how many cache invalidations (by POST, PUT and similar) have begun for the URLs in
    /// this hash bucket, and whether all have finished removing the cached responses.
    #[inline]
    pub(super) fn invalidations(&self) -> (u32, bool) {
        let done = self.done.load(Acquire);
        let begun = self.begun.load(SeqCst);
        (begun, begun == done)
    }

    /// Starts a cache invalidation: the cached responses of all URLs in this hash bucket are hidden
    /// from all shards until [`Self::end_invalidation`].
    pub(super) fn begin_invalidation(&self) {
        self.begun.fetch_add(1, SeqCst);
    }

    pub(super) fn end_invalidation(&self) {
        self.done.fetch_add(1, Release);
    }

    pub(super) fn stores_in_flight(&self) -> u32 {
        self.stores_in_flight.load(SeqCst)
    }

    /// Announces a new response. Call it before a client can get that response.
    pub(super) fn begin_store(&self) {
        self.stores_in_flight.fetch_add(1, SeqCst);
    }

    pub(super) fn end_store(&self) {
        self.stores_in_flight.fetch_sub(1, SeqCst);
    }
}

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tables")
    }
}
