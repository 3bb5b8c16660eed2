//! Rate limits of one shard.
//!
//! Owns its buckets and the decision on every hit. A bucket is decided at its home, the shard
//! of its name's slot, and nowhere else, so that a limit is exact whatever the number of shards.
//! Knows no clock, no wire and no route: `now` comes in, a [`Decision`] goes out, and what is
//! done about one that has no room is its caller's affair.

#![forbid(unsafe_code)]

mod bucket;
mod index;
pub mod managed;
mod policy;
mod rule;
mod shares;
mod sketch;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use base::rate::{LONGEST_NAME, MOST_TOKENS, Rate, RateError, Tokens};
pub use bucket::{Bucket, Decision, Verdict};
pub use policy::{Policies, PolicyError};
pub use rule::{Algorithm, Calendar, LimitRule, Quota, Scope};
pub use table::{BucketHandle, BucketName, MOST_BUCKETS};

use crate::stats::ShardStats;
use crate::store::{Hasher, KeyHash};
use crate::time::Nanos;
use managed::{ManagedLimits, Operation, Outcome};
use sketch::RejectionSketch;
use table::Table;

/// Buckets of a node that are not full at a time, divided among its shards: 64 MiB of entries and
/// 16 MiB of index when all of them are in use.
pub const DEFAULT_BUCKETS: u32 = 1 << 20;

/// Places that a sweep looks at: about 2 us.
const SWEEP_PLACES: usize = 256;

/// Time between two sweeps, so that they take about 0.2 % of a core; a million places are seen
/// in four seconds.
const SWEEP_PAUSE: Nanos = Nanos::MILLISECOND;

/// How long a sweep leaves a bucket that is full again: a client that comes back meanwhile finds it by its
/// handle, which takes an eighth of the time by name.
const FULL_KEPT: Nanos = Nanos(100 * Nanos::MILLISECOND.0);

/// See the module's text.
#[derive(Debug)]
pub struct Limiter {
    table: Table,
    policies: Arc<Policies>,
    stats: Arc<ShardStats>,
    next_sweep: Nanos,
    /// The numbers that were asked for last, and their rate: most clients name the same ones.
    recent: Option<([u64; 3], Rate)>,
    managed: ManagedLimits,
    rejections: RejectionSketch,
}

impl Limiter {
    /// A limiter with room for so many buckets, 1 to [`MOST_BUCKETS`], whose names `hasher` hashes.
    pub fn new(buckets: u32, hasher: Hasher, stats: Arc<ShardStats>) -> Self {
        let (table, policies) = (Table::new(buckets, hasher), Arc::default());
        let (managed, rejections) = Default::default();
        Self { table, policies, stats, next_sweep: Nanos(0), recent: None, managed, rejections }
    }

    /// What is published holds from here on; see [`Bucket`] for what becomes of debts.
    pub fn set_policies(&mut self, policies: Arc<Policies>) {
        self.table.shares.set_limits(policies.plain_limits());
        self.policies = policies;
    }

    /// The rate of the limit that a bucket belongs to by its name, if there is one.
    pub fn rate_of(&self, name: BucketName<'_>) -> Option<Rate> {
        self.policies.rate_of(name.bytes()).copied()
    }

    /// The rate that these numbers made, if they were the last noted.
    #[inline]
    pub fn recent_rate(&self, numbers: [u64; 3]) -> Option<Rate> {
        self.recent.filter(|(noted, _)| *noted == numbers).map(|(_, rate)| rate)
    }

    /// Notes the rate that numbers make, and returns it.
    pub fn note_rate(&mut self, numbers: [u64; 3], rate: Rate) -> Rate {
        self.recent = Some((numbers, rate));
        rate
    }

    /// Asks for what finding a bucket looks at first.
    #[inline]
    pub fn prefetch_entry(&self, at: KeyHash) {
        self.table.prefetch_entry(at);
    }

    /// Asks for the bucket itself, a little later.
    #[inline]
    pub fn prefetch_bucket(&self, at: KeyHash) {
        self.table.prefetch_place(at);
    }

