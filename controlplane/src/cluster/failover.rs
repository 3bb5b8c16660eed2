//! `corelane cluster failover`: asks a primary of the cache to hand over, and waits for its successor.

use std::time::{Duration, Instant};

use base::replica_map::{ReplicaMap, ReplicaSet, epoch_number};
use raft::NodeId;

use super::member::{CACHE_STATUS, ClusterError, FAILOVER, Member, SHORT};
use crate::placement::CacheStatus;

/// How long `corelane cluster failover` waits for the new primary. The data plane waits up to 4 s for
/// scripts, drains its clients for up to 4 s, and takes up to 3 s to hand over.
const TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a failover was not done, or not cleanly.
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
    #[error(
        "the failover is cancelled, because a script or command on node {0} has not ended within 4 s; \
         that node is still the primary. If it is a script, end it with SCRIPT KILL"
    )]
    Cancelled(NodeId),
    #[error(
        "node {0} is the primary, but it has taken over unplanned, so commands may have taken effect \
         without a reply"
    )]
    Unplanned(NodeId),
    #[error(
        "node {primary} is the primary, but the last commands of {clients} client(s) may have \
         taken effect without a reply"
    )]
    LostReplies { primary: NodeId, clients: u64 },
}

impl From<FailoverError> for ClusterError {
    fn from(error: FailoverError) -> Self {
        match error {
            FailoverError::LostReplies { .. } | FailoverError::Unplanned(_) => {
                Self::Harmful(error.to_string())
            }
            _ => Self::Failed(error.to_string()),
        }
    }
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

/// What the former primary reports after a failover.
#[derive(Clone, Copy)]
struct FormerPrimary {
    epoch: u64,
    unanswered_clients: Option<u64>,
}

/// The result of a failover that has led to the set `new`; `None` until the `former` primary knows it.
fn outcome(new: &ReplicaSet, former: Option<FormerPrimary>) -> Option<Result<(), FailoverError>> {
    let primary = new.primary;
    if !new.is_handover {
        return Some(Err(FailoverError::Unplanned(primary)));
    }

    let former = former.filter(|former| former.epoch >= epoch_number(new.epoch))?;
    Some(match former.unanswered_clients {
        Some(clients) => Err(FailoverError::LostReplies { primary, clients }),
        None => Ok(()),
    })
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
        let cancelled_before = self.cancelled_failovers(address(old.primary)).await;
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
            let Some(new) = sets.find(is_wanted) else {
                let cancelled = self.cancelled_failovers(address(old.primary)).await;
                if cancelled_before.is_some() && cancelled > cancelled_before {
                    return Err(FailoverError::Cancelled(old.primary));
                }
                continue;
            };

            let status = self.cache_status_of(address(new.primary)).await;
            if status.is_some_and(|status| status.primary == Some(new.primary)) {
                return self.check_replies(address(old.primary), &new).await;
            }
        }
        Err(FailoverError::TimedOut)
    }

    /// Asks the `former` primary whether its handover to the set `new` has left commands in doubt.
    /// Its silence is no error: the failover is complete, and must not be repeated.
    async fn check_replies(
        &self,
        former: (NodeId, &str),
        new: &ReplicaSet,
    ) -> Result<(), FailoverError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut status = None;

        while Instant::now() < deadline {
            if let Some(outcome) = outcome(new, status) {
                return outcome;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            status = self.cache_status_of(former).await.map(|it| FormerPrimary {
                epoch: it.epoch,
                unanswered_clients: it.unanswered_clients,
            });
        }

        tracing::warn!("the former primary has not confirmed that its clients have their replies");
        Ok(())
    }

    /// The number of failovers that `node` has cancelled; `None` if it does not respond.
    async fn cancelled_failovers(&self, node: (NodeId, &str)) -> Option<u64> {
        Some(self.cache_status_of(node).await?.cancelled_failovers.unwrap_or(0))
    }

    async fn cache_status_of(&self, node: (NodeId, &str)) -> Option<CacheStatus> {
        match node.0 == self.id() {
            true => self.cache_status(),
            false => self.ask(node, CACHE_STATUS, &(), SHORT).await.ok().flatten(),
        }
    }

    pub(super) fn request_failover(&self, successor: Option<NodeId>) {
        self.own.data_plane.iter().for_each(|data_plane| data_plane.request_failover(successor));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_replies_and_an_unplanned_takeover_are_errors() {
        let planned = ReplicaSet { epoch: 5, ..ReplicaSet::new(2, 1) };
        let unplanned = ReplicaSet { is_handover: false, ..planned.clone() };
        let former = |epoch, unanswered_clients| Some(FormerPrimary { epoch, unanswered_clients });

        assert_eq!(outcome(&planned, former(5, None)), Some(Ok(())));
        assert_eq!(outcome(&planned, former(4, None)), None, "it has not seen the change");
        assert_eq!(outcome(&planned, None), None);

        let lost = FailoverError::LostReplies { primary: 2, clients: 3 };
        assert_eq!(outcome(&planned, former(5, Some(3))), Some(Err(lost)));
        assert_eq!(outcome(&unplanned, None), Some(Err(FailoverError::Unplanned(2))));
    }
}
