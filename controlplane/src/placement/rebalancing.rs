//! Plans and validates a change of `spec.cluster.primaries` or the removal of a node.

use std::collections::{BTreeMap, BTreeSet};

use base::replica_map::ReplicaMap;
use raft::NodeId;

use super::{CacheStatus, TopologyError};

/// Rejects a rebalancing whose hash slot moves would exceed a cache primary's memory, estimated
/// from the primaries' average memory per slot.
pub(crate) fn check_rebalancing(
    map: &ReplicaMap,
    nodes: &BTreeMap<NodeId, Option<CacheStatus>>,
    new_limit: Option<u64>,
) -> Result<(), TopologyError> {
    let status = |set: usize| nodes.get(&map.sets.get(set)?.primary)?.as_ref();
    let mut incoming = BTreeMap::<usize, u64>::new();
    for transfer in map.plan() {
        let used = status(transfer.from).map_or(0, |status| status.used_bytes);
        let per_stripe = used / map.owned_by(transfer.from).len() as u64;
        *incoming.entry(transfer.to).or_default() += per_stripe * transfer.stripes.len() as u64;
    }
    for (set, bytes) in incoming {
        let Some(&CacheStatus { used_bytes, limit_bytes, .. }) = status(set) else {
            continue;
        };
        let (primaries, node, needed) =
            (map.spec.primaries, map.sets[set].primary, used_bytes + bytes);
        let limit = new_limit.unwrap_or(limit_bytes);
        if limit > 0 && needed > limit {
            return Err(TopologyError::Memory { primaries, node, needed, limit });
        }
    }
    Ok(())
}

/// Describes the steps that rebalance the cache's current placement of primaries and replicas to
/// match `spec.cluster`, one line each.
pub(crate) fn describe_plan(map: &ReplicaMap) -> Vec<String> {
    let name = |set: usize| match map.sets.get(set) {
        Some(it) => format!("replica set {} (node {})", set + 1, it.primary),
        None => format!("replica set {}", set + 1),
    };
    let (sets, primaries) = (map.sets.len(), map.spec.primaries);
    let added = (sets..primaries).map(|set| format!("add {} from spare nodes", name(set)));
    let moves = map.plan().into_iter().map(|transfer| {
        format!(
            "move {} slots from {} to {}",
            transfer.stripes.slot_count(),
            name(transfer.from),
            name(transfer.to)
        )
    });
    let removed =
        (primaries..sets).map(|set| format!("remove {}; its nodes become spares", name(set)));
    added.chain(moves).chain(removed).collect()
}

/// The error when a node cannot be removed because no other node can take over its copy of the
/// cache.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {0} has {1} and no spare can replace it; add a node or lower `spec.cluster.primaries` \
     first, or stop the node to give its copy up"
)]
pub(crate) struct Irreplaceable(NodeId, &'static str);

/// Checks that a running node can be removed from the cluster: enough other nodes must remain to
/// hold the required copies of its cache keys.
pub(crate) fn check_removal(
    map: &ReplicaMap,
    node: NodeId,
    nodes: &BTreeSet<NodeId>,
) -> Result<(), Irreplaceable> {
    let Some(set) = map.set_of(node).map(|index| &map.sets[index]) else { return Ok(()) };
    let others = nodes.iter().filter(|other| **other != node && !map.draining.contains(other));
    match others.filter(|other| set.has(**other) || map.set_of(**other).is_none()).count() {
        0 => Err(Irreplaceable(node, "the only current copy of its keys")),
        1 if map.spec.min_in_sync() > 1 => {
            Err(Irreplaceable(node, "one of the two copies that `acknowledge: replicas` needs"))
        }
        _ => Ok(()),
    }
}
