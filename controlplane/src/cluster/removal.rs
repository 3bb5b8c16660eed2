//! Prepares the removal of a running node: hands its cache role and its rate limit buckets over, and
//! checks that the other voters keep a majority.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{GroupStatus, NodeId};

use super::ClusterError;
use super::machine::{Command, Response};
use super::member::{Management, Member, PING, SHORT};
use super::member_reports::named;

/// The feature level from which members know [`Command::Leaving`]. An older one would keep sending
/// requests to a home that has retired.
const LEAVING_LEVEL: u32 = 5;
/// How long a leaving node needs to pass its buckets on. It remains their home for 2 s.
const BUCKET_HANDOVER_TIME: Duration = Duration::from_millis(2_500);
/// Time after which the removal of a leaving node counts as failed.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the voters that stay may take to store a test entry. A node that has forwarded the
/// removal waits 4 s for the response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The removal of a voter would leave too few working ones.
#[derive(Debug, thiserror::Error)]
#[error("without node {node}, the voters would have no majority; first start or remove {unfit}")]
pub(super) struct MajorityAtRisk {
    node: NodeId,
    unfit: String,
}

impl Member {
    pub(super) async fn remove(&self, node: NodeId) -> Result<(), ClusterError> {
        let is_drained = self.drain(node).await.map_err(ClusterError::Failed)?;
        self.hand_over_buckets(node).await;
        let removed = self.manage_by_leader(Management::Remove(node)).await;
        if is_drained && removed.is_err() {
            // The node stays, so it may take a role again. The first error is the one to report.
            let _ = self.mark_draining(node, false).await;
        }
        removed
    }

    /// Homes copy their buckets once a second, and a removal cuts the node's links at once. Without
    /// a handover, the node would take recent usage with it.
    async fn hand_over_buckets(&self, node: NodeId) {
        let group = self.group.status();
        let has_limits = self.own.data_plane.as_ref().is_some_and(|it| it.has_cluster_limits());
        // The removal of the leader is refused.
        if !has_limits || group.leader == Some(node) || self.has_member_below(LEAVING_LEVEL) {
            return;
        }
        // Without a quorum the removal fails, too, and reports the cause.
        if self.is_running(node, &group).await
            && let Ok(Response::Done) = self.commit_with_retry(&Command::Leaving(node, true)).await
        {
            tokio::time::sleep(BUCKET_HANDOVER_TIME).await;
        }
    }

    /// Raft would accept the change, and then never commit it or any other one.
    pub(super) async fn check_majority_without(
        &self,
        node: NodeId,
        group: &GroupStatus,
    ) -> Result<(), MajorityAtRisk> {
        let deadline = Instant::now() + PROBE_TIMEOUT;

        // A disk that has hung since the last entry shows only with another one. This one changes
        // nothing, and if it fails, the voters lack it.
        let probe = self.group.status().last_index + 1;
        let _ =
            tokio::time::timeout(PROBE_TIMEOUT, self.decide(&Command::RaiseFeatureLevel(0))).await;

        let staying: Vec<NodeId> = group.voters.iter().copied().filter(|it| *it != node).collect();
        loop {
            let status = self.group.status();
            let is_unfit = |voter: &&NodeId| {
                let stored = status.behind.get(*voter).map(|lag| status.last_index - lag);
                stored < Some(probe) || self.judge(**voter, &status).is_some()
            };
            let name = |voter: &NodeId| named(&group.members, *voter);
            let unfit: Vec<String> = staying.iter().filter(is_unfit).map(name).collect();

            if 2 * unfit.len() < staying.len() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(MajorityAtRisk { node, unfit: unfit.join(", ") });
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn is_running(&self, node: NodeId, group: &GroupStatus) -> bool {
        let Some(address) = group.members.get(&node) else { return false };
        node == self.id() || self.ask::<()>((node, address), PING, &(), 2 * SHORT).await.is_ok()
    }
}

/// The leaving nodes, and when the leader first saw each.
#[derive(Debug, Default)]
pub(super) struct LeavingNodes(BTreeMap<NodeId, Instant>);

impl LeavingNodes {
    /// Lets the nodes whose removal has failed own buckets again. The leader does this, since the
    /// node that began the removal may be gone.
    pub(super) async fn expire(&mut self, member: &Member) {
        let leaving = member.replicated.borrow().leaving.clone();
        self.0.retain(|node, _| leaving.contains(node));
        for node in leaving {
            if self.0.entry(node).or_insert_with(Instant::now).elapsed() > LEAVING_TIMEOUT {
                // After an error the node is still marked, so the next call tries again.
                let _ = member.commit_with_retry(&Command::Leaving(node, false)).await;
            }
        }
    }
}
