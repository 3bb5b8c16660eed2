//! The work of a URL's home shard, the one that owns its cache entries: it indexes and evicts the
//! responses, lets one request at a time fetch a missing one, and applies purges and invalidations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use base::ids::ShardId;

use super::claim::ClaimId;
use super::deferred::DeferredLookups;
use super::object::Object;
use super::purge::{PurgeLog, PurgeOrder};
use super::queues::{Queues, Slot};
use super::shard::{Grant, Lookup, Message, ShardCache};
use super::url_map::UrlMap;
use crate::exchange::ExchangeId;

/// Maximum number of cached responses (`Vary` variants) per URL.
const MAX_VARIANTS: usize = 64;
/// Number of responses that one eviction step examines.
const EVICTION_STEP: usize = 32;
const PURGE_STEP: Slot = 512;

/// The stored responses and pending cache misses of the URLs that this shard owns.
#[derive(Debug)]
pub(super) struct Home {
    urls: UrlMap<Variants>,
    queues: Queues,
    /// The requests that wait for each backend fetch in progress (request collapsing).
    claims: BTreeMap<ClaimId, Vec<(ShardId, ExchangeId)>>,
    pub(super) deferred: DeferredLookups,
    last_version: u64,
    pub(super) purges: PurgeLog,
    scans: VecDeque<Scan>,
}

/// The index entry that lists the cached responses (variants) of one URL.
#[derive(Debug, Default)]
struct Variants {
    /// The version of the URL's list of cached responses, updated on each change. 0 means that the
    /// URL has none.
    version: u64,
    /// The positions of the URL's responses in the eviction queues, oldest first.
    slots: Vec<Slot>,
    /// The shards that hold references to the URL's responses, and are notified of each change.
    holders: Vec<ShardId>,
}

/// The progress of a cache purge through the responses that this shard owns.
#[derive(Debug)]
struct Scan {
    order: Arc<PurgeOrder>,
    next: Slot,
    removed: u64,
}

impl Home {
    pub(super) fn new(purges: PurgeLog) -> Self {
        let (urls, queues, claims, scans) = Default::default();
        let deferred = DeferredLookups::default();
        Self { urls, queues, claims, deferred, last_version: 0, purges, scans }
    }

    fn objects(&self, url_hash: u64) -> impl Iterator<Item = (Slot, &Arc<Object>)> {
        let slots = self.urls.get(url_hash).into_iter().flat_map(|variants| &variants.slots);
        slots.filter_map(|slot| Some((*slot, self.queues.get(*slot)?)))
    }

    fn add_holder(&mut self, url_hash: u64, shard: ShardId) {
        if let Some(variants) =
            self.urls.get_mut(url_hash).filter(|it| !it.holders.contains(&shard))
        {
            variants.holders.push(shard);
        }
    }

    /// Marks a URL's cached responses as removed if a newer one replaces them, or if they exceed
    /// the URL's limits on count and size.
    fn remove_surplus(&mut self, url_hash: u64, max_bytes: usize) {
        let mut live: Vec<_> = self
            .objects(url_hash)
            .filter(|(_, it)| it.is_live())
            .map(|(slot, it)| (slot, it.clone()))
            .collect();
        for (n, (_, object)) in live.iter().enumerate() {
            if live[n + 1..].iter().any(|(_, newer)| newer.id == object.id && newer.is_complete()) {
                object.state.remove();
            }
        }
        // The newest response stays, and then those with the most hits.
        let newest = live.last().map(|(slot, _)| *slot);
        live.retain(|(_, object)| object.is_live());
        live.reverse();
        live.sort_by_cached_key(|(slot, it)| {
            (Some(*slot) != newest, !it.state.frequency.load(Relaxed))
        });
        let mut bytes = 0;
        for (n, (slot, object)) in live.iter().enumerate() {
            bytes += self.queues.resize(*slot);
            if n >= MAX_VARIANTS || n > 0 && bytes > max_bytes {
                object.state.remove();
            }
        }
    }
}

impl ShardCache {
    /// Handles a cache miss from shard `from`, with request collapsing: the first request for a
    /// response fetches it, and later ones wait for that fetch.
    pub(super) fn home_lookup(&mut self, from: ShardId, lookup: Lookup) {
        let Lookup { url_hash, version, claim, exchange } = lookup;
        let is_current = self.home.urls.get(url_hash).map_or(0, |it| it.version) == version;
        if !is_current {
            self.home.add_holder(url_hash, from);
            self.send_variants(url_hash, from);
        }
        let Some(request) = claim.filter(|_| is_current) else {
            return self.post(from, Message::Resume(exchange, Grant::Retry));
        };
        if let Some((_, waiters)) = self.home.claims.range_mut(request.accepted()).next() {
            waiters.push((from, exchange));
        } else {
            let claim = request.id;
            self.home.claims.insert(claim, Vec::new());
            self.post(from, Message::Resume(exchange, Grant::Fetch { url_hash, claim }));
        }
    }

    /// Ends the backend fetch identified by `claim`, and resumes the requests that were waiting for
    /// it (request collapsing). `grant` tells them how to continue.
    pub(super) fn home_release(&mut self, claim: ClaimId, grant: &Grant) {
        for (shard, exchange) in self.home.claims.remove(&claim).unwrap_or_default() {
            self.post(shard, Message::Resume(exchange, grant.clone()));
        }
    }

