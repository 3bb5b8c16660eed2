//! Lets a busy shard decide fixed-window quotas itself, from grants: tokens that it has taken from
//! a bucket in advance.
//!
//! Unlike token leases, which expire after 100 ms and so help only hot buckets, a grant can be kept
//! until the window ends and returned if unused. So grants also help when there are many buckets
//! with few requests each.
//!
//! Granted tokens count as used, so a quota is never exceeded. A shard with little load holds no
//! grants, which keeps its counts exact.

use base::time::Nanos;

use super::protocol::{Operation, Outcome};
use crate::{Algorithm, LimitRule, Quota, Scope, Verdict};

/// Quota decisions per second from which a shard takes tokens in advance (grants).
pub(super) const BUSY_DECISIONS: u32 = 2_000;
/// Quota decisions per second below which a shard returns the tokens that it has taken in advance.
const CALM_DECISIONS: u32 = BUSY_DECISIONS / 4;
/// A shard takes at most the quota divided by this number in advance, in one grant.
const QUOTA_DIVISOR: u32 = 1_024;
/// A shard takes at most a bucket's remaining tokens divided by this number in advance, so that
/// such grants shrink to nothing as a quota runs out.
pub(super) const REMAINDER_DIVISOR: u32 = 64;
/// Lower bound on the tokens that a shard takes from a quota in advance, expressed as the number of
/// requests they cover.
const MIN_REQUESTS: u32 = 4;
/// Size of the first batch of tokens that a shard takes from a bucket in advance, expressed as the
/// number of requests it covers.
const FIRST_REQUESTS: u32 = 64;
/// Upper bound on the tokens that a shard takes from a quota in advance at once, expressed as the
/// number of requests they cover.
const MAX_REQUESTS: u32 = 65_536;
/// How long a shard keeps unused tokens that it has taken in advance before it returns them.
const UNUSED_KEPT: Nanos = Nanos(60 * Nanos::SECOND.0);
/// A shard that holds prefetched quota tokens of at least this many buckets keeps them for up to
/// `MAX_PAUSE` after its load drops, because returning and retaking them all would be too costly.
const MANY_GRANTS: usize = 1_024;
const MAX_PAUSE: Nanos = Nanos(20 * Nanos::SECOND.0);
/// Quota tokens that a shard has taken in advance expire this long before their fixed window ends,
/// to allow for the time that they spent in transit.
const WINDOW_MARGIN: Nanos = Nanos(5 * Nanos::SECOND.0);

const SETS: usize = 1 << 16;
/// Number of entries per set in the set-associative table of tokens that a shard has taken in
/// advance. One set fills a cache line.
const WAYS: usize = 6;
/// Pace at which a busy shard scans its table of tokens taken in advance for unused ones: the table
/// sets visited per step, and the pause between steps. One pass takes 16 seconds.
const BUSY_SWEEP: (usize, Nanos) = (64, Nanos(16 * Nanos::MILLISECOND.0));
/// Pace at which a shard that is no longer busy returns all tokens that it has taken in advance:
/// the table sets visited per step, and the pause between steps.
const CALM_SWEEP: (usize, Nanos) = (1_024, Nanos::MILLISECOND);
/// Maximum number of buckets whose unused tokens a shard returns in one step, so that the returns
/// do not delay requests at the buckets' homes.
const RETURNS_PER_SWEEP: usize = 32;

impl LimitRule {
    /// Whether busy shards take this limit's tokens in advance.
    pub fn has_grants(&self) -> bool {
        self.algorithm == Algorithm::FixedWindow
            && self.scope != Scope::Eventual
            && self.is_durable()
            && !self.reserves()
            && !self.has_overdraft
    }
}

/// The tokens that this shard has taken in advance from one bucket.
#[derive(Debug, Default)]
struct Grant {
    name: Box<[u8]>,
    tokens: u32,
    /// Number of tokens left at which the shard requests more tokens in advance.
    low_water: u32,
    /// The tokens that remained in the shared bucket when the shard took these tokens from it.
    remaining: u32,
    /// The number of tokens that the shard last asked to take in advance from this bucket, and when
    /// it asked.
    asked: (u32, Nanos),
    is_pending: bool,
    /// The quota and period under which the tokens were granted.
    terms: (Quota, Nanos),
    ticket: u64,
    window_ends: Nanos,
    last_used: Nanos,
}

impl Grant {
    fn is_window_ending(&self, now: Nanos) -> bool {
        now.after(WINDOW_MARGIN) >= self.window_ends
    }

