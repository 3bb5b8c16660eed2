//! Statistics of all nodes, for the admin API.

use base::tap::{TapBatch, TapPoll};
use schemars::JsonSchema;
use serde::Serialize;

use super::ControlPlane;
use crate::cluster::{
    ByNode, Cluster, Edge, InstanceList, NodeStats, SlowCommand, StatsSource, gateway_edges,
};
use crate::mesh::LATENCY_BOUNDS_MS;

/// The name of a node without a cluster, as in its status.
pub(super) const SINGLE_NODE: &str = "this node";

/// Response of `GET /api/v1/stats`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ClusterStats {
    /// The name of the node that has responded.
    node: String,
    /// The counters by node; null for a node that does not respond.
    nodes: ByNode<NodeStats>,
}

/// Response of `GET /api/v1/cache/slow-commands`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SlowCommands {
    /// The latest entries by node; null for a node that does not respond.
    nodes: ByNode<Vec<SlowCommand>>,
}

/// Response of `GET /api/v1/edges`.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EdgeList {
    /// The upper bounds of the latency buckets. The last bucket has none.
    latency_bounds_ms: Vec<u64>,
    /// The edges, busiest first.
    pub(super) edges: Vec<Edge>,
    /// Nodes that do not respond. Their traffic and that of their sidecars is missing.
    missing_nodes: Vec<String>,
}

/// The services of a mesh whose sidecars do not belong to a cluster of nodes. The methods may block.
pub trait ServiceGraph: Send + Sync {
    /// The edges that each replica of the control plane knows.
    fn edges(&self) -> ByNode<Vec<Edge>>;
    /// The instances with a sidecar that get requests.
    fn instances(&self) -> InstanceList;
    /// Polls a tap on the sidecars of each replica of the control plane.
    fn tap(&self, poll: &TapPoll) -> ByNode<TapBatch>;
}

impl ControlPlane {
    /// Sets the source of edges and instances. Only the first call has an effect.
    pub fn set_service_graph(&self, graph: Box<dyn ServiceGraph>) {
        let _ = self.service_graph.set(graph);
    }

    pub(super) fn by_node<T>(
        &self,
        all: fn(&Cluster) -> ByNode<T>,
        own: fn(&dyn StatsSource) -> T,
    ) -> ByNode<T> {
        if let Some(cluster) = self.cluster.get() {
            return all(cluster);
        }
        let value = self.peer.data_plane.as_ref().map(|data_plane| own(&*data_plane.stats()));
        [(SINGLE_NODE.into(), value)].into()
    }

    pub(crate) fn stats(&self) -> ClusterStats {
        ClusterStats {
            nodes: self.by_node(Cluster::stats, |source| source.stats()),
            node: self.cluster.get().map_or_else(|| SINGLE_NODE.into(), Cluster::own_name),
        }
    }

    pub(crate) fn slow_commands(&self, with_user_data: bool) -> SlowCommands {
        let mut nodes = self.by_node(Cluster::slow_commands, |source| source.slow_commands());
        for entry in nodes.values_mut().flatten().flatten().filter(|_| !with_user_data) {
            (entry.arguments, entry.client) = (None, None);
        }
        SlowCommands { nodes }
    }

    pub(crate) fn edges(&self) -> EdgeList {
        let nodes = match self.service_graph.get() {
            Some(graph) => graph.edges(),
            None => self.by_node(Cluster::edges, gateway_edges),
        };
        let missing = nodes.iter().filter(|(_, edges)| edges.is_none());
        EdgeList {
            latency_bounds_ms: LATENCY_BOUNDS_MS.into(),
            missing_nodes: missing.map(|(node, _)| node.clone()).collect(),
            edges: Edge::merge(nodes.into_values().flatten().flatten()),
        }
    }
}
