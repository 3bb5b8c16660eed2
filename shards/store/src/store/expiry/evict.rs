//! Eviction by sampling, as in Redis (<https://valkey.io/topics/lru-cache/>).
//!
//! Each call samples a few random entries, keeps the best sixteen candidates seen so far, and
//! evicts the best one that is unchanged. There is no global order of keys, so an entry needs only
//! 22 bits for its last use and 8 for its LFU counter or its state in [`super::adaptive`].

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::time::{Nanos, Now};

use super::adaptive::{Ranking, UseState};
use super::evicted_keys::EvictedKeys;
use crate::store::entry::{Header, LastUse};
use crate::store::index::TagBound;
use crate::store::key_changes::ChangeKind;
use crate::store::memory::slab::SlabPtr;
use crate::store::{KeyHash, Store};

/// Maximum entries that one eviction searches for keys with an expiry: about 30 us. If such keys
/// are rarer, writes continue above the memory limit until one is found.
const MAX_VOLATILE_SEARCH: usize = 1_024;
/// Number of random samples of the key index (one cache line each) in which eviction looks for keys
/// with an expiry, before it searches only the hash slots known to have such keys.
const VOLATILE_DRAWS: usize = 8;
/// Size of the pool of eviction candidates.
const KEPT: usize = 16;
/// The adaptive policies sample this multiple of `maxmemory-samples`, since samples are also their
/// clock.
const ADAPTIVE_SAMPLES: usize = 2;
/// Maximum databases that one eviction samples. If more have keys, it draws as many by their size.
const MAX_SAMPLED_DATABASES: usize = 3;

/// The `maxmemory-policy`: which keys may be evicted, and in which order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Evict nothing, and reject writes instead.
    #[default]
    NoEviction,
    /// Evict the least recently used key.
    AllKeysLru,
    /// Evict the least recently used key with an expiry.
    VolatileLru,
    /// Evict the least frequently used key.
    AllKeysLfu,
    /// Evict the least frequently used key with an expiry.
    VolatileLfu,
    /// Evict a random key.
    AllKeysRandom,
    /// Evict a random key with an expiry.
    VolatileRandom,
    /// Evict the key that expires first.
    VolatileTtl,
    /// Evict the key that is least likely to be used soon, judged by recent hits.
    AllKeysAdaptive,
    /// Evict the key with an expiry that is least likely to be used soon.
    VolatileAdaptive,
}

impl EvictionPolicy {
    /// Whether the policy evicts only keys with an expiry time.
    pub fn is_volatile(self) -> bool {
        use EvictionPolicy::{VolatileLfu, VolatileLru, VolatileRandom, VolatileTtl};
        matches!(self, VolatileLru | VolatileLfu | VolatileRandom | VolatileTtl)
            || self == Self::VolatileAdaptive
    }

    /// Whether an eviction candidate with `score` is nearly as suitable for eviction as the best
    /// one, whose score is `best`.
    pub fn is_nearly_as_cold(self, score: u64, best: u64, now: Now) -> bool {
        match self {
            _ if score == 0 || best == u64::MAX => false,
            Self::VolatileTtl => {
                let ttl = |score: u64| (u64::MAX - score).saturating_sub(now.unix_ms().0);
                ttl(score) - ttl(score) / 16 <= ttl(best)
            }
            _ => {
                let idle =
                    |score: u64| u64::from(score as u32).saturating_sub(recency_score(0, now));
                score >> 32 == best >> 32 && idle(score) >= idle(best) - idle(best) / 8
            }
        }
    }

    /// Whether this is an LFU policy.
    pub fn counts_uses(self) -> bool {
        matches!(self, Self::AllKeysLfu | Self::VolatileLfu)
    }

    /// Whether this is `allkeys-adaptive` or `volatile-adaptive`.
    pub fn is_adaptive(self) -> bool {
        matches!(self, Self::AllKeysAdaptive | Self::VolatileAdaptive)
    }

    /// Whether the number of a key's uses affects its eviction.
    pub fn ranks_by_frequency(self) -> bool {
        self.counts_uses() || self.is_adaptive()
    }