    /// Takes tokens from a bucket by name; with a cost of 0 it looks and takes none.
    #[inline]
    pub fn hit<'r>(
        &mut self,
        name: BucketName<'_>,
        rate: &'r Rate,
        cost: Tokens,
        now: Nanos,
    ) -> Decision<'r> {
        if let Some(handle) = self.table.find(name)
            && let Some(decision) = self.hit_at(handle, rate, cost, now)
        {
            return decision;
        }
        let mut bucket = Bucket::default();
        let mut decision = bucket.hit(rate, now, cost);
        // Only a bucket that is not full has to be remembered.
        if !bucket.is_full(now) {
            decision.place = self.table.insert(name, bucket, now);
            if decision.place.is_none() {
                decision.verdict = Verdict::TableFull;
                decision.owed = base::rate::Debt::ZERO;
            }
        }
        self.count(decision.verdict, cost);
        decision
    }

    /// Takes tokens from a bucket whose place is known; `None` when it has been forgotten, since
    /// it was full: then it is to be asked for by name.
    #[inline]
    pub fn hit_at<'r>(
        &mut self,
        handle: BucketHandle,
        rate: &'r Rate,
        cost: Tokens,
        now: Nanos,
    ) -> Option<Decision<'r>> {
        let bucket = self.table.at(handle)?;
        let mut decision = if cost == Tokens(0) {
            let mut look = *bucket;
            look.hit(rate, now, cost)
        } else {
            bucket.hit(rate, now, cost)
        };
        decision.place = Some(handle);
        self.count(decision.verdict, cost);
        if decision.verdict != Verdict::Admit && self.rejections.sample() {
            self.rejections.record(self.table.name_at(handle), now);
        }
        Some(decision)
    }

    /// Applies an operation of the admin API to a plain token bucket; `None` if no limit has it.
    pub fn apply(
        &mut self,
        name: &[u8],
        at: KeyHash,
        operation: Operation,
        now: Nanos,
    ) -> Option<Outcome> {
        let name = BucketName::new(name, at)?;
        let (rate, quota) =
            (self.rate_of(name)?, self.policies.rule(policy::limit_name(name.bytes()))?.quota);
        if operation == Operation::Reset
            && let Some(bucket) = self.table.find(name).and_then(|handle| self.table.at(handle))
        {
            *bucket = Bucket::default();
        }
        let cost = if let Operation::Take { cost, .. } = operation { cost } else { 0 };
        let decision = self.hit(name, &rate, Tokens(cost), now);
        let (Tokens(remaining), more_after) = decision.left();
        let (verdict, reset_after) = (decision.verdict, decision.reset_after());
        let unlimited = Outcome::unlimited(quota);
        Some(Outcome {
            verdict,
            remaining,
            more_after,
            reset_after,
            is_enforced: true,
            ..unlimited
        })
    }

    /// Up to `count` of the most rejected buckets, with their estimated rejections.
    pub fn most_rejected(&self, count: usize, now: Nanos) -> Vec<(Vec<u8>, u64)> {
        self.rejections.top(count, now)
    }

    #[inline]
    fn count(&self, verdict: Verdict, cost: Tokens) {
        let stats = &self.stats;
        let counter = match verdict {
            _ if cost == Tokens(0) => &stats.limit_looks,
            Verdict::Admit => &stats.limit_admitted,
            Verdict::Refuse { .. } => &stats.limit_refused,
            Verdict::ExceedsBurst => &stats.limit_never,
            Verdict::TableFull => &stats.limit_full,
        };
        counter.add(1);
    }

    /// Forgets some buckets that have been full for a while, if it is time to.
    #[inline]
    pub fn tick(&mut self, now: Nanos) {
        if self.table.len() > 0 && now >= self.next_sweep {
            self.next_sweep = now.after(SWEEP_PAUSE);
            self.table.sweep(now.since(FULL_KEPT), SWEEP_PLACES);
        }
    }

    /// Buckets that are remembered.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether none is.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Buckets that can be.
    pub fn capacity(&self) -> u32 {
        self.table.capacity()
    }

    /// Brings the gauges up to date.
    pub fn report(&self) {
        self.stats.limit_buckets.set(self.table.len() as u64);
        self.stats.limit_memory_bytes.set(self.table.memory() as u64);
        self.stats.limit_reclaimed.set(self.table.reclaimed);
    }
}
