//! The memory that each managed limit uses on all shards of a node, and its budget.
//!
//! A shard adds its use to the node's total in chunks, so most requests write nothing that is shared.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use crate::policy::limit_name;

/// The unpublished bytes of all shards together stay below the budget divided by this.
const PRECISION: usize = 256;

/// One limit in the node's list. The list only grows, by one link for each limit name.
#[derive(Debug)]
struct Total {
    limit: Box<[u8]>,
    bytes: AtomicUsize,
    next: OnceLock<Arc<Total>>,
}

/// One shard's use of a limit's budget.
#[derive(Debug)]
struct Account {
    bytes: usize,
    /// The bytes of this shard that `total` includes.
    published: usize,
    total: Arc<Total>,
}

/// One shard's view of the bytes that each limit uses on the node.
#[derive(Debug)]
pub(super) struct MemoryUse {
    /// Maximum bytes of each limit.
    budget: usize,
    /// The change of an account at which it is published.
    chunk: usize,
    totals: Arc<OnceLock<Arc<Total>>>,
    accounts: BTreeMap<Box<[u8]>, Account>,
}

impl MemoryUse {
    /// Creates the view of one of `shards` shards.
    pub(super) fn new(budget: usize, shards: u16) -> Self {
        let chunk = budget / PRECISION / usize::from(shards);
        Self { budget, chunk, totals: Arc::default(), accounts: BTreeMap::new() }
    }

    /// Creates the view of another shard of the same node.
    pub(super) fn for_other_shard(&self) -> Self {
        Self { totals: self.totals.clone(), accounts: BTreeMap::new(), ..*self }
    }

    /// The bytes that the limit of `bucket` uses on the node, minus its budget.
    pub(super) fn excess(&mut self, bucket: &[u8]) -> isize {
        let used = |it: &mut Account| it.total.bytes.load(Relaxed) + it.bytes - it.published;
        self.with_account(bucket, used) as isize - self.budget as isize
    }

    /// Accounts for a bucket whose size has changed from `before` to `after` bytes.
    pub(super) fn adjust(&mut self, bucket: &[u8], before: usize, after: usize) {
        if before == after {
            return;
        }
        let chunk = self.chunk;
        self.with_account(bucket, |Account { bytes, published, total }| {
            *bytes = *bytes + after - before;
            if bytes.abs_diff(*published) >= chunk {
                total.bytes.fetch_add(bytes.wrapping_sub(*published), Relaxed);
                *published = *bytes;
            }
        });
    }

    fn with_account<R>(&mut self, bucket: &[u8], apply: impl FnOnce(&mut Account) -> R) -> R {
        let limit = limit_name(bucket);
        if let Some(account) = self.accounts.get_mut(limit) {
            return apply(account);
        }
        let account = Account { bytes: 0, published: 0, total: self.total_of(limit) };
        apply(self.accounts.entry(limit.into()).or_insert(account))
    }

    /// Finds a limit in the node's list, or appends it.
    #[cold]
    fn total_of(&self, limit: &[u8]) -> Arc<Total> {
        let new = Arc::new(Total { limit: limit.into(), bytes: 0.into(), next: OnceLock::new() });
        let mut link = &*self.totals;
        loop {
            let total = link.get_or_init(|| new.clone());
            if *total.limit == *limit {
                return total.clone();
            }
            link = &total.next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_share_the_budget_of_each_limit() {
        let mut first = MemoryUse::new(PRECISION * 200, 2);
        let (mut second, budget) = (first.for_other_shard(), PRECISION as isize * 200);
        first.adjust(b"a:1", 0, 99);
        assert_eq!((first.excess(b"a:2"), second.excess(b"a:2")), (99 - budget, -budget));
        first.adjust(b"a:1", 99, PRECISION * 200);
        assert_eq!((second.excess(b"a:2"), second.excess(b"b:2")), (0, -budget));
        first.adjust(b"a:1", PRECISION * 200, 0);
        assert_eq!(second.excess(b"a:2"), -budget);
    }
}
