//! The rings between one shard and the node's bridge to the job scheduler.
//!
//! ```text
//! shard --ring of submissions, eventfd--> bridge --ring of outcomes--> shard
//! ```
//!
//! Each submission gets exactly one outcome, also after its client has left, so neither ring overflows.

use driver::EventFd;
use lock_free::channel::ring::{Receiver, Sender, ring};

use super::{Submission, TaskOutcome};
use crate::error::ProxyError;
use crate::exchange::ExchangeId;

/// Maximum number of submissions of one shard without an outcome.
const MAX_PENDING: usize = 2_048;
/// Memory for the submissions of a node. Each shard has an equal share.
const MAX_NODE_BYTES: usize = 64 << 20;
/// The least share of a shard.
const MIN_SHARD_BYTES: usize = 4 << 20;

/// Identifies the request of a [`Submission`] on its shard.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    exchange: ExchangeId,
    /// The size of the request, which counts until its outcome.
    bytes: usize,
}

/// A shard's end of the rings.
pub struct TaskPort {
    submissions: Sender<Submission>,
    outcomes: Receiver<(Ticket, TaskOutcome)>,
    doorbell: EventFd,
    needs_wake: bool,
    pending: usize,
    free_bytes: usize,
}

/// The bridge's end of the rings of one shard.
pub struct BridgePort {
    submissions: Receiver<Submission>,
    outcomes: Sender<(Ticket, TaskOutcome)>,
}

/// Creates the rings for one of `shards` shards. `doorbell` wakes the bridge.
pub fn task_ports(doorbell: EventFd, shards: usize) -> (TaskPort, BridgePort) {
    let (submissions, inbox) = ring(MAX_PENDING);
    let (outbox, outcomes) = ring(MAX_PENDING);
    let free_bytes = (MAX_NODE_BYTES / shards).max(MIN_SHARD_BYTES);

    let port =
        TaskPort { submissions, outcomes, doorbell, needs_wake: false, pending: 0, free_bytes };
    (port, BridgePort { submissions: inbox, outcomes: outbox })
}

impl Ticket {
    pub(super) fn new(exchange: ExchangeId, bytes: usize) -> Self {
        Self { exchange, bytes }
    }
}

impl TaskPort {
    pub(super) fn send(&mut self, submission: Submission) -> Result<(), ProxyError> {
        let bytes = submission.ticket.bytes;
        if self.pending == MAX_PENDING || bytes > self.free_bytes {
            return Err(ProxyError::TasksBusy);
        }

        self.submissions.push(Box::new(submission)).map_err(|_| ProxyError::TasksBusy)?;
        self.pending += 1;
        self.free_bytes -= bytes;
        self.needs_wake = true;
        Ok(())
    }

    /// Wakes the bridge once for all submissions of a turn.
    #[inline]
    pub(crate) fn flush(&mut self) {
        if std::mem::take(&mut self.needs_wake) {
            self.doorbell.ring();
        }
    }

    #[inline]
    pub(super) fn has_outcome(&self) -> bool {
        self.pending > 0 && !self.outcomes.is_empty()
    }

    #[inline]
    pub(super) fn next_outcome(&mut self) -> Option<(ExchangeId, TaskOutcome)> {
        if self.pending == 0 {
            return None;
        }

        let (ticket, outcome) = *self.outcomes.pop()?;
        self.pending -= 1;
        self.free_bytes += ticket.bytes;
        Some((ticket.exchange, outcome))
    }
}

impl BridgePort {
    /// Takes the oldest submission, which must get one [`Self::reply`].
    pub fn receive(&mut self) -> Option<Submission> {
        self.submissions.pop().map(|submission| *submission)
    }

    /// Returns the outcome of a submission. The caller must wake the shard.
    pub fn reply(&mut self, ticket: Ticket, outcome: TaskOutcome) {
        let is_pushed = self.outcomes.push(Box::new((ticket, outcome))).is_ok();
        debug_assert!(is_pushed, "the ring has room for all pending submissions");
    }
}
