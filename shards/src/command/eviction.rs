//! How a shard keeps the node within `maxmemory`: it removes expired keys first. Then it evicts its
//! own keys, or wakes the shard that has better eviction candidates.

#![forbid(unsafe_code)]

use base::room::{self, Need, STEP_BYTES};
use store::{Eviction, EvictionPolicy};

use super::shard::STARTUP_BYTES;
use super::{Args, Availability, CommandSpec, Shard};
use crate::ids::DbId;
use crate::memory_budget::ShardUsage;
use crate::time::Now;

/// Maximum keys evicted per write, which bounds its latency. Later writes evict the rest.
const EVICTIONS_PER_WRITE: usize = 64;
/// Estimated time to choose and evict one key.
const EVICTION_NS: u64 = 4_000;
/// Entries that one attempt to make room checks for expiry.
const EXPIRY_BUDGET: usize = 4;
/// Length from which a memcached value must fit into `maxmemory`, like a long argument of Redis.
const LONG_VALUE_BYTES: usize = 32 << 10;
/// Writers are slowed down once the node exceeds `maxmemory` by `maxmemory` divided by this value.
const OVERSHOOT_DIVISOR: u64 = 16;
/// The same for the node's ceiling, beyond which little memory is left.
const CEILING_OVERSHOOT_DIVISOR: u64 = 256;
/// Above the ceiling, writes are refused once they outgrow eviction by the ceiling divided by this value.
const CEILING_GROWTH_DIVISOR: u64 = 128;

/// The outcome of one attempt to evict a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The node is within `maxmemory`.
    Fits,
    /// A key was evicted, or the removal of expired keys has advanced.
    Evicted,
    /// Sampling found no key that may be evicted now.
    Missed,
    /// Eviction is postponed: another shard has been asked to evict or is removing expired keys, or
    /// all hash slots are in use by running scripts or operations.
    Postponed,
    /// The node has no key that the policy may evict.
    Exhausted,
}

impl Shard {
    /// Publishes how much memory this shard uses.
    pub fn publish_memory_usage(&self) {
        if let Some(budget) = &self.budget {
            budget.set_usage(self.id, self.usage());
            self.allowance.end();
        }
    }

    fn usage(&self) -> ShardUsage {
        let mut usage = ShardUsage { bytes: self.memory_for_limit(), ..ShardUsage::default() };
        usage.has_overdue_keys = self.store.has_overdue_keys();
        for db in (0..self.store.databases()).map(DbId) {
            usage.keys += self.store.len(db) as u64;
            usage.expiring_keys += self.store.expires(db) as u64;
        }
        usage
    }

    /// Bytes that count towards `maxmemory`. Excludes the long values that only requests, replies or
    /// the journal hold, since evicting keys would not free them.
    #[inline]
    pub fn memory_for_limit(&self) -> u64 {
        (STARTUP_BYTES + self.store.memory_of_keys()) as u64
    }

    /// Bytes that the node uses. Changes of the current event loop iteration may be missing.
    pub(crate) fn node_memory_estimate(&self) -> u64 {
        let own = self.memory_for_limit();
        self.budget.as_ref().map_or(own, |budget| budget.total().max(own))
    }

    /// Whether `maxmemory` or the node's ceiling applies.
    #[inline]
    pub fn has_memory_limit(&self) -> bool {
        self.settings.maxmemory | self.memory_ceiling != 0
    }

    /// The lower one of `maxmemory` and the node's ceiling.
    pub(super) fn max_node_memory(&self) -> u64 {
        let limits = [self.settings.maxmemory, self.memory_ceiling];
        limits.into_iter().filter(|limit| *limit > 0).min().unwrap_or(u64::MAX)
    }

    /// Whether a command that allocates memory may run. If `maxmemory` is set, first evicts keys to
    /// get below it.
    #[inline]
    pub(super) fn has_room(&mut self, now: Now) -> bool {
        !self.has_memory_limit() || self.make_room(now)
    }

    /// Like [`Self::has_room`], for a command whose long arguments must also fit.
    #[inline(always)]
    pub(super) fn has_room_for(&mut self, spec: &CommandSpec, args: &Args<'_>, now: Now) -> bool {
        !self.has_memory_limit() || self.fits_memory_limit(spec, args, now)
    }

    #[inline(never)]
    fn fits_memory_limit(&mut self, spec: &CommandSpec, args: &Args<'_>, now: Now) -> bool {
        (args.blobs().is_empty() || self.can_hold(args.large_value_bytes()))
            && self.has_room_to_store(spec, args)
            && self.make_room(now)
    }

