//! Carries usage from a sidecar's bucket to a node's with its age, so that it expires on time.

use base::time::Nanos;

use super::{State, Terms};
use crate::Algorithm;

/// Tokens that were taken within this fraction of the period are reported together.
const SLICES: u64 = 16;

/// Tokens that were taken together.
#[derive(Clone, Copy, Debug)]
pub(in crate::managed) struct AgedTokens {
    pub(in crate::managed) tokens: u64,
    pub(in crate::managed) age: Nanos,
}

impl State {
    /// Those of the newest `tokens` that are still in use, oldest first.
    pub(in crate::managed) fn newest(&self, tokens: u32, terms: Terms<'_>) -> Vec<AgedTokens> {
        let mut left = u64::from(tokens);
        let mut slices: Vec<AgedTokens> = Vec::new();
        let mut slice_end = 0;

        for taken in self.newest_first(terms).into_iter().filter(|it| it.tokens > 0) {
            if left == 0 {
                break;
            }
            let tokens = taken.tokens.min(left);
            left -= tokens;

            // A slice has the age of its oldest token, so that none counts for too long.
            match slices.last_mut().filter(|_| taken.age.0 < slice_end) {
                Some(slice) => *slice = AgedTokens { tokens: slice.tokens + tokens, ..taken },
                None => {
                    slices.push(AgedTokens { tokens, ..taken });
                    slice_end = taken.age.0 + terms.period() / SLICES;
                }
            }
        }

        slices.reverse();
        slices
    }

    fn newest_first(&self, terms: Terms<'_>) -> Vec<AgedTokens> {
        let used = self.used(terms);

        match self {
            Self::Bucket { .. } => vec![AgedTokens { tokens: used, age: Nanos(0) }],
            // The middle of the window so far is in the same window for a node whose clock differs.
            Self::Window { ends, .. } if terms.rule.algorithm == Algorithm::FixedWindow => {
                vec![AgedTokens { tokens: used, age: Nanos(terms.age_of(*ends) / 2) }]
            }
            Self::Window { ends, current, .. } => {
                let elapsed = terms.age_of(*ends);
                let previous = spread(used - current, elapsed, terms.period());
                spread(*current, 0, elapsed).chain(previous).collect()
            }
            Self::Log { entries, .. } => {
                let aged = |&(expires, cost): &(i64, u32)| AgedTokens {
                    tokens: cost.into(),
                    age: Nanos(terms.age_of(expires)),
                };
                entries.iter().rev().map(aged).collect()
            }
        }
    }

    /// Counts `cost` tokens that were taken `age` ago, unless they have expired since. Returns a ticket,
    /// as [`Self::charge`] does.
    pub(in crate::managed) fn charge_backdated(
        &mut self,
        cost: u32,
        age: Nanos,
        terms: Terms<'_>,
    ) -> u64 {
        let lifetime = terms.period().saturating_sub(age.0);
        if lifetime == 0 {
            return 0;
        }
        let expires = terms.time().saturating_add_unsigned(lifetime);
        let is_sliding = terms.rule.algorithm == Algorithm::SlidingWindow;

        match self {
            // An unused sliding window starts with its first tokens.
            Self::Window { ends, current: current @ 0, previous: 0 }
                if is_sliding && !terms.rule.is_shared() =>
            {
                *ends = expires;
                *current = cost.into();
                expires as u64
            }
            Self::Window { ends, previous, .. } if age.0 > terms.age_of(*ends) => {
                // Only the overlapping part of the previous window counts, and these tokens are all in it.
                if is_sliding {
                    let overlap = u128::from(ends.abs_diff(terms.time()).max(1));
                    let weighted = u128::from(cost) * u128::from(terms.period()) / overlap;
                    *previous = previous.saturating_add(super::saturated(weighted));
                }
                0
            }
            Self::Log { entries, total } => {
                let position = entries.partition_point(|entry| entry.0 <= expires);
                entries.insert(position, (expires, cost));
                *total += u64::from(cost);
                expires as u64
            }
            Self::Window { .. } | Self::Bucket { .. } => self.charge(cost, terms),
        }
    }
}

impl Terms<'_> {
    /// The present age of a window or log entry that ends at `expires`.
    fn age_of(&self, expires: i64) -> u64 {
        self.period().saturating_sub(expires.abs_diff(self.time()))
    }
}

/// Spreads `tokens` evenly over the ages from `youngest` to `oldest`, as a sliding window assumes.
fn spread(tokens: u64, youngest: u64, oldest: u64) -> impl Iterator<Item = AgedTokens> {
    let width = (oldest - youngest) / SLICES;
    let younger = move |slices: u64| tokens.saturating_mul(slices).div_ceil(SLICES);

    (0..SLICES).map(move |index| AgedTokens {
        tokens: younger(index + 1) - younger(index),
        age: Nanos(youngest + index * width + width / 2),
    })
}
