//! The state of one bucket under each algorithm.
//!
//! Times are monotonic nanoseconds, and signed because a restored state can predate the boot.
//! Encoded times are relative, so nodes need no common clock.

mod adjust;
mod ages;
mod compare;
mod debt;
mod encoding;

use std::collections::VecDeque;

use base::time::{Nanos, Now};

pub(super) use self::ages::AgedTokens;
pub(super) use self::compare::Alignment;
use crate::{Algorithm, LimitRule, Quota};

/// The limit settings and the current time under which a bucket's [`State`] is read or changed.
#[derive(Clone, Copy)]
pub(super) struct Terms<'a> {
    pub(super) rule: &'a LimitRule,
    pub(super) quota: Quota,
    pub(super) now: Now,
    /// Whether a fixed window or a log pays back what the nodes have admitted beyond the quota.
    pub(super) carries_debt: bool,
}

impl Terms<'_> {
    fn time(&self) -> i64 {
        self.now.mono.0 as i64
    }

    fn period(&self) -> u64 {
        self.rule.period.0.max(1)
    }
}

/// The usage of a token bucket on a node whose policy has a larger burst than this node's. That
/// policy may still be on its way here, and must then not add its difference a second time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PeerUsage {
    burst: u32,
    used: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// A token bucket. Taking a token adds `period` to `debt`, and each nanosecond subtracts the
    /// rate. `burst` is the bucket size at which `debt` was computed, or 0 if that is unknown.
    Bucket { debt: u128, period: u64, updated: i64, burst: u32, peer: PeerUsage },
    /// A fixed or sliding window. In a fixed window, `previous` is the part of `current` that
    /// the next window has to pay back.
    Window { ends: i64, current: u64, previous: u64 },
    /// A log of the expiry time and cost of each admitted request, oldest first.
    Log { entries: VecDeque<(i64, u32)>, total: u64 },
}

