//! Chooses the Raft voters so that a majority survives the loss of one availability zone, or of one
//! cache primary with its replicas.

use std::collections::{BTreeMap, BTreeSet};

use raft::NodeId;

/// The failure domains of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// The node's availability zone; empty if it has none.
    pub(super) zone: String,
    /// The index of the node's replica set, in a sharded cache.
    pub(super) set: Option<usize>,
}

/// Counts the pairs of Raft voters that share an availability zone, and the pairs that share a
/// cache replica set. Zones count only if every node has one.
fn shared_domains(voters: &BTreeSet<NodeId>, nodes: &BTreeMap<NodeId, Location>) -> (usize, usize) {
    let all: Vec<&Location> = voters.iter().filter_map(|node| nodes.get(node)).collect();
    let pairs =
        || (0..all.len()).flat_map(|n| all[..n].iter().map(|it| (*it, all[n])).collect::<Vec<_>>());
    let has_zones = nodes.values().all(|node| !node.zone.is_empty());
    let zones = pairs().filter(|(a, b)| has_zones && a.zone == b.zone).count();
    (zones, pairs().filter(|(a, b)| a.set.is_some() && a.set == b.set).count())
}

/// Returns the Raft voter set after replacing one voter with a non-voter, choosing the swap that
/// best spreads voters over failure domains. `None` if no swap helps. `nodes` are the members that
/// are eligible to vote. The leader is never replaced.
pub(super) fn spread_voters(
    voters: &BTreeSet<NodeId>,
    leader: NodeId,
    nodes: &BTreeMap<NodeId, Location>,
) -> Option<BTreeSet<NodeId>> {
    if !voters.iter().all(|voter| nodes.contains_key(voter)) {
        return None;
    }
    let exchanges = voters.iter().rev().filter(|old| **old != leader).flat_map(|old| {
        let candidates = nodes.keys().filter(|new| !voters.contains(new));
        candidates
            .map(move |new| voters.iter().filter(|it| *it != old).chain([new]).copied().collect())
    });
    let best = exchanges.min_by_key(|voters| shared_domains(voters, nodes))?;
    (shared_domains(&best, nodes) < shared_domains(voters, nodes)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn votes_move_to_other_zones_first_and_then_to_other_sets() {
        for (zones, sets, expected) in [
            ("aaaa", "----", [1, 2, 3]),
            ("---a", "----", [1, 2, 3]),
            ("abca", "----", [1, 2, 3]),
            ("aabc", "----", [1, 3, 4]),
            ("aaabbc", "------", [1, 4, 6]),
            ("aaaaaa", "001122", [1, 3, 5]),
            ("aaaaaa", "000111", [1, 2, 4]),
            ("abcaaa", "000111", [1, 2, 3]),
            ("abcabc", "000111", [1, 2, 6]),
        ] {
            let location = |(zone, set): (char, char)| Location {
                zone: zone.to_string().replace('-', ""),
                set: set.to_digit(10).map(|set| set as usize),
            };
            let nodes = (1..).zip(zones.chars().zip(sets.chars()).map(location)).collect();
            let mut voters = BTreeSet::from([1, 2, 3]);
            while let Some(better) = spread_voters(&voters, 1, &nodes) {
                voters = better;
            }
            assert_eq!(voters, expected.into(), "{zones} {sets}");
        }
    }
}
