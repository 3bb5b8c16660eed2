//! The cluster's side of a standby pairing: its changes in Raft, and `corelane cluster switchover`.

use std::sync::Arc;
use std::time::Duration;

use base::pairing::{Pairing, PairingProposal};
use net::light::LightError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::light::RemoteKeys;
use super::machine::Command;
use super::member::{CACHE_STATUS, Member, SHORT, lock};
use super::{Cluster, ClusterError};
use crate::placement::CacheStatus;

/// The RPC number with which a node passes a switchover to the cache's primary.
pub(super) const SWITCHOVER: u8 = 58;
/// Timeout of a proposal. The data plane repeats it long before.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a switchover waits for a primary, as after a restart.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the data plane's own timeout of a switchover.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(14);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a switchover has failed.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum SwitchoverFailure {
    /// The cluster has no pairing.
    #[error("this cluster is not a standby; spec.cluster.standbyOf of its Keyspace makes it one")]
    NotAStandby,
    /// No node can run the switchover.
    #[error("the cache of this cluster has no serving primary")]
    NoPrimary,
    /// The call to the primary has failed with this error, so the outcome is unknown.
    #[error("the primary, node {0}, has not responded: {1}; `corelane status` shows the roles")]
    NoResponse(u64, String),
    /// The standby protocol has ended the switchover with this message.
    #[error("{0}")]
    Aborted(String),
}

/// Body of `POST /api/v1/cluster/switchover`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SwitchoverRequest {
    /// Proceed even if the source is unreachable, which may lose writes.
    #[serde(default)]
    pub force: bool,
}

/// Response of `POST /api/v1/cluster/switchover`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SwitchoverResult {
    /// The RemoteCluster that was the source.
    pub old_source: String,
    /// The new generation of the pairing.
    pub generation: u64,
    /// After a forced promotion, the age of the copy in milliseconds. Later writes of the old source
    /// are missing. None if no write is lost, and 0 if this cluster was a sealed source.
    pub lost_ms: Option<u64>,
}

/// Response of `POST /api/v1/cluster/switchover/preview`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SwitchoverPreview {
    /// The RemoteCluster that would become the standby.
    pub old_source: String,
    /// The age of this cluster's copy in milliseconds.
    pub lag_ms: u64,
    /// The data that a forced switchover would lose.
    pub warnings: Vec<String>,
}

/// Receives the result of a switchover.
pub type SwitchoverCompletion = Box<dyn FnOnce(Result<SwitchoverResult, SwitchoverFailure>) + Send>;

/// The data plane's side of a standby pairing. No method blocks. A completion is dropped if the node
/// cannot serve the call.
pub trait StandbyPlane: Send + Sync {
    /// Sets the client with which a standby calls its source.
    fn link_source(&self, remotes: RemoteKeys);
    /// Reports the pairing that the RemoteCluster `name` has with this cluster, or the error.
    fn report_peer(&self, name: &str, report: Result<Option<Pairing>, LightError>);
    /// Serves a standby's request for changes.
    fn serve_standby(&self, request: Vec<u8>, respond: Box<dyn FnOnce(Vec<u8>) + Send>);
    /// Runs a switchover on the cache's primary.
    fn switch_over(&self, is_forced: bool, complete: SwitchoverCompletion);
}

/// Returns a function that proposes changes of the pairing to Raft in the background. They need no
/// check of the feature level, since `cluster export --share` has raised it.
pub(super) fn proposer(member: &Arc<Member>) -> Arc<dyn Fn(PairingProposal) + Send + Sync> {
    let (runtime, member) = (Handle::current(), member.clone());
    Arc::new(move |proposal| {
        let (member, command) = (member.clone(), Command::Pair(proposal));
        runtime.spawn(async move {
            tokio::time::timeout(PROPOSAL_TIMEOUT, member.decide(&command)).await
        });
    })
}

impl Member {
    pub(super) fn pairing(&self) -> Option<Pairing> {
        self.replicated.borrow().pairing.clone()
    }

    /// Records the pairing that the other cluster has sent.
    pub(super) fn observe_peer(&self, peer: &Pairing) {
        if let Some(own) = self.pairing() {
            lock(&self.second_source).observe(&own, peer, std::time::Instant::now());
        }
    }

    /// Runs a switchover on this node, which must be the cache's primary.
    pub(super) async fn switch_over_here(
        &self,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverResult, SwitchoverFailure> {
        let data_plane = self.own.data_plane.as_ref().ok_or(SwitchoverFailure::NoPrimary)?;
        let (sender, result) = oneshot::channel();
        data_plane.switch_over(request.force, Box::new(move |result| drop(sender.send(result))));
        result.await.map_err(|_| SwitchoverFailure::NoPrimary)?
    }

    /// Waits for a primary that serves, and returns its node and address.
    async fn serving_primary(&self) -> Option<(u64, String)> {
        let deadline = Instant::now() + PRIMARY_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(node) = self.cache_status().and_then(|status| status.primary)
                && let Some(address) = self.group.status().members.remove(&node)
                && (node == self.id()
                    || self
                        .ask::<Option<CacheStatus>>((node, &address), CACHE_STATUS, &(), SHORT)
                        .await
                        .is_ok())
            {
                return Some((node, address));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    async fn switch_over(
        &self,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverResult, SwitchoverFailure> {
        if self.replica_map().is_none() && super::data_plane::has_leader(self) {
            return Err(SwitchoverFailure::NotAStandby);
        }
        let (node, address) = self.serving_primary().await.ok_or(SwitchoverFailure::NoPrimary)?;
        if node == self.id() {
            return self.switch_over_here(request).await;
        }
        let response = self.ask((node, &address), SWITCHOVER, &request, SWITCHOVER_TIMEOUT).await;
        response.map_err(|error| SwitchoverFailure::NoResponse(node, error.to_string()))?
    }
}

impl Cluster {
    /// Makes this cluster the source of its pairing.
    pub(crate) fn switch_over(
        &self,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverResult, ClusterError> {
        let result = self.runtime.block_on(self.member.switch_over(request));
        result.map_err(|failure| ClusterError::Failed(failure.to_string()))
    }

    /// The pairing with another cluster, unless it has ended.
    pub(crate) fn pairing(&self) -> Option<Pairing> {
        self.member.pairing().filter(Pairing::is_live)
    }
}
