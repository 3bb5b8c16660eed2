//! Lets a shard decide requests for frequently used buckets itself, from tokens that it has leased
//! and from cached rejections.
//!
//! The cache is direct-mapped. A bucket whose entry is in use by another bucket is not cached,
//! which is slower but just as correct.

use base::time::Nanos;

use super::protocol::Outcome;
use crate::{Algorithm, LimitRule, Quota, Verdict};

/// How long leased tokens stay valid after they arrive, and how long a rejection is remembered.
pub const LEASE_TIME: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// Number of requests within [`LEASE_TIME`] above which a bucket counts as hot, so that the shard
/// leases tokens from it.
const HOT_REQUESTS: u32 = 10;
/// The longest pause before a shard asks an exhausted bucket for another lease.
const MAX_PAUSE: Nanos = Nanos(LEASE_TIME.0 / 2);
const SLOTS: usize = 4_096;

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    tokens: u32,
    expires: Nanos,
}

/// A bucket's request and token counts in the current and the previous window of [`LEASE_TIME`].
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    window_ends: Nanos,
    requests: [u32; 2],
    tokens: [u32; 2],
}

impl Demand {
    fn add(&mut self, cost: u32, now: Nanos) {
        if now >= self.window_ends {
            let is_adjacent = now < self.window_ends.after(LEASE_TIME);
            let shift = |counts: [u32; 2]| [0, if is_adjacent { counts[0] } else { 0 }];
            (self.requests, self.tokens) = (shift(self.requests), shift(self.tokens));
            self.window_ends = now.after(LEASE_TIME);
        }
        self.requests[0] = self.requests[0].saturating_add(1);
        self.tokens[0] = self.tokens[0].saturating_add(cost);
    }

    fn is_hot(&self) -> bool {
        self.requests[0].max(self.requests[1]) > HOT_REQUESTS
    }

    /// The number of tokens that the shard should lease: its demand over half a [`LEASE_TIME`],
    /// capped at what the bucket refills in that time. Limits with a low rate therefore get no
    /// leases, and lose no tokens to expired ones.
    fn lease_size(&self, rule: &LimitRule, quota: Quota) -> u32 {
        if !self.is_hot() || rule.algorithm != Algorithm::TokenBucket || rule.reserves() {
            return 0;
        }
        let refill = u64::from(quota.rate) * (LEASE_TIME.0 / 2) / rule.period.0.max(1);
        let size = refill.min((self.tokens[0].max(self.tokens[1]) / 2).into()) as u32;
        if size > rule.cost { size } else { 0 }
    }
}

/// A cached rate limit rejection: the shard rejects requests of at least the same cost locally,
/// without asking the bucket's home.
#[derive(Clone, Copy, Debug)]
struct Rejection {
    cost: u32,
    until: Nanos,
    retry_at: Nanos,
}

#[derive(Debug, Default)]
struct Slot {
    name: Vec<u8>,
    demand: Demand,
    /// The two batches of tokens that the shard has leased from the bucket: the one in use, and the
    /// prefetched next one.
    leases: [Lease; 2],
    /// Number of remaining leased tokens at which the next lease is prefetched.
    low_water: u32,
    is_lease_pending: bool,
    rejection: Option<Rejection>,
    /// The home's latest outcome for this bucket, and when it arrived.
    latest: Option<(Outcome, Nanos)>,
}

impl Slot {
    fn take(&mut self, cost: u32, now: Nanos) -> Option<u32> {
        let valid = self.leases.map(|lease| if now < lease.expires { lease.tokens } else { 0 });
        let left = valid[0].saturating_add(valid[1]).checked_sub(cost)?;
        let from_older = cost.min(valid[0]);
        self.leases[0].tokens -= from_older;
        self.leases[1].tokens -= cost - from_older;
        Some(left)
    }

    fn active_rejection(&self, now: Nanos) -> Option<Rejection> {
        self.rejection.filter(|rejection| now < rejection.until || self.is_lease_pending)
    }
}

/// The result of trying to decide a request from a shard's leased tokens and cached rejections
/// ([`LeaseCache::decide`]).
#[derive(Debug, Default)]
pub(super) struct LocalDecision {
    /// The local decision; `None` if the request has to be submitted.
    pub(super) outcome: Option<Outcome>,
    /// Tokens to lease in the background.
    pub(super) prefetch: u32,
}

#[derive(Debug, Default)]
pub(super) struct LeaseCache {
    slots: Vec<Slot>,
}

fn index_of(name: &[u8]) -> usize {
    rapidhash::v3::rapidhash_v3(name) as usize % SLOTS
}

impl LeaseCache {
    fn find(&mut self, name: &[u8]) -> Option<&mut Slot> {
        self.slots.get_mut(index_of(name)).filter(|slot| slot.name == name)
    }

