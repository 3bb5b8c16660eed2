//! Purges the HTTP response caches of this node and of the other cluster members.

use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ControlPlane;
use crate::cluster::{Cluster, PurgeFailure, PurgeRequest};

/// How long a purge waits for a starting node to reach its cluster.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a purge that has reached all nodes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PurgeReport {
    /// The number of responses that were removed, over all nodes.
    pub purged: u64,
    /// The number of nodes.
    pub nodes: usize,
}

impl ControlPlane {
    /// Waits until a starting member of a cluster knows the other members.
    fn await_members(&self) -> Result<(), PurgeFailure> {
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.cluster().is_ok_and(|cluster| cluster.is_none_or(Cluster::knows_members)) {
            if Instant::now() > deadline {
                let text = "not purged: this node does not know the members of its cluster yet";
                return Err(PurgeFailure::Unavailable(text.into()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Purges the response caches of all reachable nodes. The error names the nodes that were not
    /// purged.
    pub(crate) fn purge(&self, request: &PurgeRequest) -> Result<PurgeReport, PurgeFailure> {
        self.await_members()?;
        let own = self.peer.data_plane.as_ref().map_or(Ok(0), |it| it.purge_responses(request));
        if let Err(invalid @ PurgeFailure::Invalid(_)) = own {
            return Err(invalid);
        }
        let Some(cluster) = self.cluster.get() else {
            return own.map(|purged| PurgeReport { purged, nodes: 1 });
        };
        let mut nodes = cluster.purge_others(request);
        nodes.insert(cluster.own_name(), own);
        let failures = nodes
            .iter()
            .filter_map(|(node, it)| Some(format!("node {node} ({})", it.as_ref().err()?)));
        match failures.collect::<Vec<_>>().join(", ") {
            failed if failed.is_empty() => {
                Ok(PurgeReport { purged: nodes.values().flatten().sum(), nodes: nodes.len() })
            }
            failed => Err(PurgeFailure::Unavailable(format!(
                "not purged: {failed}. All other nodes are purged. A stopped node restarts with an empty cache; \
                 for a running one, repeat the purge"
            ))),
        }
    }
}
