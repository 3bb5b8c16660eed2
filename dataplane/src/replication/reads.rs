//! The replication thread's part in replica reads: it publishes the read lease and the changed slots.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use shards::replication::{GateLease, ReadGate};
use shards::time::Nanos;

/// How long commits are requested after a read has waited for one.
const DEMAND_INTERVAL: Nanos = Nanos::SECOND;

#[derive(Default)]
pub(super) struct ReadControl {
    pub(super) gate: Arc<ReadGate>,
    lease: GateLease,
    demand_until: Nanos,
}

impl ReadControl {
    /// Publishes the read lease. Returns whether it has changed.
    pub(super) fn publish(&mut self, lease: GateLease, is_in_sync: bool) -> bool {
        if self.gate.is_in_sync.load(Ordering::Relaxed) != is_in_sync {
            self.gate.is_in_sync.store(is_in_sync, Ordering::Release);
        }
        let old = std::mem::replace(&mut self.lease, lease);
        if old != lease {
            self.gate.set_lease(old, lease);
        }
        old != lease
    }

    /// Whether a read has waited recently. Only then are batches and commits passed on without delay.
    pub(super) fn has_waiting_reads(&mut self, now: Nanos) -> bool {
        if now >= self.demand_until && self.gate.has_waiters.swap(false, Ordering::Relaxed) {
            self.demand_until = now.after(DEMAND_INTERVAL);
        }
        now < self.demand_until
    }
}