    /// Like [`Self::has_room`], for a command that stores a value of `len` bytes.
    #[inline]
    pub(super) fn has_room_for_value(&mut self, len: usize, now: Now) -> bool {
        !self.has_memory_limit()
            || ((len < LONG_VALUE_BYTES
                || self.can_hold(len) && self.claim_for_args(len, len * self.copies_of_writes()))
                && self.make_room(now))
    }

    /// Whether `bytes` of long values fit into `maxmemory` beside the keys that must stay.
    #[cold]
    fn can_hold(&self, bytes: usize) -> bool {
        // The ceiling needs no such check, since the values are in memory already.
        if self.settings.maxmemory == 0 {
            return true;
        }

        let kept = match self.settings.policy {
            EvictionPolicy::NoEviction => self.node_memory_estimate(),
            _ => STARTUP_BYTES as u64,
        };

        kept + bytes as u64 <= self.settings.maxmemory || self.follows_writer()
    }

    #[inline]
    fn is_within_allowance(&self) -> bool {
        self.allowance.covers(self.memory_for_limit(), self.settings.maxmemory)
    }

    /// Takes a share of the node's free memory. The shard must just have published its usage.
    fn renew_allowance(&self) {
        if let Some(budget) = &self.budget {
            let own_bytes = self.memory_for_limit();
            let max_bytes = self.max_node_memory();
            self.allowance.renew(budget, own_bytes, self.settings.maxmemory, max_bytes);
        }
    }

    #[inline]
    fn make_room(&mut self, now: Now) -> bool {
        self.is_within_allowance() || self.check_limits(now)
    }

    #[inline(never)]
    fn check_limits(&mut self, now: Now) -> bool {
        if self.memory_ceiling > 0 && !self.follows_writer() {
            // The writers of a cache that evicts are held at the usual mark, after this write.
            let need = if self.evicts_at_ceiling() { Need::Work } else { Need::Write };

            // The claim of a large command on another shard is no reason to refuse small writes.
            if room::current().is_some_and(|room| room.above(need) <= STEP_BYTES as i64) {
                return false;
            }
            base::audit::granted(STEP_BYTES);
        }

        if self.settings.maxmemory == 0 {
            self.publish_memory_usage();
            self.renew_allowance();
        } else if !self.evict_for_write(now) {
            return false;
        }

        self.memory_ceiling == 0 || self.ceiling_admits_write() || self.follows_writer()
    }

    /// A cache that evicts also takes writes above a ceiling that has fallen, unless it goes on growing.
    fn ceiling_admits_write(&mut self) -> bool {
        let used = self.node_memory_estimate();
        let ceiling = self.memory_ceiling;
        if used < ceiling || !self.evicts_at_ceiling() {
            self.lowest_above_ceiling = None;
            return used < ceiling;
        }

        let lowest = self.lowest_above_ceiling.map_or(used, |lowest| lowest.clamp(ceiling, used));
        self.lowest_above_ceiling = Some(lowest);
        used < lowest + ceiling / CEILING_GROWTH_DIVISOR
    }

    /// The memory down to which a write evicts keys. The ceiling lowers it to at most half of
    /// `maxmemory`, so that a cache which is meant to evict goes on, but is never emptied.
    fn eviction_target(&self) -> u64 {
        let maxmemory = self.settings.maxmemory;
        if self.memory_ceiling == 0 || self.settings.policy == EvictionPolicy::NoEviction {
            return maxmemory;
        }

        self.memory_ceiling.clamp(maxmemory / 2, maxmemory)
    }

    /// Whether eviction keeps the keys below the ceiling, so that writes wait instead of failing.
    pub(super) fn evicts_at_ceiling(&self) -> bool {
        self.settings.policy != EvictionPolicy::NoEviction
            && (1..=self.memory_ceiling).contains(&self.eviction_target())
    }

    #[inline]
    fn evict_for_write(&mut self, now: Now) -> bool {
        for attempt in 0..EVICTIONS_PER_WRITE {
            match self.evict_step(now) {
                Step::Evicted => {}
                Step::Fits => {
                    // After an eviction the node is full, and there is nothing to share out.
                    if attempt == 0 {
                        self.renew_allowance();
                    }
                    return true;
                }
                Step::Missed | Step::Postponed => return true,
                Step::Exhausted => return false,
            }
        }
        true
    }

    /// Like [`Self::evict_excess`], before the writes of a group's part. They share the allowance
    /// with the shard's other writes.
    #[inline]
    pub(crate) fn evict_for_part(&mut self, attempts: usize, now: Now) {
        if self.settings.maxmemory == 0 || self.is_within_allowance() {
            return;
        }

        self.publish_memory_usage();
        self.renew_allowance();
        if !self.is_within_allowance() {
            self.evict_excess(attempts, now);
        }
    }

