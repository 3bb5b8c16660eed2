//! Purges the HTTP response caches of all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::member::{Member, PURGE, unknown_call};

/// How long another node may take for a purge.
const TIMEOUT: Duration = Duration::from_secs(12);

/// The cached responses to remove.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PurgeRequest {
    /// All variants of this URL.
    Url(String),
    /// The responses whose URLs begin with this one.
    Prefix(String),
    /// The responses that list this tag in `Surrogate-Key` or `Cache-Tag`.
    Tag(String),
}

/// Why a node has not purged its response cache.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum PurgeFailure {
    /// The URL or tag is not valid.
    #[error("{0}")]
    Invalid(String),
    /// The node is unreachable, or too busy.
    #[error("{0}")]
    Unavailable(String),
}

/// The number of responses that one node has removed.
pub(crate) type Purged = Result<u64, PurgeFailure>;

impl Member {
    pub(super) async fn purge(&self, request: PurgeRequest) -> Purged {
        let Some(data_plane) = self.own.data_plane.as_ref().map(Arc::clone) else { return Ok(0) };
        let purged = tokio::task::spawn_blocking(move || data_plane.purge_responses(&request));
        purged.await.map_err(|error| PurgeFailure::Unavailable(error.to_string()))?
    }
}

impl Cluster {
    /// Whether Raft has loaded a membership that includes this node.
    pub(crate) fn knows_members(&self) -> bool {
        self.member.group.status().members.contains_key(&self.member.id())
    }

    /// Purges the response caches of all other members, and returns the results by their names.
    pub(crate) fn purge_others(&self, request: &PurgeRequest) -> BTreeMap<String, Purged> {
        let purge = async |(node, address): (NodeId, String)| {
            let purged = match self.member.ask((node, &address), PURGE, request, TIMEOUT).await {
                Ok(purged) => purged,
                // An older version has no response cache.
                Err(error) if error.contains(&unknown_call(PURGE)) => Ok(0),
                Err(error) => Err(PurgeFailure::Unavailable(error)),
            };
            (format!("{node} at {address}"), purged)
        };
        let members = self.member.group.status().members;
        let others = members.into_iter().filter(|(node, _)| *node != self.member.id());
        self.runtime.block_on(join_all(others.map(purge))).into_iter().collect()
    }
}