impl State {
    /// Creates the state of a full bucket for `algorithm`.
    pub(super) fn new(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::TokenBucket => Self::Bucket {
                debt: 0,
                period: 1,
                updated: 0,
                burst: 0,
                peer: PeerUsage::default(),
            },
            Algorithm::SlidingWindow | Algorithm::FixedWindow => {
                Self::Window { ends: 0, current: 0, previous: 0 }
            }
            Algorithm::SlidingLog | Algorithm::Concurrency => {
                Self::Log { entries: VecDeque::new(), total: 0 }
            }
        }
    }

    /// Advances the bucket state to the current time. The other methods assume that this has been
    /// called.
    pub(super) fn advance(&mut self, terms: Terms<'_>) {
        let fresh = Self::new(terms.rule.algorithm);
        if std::mem::discriminant(self) != std::mem::discriminant(&fresh) {
            *self = fresh;
        }
        let (now, length) = (terms.time(), terms.period());
        match self {
            Self::Bucket { debt, period, updated, burst, peer } => {
                // A larger bucket keeps its used tokens, and a smaller one its fill level.
                let old_burst = std::mem::replace(burst, terms.quota.burst);
                if *burst < old_burst {
                    *debt = debt.saturating_mul((*burst).into()).div_ceil(old_burst.into());
                } else if *burst > old_burst && *burst >= peer.burst {
                    let used = std::mem::take(peer).used;
                    *debt = (*debt).max(u128::from(used) * u128::from(*period));
                }
                if *period != length {
                    *debt = debt.div_ceil((*period).into()).saturating_mul(length.into());
                }
                let elapsed = now.saturating_sub(*updated).max(0) as u128;
                *debt = debt.saturating_sub(elapsed * u128::from(terms.quota.rate));
                (*period, *updated) = (length, now);
            }
            Self::Window { ends, current, previous }
                if terms.rule.algorithm == Algorithm::FixedWindow =>
            {
                // The window is also too long if the policy's period has been shortened.
                let is_over = *ends <= now;
                if is_over {
                    let skipped = now.abs_diff(*ends) / length;
                    (*current, *previous) = terms.next_window(*current, *previous, skipped);
                }
                *previous = terms.window_debt(*current, *previous);
                if is_over || *current == 0 || ends.abs_diff(now) > 2 * length {
                    *ends = now + terms.rule.window_left(terms.now.wall_us).0 as i64;
                }
            }
            Self::Window { ends, current, previous } => {
                if *ends <= now {
                    (*previous, *current) = (*current, 0);
                    *ends = ends.saturating_add(length as i64);
                }
                if *ends <= now || (*current, *previous) == (0, 0) {
                    (*previous, *ends) = (0, i64::MAX);
                }
                // The windows of a shared limit end at the same Unix time in all clusters.
                if *ends == i64::MAX && terms.rule.is_shared() {
                    *ends = now + terms.rule.window_left(terms.now.wall_us).0 as i64;
                }
                *ends = (*ends).min(now + length as i64);
            }
            Self::Log { entries, total } => {
                // A restored log can date from a longer period, or have debt that no longer counts.
                if entries.back().is_some_and(|entry| entry.0 > terms.latest_expiry()) {
                    if *total > terms.quota.burst.into() {
                        entries.iter_mut().for_each(|it| it.0 = it.0.min(now + length as i64));
                    } else {
                        (*entries, *total) = (VecDeque::new(), 0);
                    }
                }
                while let Some(&(_, cost)) = entries.front().filter(|entry| entry.0 <= now) {
                    *total -= u64::from(cost);
                    entries.pop_front();
                }
            }
        }
    }

    /// The usage in another node's copy of a token bucket, if its burst exceeds that of `terms`.
    pub(super) fn usage_beyond(&self, terms: Terms<'_>) -> Option<PeerUsage> {
        match self {
            Self::Bucket { debt, period, burst, .. } if *burst > terms.quota.burst => {
                let used = debt.div_ceil((*period).into()).try_into().unwrap_or(u32::MAX);
                Some(PeerUsage { burst: *burst, used })
            }
            _ => None,
        }
    }

    /// Keeps `usage` until this token bucket grows to the burst that it was counted under.
    pub(super) fn expect_growth(&mut self, usage: PeerUsage) {
        if let Self::Bucket { peer, .. } = self {
            *peer = (*peer).max(usage);
        }
    }

    /// The usage that [`Self::expect_growth`] has kept.
    pub(super) fn peer_usage(&self) -> PeerUsage {
        match self {
            Self::Bucket { peer, .. } => *peer,
            _ => PeerUsage::default(),
        }
    }

    /// Tokens of the previous window that a sliding window frees within `time`.
    pub(super) fn freed_within(&self, time: Nanos, terms: Terms<'_>) -> u64 {
        match self {
            Self::Window { current, previous, .. }
                if terms.rule.algorithm == Algorithm::SlidingWindow =>
            {
                let freed = u128::from(*previous) * u128::from(time.0) / u128::from(terms.period());
                u128::from(self.used(terms).saturating_sub(*current)).min(freed) as u64
            }
            _ => 0,
        }
    }

    /// Tokens in use, rounded up. Can exceed the burst, because `charge` counts tokens
    /// unconditionally.
    pub(super) fn used(&self, terms: Terms<'_>) -> u64 {
        let period = u128::from(terms.period());
        match self {
            Self::Bucket { debt, .. } => saturated(debt.div_ceil(period)),
            Self::Window { current, .. } if terms.rule.algorithm == Algorithm::FixedWindow => {
                *current
            }
            Self::Window { ends, current, previous } => {
                let weighted = u128::from(*previous) * u128::from(ends.abs_diff(terms.time()));
                current.saturating_add(saturated(weighted.div_ceil(period)))
            }
            Self::Log { total, .. } => *total,
        }
    }

    /// Time until at most `target` tokens are in use.
    pub(super) fn time_until(&self, target: u64, terms: Terms<'_>) -> Nanos {
        if self.used(terms) <= target {
            return Nanos(0);
        }
        let (period, now) = (u128::from(terms.period()), terms.time());
        Nanos(match self {
            Self::Bucket { debt, .. } => {
                let excess = debt - u128::from(target) * period;
                saturated(excess.div_ceil(terms.quota.rate.max(1).into()))
            }
            Self::Window { ends, previous, .. }
                if terms.rule.algorithm == Algorithm::FixedWindow =>
            {
                let windows = previous.saturating_sub(target).div_ceil(terms.limit());
                ends.abs_diff(now).saturating_add(windows.saturating_mul(terms.period()))
            }
            Self::Window { ends, current, previous } if *current <= target => {
                let overlap = u128::from(target - current) * period / u128::from(*previous);
                ends.abs_diff(now).saturating_sub(saturated(overlap))
            }
            Self::Window { ends, current, .. } => {
                let overlap = u128::from(target) * period / u128::from(*current);
                ends.abs_diff(now) + saturated(period - overlap)
            }
            Self::Log { entries, .. } if target == 0 => {
                entries.back().map_or(0, |(expires, _)| expires.abs_diff(now))
            }
            Self::Log { entries, total } => {
                let mut left = *total;
                let last = entries.iter().find(|(_, cost)| {
                    left -= u64::from(*cost);
                    left <= target
                });
                last.map_or(0, |(expires, _)| expires.abs_diff(now))
            }
        })
    }

    /// Counts `cost` tokens as used, even beyond the quota. Returns an ID with which
    /// [`Self::release`] can return them.
    pub(super) fn charge(&mut self, cost: u32, terms: Terms<'_>) -> u64 {
        match self {
            Self::Bucket { debt, period, .. } => {
                *debt = debt.saturating_add(u128::from(cost) * u128::from(*period));
                1
            }
            Self::Window { ends, current, .. } => {
                *current = current.saturating_add(cost.into());
                *ends as u64
            }
            Self::Log { entries, total } => {
                // Distinct times keep tickets unique, and the log sorted if the period changes.
                let earliest = entries.back().map_or(0, |(expires, _)| expires.saturating_add(1));
                let expires = (terms.time() + terms.period() as i64).max(earliest);
                entries.push_back((expires, cost));
                *total += u64::from(cost);
                expires as u64
            }
        }
    }

    /// Returns the tokens that were charged under the ID `ticket`, unless they have expired.
    pub(super) fn release(&mut self, cost: u32, ticket: u64) {
        match self {
            Self::Bucket { debt, period, .. } => {
                *debt = debt.saturating_sub(u128::from(cost) * u128::from(*period));
            }
            Self::Window { ends, current, .. } if *ends as u64 == ticket => {
                *current = current.saturating_sub(cost.into());
            }
            Self::Window { .. } => {}
            Self::Log { entries, total } => {
                let found = entries.binary_search_by_key(&(ticket as i64), |entry| entry.0);
                if let Some((_, cost)) = found.ok().and_then(|index| entries.remove(index)) {
                    *total -= u64::from(cost);
                }
            }
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Log { entries, .. } => entries.capacity() * size_of::<(i64, u32)>(),
            _ => 0,
        }
    }
}

fn saturated(number: u128) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}