    /// Whether the time or the number of a key's uses affects its eviction.
    pub fn ranks_by_use(self) -> bool {
        self.ranks_by_frequency() || matches!(self, Self::AllKeysLru | Self::VolatileLru)
    }
}

/// A 32-bit score that is higher for an earlier last use. Unlike the idle time, it does not change while
/// a key is unused, so scores from different moments and shards can be compared.
fn recency_score(idle_seconds: u64, now: Now) -> u64 {
    (1_u64 << 31).saturating_sub(now.mono.0 / Nanos::SECOND.0) + idle_seconds
}

#[derive(Clone, Copy, Debug)]
struct EvictionCandidate {
    db: DbId,
    at: KeyHash,
    ptr: SlabPtr,
    last_use: LastUse,
    uses: u8,
    /// The key's eviction priority. The candidate with the highest score is evicted first.
    score: u64,
}

/// The best eviction candidates sampled so far, with the best one last.
#[derive(Debug, Default)]
pub(in crate::store) struct EvictionPool {
    kept: Vec<EvictionCandidate>,
    policy: EvictionPolicy,
    /// `Some` under an adaptive policy.
    ranking: Option<Box<Ranking>>,
    /// Whether an adaptive policy has taken the samples for the next eviction.
    is_sampled: bool,
    /// The new headers of the keys that an adaptive policy has just sampled.
    aged: Vec<(SlabPtr, Header)>,
}

impl EvictionPool {
    fn new(policy: EvictionPolicy) -> Self {
        Self { policy, ranking: policy.is_adaptive().then(Box::default), ..Self::default() }
    }

    fn offer(&mut self, new: EvictionCandidate) {
        if self.kept.iter().any(|old| old.db == new.db && old.ptr == new.ptr) {
            return;
        }
        let at = self.kept.partition_point(|old| old.score <= new.score);
        if self.kept.len() == KEPT {
            if at == 0 {
                return;
            }
            self.kept.remove(0);
            self.kept.insert(at - 1, new);
        } else {
            self.kept.insert(at, new);
        }
    }
}

/// Outcome of [`Store::evict_one`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// A key was evicted.
    Done,
    /// Evictable keys exist, but sampling found none this time.
    NoneFound,
    /// No key is evictable under the policy.
    NoneLeft,
}

impl Store {
    /// Evicts one key according to `policy`, after sampling `samples` keys of each of a few databases.
    pub fn evict_one(&mut self, policy: EvictionPolicy, samples: usize, now: Now) -> Eviction {
        if policy == EvictionPolicy::NoEviction {
            return Eviction::NoneLeft;
        }
        if self.find_candidate(policy, samples, now).is_some() && self.evict_candidate() {
            return Eviction::Done;
        }
        let any = (0..self.databases()).any(|db| self.evictable_keys(DbId(db), policy) > 0);
        if any { Eviction::NoneFound } else { Eviction::NoneLeft }
    }

    fn evictable_keys(&self, db: DbId, policy: EvictionPolicy) -> usize {
        if policy.is_volatile() { self.expires(db) } else { self.len(db) }
    }

    /// Samples keys for eviction and returns the score of the best candidate, which is above 0.
    /// Keys with higher scores are evicted first.
    pub fn find_candidate(
        &mut self,
        policy: EvictionPolicy,
        samples: usize,
        now: Now,
    ) -> Option<u64> {
        if self.pins.contains_all() || self.is_all_hidden() {
            return None;
        }
        if self.eviction_pool.policy != policy {
            self.eviction_pool = EvictionPool::new(policy);
        }
        self.drop_outdated_candidates();
        if policy.is_adaptive() {
            return self.find_adaptive_candidate(samples, now);
        }

        let dbs = (0..self.databases()).map(DbId);
        let sizes = dbs.clone().map(|db| self.evictable_keys(db, policy));

        if sizes.clone().filter(|keys| *keys > 0).count() <= MAX_SAMPLED_DATABASES {
            dbs.for_each(|db| self.sample_database(db, samples, now));
        } else {
            let keys = sizes.sum();
            for _ in 0..MAX_SAMPLED_DATABASES {
                let db = self.random_database(keys)?;
                self.sample_database(db, samples, now);
            }
        }

        let is_random =
            matches!(policy, EvictionPolicy::AllKeysRandom | EvictionPolicy::VolatileRandom);
        self.best_candidate().map(|best| if is_random { 1 } else { best.score })
    }

