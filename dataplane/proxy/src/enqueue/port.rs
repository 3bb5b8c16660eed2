//! The rings between one shard and the node's bridge to the job scheduler.
//!
//! ```text
//! shard --ring of submissions, eventfd--> bridge --ring of outcomes--> shard
//! ```
//!
//! Each submission gets exactly one outcome, also after its client has left, so neither ring overflows.
//! A third ring tells the bridge about rejected requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::time::Nanos;
use driver::EventFd;
use lock_free::channel::ring::{Receiver, Sender, ring};

use super::{EnqueuePlan, Submission, TaskOutcome};
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, ResumeQueue, Wakeup};

/// Maximum number of submissions of one shard without an outcome.
const MAX_PENDING: usize = 2_048;
/// Maximum number of rejections of one shard that the bridge has not read. Further ones go uncounted.
const MAX_REJECTIONS: usize = 1_024;
/// Memory for the submissions of a node. Each shard has an equal share.
const MAX_NODE_BYTES: usize = 64 << 20;
/// The least share of a shard.
const MIN_SHARD_BYTES: usize = 4 << 20;
/// One filter holds at most this multiple of the room that is still free, so that a flood of one
/// route leaves room for the others.
const MAX_SHARE_OF_FREE: usize = 3;
/// How often a request checks whether the extension of its deadline still holds.
const EXTENSION_STEP: Nanos = Nanos::SECOND;

/// Identifies the Enqueue filter of one rule in one version of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FilterId(usize);

/// Identifies the request of a [`Submission`] on its shard.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    exchange: ExchangeId,
    /// The filter that has taken the request.
    pub filter: FilterId,
    /// The size of the request, which counts until its outcome.
    bytes: usize,
}

/// An error response to a request that was meant to become a task.
#[derive(Debug)]
pub struct Rejection {
    /// The filter of the request's rule.
    pub plan: Arc<EnqueuePlan>,
    /// The error that the client got.
    pub error: ProxyError,
}

/// A monotonic time before which no request gives up on its commit. An upgrade sets it, and all
/// shards share it.
#[derive(Clone, Debug, Default)]
pub struct CommitExtension(Arc<AtomicU64>);

impl CommitExtension {
    /// Replaces the time, also with an earlier one.
    pub fn set(&self, deadline: Nanos) {
        self.0.store(deadline.0, Ordering::Relaxed);
    }

    /// The time, which has usually passed.
    #[must_use]
    pub fn deadline(&self) -> Nanos {
        Nanos(self.0.load(Ordering::Relaxed))
    }
}

/// A number of submissions with their size.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    count: usize,
    bytes: usize,
}

/// Divides a shard's room for submissions without an outcome among the filters.
#[derive(Debug)]
struct Budget {
    free: Usage,
    used: HashMap<FilterId, Usage>,
}

/// A shard's end of the rings.
pub struct TaskPort {
    submissions: Sender<Submission>,
    outcomes: Receiver<(Ticket, TaskOutcome)>,
    rejections: Sender<Rejection>,
    extension: CommitExtension,
    doorbell: EventFd,
    needs_wake: bool,
    budget: Budget,
}

/// The bridge's end of the rings of one shard.
pub struct BridgePort {
    submissions: Receiver<Submission>,
    outcomes: Sender<(Ticket, TaskOutcome)>,
    rejections: Receiver<Rejection>,
}

/// Creates the rings for one of `shards` shards. `doorbell` wakes the bridge.
pub fn task_ports(
    doorbell: EventFd,
    extension: CommitExtension,
    shards: usize,
) -> (TaskPort, BridgePort) {
    let (submissions, inbox) = ring(MAX_PENDING);
    let (outbox, outcomes) = ring(MAX_PENDING);
    let (rejections, reported) = ring(MAX_REJECTIONS);
    let budget = Budget::new((MAX_NODE_BYTES / shards).max(MIN_SHARD_BYTES));

    let port = TaskPort {
        submissions,
        outcomes,
        rejections,
        extension,
        doorbell,
        needs_wake: false,
        budget,
    };
    (port, BridgePort { submissions: inbox, outcomes: outbox, rejections: reported })
}

impl FilterId {
    pub(super) fn of(plan: &Arc<EnqueuePlan>) -> Self {
        Self(Arc::as_ptr(plan).addr())
    }
}

impl Ticket {
    pub(super) fn new(exchange: ExchangeId, filter: FilterId, bytes: usize) -> Self {
        Self { exchange, filter, bytes }
    }
}

