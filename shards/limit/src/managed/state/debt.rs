//! Turns what the nodes of an eventual limit admit beyond its quota into debt.
//!
//! A token bucket and a sliding window pay an excess back by themselves. A fixed window and a log
//! would forget it after one period, so a flood would get its excess again in every period.

use super::{State, Terms};
use crate::managed::REPORT_INTERVAL;
use crate::{Algorithm, LimitRule, Scope};

/// Maximum debt of a bucket, in periods of its limit.
const MAX_DEBT_PERIODS: u64 = 8;

impl LimitRule {
    /// Whether later periods pay for an excess. A day or month of the calendar always starts
    /// afresh, and so does a window that is charged beyond its quota on purpose.
    pub(in crate::managed) fn carries_debt(&self) -> bool {
        self.scope == Scope::Eventual
            && self.calendar.is_none()
            && !self.has_overdraft
            && !self.has_late_charge
    }
}

impl Terms<'_> {
    /// The tokens of one window or log, at least 1.
    pub(super) fn limit(&self) -> u64 {
        self.quota.burst.max(1).into()
    }

    /// The part of a fixed window's `excess` that the next window inherits. A raised rate forgives
    /// it, and a lowered one adds nothing.
    pub(super) fn window_debt(&self, count: u64, excess: u64) -> u64 {
        let max = if self.carries_debt { MAX_DEBT_PERIODS * self.limit() } else { 0 };
        excess.min(count.saturating_sub(self.limit())).min(max)
    }

    /// The count and the excess with which a fixed window starts, after `skipped` unused ones.
    pub(super) fn next_window(&self, count: u64, excess: u64, skipped: u64) -> (u64, u64) {
        let paid = skipped.saturating_mul(self.limit());
        let debt = self.window_debt(count, excess).saturating_sub(paid);
        (debt, debt.saturating_sub(self.limit()))
    }

    /// The latest time at which an entry of a log with the current period can expire.
    pub(super) fn latest_expiry(&self) -> i64 {
        let periods = 2 + if self.carries_debt { MAX_DEBT_PERIODS } else { 0 };
        self.time().saturating_add_unsigned(self.period().saturating_mul(periods))
    }
}

impl State {
    /// Counts tokens that another node has admitted, and keeps those beyond the quota as debt.
    pub(in crate::managed) fn charge_as_debt(&mut self, cost: u32, terms: Terms<'_>) {
        if terms.rule.algorithm == Algorithm::SlidingLog {
            return self.queue(cost.into(), terms);
        }
        self.charge(cost, terms);
        if let Self::Window { current, previous, .. } = self
            && terms.rule.algorithm == Algorithm::FixedWindow
        {
            *previous = terms.window_debt(*current, previous.saturating_add(cost.into()));
        }
    }

    /// Adds tokens to a log as if they had waited until it had room.
    fn queue(&mut self, mut tokens: u64, terms: Terms<'_>) {
        let (limit, period) = (terms.limit(), terms.period());
        // A report is older than its arrival. If its tokens expired here later than on the node
        // that took them, that node would always be the first to take them again.
        let age = (REPORT_INTERVAL.0 / 2).min(period / 8);
        let mut chunk = tokens.min(limit.saturating_sub(self.used(terms)));
        for _ in 0..=MAX_DEBT_PERIODS {
            let wait = self.time_until(limit - chunk, terms).0;
            let wait = wait.min(MAX_DEBT_PERIODS.saturating_mul(period));
            let lifetime = if wait == 0 { period - age } else { period.saturating_add(wait) };
            if let Self::Log { entries, total } = self
                && chunk > 0
            {
                let earliest = entries.back().map_or(0, |(expires, _)| expires.saturating_add(1));
                let expires = terms.time().saturating_add_unsigned(lifetime).max(earliest);
                entries.push_back((expires, chunk as u32));
                *total += chunk;
            }
            tokens -= chunk;
            chunk = tokens.min(limit);
            if chunk == 0 {
                break;
            }
        }
    }
}