    /// Returns only the recency of the best candidate as its score, because the priorities of
    /// different shards are not comparable.
    fn find_adaptive_candidate(&mut self, samples: usize, now: Now) -> Option<u64> {
        // Samples age keys, so a shard that lets another one evict takes no further ones.
        if !self.eviction_pool.is_sampled || self.eviction_pool.kept.is_empty() {
            self.sample_adaptively(samples * ADAPTIVE_SAMPLES, now);
        }

        self.best_candidate().map(|best| u64::from(best.score as u32))
    }

    /// The best candidate whose name there is room to copy. Better ones are dropped, since other shards
    /// would wait for their eviction.
    fn best_candidate(&mut self) -> Option<EvictionCandidate> {
        loop {
            let best = *self.eviction_pool.kept.last()?;
            if self.has_room_to_remove(best.db, best.at, best.ptr) {
                return Some(best);
            }

            self.eviction_pool.kept.pop();
            self.drop_outdated_candidates();
        }
    }

    /// Samples one database, chosen in proportion to its keys, so that all keys age equally fast.
    fn sample_adaptively(&mut self, samples: usize, now: Now) {
        let policy = self.eviction_pool.policy;
        let keys = (0..self.databases()).map(|db| self.evictable_keys(DbId(db), policy)).sum();
        let Some(db) = self.random_database(keys) else { return };

        let pool = &mut self.eviction_pool;
        pool.is_sampled = true;
        if pool.ranking.as_mut().is_some_and(|it| it.advance(&self.memory.uses.hits, keys)) {
            pool.kept.clear();
            self.grow_evicted_keys();

            let all_keys: usize = self.dbs.iter().map(|db| db.len()).sum();
            let average = self.memory_of_keys() / all_keys.max(1);
            if let Some(ranking) = &mut self.eviction_pool.ranking {
                ranking.set_average_key_bytes(average);
            }
        }

        self.sample_database(db, samples, now);
    }

    /// Draws a database in proportion to its share of the store's evictable `keys`.
    fn random_database(&mut self, keys: usize) -> Option<DbId> {
        let mut rank = (self.random() as usize).checked_rem(keys)?;

        let mut db = DbId(0);
        while let Some(rest) = rank.checked_sub(self.evictable_keys(db, self.eviction_pool.policy))
        {
            rank = rest;
            db.0 += 1;
        }
        Some(db)
    }

    fn sample_database(&mut self, db: DbId, samples: usize, now: Now) {
        let policy = self.eviction_pool.policy;

        match self.evictable_keys(db, policy) {
            0 => {}
            _ if policy.is_volatile() => self.sample_expiring(db, samples, now),
            _ => self.sample(db, samples, now),
        }
    }

    /// Makes uses of keys update the state of the adaptive policies, or stops that.
    pub fn rank_adaptively(&mut self, is_on: bool) {
        self.memory.uses.set_adaptive(is_on);
        if !is_on {
            self.replace_evicted_keys(0);
        }
    }

    /// Frees the table of evicted keys if most keys have been deleted.
    pub(in crate::store) fn shrink_evicted_keys(&mut self) {
        let bytes = self.memory.uses.evicted.borrow().bytes();
        if bytes > 0 && bytes > 2 * self.wanted_evicted_bytes() {
            self.replace_evicted_keys(0);
        }
    }

    fn grow_evicted_keys(&mut self) {
        let bytes = self.memory.uses.evicted.borrow().bytes();
        let wanted = self.wanted_evicted_bytes();
        if wanted > bytes + bytes / 2 {
            self.replace_evicted_keys(wanted);
        }
    }

