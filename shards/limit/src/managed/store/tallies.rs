//! Keeps the ledgers of the store's buckets in step with their states.

use base::time::{Nanos, Now};

use super::{Entry, Store};
use crate::managed::ledger::{Ledger, Origin, Tally};
use crate::managed::protocol::Operation;
use crate::managed::state::Terms;
use crate::{LimitRule, Scope};

/// Minimum time for which a changed ledger is kept. Tokens that refill at once must still reach the
/// other nodes.
const MIN_LIFETIME: Nanos = Nanos(2 * Nanos::SECOND.0);

impl LimitRule {
    /// Whether the usage of all sides of a partition is summed afterwards.
    pub fn has_ledgers(&self) -> bool {
        self.scope != Scope::Node && (self.is_durable() || self.is_shared())
    }
}

impl Entry {
    pub(super) fn tally_bytes(&self) -> usize {
        self.ledger.as_deref().map_or(0, Ledger::tally_bytes)
    }

    fn ledger_mut(&mut self, now: Nanos) -> &mut Ledger {
        self.expires = self.expires.max(now.after(MIN_LIFETIME));
        self.ledger.get_or_insert_default()
    }

    /// Records an operation that has changed the tokens in use from `before` to `after`.
    pub(super) fn count(
        &mut self,
        origin: &mut Origin,
        operation: Operation,
        (before, after): (u64, u64),
        Terms { rule, now, .. }: Terms<'_>,
    ) {
        match operation {
            Operation::Reset if self.expires > now.mono => self.ledger_mut(now.mono).reset(now),
            // These tokens may be another node's; see `Store::count_charge`.
            Operation::Charge(_) if rule.scope == Scope::Eventual => {}
            _ if before == after => {}
            _ => {
                // Rejected `allOrNothing` requests must not fill the table for a whole period.
                if after == 0 && !self.ledger.as_deref().is_some_and(Ledger::has_reset) {
                    self.expires = now.mono;
                }
                let change = (after.saturating_sub(before), before.saturating_sub(after));
                self.ledger_mut(now.mono).count(origin, change, now);
            }
        }
    }
}

impl Store {
    /// Whether this process keeps ledgers for the buckets of `rule`.
    pub(in crate::managed) fn sums(&self, rule: &LimitRule) -> bool {
        self.origin.is_some() && !self.is_mixed && rule.has_ledgers()
    }

    pub(in crate::managed) fn ledger(&self, name: &[u8], now: Nanos) -> Option<&Ledger> {
        self.entry(name).filter(|entry| entry.expires > now)?.ledger.as_deref()
    }

    /// Records that the charge just applied to an eventual bucket came from this node.
    pub(in crate::managed) fn count_charge(&mut self, name: &[u8], tokens: u32, now: Now) {
        if let Some((entry, origin)) = self.buckets.entry_mut(name).zip(self.origin.as_mut()) {
            let before = entry.tally_bytes();
            entry.ledger_mut(now.mono).count(origin, (tokens.into(), 0), now);
            let after = entry.tally_bytes();
            self.resize_tallies(name, before, after, now.mono);
        }
    }

    /// Records that a bucket has been charged all tokens of another node's `tally`.
    pub(in crate::managed) fn record(&mut self, name: &[u8], tally: Tally, now: Nanos) {
        if let Some(entry) = self.buckets.entry_mut(name) {
            let before = entry.tally_bytes();
            entry.ledger_mut(now).record(tally);
            let after = entry.tally_bytes();
            self.resize_tallies(name, before, after, now);
        }
    }

    /// Accounts for a bucket whose tallies have changed from `before` to `after` bytes.
    pub(super) fn resize_tallies(&mut self, name: &[u8], before: usize, after: usize, now: Nanos) {
        self.tally_memory.adjust(name, before, after);
        if after > before {
            self.count_insert(now);
        }
    }
}
