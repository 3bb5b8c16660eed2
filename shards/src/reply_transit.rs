//! Applies `maxmemory-clients` to replies that have not reached the shard of their client yet.
//!
//! That shard can count a reply only when it arrives, and a home may build thousands before. So homes
//! count long replies in a total of the node, and hold forwarded commands while it is high. The part of a
//! group and a replica's reads cannot wait. If they exceed the limit, the replies of large clients are
//! discarded, and the shards of those clients close them.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::command::Shard;
use crate::memory_budget::MemoryBudget;

/// Replies are counted in steps of this size, so that ordinary traffic shares no counter.
pub const STEP_BYTES: usize = 16 << 10;
/// A client with fewer bytes of replies in transit is never closed for them.
const MIN_DISCARDED_BYTES: usize = STEP_BYTES;
/// A client with the limit divided by this value is closed as soon as the total exceeds the limit.
/// Smaller clients are closed only above one and a half times the limit.
const LARGE_CLIENT_DIVISOR: usize = 8;
/// Forwarded commands wait while the total exceeds the limit divided by this value.
const HOLD_DIVISOR: usize = 16;

/// The share of one message's replies in the node's total. Dropping it releases the share.
#[derive(Debug, Default)]
pub struct TransitCharge {
    budget: Option<Arc<MemoryBudget>>,
    bytes: usize,
}

impl TransitCharge {
    /// The charged bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the charged bytes. Does nothing on a node with one shard.
    pub fn resize(&mut self, shard: &Shard, bytes: usize) {
        let Some(budget) = &shard.budget else { return };
        let total = &self.budget.get_or_insert_with(|| budget.clone()).replies_in_transit.0;

        total.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for TransitCharge {
    #[inline]
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.replies_in_transit.0.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

impl Shard {
    /// Whether forwarded commands must wait until earlier replies have reached their clients' shards.
    #[inline]
    pub fn is_transit_full(&self) -> bool {
        let total = |budget: &MemoryBudget| budget.replies_in_transit.0.load(Ordering::Relaxed);
        let bytes = self.budget.as_deref().map_or(0, total);

        bytes > 0 && bytes > self.settings.client_memory_limit() as usize / HOLD_DIVISOR
    }

    /// Whether a client with `client_bytes` of charged replies must lose them and be closed.
    pub fn must_discard_replies(&self, client_bytes: usize) -> bool {
        let limit = self.settings.client_memory_limit() as usize;
        let total =
            |budget: &Arc<MemoryBudget>| budget.replies_in_transit.0.load(Ordering::Relaxed);

        limit > 0
            && self.budget.as_ref().is_some_and(|it| is_excess(limit, total(it), client_bytes))
    }
}

fn is_excess(limit: usize, total: usize, client_bytes: usize) -> bool {
    let is_large = client_bytes >= limit / LARGE_CLIENT_DIVISOR;
    let allowed = if is_large { limit } else { limit.saturating_add(limit / 2) };

    client_bytes >= MIN_DISCARDED_BYTES && total > allowed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_clients_are_closed_before_small_ones() {
        const MIB: usize = 1 << 20;

        for (total_mib, client_bytes, expected) in [
            (8, 8 * MIB, false),
            (9, MIB, true),
            (12, MIB - 1, false),
            (13, STEP_BYTES, true),
            (100, STEP_BYTES - 1, false),
        ] {
            assert_eq!(is_excess(8 * MIB, total_mib * MIB, client_bytes), expected, "{total_mib}");
        }
    }
}