    fn wanted_evicted_bytes(&self) -> usize {
        let keys = self.dbs.iter().map(|db| db.len()).sum();
        EvictedKeys::bytes_for(keys, self.memory_used())
    }

    fn replace_evicted_keys(&mut self, bytes: usize) {
        let table = EvictedKeys::with_bytes(bytes);
        self.memory.grow(table.bytes());
        self.memory.shrink(self.memory.uses.evicted.replace(table).bytes());
    }

    /// Removes candidates from the top of the eviction pool until the best one is a key that has
    /// not changed since it was sampled, in a slot that no script or transaction is using.
    fn drop_outdated_candidates(&mut self) {
        while let Some(best) = self.eviction_pool.kept.last()
            && (!self.is_unchanged(*best)
                || self.pins.contains(best.at.slot)
                || self.hidden.contains(best.at.slot))
        {
            self.eviction_pool.kept.pop();
        }
    }

    /// Evicts the key that [`Store::find_candidate`] has just found; `false` if it found none, or
    /// if the copies of the key's name do not fit.
    pub fn evict_candidate(&mut self) -> bool {
        let Some(best) = self.eviction_pool.kept.pop() else { return false };
        if !self.claim_for_removal(best.db, best.at, best.ptr) {
            return false;
        }

        if std::mem::take(&mut self.eviction_pool.is_sampled) {
            let frequency = UseState::of_counter(best.uses).frequency();
            let noise = self.random() as usize;
            self.memory.uses.evicted.borrow_mut().insert(best.at, frequency, noise);
        }

        let name = self.name_at(best.db, best.at, best.ptr);
        if let Some(name) = &name {
            self.save_for_dumps(best.db, self.hasher.key(name));
        }
        self.db_mut(best.db, best.at.slot).remove_at(best.at, best.ptr);
        if best.db != DbId(0) {
            self.db_mut(best.db, best.at.slot).release_index_if_empty();
        }
        if let Some(name) = name {
            self.note_removed(best.db, self.hasher.key(&name));
            self.notify(best.db, self.hasher.key(&name), ChangeKind::Evicted);
        }
        self.watches.touch(best.db, best.at);
        self.stats.evicted_keys.add(1);
        true
    }

    fn is_unchanged(&self, candidate: EvictionCandidate) -> bool {
        let mut same = false;
        let db = self.db(candidate.db, candidate.at.slot);
        let volatile = self.eviction_pool.policy.is_volatile();
        db.look(candidate.at, candidate.ptr, |entry| {
            same = entry.header.last_use() == candidate.last_use
                && entry.header.uses() == candidate.uses
                && (entry.header.expires() || !volatile);
        });
        same
    }

    /// Offers `samples` random entries as eviction candidates, rounded up to whole cache lines of
    /// the key index.
    fn sample(&mut self, number: DbId, samples: usize, now: Now) {
        let mut seen = 0;
        // Lines can be empty, so bound the attempts; the next call samples again.
        for _ in 0..samples * 8 {
            if seen >= samples {
                return;
            }
            let Some((slot, bound)) = self.random_line(number) else { return };
            self.offer_line(number, slot, bound, now, |_| {
                seen += 1;
                true
            });
        }
    }

    /// Offers about `samples` random entries with an expiry as eviction candidates. They may be
    /// rare, so this also searches the slots that have an expiry timer.
    fn sample_expiring(&mut self, number: DbId, samples: usize, now: Now) {
        let (mut seen, mut left) = (0, MAX_VOLATILE_SEARCH);
        // Drawing by key first gives a slot with many keys, such as that of a hash tag, its due weight.
        for _ in 0..VOLATILE_DRAWS.max(samples) {
            let Some((slot, bound)) = self.random_line(number) else { return };
            self.offer_line(number, slot, bound, now, |expires| {
                seen += usize::from(expires);
                expires
            });
            if seen >= samples {
                return;
            }
        }
        while seen < samples && left > 0 {
            let noise = self.random();
            let Some(slot) = self.active_expiry.any(number, noise >> 32) else { return };
            // Scan the slot once from a random line, wrapping around, until some are found.
            let start = TagBound(noise as u32 % TagBound::END.0);
            let (mut from, mut around, before) = (start, false, seen);
            while seen == before && left > 0 && !(around && from >= start) {
                left = left.saturating_sub(1);
                from = self.offer_line(number, slot, from, now, |expires| {
                    left = left.saturating_sub(1);
                    seen += usize::from(expires);
                    expires
                });
                if from.is_end() && !around {
                    (from, around) = (TagBound::default(), true);
                }
            }
            if seen == before && left > 0 && !self.db(number, slot).parts_expire {
                self.active_expiry.disarm(number, slot); // the whole slot has no expiry
            }
        }
    }