    /// Stores a new response, unless it was purged or invalidated after its request began.
    pub(super) fn home_store(
        &mut self,
        from: ShardId,
        object: Arc<Object>,
        validated: Option<&Object>,
    ) {
        self.take_purges();
        // A validation must not carry a body past a purge that began before the validation.
        let scans = &self.home.scans;
        if validated
            .is_some_and(|old| !old.is_live() || scans.iter().any(|it| it.order.covers(old)))
        {
            return object.state.remove();
        }
        let url_hash = object.url_hash;
        let (invalidations, _) = self.tables().stripe(url_hash).invalidations();
        if invalidations != object.stamp.invalidations || self.home.purges.covers(&object) {
            return object.state.remove();
        }
        let predecessor = self.home.objects(url_hash).find(|(_, old)| old.id == object.id);
        let (predecessor, bytes) = (predecessor.map(|(slot, _)| slot), self.home.queues.bytes());
        let slot = self.home.queues.insert(object, predecessor);
        self.shared.memory.stored.fetch_add(self.home.queues.bytes() - bytes, Relaxed);
        self.shared.memory.entries.fetch_add(1, Relaxed);
        self.home.urls.get_or_default(url_hash).slots.push(slot);
        self.home.add_holder(url_hash, from);
        self.settle(url_hash, true);
        self.make_room();
    }

    /// Removes all responses of a URL after an unsafe request (RFC 9111 section 4.4).
    pub(super) fn home_invalidate(&mut self, url_hash: u64) {
        self.home.objects(url_hash).for_each(|(_, object)| object.state.remove());
        self.tables().stripe(url_hash).end_invalidation();
        self.settle(url_hash, false);
    }

    /// Drops a URL's removed responses from the cache index and updates the sizes of the rest. If
    /// any were dropped, or if `has_grown` says that one was added, sends the new list to the
    /// shards that reference the URL.
    pub(super) fn settle(&mut self, url_hash: u64, has_grown: bool) {
        let (home, memory) = (&mut self.home, &self.shared.memory);
        let old_bytes = home.queues.bytes();
        home.remove_surplus(url_hash, memory.max_url_bytes());
        let Some(variants) = home.urls.get_mut(url_hash) else { return };
        let is_dead = |slot: &mut Slot| home.queues.get(*slot).is_none_or(|it| !it.is_live());
        let dead: Vec<Slot> = variants.slots.extract_if(.., is_dead).collect();
        dead.iter().for_each(|slot| home.queues.remove(*slot));
        memory.entries.fetch_sub(dead.len(), Relaxed);
        memory.stored.fetch_add(home.queues.bytes().wrapping_sub(old_bytes), Relaxed);
        if !has_grown && dead.is_empty() {
            return;
        }
        home.last_version += 1;
        variants.version = home.last_version;
        let holders = variants.holders.clone();
        if variants.slots.is_empty() {
            home.urls.remove(url_hash);
        }
        holders.into_iter().for_each(|shard| self.send_variants(url_hash, shard));
    }

    fn send_variants(&mut self, url_hash: u64, to: ShardId) {
        let version = self.home.urls.get(url_hash).map_or(0, |variants| variants.version);
        let objects = self.home.objects(url_hash).map(|(_, object)| object.clone()).collect();
        self.post(to, Message::Variants { url_hash, version, objects });
    }

    /// Whether the cache exceeds its target size, and the responses that this shard owns exceed its
    /// share of that size.
    #[inline]
    pub(super) fn must_evict(&self) -> bool {
        let (own, memory) = (self.home.queues.bytes(), &self.shared.memory);
        self.is_evicting
            && memory.is_above_target()
            && own > memory.target() / usize::from(self.shards)
    }

    /// Starts eviction after this shard has stored more data. If this shard is within its share of
    /// the cache, the other shards are asked to evict.
    pub(super) fn make_room(&mut self) {
        self.is_evicting = true;
        if self.shared.memory.is_above_target() && !self.must_evict() {
            (0..self.shards).for_each(|shard| self.post(ShardId(shard), Message::Evict));
        }
        self.evict();
    }

    /// Whether the limit has fallen below the cache's size, and this shard holds more than its share.
    #[inline]
    pub fn must_shrink(&self) -> bool {
        let own = self.home.queues.bytes();
        let memory = &self.shared.memory;
        let limit = || memory.limit.load(Relaxed);

        own > 0 && own * usize::from(self.shards) > limit() && memory.stored.load(Relaxed) > limit()
    }

    /// Evicts a bounded batch of cached responses.
    pub(super) fn evict(&mut self) {
        self.is_evicting |= self.must_shrink();

        for _ in 0..EVICTION_STEP {
            self.is_evicting = self.must_evict();
            if !self.is_evicting {
                return;
            }
            if let Some(victim) = self.home.queues.next_victim() {
                victim.state.remove();
                self.shared.memory.evictions.fetch_add(1, Relaxed);
                self.settle(victim.url_hash, false);
            }
        }
    }

    fn take_purges(&mut self) {
        while let Some(order) = self.home.purges.next() {
            self.home.scans.push_back(Scan { order, next: 0, removed: 0 });
        }
    }

    #[inline]
    pub(super) fn is_purging(&self) -> bool {
        !self.home.scans.is_empty()
    }

    /// Continues the oldest unfinished cache purge for a bounded amount of work.
    pub(super) fn purge(&mut self) {
        self.take_purges();
        let Some(mut scan) = self.home.scans.pop_front() else { return };
        let mut budget = PURGE_STEP;
        while scan.next < self.home.queues.end() && budget > 0 {
            let object = self.home.queues.get(scan.next).filter(|it| scan.order.covers(it));
            (scan.next, budget) = (scan.next + 1, budget - 1);
            if let Some(object) = object.cloned() {
                object.state.remove();
                self.settle(object.url_hash, false);
                (scan.removed, budget) = (scan.removed + 1, budget.saturating_sub(16));
            }
        }
        if scan.next < self.home.queues.end() {
            self.home.scans.push_front(scan);
        } else {
            scan.order.finish(scan.removed);
        }
    }
}
