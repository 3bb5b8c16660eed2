//! Delegation of `scope: cluster` limits from a sidecar to a node. Operations that get no response
//! are decided locally.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};

use shards::limit::Scope;
use shards::limit::managed::{Caller, Outcome};

use super::PolicySource;
use crate::driver::Waker;

/// Maximum number of a sidecar's rate limit operations that may wait for a cluster node's decision.
/// Further ones are decided locally.
const MAX_WAITING: usize = 4_096;

/// A rate limit operation that a sidecar delegates to a node.
#[derive(Debug)]
pub struct Delegated {
    /// The bucket's name.
    pub bucket: Box<[u8]>,
    /// The rate limit operation, and the requester that waits for its outcome.
    pub caller: Caller,
    /// The node's decision, if there is one.
    pub outcome: Option<Outcome>,
    pub(super) shard: usize,
}

/// The queues that a sidecar's rate limit thread shares with the [`Delegate`] that forwards its
/// cluster-wide operations to a node.
#[derive(Default)]
pub(super) struct Delegation {
    sender: OnceLock<mpsc::SyncSender<Delegated>>,
    returned: Mutex<Vec<Delegated>>,
}

/// The handle through which a sidecar takes `scope: cluster` rate limit operations from its rate
/// limit thread, to send them to a node, and passes the node's decisions back.
pub struct Delegate {
    waiting: mpsc::Receiver<Delegated>,
    delegation: Arc<Delegation>,
    service: Waker,
}

impl Delegation {
    pub(super) fn begin(self: &Arc<Self>, service: Waker) -> Delegate {
        let (sender, waiting) = mpsc::sync_channel(MAX_WAITING);
        let _ = self.sender.set(sender); // a second delegate gets nothing
        Delegate { waiting, delegation: self.clone(), service }
    }

    /// Queues a rate limit operation to be decided by a cluster node. Returns `false` if it must be
    /// decided locally instead.
    pub(super) fn offer(
        &self,
        config: &dyn PolicySource,
        (shard, caller): (usize, Caller),
        bucket: &[u8],
    ) -> bool {
        let Some(sender) = self.sender.get() else { return false };
        let policies = config.policies();
        policies.managed(bucket).is_some_and(|rule| rule.scope != Scope::Node)
            && sender
                .try_send(Delegated { bucket: bucket.into(), caller, outcome: None, shard })
                .is_ok()
    }

    pub(super) fn take_returned(&self) -> Vec<Delegated> {
        std::mem::take(&mut self.returned.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Delegate {
    /// Waits until there are rate limit operations to send to a cluster node, and returns up to
    /// `max` of them.
    pub fn next_batch(&self, max: usize) -> Vec<Delegated> {
        self.waiting.recv().into_iter().chain(self.waiting.try_iter()).take(max).collect()
    }

    /// Passes delegated rate limit operations back to the sidecar's rate limit thread, each with
    /// the node's decision. Operations without a decision are then decided locally.
    pub fn complete(&self, batch: Vec<Delegated>) {
        self.delegation.returned.lock().unwrap_or_else(PoisonError::into_inner).extend(batch);
        self.service.wake();
    }
}
