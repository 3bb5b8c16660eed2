//! Names the replica sets of a sharded cache that have lost all their in-sync copies. No running node
//! belongs to such a set, so none reports it.

use base::replica_map::ReplicaMap;

use super::kinds;
use crate::api::Problem;

const REMEDY: &str = "Start a node of this set. If all are gone for good, run `corelane cluster remove` \
    for each: a spare then takes the slots without their keys, which `corelane import --skip` can add \
    from a backup.";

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
