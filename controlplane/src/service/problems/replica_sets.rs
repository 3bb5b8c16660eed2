//! Explains why a replica set does not serve, where none of its nodes can tell that alone.

use base::replica_map::ReplicaMap;

use super::kinds;
use crate::api::{NodeStatus, Problem};
use crate::placement::{CacheRole, CacheStatus};

const REMEDY: &str = "Start a node of this set. If all are gone for good, run `corelane cluster remove` \
    for each: a spare then takes the slots without their keys, which `corelane import --skip` can add \
    from a backup.";

const SMALL_REPLICA_REMEDY: &str = "Start the stopped nodes, or give the small replica more memory. To \
    serve from the primary's copy alone, apply `acknowledge: primary` in spec.cluster; then delete keys \
    until the replica is in sync, and change it back.";

/// Names the ways out if a primary waits for replicas while one has no memory for its copy. Such a set
/// does not even delete keys.
pub(super) fn explain_small_replica(nodes: &[NodeStatus], problems: &mut [Problem]) {
    let unserved =
        || nodes.iter().filter_map(|it| it.cache.as_ref()).filter(|it| it.primary.is_none());
    let lacks_memory =
        |cache: &CacheStatus| cache.problems.iter().any(|it| it == CacheStatus::LACKS_MEMORY);
    let set_of = |cache: &CacheStatus| cache.share.as_ref().and_then(|share| share.set);
    let has_small_replica = |primary: &CacheStatus| {
        unserved().any(|it| lacks_memory(it) && set_of(it) == set_of(primary))
    };

    if !unserved().any(|it| it.role == CacheRole::Primary && has_small_replica(it)) {
        return;
    }

    for problem in problems.iter_mut().filter(|it| it.kind == kinds::CACHE_UNAVAILABLE.name) {
        problem.remedy = SMALL_REPLICA_REMEDY.into();
    }
}

/// Adds `cache_unavailable` for each set with slots whose copies are all `node_down` in `problems`.
pub(super) fn add_unavailable(map: &ReplicaMap, problems: &mut Vec<Problem>) {
    for (index, set) in map.sets.iter().enumerate() {
        let nodes: Vec<String> = set.in_sync.keys().map(ToString::to_string).collect();
        let is_down = |node: &String| {
            problems.iter().any(|it| it.kind == kinds::NODE_DOWN.name && it.nodes.contains(node))
        };
        if nodes.is_empty() || map.owned_by(index).is_empty() || !nodes.iter().all(is_down) {
            continue;
        }

        let subject = format!("Replica set {}", index + 1);
        let cause =
            format!("no node serves its slots; its keys are only on node {}", nodes.join(" and "));
        let problem = kinds::CACHE_UNAVAILABLE.problem(subject, cause);

        // First, since the remedy of `node_down` does not mention the keys.
        problems.insert(0, Problem { remedy: REMEDY.into(), nodes, ..problem });
    }
}
