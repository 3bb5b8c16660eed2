//! Publishes a replica's read lease (the primary's permission to serve reads locally) and its
//! recently changed hash slots from the replication thread to the shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use replication::{GateLease, ReadGate};
use shards::time::Nanos;

/// How long a replica keeps asking the primary for immediate commit notifications after a read has
/// had to wait for a write to be committed.
const DEMAND_INTERVAL: Nanos = Nanos::SECOND;

/// How long after a read the replica tracks the keys of all changes.
const TRACKING_TIME: Nanos = Nanos(60 * Nanos::SECOND.0);
/// Number of records in each batch whose keys are tracked while nobody reads. The first read then
/// waits for unrelated writes only if the primary is busy.
const IDLE_TRACKED_RECORDS: usize = 4;

/// Round trip from which a replica is distant, and the time for which it must stay so. A busy
/// replica nearby answers some heartbeats in time. Another availability zone is about 1 ms away.
const DISTANT_ROUND_TRIP: Nanos = Nanos(Nanos::MILLISECOND.0 / 2);
const DISTANT_TIME: Nanos = Nanos(500 * Nanos::MILLISECOND.0);

#[derive(Default)]
pub(super) struct ReadControl {
    pub(super) gate: Arc<ReadGate>,
    lease: GateLease,
    demand_until: Nanos,
    tracking_until: Nanos,
    /// When this node last had no distant replica to wait for.
    near_at: Nanos,
}

impl ReadControl {
    /// Publishes the replica's read lease (the primary's permission to serve reads locally) and its
    /// in-sync status to the shards. Returns whether the lease has changed.
    pub(super) fn publish(&mut self, lease: GateLease, is_in_sync: bool) -> bool {
        if self.gate.is_in_sync.load(Ordering::Relaxed) != is_in_sync {
            self.gate.is_in_sync.store(is_in_sync, Ordering::Release);
            self.gate.has_been_in_sync.fetch_or(is_in_sync, Ordering::AcqRel);
        }
        let old = std::mem::replace(&mut self.lease, lease);
        if old != lease {
            self.gate.set_lease(old, lease);
        }
        old != lease
    }

    /// Whether this primary should record the changes of keys, given the `round_trip` of its replies.
    pub(super) fn has_distant_replica(&mut self, round_trip: Nanos, now: Nanos) -> bool {
        if round_trip < DISTANT_ROUND_TRIP {
            self.near_at = now;
        }
        now.since(self.near_at) >= DISTANT_TIME
    }

    /// Number of records in a batch for which the changed key is recorded. Decoding all of them
    /// would take almost half of the replication thread's time.
    pub(super) fn tracked_records(&mut self, now: Nanos) -> usize {
        let is_due = self.tracking_until.since(now).0 < TRACKING_TIME.0 - Nanos::SECOND.0;
        if is_due && self.gate.has_reads.load(Ordering::Relaxed) {
            self.gate.has_reads.store(false, Ordering::Relaxed);
            self.tracking_until = now.after(TRACKING_TIME);
        }
        if now < self.tracking_until { usize::MAX } else { IDLE_TRACKED_RECORDS }
    }

    /// Whether a read on this replica has recently had to wait for a write to be committed. Only
    /// then are replicated writes and commit notifications passed on without a batching delay.
    pub(super) fn has_waiting_reads(&mut self, now: Nanos) -> bool {
        if now >= self.demand_until && self.gate.has_waiters.swap(false, Ordering::Relaxed) {
            self.demand_until = now.after(DEMAND_INTERVAL);
        }
        now < self.demand_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_in_another_zone_is_distant() {
        let is_distant = |round_trip_us: u64| {
            let mut reads = ReadControl::default();
            let round_trip = Nanos(round_trip_us * 1_000);

            assert!(!reads.has_distant_replica(Nanos(0), Nanos::SECOND));
            assert!(!reads.has_distant_replica(round_trip, Nanos::SECOND.after(round_trip)));
            reads.has_distant_replica(round_trip, Nanos::SECOND.after(DISTANT_TIME))
        };

        assert_eq!([200, 600, 1_000].map(is_distant), [false, true, true]);
    }
}
