//! Tracks a manual failover of the cache primary, from the operator's request until the primary has
//! changed.

use std::sync::atomic::Ordering;

use replication::{Replicator, Successor, millis};
use shards::time::Nanos;

use super::port::Shared;

/// Delay before a manual failover starts. The failover disconnects clients, so the reply to the
/// command that requested it must be sent first.
const REPLY_TIME: Nanos = millis(50);
/// Time after which a manual failover request is dropped if the primary has not handed over its
/// role.
const TIMEOUT: Nanos = millis(3_000);

#[derive(Default)]
pub(super) struct PendingFailover(Option<Request>);

#[derive(Clone, Copy)]
struct Request {
    successor: Successor,
    /// The primary's epoch (failover term) when the failover was requested. The request is dropped
    /// once the epoch changes.
    epoch: u64,
    /// The failovers that this node had cancelled before. A request to a replica only times out.
    cancelled: u64,
    since: Nanos,
    is_resignation: bool,
}

impl PendingFailover {
    /// Picks up a new manual failover request from `shared`, and returns the requested successor while
    /// the failover should be attempted. A request is dropped when it times out, is cancelled, or the
    /// primary's epoch changes.
    pub(super) fn poll(
        &mut self,
        shared: &Shared,
        replicator: &Replicator,
        now: Nanos,
    ) -> Option<Successor> {
        let epoch = replicator.epoch();
        let cancelled = replicator.counters().cancelled_failovers;
        let is_current = |it: &Request| {
            it.epoch == epoch && it.cancelled == cancelled && now.since(it.since) < TIMEOUT
        };

        let is_resignation = shared.resigns.swap(false, Ordering::Relaxed);
        let successor = shared.failover.take().or(is_resignation.then_some(Successor::Any));
        let new = successor.map(|successor| Request {
            successor,
            epoch,
            cancelled,
            since: now,
            is_resignation,
        });

        self.0 = new.or(self.0).filter(is_current);
        self.0.filter(|it| now.since(it.since) >= REPLY_TIME).map(|it| it.successor)
    }

    /// Whether the request of the last poll comes from a fault of this node.
    pub(super) fn is_resignation(&self) -> bool {
        self.0.is_some_and(|it| it.is_resignation)
    }
}
