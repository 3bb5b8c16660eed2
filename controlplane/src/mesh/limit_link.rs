//! The connection over which a sidecar asks a node to evaluate rate limits with `scope: cluster`.

use std::time::Duration;

use net::light::{LightClient, LightError, calls};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

const TIMEOUT: Duration = Duration::from_secs(2);

/// One operation on a rate limit bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitCall {
    /// The bucket key: the limit's name and its key values, separated by colons.
    pub bucket: Vec<u8>,
    /// The rate limit operation, encoded as a frame of the data plane's rate limit protocol.
    pub frame: Vec<u8>,
}

/// A sidecar's connection for cluster-scoped rate limits. It connects at the first call.
#[derive(Debug)]
pub struct LimitLink {
    pub(super) runtime: Handle,
    pub(super) client: LightClient,
}

impl LimitLink {
    /// Blocks until the node has returned a response frame for each call.
    ///
    /// # Errors
    /// See [`LightError`].
    pub fn decide(&mut self, batch: &[LimitCall]) -> Result<Vec<Vec<u8>>, LightError> {
        self.runtime.block_on(async {
            match self.client.call_json(calls::LIMITS, &batch, TIMEOUT).await {
                // The node closes an idle connection, and another node may answer.
                Err(LightError::Unavailable(_)) => {
                    self.client.call_json(calls::LIMITS, &batch, TIMEOUT).await
                }
                response => response,
            }
        })
    }
}
