//! `corelane cluster failover`: asks a primary of the cache to hand over, and waits for its successor.

use std::time::{Duration, Instant};

use base::replica_map::{ReplicaMap, ReplicaSet};
use raft::NodeId;

use super::member::{CACHE_STATUS, FAILOVER, Member, SHORT};
use crate::placement::CacheStatus;

/// How long `corelane cluster failover` waits for the new primary. The data plane itself abandons a
/// failover request after 3 s.
const TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a failover was not done.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FailoverError {
    #[error("the cache is not replicated; set spec.cluster in the Keyspace")]
    NotReplicated,
    #[error("the cache has several primaries; name the replica that is to take over")]
    Ambiguous,
    #[error("node {0} is no replica that is in sync; `corelane status` lists them")]
    NotInSync(NodeId),
    #[error("no replica is in sync, so none can take over")]
    NoReplica,
    #[error("the primary, node {0}, does not respond or runs an older release: {1}")]
    Unreachable(NodeId, String),
    #[error(
        "no replica has taken over as asked; `corelane status` shows the problems of the nodes"
    )]
    TimedOut,
}

/// The cache's replica set (a primary and its replicas) to fail over: the one in which `successor`
/// is in sync, or without a successor the only one, if it has an in-sync replica.
fn set_to_change(
    map: &ReplicaMap,
    successor: Option<NodeId>,
) -> Result<&ReplicaSet, FailoverError> {
    match successor {
        Some(node) => {
            let set = map.sets.iter().find(|set| set.in_sync.contains_key(&node));
            set.ok_or(FailoverError::NotInSync(node))
        }
        None if map.is_sharded() => Err(FailoverError::Ambiguous),
        None => {
            map.sets.first().filter(|set| set.in_sync.len() > 1).ok_or(FailoverError::NoReplica)
        }
    }
}

impl Member {
    /// Makes `successor`, or any in-sync replica, the primary of its replica set.
    pub(super) async fn fail_over(&self, successor: Option<NodeId>) -> Result<(), FailoverError> {
        let map = self.replica_map().ok_or(FailoverError::NotReplicated)?;
        let old = set_to_change(&map, successor)?;
        if successor == Some(old.primary) {
            return Ok(());
        }
        let members = self.group.status().members;
        let address = |node: NodeId| (node, members.get(&node).map_or("", String::as_str));
        if old.primary == self.id() {
            self.request_failover(successor);
        } else {
            let asked = self.ask::<()>(address(old.primary), FAILOVER, &successor, 2 * SHORT).await;
            asked.map_err(|error| FailoverError::Unreachable(old.primary, error))?;
        }
        let is_wanted = |set: &ReplicaSet| {
            set.id() == old.id()
                && set.epoch > old.epoch
                && successor.is_none_or(|it| it == set.primary)
        };
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut sets = self.replica_map().into_iter().flat_map(|map| map.sets);
            let Some(new) = sets.find(is_wanted).map(|set| set.primary) else { continue };
            let status: Option<CacheStatus> = match new == self.id() {
                true => self.cache_status(),
                false => self.ask(address(new), CACHE_STATUS, &(), SHORT).await.ok().flatten(),
            };
            if status.is_some_and(|status| status.primary == Some(new)) {
                return Ok(());
            }
        }
        Err(FailoverError::TimedOut)
    }

    pub(super) fn request_failover(&self, successor: Option<NodeId>) {
        self.own.data_plane.iter().for_each(|data_plane| data_plane.request_failover(successor));
    }
}
