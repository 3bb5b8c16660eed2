//! Stands in for the buckets of the concurrency limit and of the limit with `chargeAfter`. Each
//! request has its own, so they record what that request has taken, returned and paid.

use std::collections::BTreeMap;

use limit::managed::{Operation, Outcome};
use limit::{Quota, Verdict};
use shards::time::Nanos;

/// The cost that a backend reports with each successful response.
pub(super) const COST: u32 = 7;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Account {
    /// Whether the concurrency limit rejects the request.
    pub(super) is_full: bool,
    pub(super) has_asked_for_slot: bool,
    pub(super) holds_slot: bool,
    pub(super) has_asked_for_budget: bool,
    pub(super) paid: u32,
}

/// The accounts by the ID of their request.
#[derive(Default)]
pub(super) struct Buckets(pub(super) BTreeMap<usize, Account>);

impl Buckets {
    pub(super) fn decide(&mut self, bucket: &[u8], operation: Operation) -> Outcome {
        let name = String::from_utf8_lossy(bucket);
        let (limit, id) = name.split_once(':').expect("a limit and a key");
        let id: usize = id.parse().expect("the ID of a request");
        let (account, ticket) = (self.0.entry(id).or_default(), id as u64 + 1);
        let is_first = |flag: &mut bool| !std::mem::replace(flag, true);
        let is_expected = match (limit, operation) {
            ("slots", Operation::Take { cost: 1, .. }) => {
                account.holds_slot = !account.is_full;
                is_first(&mut account.has_asked_for_slot)
            }
            ("slots", Operation::Release { cost: 1, ticket: returned }) => {
                returned == ticket && std::mem::take(&mut account.holds_slot)
            }
            ("budget", Operation::Take { cost: 0, .. }) => {
                is_first(&mut account.has_asked_for_budget)
            }
            ("budget", Operation::Charge(COST)) => std::mem::replace(&mut account.paid, COST) == 0,
            _ => false,
        };
        assert!(is_expected, "{operation:?} on {name}, which now has {account:?}");
        let admitted = Outcome::unlimited(Quota { rate: 100, burst: 100 });
        let (verdict, ticket) = match limit {
            "slots" if account.is_full => (Verdict::Refuse { retry_after: Nanos::SECOND }, 0),
            _ => (Verdict::Admit, ticket),
        };
        Outcome { verdict, is_enforced: true, ticket, ..admitted }
    }
}
