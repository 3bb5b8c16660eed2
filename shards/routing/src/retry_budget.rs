//! The retry budget of a Service: retries as a share of its recent requests.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use base::time::Nanos;

/// Cost of one retry in the retry budget. Each request deposits its `budgetPercent`, so 100 of
/// these units buy one retry.
const RETRY_COST: u64 = 100;
/// The initial balance of a retry budget. It never expires, so that a Service with little traffic
/// can retry.
const RESERVE: u64 = 10 * RETRY_COST;
/// Length of a budget window. Deposits expire after one to two windows.
const WINDOW: Nanos = Nanos(10 * Nanos::SECOND.0);

/// Retries that all shards together may still send to one Service.
#[derive(Debug)]
pub struct RetryBudget {
    balance: AtomicU64,
    window_start: AtomicU64,
    window_deposits: AtomicU64,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self { balance: RESERVE.into(), window_start: 0.into(), window_deposits: 0.into() }
    }
}

impl RetryBudget {
    /// Credits one request with `percent` hundredths of a retry.
    pub fn deposit(&self, percent: u32, now: Nanos) {
        if percent > 0 {
            self.expire(now);
            self.window_deposits.fetch_add(percent.into(), Relaxed);
            self.balance.fetch_add(percent.into(), Relaxed);
        }
    }

    /// Takes one retry from the budget. Returns `false` if the balance is too low.
    pub fn withdraw(&self) -> bool {
        self.balance.try_update(Relaxed, Relaxed, |it| it.checked_sub(RETRY_COST)).is_ok()
    }

    fn expire(&self, now: Nanos) {
        let start = self.window_start.load(Relaxed);
        let age = now.0.saturating_sub(start);
        if age < WINDOW.0
            || self.window_start.compare_exchange(start, now.0, Relaxed, Relaxed).is_err()
        {
            return;
        }
        let deposits = self.window_deposits.swap(0, Relaxed);
        let recent = if age < 2 * WINDOW.0 { deposits } else { 0 };
        self.balance.fetch_min(RESERVE + recent, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_recent_traffic() {
        let budget = RetryBudget::default();
        let withdraw_all = || (0..1_000).filter(|_| budget.withdraw()).count();
        let deposit = |requests, at| (0..requests).for_each(|_| budget.deposit(20, Nanos(at)));
        assert_eq!(withdraw_all(), 10, "the reserve");
        deposit(25, 1);
        assert_eq!(withdraw_all(), 5);
        deposit(1_000, 2);
        deposit(1, WINDOW.0);
        assert_eq!(withdraw_all(), 200, "deposits of the previous window still count");
        deposit(1_000, WINDOW.0);
        deposit(1, 4 * WINDOW.0);
        assert_eq!(withdraw_all(), 10, "old deposits have expired");
    }
}
