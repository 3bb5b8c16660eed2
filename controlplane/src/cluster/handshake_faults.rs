//! Remembers which members run but cannot connect to this node, so that `status` names the cause.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use raft::NodeId;
use raft::peer::HandshakeFault;

use super::Cluster;
use super::member::lock;

/// The members whose last call has failed in the TLS handshake.
#[derive(Debug, Default)]
pub(super) struct HandshakeFaults(Mutex<BTreeMap<NodeId, HandshakeFault>>);

impl HandshakeFaults {
    /// Records the outcome of a call to `node`.
    pub(super) fn record<T>(&self, node: NodeId, called: &io::Result<T>) {
        let mut faults = lock(&self.0);

        match called.as_ref().err().and_then(HandshakeFault::of) {
            Some(fault) => faults.insert(node, fault),
            None => faults.remove(&node),
        };
    }

    /// The fault of the last call to `node`.
    pub(super) fn of(&self, node: NodeId) -> Option<HandshakeFault> {
        lock(&self.0).get(&node).copied()
    }
}

impl Cluster {
    /// The members whose last call has failed in the TLS handshake, by their names.
    pub(crate) fn handshake_faults(&self) -> BTreeMap<String, HandshakeFault> {
        let faults = lock(&self.member.handshake_faults.0);
        faults.iter().map(|(node, fault)| (node.to_string(), *fault)).collect()
    }
}
