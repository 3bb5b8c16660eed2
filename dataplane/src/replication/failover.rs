//! An operator's request for a handover, from its arrival until the primary has changed.

use shards::replication::{FailoverRequest, Successor, millis};
use shards::time::Nanos;

/// Delay before the handover, which disconnects clients, so that the request's reply leaves first.
const REPLY_TIME: Nanos = millis(50);
/// Time after which a request lapses, if the primary could not hand over.
const TIMEOUT: Nanos = millis(3_000);

#[derive(Default)]
pub(super) struct PendingFailover(Option<Request>);

#[derive(Clone, Copy)]
struct Request {
    successor: Successor,
    /// The epoch that the request ends.
    epoch: u64,
    since: Nanos,
}

impl PendingFailover {
    /// The successor to ask the primary of `epoch` for.
    pub(super) fn poll(
        &mut self,
        new: &FailoverRequest,
        epoch: u64,
        now: Nanos,
    ) -> Option<Successor> {
        let new = new.take().map(|successor| Request { successor, epoch, since: now });
        self.0 = new.or(self.0).filter(|it| it.epoch == epoch && now.since(it.since) < TIMEOUT);
        self.0.filter(|it| now.since(it.since) >= REPLY_TIME).map(|it| it.successor)
    }
}
