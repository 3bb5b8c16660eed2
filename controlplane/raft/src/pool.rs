//! The connection pool of one Raft group to another node.
//!
//! Heartbeats and votes are abandoned after about 300 ms, and openraft creates a new client for each
//! election. Connecting takes three round trips, so connections are pooled, and an abandoned RPC runs
//! to completion to keep its connection reusable.

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::NodeId;
use crate::peer::{Endpoint, Peer};
use crate::reversion::Acknowledged;

/// Timeout of a call, including name resolution and the handshakes of a new connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of idle connections to a peer: one for replication, and one for heartbeats.
const MAX_IDLE: usize = 2;

pub(crate) struct Pool {
    endpoint: Arc<Endpoint>,
    node: NodeId,
    pub(crate) address: String,
    service: u8,
    idle: Mutex<Vec<Peer>>,
    /// Shared by the clients for replication and for heartbeats.
    pub(crate) acknowledged: Acknowledged,
}

impl Pool {
    pub(crate) fn new(endpoint: Arc<Endpoint>, node: NodeId, address: &str, service: u8) -> Self {
        Self {
            endpoint,
            node,
            address: address.into(),
            service,
            idle: Mutex::default(),
            acknowledged: Acknowledged::default(),
        }
    }

    /// Calls the node. If the future is dropped, the call still completes and its connection is reused.
    pub(crate) async fn call(self: &Arc<Self>, call: u8, body: Vec<u8>) -> io::Result<Vec<u8>> {
        let pool = self.clone();
        tokio::spawn(async move { pool.exchange(call, &body).await }).await?
    }

    async fn exchange(&self, call: u8, body: &[u8]) -> io::Result<Vec<u8>> {
        let idle = self.idle().pop();
        let mut peer =
            idle.unwrap_or_else(|| Peer::new(self.endpoint.clone(), self.node, &self.address));
        let response = peer.call(self.service, call, body, CALL_TIMEOUT).await;
        let mut idle = self.idle();
        if peer.is_connected() && idle.len() < MAX_IDLE {
            idle.push(peer);
        }
        response
    }

    /// Calls the node with `prefix` and the rest of `file`. If the future is dropped, the call is
    /// aborted.
    pub(crate) async fn call_with_file(
        &self,
        call: u8,
        prefix: &[u8],
        file: File,
        timeout: Duration,
    ) -> io::Result<Vec<u8>> {
        let peer = Peer::new(self.endpoint.clone(), self.node, &self.address);
        peer.call_with_file(self.service, call, prefix, file, timeout).await
    }

    /// Checks that the node accepts a new connection, before an expensive call is prepared.
    pub(crate) async fn check_reachable(&self) -> io::Result<()> {
        let peer = Peer::new(self.endpoint.clone(), self.node, &self.address);
        tokio::time::timeout(CALL_TIMEOUT, peer.connect()).await?.map(drop)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Peer>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