    /// Starts a request for more tokens in advance, and returns the number to request. The number
    /// doubles whenever the previous tokens lasted less than a second.
    fn ask(&mut self, quota: Quota, cost: u32, now: Nanos) -> u32 {
        if self.is_pending || (self.is_window_ending(now) && now < self.window_ends) {
            return 0;
        }
        let (last, asked_at) = self.asked;
        let wanted =
            if now.since(asked_at) < Nanos::SECOND { last.saturating_mul(2) } else { last };
        let wanted =
            wanted.clamp(cost.saturating_mul(FIRST_REQUESTS), cost.saturating_mul(MAX_REQUESTS));
        self.asked = (wanted.min(quota.burst / QUOTA_DIVISOR), now);
        self.is_pending = true;
        self.asked.0
    }

    /// Gives up the tokens, and returns the operation that puts them back into the bucket.
    fn release(&mut self) -> Option<Operation> {
        let cost = std::mem::take(&mut self.tokens);
        (cost > 0).then_some(Operation::Release { cost, ticket: self.ticket })
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Set {
    tags: [u16; WAYS],
    grants: [Option<Box<Grant>>; WAYS],
}

/// A shard's number of quota decisions in the current second, and whether that is high enough to
/// take tokens in advance.
#[derive(Debug, Default)]
struct Load {
    second_ends: Nanos,
    decisions: u32,
    is_busy: bool,
    /// When the shard last made a quota decision while its load was high enough to take tokens in
    /// advance.
    last_busy: Nanos,
    /// The time of the shard's latest quota decision, or of its latest scan for unused tokens.
    latest: Nanos,
}

impl Load {
    fn add(&mut self, decisions: u32, now: Nanos) {
        if now >= self.second_ends {
            let is_adjacent = now < self.second_ends.after(Nanos::SECOND);
            self.is_busy &= is_adjacent && self.decisions >= CALM_DECISIONS;
            (self.second_ends, self.decisions) = (now.after(Nanos::SECOND), 0);
        }
        (self.decisions, self.latest) = (self.decisions.saturating_add(decisions), now);
        self.is_busy |= self.decisions >= BUSY_DECISIONS;
        if self.is_busy && decisions > 0 {
            self.last_busy = now;
        }
    }
}

/// The result of trying to admit a request from the tokens that the shard has taken in advance
/// ([`Grants::take`]).
#[derive(Debug, Default)]
pub(super) struct LocalAdmission {
    /// The outcome that admits the request; `None` if the shard does not hold enough tokens.
    pub(super) outcome: Option<Outcome>,
    /// An operation to submit in the background: a prefetch, or the return of outdated tokens.
    pub(super) operation: Option<Operation>,
}

/// The tokens that one shard has taken in advance (grants), in a set-associative table. A bucket
/// whose set is full gets no grant, which is slower but just as correct.
#[derive(Debug, Default)]
pub(super) struct Grants {
    sets: Vec<Set>,
    count: usize,
    load: Load,
    /// Whether the shard is stopping, and so takes no more tokens in advance.
    is_closed: bool,
    next_set: usize,
    /// When [`Self::sweep`] has to be called next.
    pub(super) next_sweep: Option<Nanos>,
}

fn set_and_tag(name: &[u8]) -> (usize, u16) {
    let hash = rapidhash::v3::rapidhash_v3(name);
    (hash as usize % SETS, (hash >> 48) as u16)
}

/// Whether a quota is large enough that a shard may take the tokens for several requests of this
/// cost in advance.
fn is_worthwhile(quota: Quota, cost: u32) -> bool {
    cost > 0 && quota.burst / QUOTA_DIVISOR >= cost.saturating_mul(MIN_REQUESTS)
}

impl Grants {
    fn find(&mut self, name: &[u8]) -> Option<&mut Grant> {
        if self.count == 0 {
            return None;
        }
        let (index, tag) = set_and_tag(name);
        let Set { tags, grants } = &mut self.sets[index];
        let candidates = grants.iter_mut().zip(tags).filter(|(_, other)| **other == tag);
        candidates.filter_map(|(grant, _)| grant.as_deref_mut()).find(|it| *it.name == *name)
    }

    fn insert(&mut self, name: &[u8], now: Nanos) -> Option<&mut Grant> {
        self.sets.resize_with(SETS, Set::default);
        let (index, tag) = set_and_tag(name);
        let set = &mut self.sets[index];
        let way = set.grants.iter().position(Option::is_none)?;
        set.tags[way] = tag;
        self.count += 1;
        self.next_sweep.get_or_insert(now);
        let grant = Grant { name: name.into(), last_used: now, ..Grant::default() };
        Some(set.grants[way].insert(Box::new(grant)))
    }

    /// Takes a request's tokens from those that the shard has taken from the bucket in advance. The
    /// rule's `has_grants` must be true.
    pub(super) fn take(
        &mut self,
        (rule, quota): (&LimitRule, Quota),
        name: &[u8],
        cost: u32,
        now: Nanos,
    ) -> LocalAdmission {
        self.load.add(1, now);
        let may_ask = self.load.is_busy && !self.is_closed && is_worthwhile(quota, cost);
        let Some(grant) = self.find(name).filter(|_| cost > 0) else {
            return LocalAdmission::default();
        };
        grant.last_used = now;
        if grant.terms != (quota, rule.period) || grant.is_window_ending(now) || grant.tokens < cost
        {
            // A remainder goes back, since together with the bucket's it may pay for the request.
            return LocalAdmission { outcome: None, operation: grant.release() };
        }
        grant.tokens -= cost;
        let is_low = may_ask && grant.tokens <= grant.low_water;
        let lease = if is_low { grant.ask(quota, cost, now) } else { 0 };
        let reset_after = grant.window_ends.since(now);
        let outcome = Outcome {
            verdict: Verdict::Admit,
            remaining: grant.remaining.saturating_add(grant.tokens).min(quota.burst),
            is_enforced: true,
            more_after: reset_after,
            reset_after,
            ticket: grant.ticket,
            ..Outcome::unlimited(quota)
        };
        let operation = (lease > 0).then_some(Operation::Take { cost: 0, lease });
        LocalAdmission { outcome: Some(outcome), operation }
    }

    /// Returns how many tokens to take in advance along with a request that is being sent to the
    /// bucket's home. The rule's `has_grants` must be true.
    pub(super) fn begin(&mut self, rule: &LimitRule, name: &[u8], cost: u32) -> u32 {
        let now = self.load.latest;
        let quota = rule.quota_of(name).filter(|quota| is_worthwhile(*quota, cost));
        let Some(quota) = quota.filter(|_| self.load.is_busy && !self.is_closed) else { return 0 };
        if let Some(grant) = self.find(name) {
            return grant.ask(quota, cost, now);
        }
        self.insert(name, now).map_or(0, |grant| grant.ask(quota, cost, now))
    }

    /// Stores the tokens that the home has granted in advance. Returns the number of
    /// tokens that the shard now holds, or `None` if it has not asked for a grant of this bucket.
    pub(super) fn complete(
        &mut self,
        name: &[u8],
        period: Nanos,
        outcome: &Outcome,
        now: Nanos,
    ) -> Option<u32> {
        let grant = self.find(name).filter(|grant| grant.is_pending)?;
        if grant.ticket != outcome.ticket {
            grant.tokens = 0; // they belong to another window, or to a former home's count
        }
        grant.tokens = grant.tokens.saturating_add(outcome.leased);
        (grant.is_pending, grant.low_water) = (false, outcome.leased / 4);
        (grant.remaining, grant.ticket) = (outcome.remaining, outcome.ticket);
        (grant.terms, grant.window_ends) =
            ((outcome.quota, period), now.after(outcome.reset_after));
        Some(grant.tokens)
    }

    /// Scans the next part of the table for tokens that were taken in advance and are no longer
    /// needed. Passes the operations that return them to `submit`.
    pub(super) fn sweep(&mut self, now: Nanos, mut submit: impl FnMut(&[u8], Operation)) {
        self.load.add(0, now);
        if self.count == 0 {
            self.next_sweep = None;
            return;
        }
        let is_pausing = self.count >= MANY_GRANTS && now.since(self.load.last_busy) < MAX_PAUSE;
        let keeps = (self.load.is_busy || is_pausing) && !self.is_closed;
        let (sets, pause) = if keeps { BUSY_SWEEP } else { CALM_SWEEP };
        self.next_sweep = Some(now.after(pause));
        let count_before = self.count;
        for _ in 0..sets {
            let is_needed = |grant: &Grant| keeps && now.since(grant.last_used) < UNUSED_KEPT;
            self.sweep_set(is_needed, &mut submit);
            if count_before - self.count >= RETURNS_PER_SWEEP {
                break;
            }
        }
    }

    fn sweep_set(
        &mut self,
        is_needed: impl Fn(&Grant) -> bool,
        submit: &mut impl FnMut(&[u8], Operation),
    ) {
        for slot in &mut self.sets[self.next_set].grants {
            if let Some(mut grant) = slot.take_if(|grant| !grant.is_pending && !is_needed(grant)) {
                self.count -= 1;
                if let Some(release) = grant.release() {
                    submit(&grant.name, release);
                }
            }
        }
        self.next_set = (self.next_set + 1) % SETS;
    }

    /// Returns all tokens that were taken in advance through `submit`, and stops taking more.
    pub(super) fn close(&mut self, mut submit: impl FnMut(&[u8], Operation)) {
        if !std::mem::replace(&mut self.is_closed, true) {
            for _ in 0..self.sets.len() {
                self.sweep_set(|_| false, &mut submit);
            }
        }
    }
}
