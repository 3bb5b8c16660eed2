//! Checks that a cluster's nodes can satisfy a `spec.cluster`, and chooses the initial primary.

use std::collections::BTreeMap;

use base::replica_map::{Acknowledge, ClusterSpec, ReplicaSet};
use raft::{GroupStatus, NodeId};

use super::CacheReport;

/// Minimum number of Raft voters for a replicated cache, so that a failover can still be committed
/// after one node fails.
const MIN_VOTERS: usize = 3;

/// Why `spec.cluster` cannot be applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TopologyError {
    #[error(
        "needs a cluster, and this node is alone; `corelane cluster token` prints how others join"
    )]
    Alone,
    #[error(
        "needs a link in both directions for `standbyOf`; run `corelane cluster export NAME --share \
         keys` here, and apply its output in the source"
    )]
    StandbyNotExported,
    #[error("needs {needed} nodes for a primary and its replicas, and the cluster has {nodes}")]
    TooFewNodes { needed: usize, nodes: usize },
    #[error(
        "needs {MIN_VOTERS} voters for a failover, and the cluster has {0}; the first three nodes \
         become voters a few seconds after the third has joined"
    )]
    TooFewVoters(usize),
    #[error("cannot be turned on while node {0} does not respond, because it may hold keys")]
    Unreachable(NodeId),
    #[error(
        "needs one node to begin with, but nodes {0} hold keys. Merge them into one node with \
         `corelane export` and `corelane import`, and run FLUSHALL on the others"
    )]
    SeveralHaveKeys(String),
    #[error(
        "cannot have several primaries while node {0} has keys outside database 0, which cluster \
         clients cannot select. Move or remove them"
    )]
    OtherDatabases(NodeId),
    #[error("cannot change `primaries` while node {0}, a primary, does not respond; try again")]
    PrimaryUnreachable(NodeId),
    #[error(
        "cannot have {primaries} primaries: node {node} would need about {} MiB of memory, and its \
         limit is {} MiB. Raise maxmemory or remove keys first", needed.div_ceil(1 << 20), limit >> 20
    )]
    Memory { primaries: usize, node: NodeId, needed: u64, limit: u64 },
    #[error(
        "cannot be removed while several primaries hold the keys; apply `primaries: 1` first, and \
         wait until `corelane status` shows one primary"
    )]
    Sharded,
    #[error(
        "cannot have `standbyOf` while the cache is sharded; apply `primaries: 1` first, and wait until \
         `corelane status` shows one primary"
    )]
    ShardedStandby,
    #[error(
        "cannot have several primaries: a sharded cache can neither have nor be a standby, and this one \
         is paired with {0}. Remove `standbyOf` first"
    )]
    Paired(String),
}

pub(crate) fn check_topology(spec: ClusterSpec, group: &GroupStatus) -> Result<(), TopologyError> {
    let (needed, nodes) = (spec.primaries * (1 + spec.replicas), group.members.len());
    if nodes < needed {
        Err(TopologyError::TooFewNodes { needed, nodes })
    } else if spec.replicas > 0 && group.voters.len() < MIN_VOTERS {
        Err(TopologyError::TooFewVoters(group.voters.len()))
    } else {
        Ok(())
    }
}

/// Reduces the primary and replica counts of a Keyspace's `spec.cluster` to what `nodes` nodes can
/// host, giving up primaries before replicas. `None` for a single node.
pub(crate) fn fit_spec(spec: ClusterSpec, nodes: usize) -> Option<ClusterSpec> {
    let replicas = if nodes < MIN_VOTERS { 0 } else { spec.replicas.min(nodes - 1) };
    let acknowledge = if replicas == 0 { Acknowledge::Primary } else { spec.acknowledge };
    let primaries = spec.primaries.min(nodes / (1 + replicas));
    (nodes > 1).then_some(ClusterSpec { primaries, replicas, acknowledge, ..spec })
}

/// Chooses the cache's initial primary and replicas. The primary is the node that already holds
/// keys, or else the one with the lowest ID.
pub(crate) fn first_set(
    reports: &BTreeMap<NodeId, Option<CacheReport>>,
) -> Result<ReplicaSet, TopologyError> {
    let answered = |(node, report): (&NodeId, &Option<CacheReport>)| {
        report.map(|report| (*node, report)).ok_or(TopologyError::Unreachable(*node))
    };
    let reports: Vec<_> = reports.iter().map(answered).collect::<Result<_, _>>()?;
    let with_keys: Vec<_> = reports.iter().filter(|(_, report)| report.has_keys).collect();
    if with_keys.len() > 1 {
        let names: Vec<String> = with_keys.iter().map(|(node, _)| node.to_string()).collect();
        return Err(TopologyError::SeveralHaveKeys(names.join(", ")));
    }
    let (node, report) =
        with_keys.first().copied().or(reports.first()).ok_or(TopologyError::Alone)?;
    Ok(ReplicaSet::new(*node, report.incarnation))
}
