//! Finds the replicas that are loading their stored keys, so that their primary waits for them.
//!
//! Such a node has no replication link yet. To the primary's data plane it looks like a dead one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft::NodeId;

use super::data_plane::DataPlane;
use super::member::{LOADED_BYTES, Member, SHORT};

/// A fraction of the time after which a spare replaces an absent replica.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time without progress after which a loading node counts as absent. It may hang, or crash at the
/// same point of each start.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);

/// The furthest that each replica has got since it was last seen running, and when it got there.
#[derive(Default)]
struct LoadProgressByNode(BTreeMap<NodeId, (u64, Instant)>);

impl LoadProgressByNode {
    /// Records a node's loaded bytes, which are `None` if it is not loading. Returns whether its
    /// primary should wait for it.
    fn record(&mut self, node: NodeId, loaded_bytes: Option<u64>, now: Instant) -> bool {
        let Some(bytes) = loaded_bytes else {
            self.0.remove(&node);
            return false;
        };
        let furthest = self.0.entry(node).or_insert((bytes, now));
        if bytes > furthest.0 {
            *furthest = (bytes, now);
        }
        now.duration_since(furthest.1) < PROGRESS_TIMEOUT
    }
}

/// Polls the replicas of this node, whenever it is a primary. Older releases reject the call.
pub(super) async fn watch(member: Arc<Member>, data_plane: Arc<dyn DataPlane>) {
    let mut loads = LoadProgressByNode::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let sets = member.replica_map().map(|map| map.sets).unwrap_or_default();
        let Some(set) = sets.into_iter().find(|set| set.primary == member.id()) else { continue };
        let members = member.group.status().members;
        let replicas =
            members.iter().filter(|(node, _)| **node != set.primary && set.members.contains(node));
        let ask = async |(node, address): (&NodeId, &String)| {
            let response = member.ask((*node, address), LOADED_BYTES, &(), 2 * SHORT).await;
            response.ok().map(|loaded_bytes: Option<u64>| (*node, loaded_bytes))
        };
        for (node, loaded_bytes) in join_all(replicas.map(ask)).await.into_iter().flatten() {
            if loads.record(node, loaded_bytes, Instant::now()) {
                data_plane.keep_replica(node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_gets_no_further_is_given_up() {
        let (mut loads, start) = (LoadProgressByNode::default(), Instant::now());
        let mut record =
            |bytes, timeouts: u32| loads.record(2, bytes, start + timeouts * PROGRESS_TIMEOUT);
        assert!(record(Some(10), 0) && record(Some(20), 1));
        assert!(!record(Some(5), 2) && !record(Some(20), 3), "it has begun again");
        assert!(!record(None, 4), "it has loaded its keys");
        assert!(record(Some(5), 5));
    }
}