impl Budget {
    fn new(bytes: usize) -> Self {
        Self { free: Usage { count: MAX_PENDING, bytes }, used: HashMap::new() }
    }

    #[inline]
    fn is_unused(&self) -> bool {
        self.free.count == MAX_PENDING
    }

    /// Takes the room for one submission. Returns `false` if `filter` may have no more.
    fn take(&mut self, filter: FilterId, bytes: usize) -> bool {
        let own = self.used.get(&filter).copied().unwrap_or_default();
        let has_room = own.count < MAX_SHARE_OF_FREE * self.free.count
            && own.bytes < MAX_SHARE_OF_FREE * self.free.bytes
            && bytes <= self.free.bytes;
        if !has_room {
            return false;
        }

        self.used.insert(filter, Usage { count: own.count + 1, bytes: own.bytes + bytes });
        self.free.count -= 1;
        self.free.bytes -= bytes;
        true
    }

    fn release(&mut self, filter: FilterId, bytes: usize) {
        self.free.count += 1;
        self.free.bytes += bytes;

        if let Some(own) = self.used.remove(&filter).filter(|own| own.count > 1) {
            self.used.insert(filter, Usage { count: own.count - 1, bytes: own.bytes - bytes });
        }
    }
}

impl TaskPort {
    pub(super) fn send(&mut self, submission: Submission) -> Result<(), ProxyError> {
        let Ticket { filter, bytes, .. } = submission.ticket;
        if !self.budget.take(filter, bytes) {
            return Err(ProxyError::TasksBusy);
        }
        if self.submissions.push(Box::new(submission)).is_err() {
            self.budget.release(filter, bytes);
            return Err(ProxyError::TasksBusy);
        }

        self.needs_wake = true;
        Ok(())
    }

    /// Tells the bridge about an error response, if the request was meant to become a task.
    pub(crate) fn report_error(&mut self, exchange: &Exchange, error: ProxyError) {
        let Some(plan) = exchange.enqueue_plan() else { return };

        let rejection = Rejection { plan: plan.clone(), error };
        self.needs_wake |= self.rejections.push(Box::new(rejection)).is_ok();
    }

    /// The next deadline of a commit that is overdue, if an upgrade has extended it.
    pub(crate) fn extended_deadline(&self, now: Nanos) -> Option<Nanos> {
        let deadline = self.extension.deadline();
        (deadline > now).then(|| deadline.min(now.after(EXTENSION_STEP)))
    }

    /// Wakes the bridge once for all submissions of a turn.
    #[inline]
    pub(crate) fn flush(&mut self) {
        if std::mem::take(&mut self.needs_wake) {
            self.doorbell.ring();
        }
    }

    #[inline]
    pub(crate) fn has_outcome(&self) -> bool {
        !self.budget.is_unused() && !self.outcomes.is_empty()
    }

    /// Queues the requests whose tasks have an outcome.
    #[inline]
    pub(crate) fn deliver(&mut self, resumable: &ResumeQueue) {
        while !self.budget.is_unused()
            && let Some(reply) = self.outcomes.pop()
        {
            let (ticket, outcome) = *reply;
            self.budget.release(ticket.filter, ticket.bytes);
            resumable.push(ticket.exchange, Wakeup::Task(outcome));
        }
    }
}

impl BridgePort {
    /// Takes the oldest submission, which must get one [`Self::reply`].
    pub fn receive(&mut self) -> Option<Submission> {
        self.submissions.pop().map(|submission| *submission)
    }

    /// Takes the oldest report of a rejected request.
    pub fn next_rejection(&mut self) -> Option<Rejection> {
        self.rejections.pop().map(|rejection| *rejection)
    }

    /// Returns the outcome of a submission. The caller must wake the shard.
    pub fn reply(&mut self, ticket: Ticket, outcome: TaskOutcome) {
        let is_pushed = self.outcomes.push(Box::new((ticket, outcome))).is_ok();
        debug_assert!(is_pushed, "the ring has room for all pending submissions");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_room_for_other_filters() {
        let [flooded, other] = [1, 2].map(FilterId);

        for (bytes, expected) in [(100, 1_536), (256 << 10, 12)] {
            let mut budget = Budget::new(MIN_SHARD_BYTES);
            let taken = (0..MAX_PENDING).take_while(|_| budget.take(flooded, bytes)).count();
            assert_eq!(taken, expected);
            assert!(budget.take(other, bytes));

            (0..taken).for_each(|_| budget.release(flooded, bytes));
            budget.release(other, bytes);
            assert!(budget.is_unused() && budget.used.is_empty());
        }
    }
}
