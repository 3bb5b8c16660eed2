//! Tracks the heartbeats that have reached a node and wait for the scheduler. Their delay is no fault
//! of the workers, so it must not end a lease.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use super::FastMap;
use super::job_state::lock;
use super::state::WorkerId;

#[derive(Default)]
pub(super) struct QueuedHeartbeats {
    /// The number of each worker's heartbeats that wait on this node.
    local: Mutex<FastMap<WorkerId, u32>>,
    /// The workers whose heartbeats wait in the relays of other nodes, as reported since
    /// [`Self::take_waiting`].
    remote: Mutex<HashSet<WorkerId>>,
}

/// Counts a heartbeat as queued until it is dropped.
pub(super) struct QueuedHeartbeat(Arc<QueuedHeartbeats>, WorkerId);

impl QueuedHeartbeats {
    pub(super) fn add(self: &Arc<Self>, worker: WorkerId) -> QueuedHeartbeat {
        *lock(&self.local).entry(worker).or_default() += 1;
        QueuedHeartbeat(self.clone(), worker)
    }

    /// The workers with a heartbeat that waits on this node.
    pub(super) fn workers(&self) -> Vec<WorkerId> {
        lock(&self.local).keys().copied().collect()
    }

    /// Records the result of [`Self::workers`] on another node.
    pub(super) fn add_remote(&self, workers: Vec<WorkerId>) {
        lock(&self.remote).extend(workers);
    }

    /// Returns the workers with a heartbeat that waits on any node. A report of another node counts
    /// once, so that its workers expire if that node fails.
    pub(super) fn take_waiting(&self) -> HashSet<WorkerId> {
        let mut workers = std::mem::take(&mut *lock(&self.remote));
        workers.extend(lock(&self.local).keys());
        workers
    }
}

impl Drop for QueuedHeartbeat {
    fn drop(&mut self) {
        let mut queued = lock(&self.0.local);
        if let Some(count) = queued.remove(&self.1).filter(|count| *count > 1) {
            queued.insert(self.1, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_in_a_relay_counts_once_for_each_report() {
        let (relay, leader) = (Arc::new(QueuedHeartbeats::default()), QueuedHeartbeats::default());
        let (first, second) = (relay.add(WorkerId(7)), relay.add(WorkerId(7)));
        drop(first);
        leader.add_remote(relay.workers());
        assert_eq!(leader.take_waiting(), HashSet::from([WorkerId(7)]));
        assert!(leader.take_waiting().is_empty());
        drop(second);
        assert!(relay.workers().is_empty());
    }
}
