//! The node's memory use, shared by its shards, and the choice of the shard that evicts next.
//!
//! Each shard publishes its memory use and its best eviction candidate. It is the only writer of
//! these values, and all shards read them without locks. The shard with the best candidate evicts,
//! so that the policy applies to the keys of the whole node.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::sync::atomic::AtomicUsize;

use store::EvictionPolicy;
use store::stats::Counter;

use crate::ids::ShardId;
use crate::time::{Nanos, Now};

/// How long a shard's published eviction candidate is trusted. After that, the shard is woken to
/// sample its keys again.
const CANDIDATE_TTL: Nanos = Nanos::SECOND;

/// Maximum growth of a shard between two checks of the node's memory use.
const MAX_ALLOWANCE_BYTES: u64 = 64 << 10;

/// The bytes of a node's replies that have not reached the shard of their client yet.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub(crate) struct TransitTotal(pub(crate) AtomicUsize);

#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
struct Usage {
    bytes: Counter,
    keys: Counter,
    expiring_keys: Counter,
    /// 1 while the shard has expired keys that it has not removed yet.
    has_overdue_keys: Counter,
    /// Score of the best eviction candidate; 0 if sampling found none.
    score: Counter,
    score_valid_until: Counter,
}

impl Usage {
    fn evictable_keys(&self, policy: EvictionPolicy) -> u64 {
        match policy {
            EvictionPolicy::NoEviction => 0,
            policy if policy.is_volatile() => self.expiring_keys.get(),
            _ => self.keys.get(),
        }
    }

    /// The score of the shard's best eviction candidate. An outdated score counts as the highest,
    /// because the shard may have better candidates by now.
    fn score(&self, now: Now) -> u64 {
        if now.mono.0 < self.score_valid_until.get() { self.score.get() } else { u64::MAX }
    }
}

/// The memory use and key counts of one shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardUsage {
    /// Bytes that count against `maxmemory`.
    pub bytes: u64,
    /// Number of keys in all of the shard's databases.
    pub keys: u64,
    /// Number of keys with an expiry time.
    pub expiring_keys: u64,
    /// Whether the shard has expired keys that it has not removed yet.
    pub has_overdue_keys: bool,
}

/// Memory that a shard may fill without publishing its use or reading that of the other shards.
///
/// It is a share of the node's free memory, so it shrinks to nothing at the limit. It ends when the
/// shard publishes its use, and so at the latest with the event loop iteration.
#[derive(Debug, Default)]
pub(crate) struct Allowance(Cell<Option<Grant>>);

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// The shard's memory use at which the allowance is spent.
    ceiling: u64,
    /// The `maxmemory` from which the allowance was derived.
    limit: u64,
}

impl Allowance {
    /// Whether a shard that uses `own_bytes` needs no check of the node's `limit`.
    #[inline]
    pub(crate) fn covers(&self, own_bytes: u64, limit: u64) -> bool {
        self.0.get().is_some_and(|grant| own_bytes < grant.ceiling && limit == grant.limit)
    }

    /// Grants a share of the free memory to a shard that has just published `own_bytes`. Half of the
    /// free memory is not shared out, since the published figures lag by the other allowances.
    ///
    /// `max_bytes` is the lower one of `limit` and the node's ceiling.
    pub(crate) fn renew(&self, budget: &MemoryBudget, own_bytes: u64, limit: u64, max_bytes: u64) {
        let free = max_bytes.saturating_sub(budget.total());
        let share = free / (2 * budget.shards.len() as u64);
        let ceiling = own_bytes + share.min(MAX_ALLOWANCE_BYTES);

        self.0.set(Some(Grant { ceiling, limit }));
    }

    pub(crate) fn end(&self) {
        self.0.set(None);
    }
}

/// The memory use and eviction candidates of all shards of a node.
#[derive(Debug)]
pub struct MemoryBudget {
    shards: Box<[Usage]>,
    pub(crate) replies_in_transit: TransitTotal,
}

impl MemoryBudget {
    /// The budget of a node with this many shards.
    pub fn new(shards: u16) -> Self {
        let shards = (0..shards).map(|_| Usage::default()).collect();
        Self { shards, replies_in_transit: TransitTotal::default() }
    }

    /// Publishes the usage of `shard`. Only the shard's own thread may call this.
    pub fn set_usage(&self, shard: ShardId, usage: ShardUsage) {
        let published = &self.shards[usize::from(shard.0)];
        published.bytes.set(usage.bytes);
        published.keys.set(usage.keys);
        published.expiring_keys.set(usage.expiring_keys);
        published.has_overdue_keys.set(usage.has_overdue_keys.into());
    }

    /// Publishes the score of the best eviction candidate of `shard`. Only the shard's own thread may
    /// call this.
    pub(crate) fn set_candidate(&self, shard: ShardId, score: Option<u64>, now: Now) {
        let published = &self.shards[usize::from(shard.0)];
        published.score.set(score.unwrap_or(0));
        published.score_valid_until.set(now.mono.after(CANDIDATE_TTL).0);
    }

    /// Bytes that all shards use, as last published.
    pub fn total(&self) -> u64 {
        self.shards.iter().map(|usage| usage.bytes.get()).sum()
    }

    /// Whether any shard is about to make room by removing expired keys.
    pub(crate) fn has_overdue_keys(&self) -> bool {
        self.shards.iter().any(|usage| usage.has_overdue_keys.get() != 0)
    }

    /// Whether any shard has a key that `policy` may evict.
    pub(crate) fn has_evictable_keys(&self, policy: EvictionPolicy) -> bool {
        self.shards.iter().any(|usage| usage.evictable_keys(policy) > 0)
    }

    /// The shard that should evict next, as seen by the shard `me`; `None` if no shard can.
    ///
    /// Among shards with equally good eviction candidates, the one with the most keys wins. `me` is
    /// preferred if it comes close in both respects, because switching shards after every key would
    /// be slow.
    pub(crate) fn evicting_shard(
        &self,
        me: ShardId,
        policy: EvictionPolicy,
        now: Now,
    ) -> Option<ShardId> {
        let rank = |usage: &Usage| (usage.score(now), usage.evictable_keys(policy));
        let ranks = self.shards.iter().map(rank).zip(0..);
        let ((best_score, best_keys), best) = ranks.filter(|((_, keys), _)| *keys > 0).max()?;
        let (score, keys) = rank(&self.shards[usize::from(me.0)]);
        let comes_close = 2 * keys >= best_keys && policy.is_nearly_as_cold(score, best_score, now);
        Some(if comes_close { me } else { ShardId(best) })
    }
}
