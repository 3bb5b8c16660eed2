//! Changes the state of a bucket to the sum of two nodes' usage.

use super::{State, Terms};

/// Maximum number of entries of a log that takes over those of another one. It keeps a copy within
/// one frame.
const MAX_MERGED_ENTRIES: usize = 32_768;

impl State {
    /// Changes the tokens in use to `target`. Added tokens expire like the newest ones of `other`.
    pub(in crate::managed) fn adjust(&mut self, target: u64, other: &Self, terms: Terms<'_>) {
        let used = self.used(terms);
        if target < used {
            self.remove(used - target, target);
            return;
        }
        let mut missing = target - used;
        if let (Self::Log { entries, total }, Self::Log { entries: others, .. }) =
            (&mut *self, other)
            && missing > 0
            && entries.len() + others.len() <= MAX_MERGED_ENTRIES
        {
            for &(expires, cost) in others.iter().rev() {
                let cost = missing.min(cost.into());
                entries.extend((cost > 0).then_some((expires, cost as u32)));
                (*total, missing) = (*total + cost, missing - cost);
            }
            entries.make_contiguous().sort_by_key(|entry| entry.0);
        }
        if missing > 0 {
            self.charge(missing.try_into().unwrap_or(u32::MAX), terms);
        }
    }

    /// Removes `tokens`, which leaves `target` in use.
    fn remove(&mut self, mut tokens: u64, target: u64) {
        match self {
            Self::Bucket { debt, period, .. } => {
                *debt = debt.saturating_sub(u128::from(tokens) * u128::from(*period));
            }
            Self::Window { current, .. } if *current >= tokens => *current -= tokens,
            Self::Window { current, previous, .. } => (*current, *previous) = (target, 0),
            Self::Log { entries, total } => {
                while let Some((_, cost)) = entries.front_mut().filter(|_| tokens > 0) {
                    let removed = tokens.min((*cost).into());
                    tokens -= removed;
                    *cost -= removed as u32;

                    if *cost == 0 {
                        entries.pop_front();
                    }
                }
                *total = target;
            }
        }
    }
}