    /// Adds the keys in one cache line of the key index to the pool of eviction candidates, if they
    /// rank high enough. `takes` filters them by whether they have an expiry. Returns the cursor of
    /// the next cache line.
    fn offer_line(
        &mut self,
        number: DbId,
        slot: SlotId,
        bound: TagBound,
        now: Now,
        mut takes: impl FnMut(bool) -> bool,
    ) -> TagBound {
        let noise = self.random();
        let (db, candidates) =
            (self.dbs[usize::from(number.0)].part(slot), &mut self.eviction_pool);
        let (counter, is_pinned) =
            (&self.memory.uses, self.pins.contains(slot) || self.hidden.contains(slot));
        let next = db.walk(slot, bound, |found| {
            let expiry = found.entry.expiry();
            if !takes(expiry.is_some()) || is_pinned {
                return;
            }
            let mut header = found.entry.header;
            let mut priority = 0;
            if let Some(ranking) = &mut candidates.ranking {
                let value_bytes = || match found.entry.value() {
                    Ok(bytes) => bytes.len(),
                    Err(number) => db.large_values.get(number).bytes(),
                };
                let state = ranking.sample(UseState::of_counter(header.uses()), value_bytes);
                priority = ranking.priority(state);
                header = header.with_uses(state.counter());
                candidates.aged.push((found.ptr, header));
            }

            let (last_use, uses) = (header.last_use(), header.uses());
            let recency = recency_score(last_use.idle(now), now);
            let score = match candidates.policy {
                EvictionPolicy::AllKeysLru | EvictionPolicy::VolatileLru => recency,
                // Break frequency ties by recency.
                EvictionPolicy::AllKeysLfu | EvictionPolicy::VolatileLfu => {
                    u64::from(u8::MAX - counter.left(header, now)) << 32 | recency
                }
                EvictionPolicy::AllKeysAdaptive | EvictionPolicy::VolatileAdaptive => {
                    u64::from(priority) << 32 | recency
                }
                EvictionPolicy::VolatileTtl => u64::MAX - expiry.map_or(u64::MAX, |at| at.0),
                _ => noise ^ found.at.short().rotate_left(17),
            };
            let (at, ptr) = (found.at, found.ptr);
            candidates.offer(EvictionCandidate { db: number, at, ptr, last_use, uses, score });
        });

        let slab = &mut self.dbs[usize::from(number.0)].part_mut(slot).slab;
        for (ptr, header) in self.eviction_pool.aged.drain(..) {
            header.write(slab, ptr);
        }
        next
    }

    /// Picks a random cache line of a database's key hash tables, for sampling keys. Hash slots are
    /// weighted by their number of keys.
    pub(in crate::store) fn random_line(&mut self, number: DbId) -> Option<(SlotId, TagBound)> {
        let rank = (self.random() as usize).checked_rem(self.len(number))?;
        let slot = self.database(number).slot_at_rank(rank)?;
        let noise = self.random();
        Some(self.line_in(number, slot, noise))
    }

    /// Returns the cursor at the start of a random cache line of a slot's key index. Starting
    /// within the cache line would skip its earlier entries.
    pub(in crate::store) fn line_in(
        &self,
        db: DbId,
        slot: SlotId,
        noise: u64,
    ) -> (SlotId, TagBound) {
        let anywhere = TagBound((noise >> 32) as u32 % TagBound::END.0);
        (slot, self.db(db, slot).index.line_start(slot, anywhere))
    }
}
