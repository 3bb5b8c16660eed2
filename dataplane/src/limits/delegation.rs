//! Delegation of `scope: cluster` limits from a sidecar to a node. Operations that get no response
//! are decided locally.

use std::sync::mpsc;
use std::time::Duration;

use driver::Waker;
use limit::managed::{Message, Operation, Outcome, Peer, Router, frames};
use shards::time::Nanos;

/// Maximum number of a sidecar's rate limit operations that may wait for a cluster node's decision.
/// Further ones are decided locally.
const MAX_WAITING: usize = 4_096;

/// A rate limit operation that a sidecar delegates to a node.
#[derive(Debug)]
pub struct Delegated {
    /// The bucket's name.
    pub bucket: Box<[u8]>,
    /// The operation on the bucket.
    pub operation: Operation,
    /// The node's decision, if there is one.
    pub outcome: Option<Outcome>,
    request_id: u64,
}

impl Delegated {
    /// The tokens that the sidecar has granted by itself, if this is their report. A report needs no
    /// response.
    pub fn reported_tokens(&self) -> Option<u32> {
        match self.operation {
            Operation::Charge(tokens) if self.request_id == 0 => Some(tokens),
            _ => None,
        }
    }

    /// Whether this releases a concurrency slot at a node that has missed the first attempt. It needs
    /// no response.
    pub fn is_missed_release(&self) -> bool {
        matches!(self.operation, Operation::Release { .. }) && self.request_id == 0
    }
}

/// The limit service's end of the queues to and from a [`Delegate`].
pub(super) struct Delegation {
    waiting: mpsc::SyncSender<Delegated>,
    completed: mpsc::Receiver<Vec<Delegated>>,
    /// Response frames for the shard.
    responses: Vec<u8>,
}

/// The handle through which a sidecar takes `scope: cluster` rate limit operations from its limit
/// service, to send them to a node, and passes the node's decisions back.
pub struct Delegate {
    waiting: mpsc::Receiver<Delegated>,
    completed: mpsc::Sender<Vec<Delegated>>,
    service: Waker,
}

impl Delegation {
    pub(super) fn new(service: Waker) -> (Self, Delegate) {
        let (waiting, completed) = (mpsc::sync_channel(MAX_WAITING), mpsc::channel());
        let delegate = Delegate { waiting: waiting.1, completed: completed.0, service };
        (Self { waiting: waiting.0, completed: completed.1, responses: Vec::new() }, delegate)
    }

    /// Queues the requests in a shard's frames to be decided by a cluster node.
    pub(super) fn offer(&mut self, requests: &[u8]) {
        for frame in frames(requests) {
            if let Some(Message::Request(request_id, name, operation)) =
                Message::decode(&frame[4..])
            {
                let request =
                    Delegated { bucket: name.into(), operation, outcome: None, request_id };
                if self.waiting.try_send(request).is_err() {
                    Message::Response(request_id, None).encode(&mut self.responses);
                }
            }
        }
    }

    /// Passes the responses to the shard, which decides those without an outcome itself.
    pub(super) fn return_outcomes(&mut self, router: &mut Router, now: Nanos) {
        for Delegated { request_id, outcome, .. } in self.completed.try_iter().flatten() {
            Message::Response(request_id, outcome).encode(&mut self.responses);
        }
        let _ = router.receive(Peer::Delegate, &self.responses, now); // they were encoded here
        self.responses.clear();
    }
}

impl Delegate {
    /// Waits until there are rate limit operations to send to a cluster node, and returns up to
    /// `max` of them, or none after `timeout`. Returns `None` once the limit service has ended.
    pub fn next_batch(&self, max: usize, timeout: Duration) -> Option<Vec<Delegated>> {
        match self.waiting.recv_timeout(timeout) {
            Ok(first) => {
                Some([first].into_iter().chain(self.waiting.try_iter()).take(max).collect())
            }
            Err(mpsc::RecvTimeoutError::Timeout) => Some(Vec::new()),
            Err(mpsc::RecvTimeoutError::Disconnected) => None,
        }
    }

    /// Passes delegated rate limit operations back to the sidecar's limit service, each with the
    /// node's decision. Operations without a decision are then decided locally.
    pub fn complete(&self, batch: Vec<Delegated>) {
        if self.completed.send(batch).is_ok() {
            self.service.wake();
        }
    }
}