    /// Returns the cache slot for a bucket, evicting the slot's current bucket unless that one is
    /// hot.
    fn claim(&mut self, name: &[u8], now: Nanos) -> Option<&mut Slot> {
        if self.slots.is_empty() {
            self.slots.resize_with(SLOTS, Slot::default);
        }
        let slot = &mut self.slots[index_of(name)];
        if slot.name != name {
            let is_recent = now < slot.demand.window_ends.after(LEASE_TIME);
            if slot.is_lease_pending || (is_recent && slot.demand.is_hot()) {
                return None;
            }
            *slot = Slot { name: std::mem::take(&mut slot.name), ..Slot::default() };
            slot.name.clear();
            slot.name.extend_from_slice(name);
        }
        Some(slot)
    }

    pub(super) fn decide(
        &mut self,
        (rule, quota): (&LimitRule, Quota),
        name: &[u8],
        cost: u32,
        now: Nanos,
    ) -> LocalDecision {
        let mut decision = LocalDecision::default();
        if cost == 0 || cost > quota.burst || rule.reserves() {
            return decision;
        }
        let Some(slot) = self.claim(name, now) else { return decision };
        slot.demand.add(cost, now);
        if !slot.is_lease_pending {
            // An old rejection must not come back to life with the next lease request.
            slot.rejection.take_if(|rejection| now > rejection.until.after(MAX_PAUSE));
        }
        let Some((latest, arrived)) = slot.latest else { return decision };
        let reset_after = arrived.after(latest.reset_after).since(now);
        let rejection = slot.active_rejection(now);
        if let Some(left) = slot.take(cost, now) {
            if left <= slot.low_water && !slot.is_lease_pending && rejection.is_none() {
                decision.prefetch = slot.demand.lease_size(rule, quota);
                slot.is_lease_pending = decision.prefetch > 0;
            }
            let remaining = latest.remaining.saturating_add(left).min(quota.burst);
            let verdict = Verdict::Admit;
            decision.outcome = Some(Outcome { verdict, remaining, reset_after, ..latest });
        } else if let Some(rejection) = rejection.filter(|rejection| cost >= rejection.cost) {
            let retry_after = rejection.retry_at.since(now).max(Nanos::MILLISECOND);
            let verdict = Verdict::Refuse { retry_after };
            decision.outcome = Some(Outcome { verdict, reset_after, ..latest });
        }
        decision
    }

    /// Returns how many extra tokens to lease along with a request that is being sent to the
    /// bucket's home.
    pub(super) fn begin_lease(&mut self, rule: &LimitRule, name: &[u8]) -> u32 {
        let (Some(slot), Some(quota)) = (self.find(name), rule.quota_of(name)) else { return 0 };
        let size = if slot.is_lease_pending { 0 } else { slot.demand.lease_size(rule, quota) };
        slot.is_lease_pending |= size > 0;
        size
    }

    /// Caches the home's response to a request for tokens: the extra tokens that it leased
    /// to this shard, or its rejection.
    pub(super) fn complete(
        &mut self,
        rule: Option<&LimitRule>,
        name: &[u8],
        (cost, lease): (u32, u32),
        outcome: Outcome,
        now: Nanos,
    ) {
        let Some(slot) = self.find(name) else { return };
        slot.is_lease_pending &= lease == 0;
        let Some(rule) = rule.filter(|_| (cost, lease) != (0, 0)) else { return };
        if outcome.leased > 0 {
            let fresh = Lease { tokens: outcome.leased, expires: now.after(LEASE_TIME) };
            slot.leases = [slot.leases[1], fresh];
            slot.low_water = outcome.leased / 2;
        }
        slot.latest = Some((outcome, now));
        // Tokens gather during the pause, so the next lease is worth its messages. The pause is a
        // quarter of the time to fill the bucket at most, so that none overflow.
        let pause = Nanos(if lease > 0 { outcome.reset_after.0 / 4 } else { 0 }).min(MAX_PAUSE);
        let (cost, retry_after) = match outcome.verdict {
            Verdict::Refuse { retry_after } if slot.demand.is_hot() => (cost, retry_after),
            Verdict::Admit if outcome.is_exhausted => (rule.cost, outcome.more_after),
            _ => {
                slot.rejection = slot.rejection.filter(|it| lease == 0 && now < it.until);
                return;
            }
        };
        let wait = retry_after.max(pause);
        let until = now.after(wait.min(LEASE_TIME));
        slot.rejection = Some(Rejection { cost, until, retry_at: now.after(wait) });
    }

    /// Drops the remembered rejection of a bucket after a reset or release. Leases stay valid.
    pub(super) fn forget(&mut self, name: &[u8]) {
        if let Some(slot) = self.find(name) {
            slot.rejection = None;
        }
    }
}