    /// Makes up to `attempts` attempts to evict a key while the node is above its limit. Returns `true`
    /// if the caller should call again soon.
    #[inline]
    pub fn evict_excess(&mut self, attempts: usize, now: Now) -> bool {
        // During loading, a later record may depend on keys from earlier ones.
        if self.settings.maxmemory == 0
            || self.availability == Availability::Loading
            || self.is_handing_over_keys
            || self.store.is_all_hidden()
        {
            return false;
        }
        let mut evicted = false;
        for _ in 0..attempts {
            match self.evict_step(now) {
                Step::Evicted => evicted = true,
                Step::Missed => {}
                Step::Fits | Step::Postponed | Step::Exhausted => return false,
            }
        }
        evicted // after a run of misses, the next write tries again
    }

    /// The node's memory use in bytes, if it is so far above its limit that writes should wait
    /// for eviction to catch up; otherwise `None`.
    pub fn eviction_backlog(&self) -> Option<u64> {
        let (limit, policy) = (self.settings.maxmemory, self.settings.policy);
        if limit == 0 || policy == EvictionPolicy::NoEviction || self.follows_writer() {
            return None;
        }
        let used = self.node_memory_estimate();
        (used > self.overshoot_limit() && self.can_evict()).then_some(used)
    }

    /// Whether writes should wait until evicted keys have returned their memory to the node.
    pub fn awaits_room(&self) -> bool {
        self.can_make_room(0) && room::current().is_some_and(|room| room.above(Need::Write) < 0)
    }

    /// Whether eviction can free `bytes` of the node's memory. It never takes more than a quarter of
    /// `maxmemory` for one write.
    pub fn can_make_room(&self, bytes: usize) -> bool {
        let maxmemory = self.settings.maxmemory;

        self.memory_ceiling > 0
            && self.evicts_at_ceiling()
            && !self.follows_writer()
            && bytes as u64 <= maxmemory / 4
            && self.node_memory_estimate() > maxmemory / 2 + (bytes + room::unit()) as u64
            && self.can_evict()
    }

    fn can_evict(&self) -> bool {
        let policy = self.settings.policy;

        match &self.budget {
            Some(budget) => budget.has_evictable_keys(policy),
            None if policy.is_volatile() => self.usage().expiring_keys > 0,
            None => self.usage().keys > 0,
        }
    }

    fn overshoot_limit(&self) -> u64 {
        let maxmemory = self.settings.maxmemory;
        let limit = maxmemory.saturating_add(maxmemory / OVERSHOOT_DIVISOR);
        if !self.evicts_at_ceiling() {
            return limit;
        }

        limit.min(self.memory_ceiling + self.memory_ceiling / CEILING_OVERSHOOT_DIVISOR)
    }

    /// Lets expired keys make room. `None` if there are none, or if the node is too far above its limit
    /// to wait for them.
    fn expiry_step(&mut self, now: Now) -> Option<Step> {
        let may_wait = |shard: &Self| shard.node_memory_estimate() <= shard.overshoot_limit();
        if self.store.has_overdue_keys() {
            let expired =
                |shard: &Self| shard.stats.expired_keys.get() + shard.stats.expired_fields.get();
            let before = expired(self);
            self.store.expire_overdue(now, EXPIRY_BUDGET);
            return (expired(self) > before || may_wait(self)).then_some(Step::Evicted);
        }
        (self.budget.as_ref()?.has_overdue_keys() && may_wait(self)).then_some(Step::Postponed)
    }

    fn evict_step(&mut self, now: Now) -> Step {
        base::spend(EVICTION_NS);

        self.publish_memory_usage();
        // A replica follows its primary, even beyond its own limit.
        if self.node_memory_estimate() <= self.eviction_target() || self.follows_writer() {
            return Step::Fits;
        }
        if let Some(step) = self.expiry_step(now) {
            return step;
        }
        let (policy, samples) = (self.settings.policy, usize::from(self.settings.samples));
        let Some(budget) = &self.budget else {
            return match self.store.evict_one(policy, samples, now) {
                Eviction::Done => Step::Evicted,
                Eviction::NoneFound => Step::Missed,
                Eviction::NoneLeft => Step::Exhausted,
            };
        };
        if !budget.has_evictable_keys(policy) {
            return Step::Exhausted;
        }
        if self.store.pins.contains_all() {
            // The last published candidate stays, so that other shards keep their warmer keys.
            return Step::Postponed;
        }
        let score = self.store.find_candidate(policy, samples, now);
        budget.set_candidate(self.id, score, now);
        match budget.evicting_shard(self.id, policy, now) {
            None => Step::Exhausted,
            Some(other) if other != self.id => {
                self.effects.ask_to_evict(other);
                Step::Postponed
            }
            Some(_) if self.store.evict_candidate() => Step::Evicted,
            Some(_) => Step::Missed,
        }
    }
}
