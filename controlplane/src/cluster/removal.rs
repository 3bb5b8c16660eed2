//! Hands a running node's cache role and rate limit buckets over before its removal.

use std::time::Duration;

use raft::NodeId;

use super::ClusterError;
use super::machine::Command;
use super::member::{Management, Member, PING, SHORT};

/// The feature level from which members know [`Command::Leaving`]. An older one would keep sending
/// requests to a home that has retired.
const LEAVING_LEVEL: u32 = 5;
/// How long a leaving node needs to pass its buckets on. It remains their home for 2 s.
const BUCKET_HANDOVER_TIME: Duration = Duration::from_millis(2_500);

impl Member {
    pub(super) async fn remove(&self, node: NodeId) -> Result<(), ClusterError> {
        let is_drained = self.drain(node).await.map_err(ClusterError::Failed)?;
        let is_leaving = self.hand_over_buckets(node).await;
        let removed = self.manage_by_leader(Management::Remove(node)).await;
        // A node that stays may take its roles again. The first error is the one to report.
        if is_drained && removed.is_err() {
            let _ = self.mark_draining(node, false).await;
        }
        if is_leaving && removed.is_err() {
            let _ = self.commit_with_retry(&Command::Leaving(node, false)).await;
        }
        removed
    }

    /// Returns whether `node` is now marked as leaving. Homes copy their buckets once a second, and
    /// a removal cuts the node's links at once, so it would otherwise take recent usage with it.
    async fn hand_over_buckets(&self, node: NodeId) -> bool {
        let group = self.group.status();
        // The removal of the leader is refused.
        let Some(address) = group.members.get(&node).filter(|_| group.leader != Some(node)) else {
            return false;
        };
        let has_limits = self.own.data_plane.as_ref().is_some_and(|it| it.has_cluster_limits());
        if !has_limits || self.has_member_below(LEAVING_LEVEL) {
            return false;
        }
        let is_running = node == self.id()
            || self.ask::<()>((node, address), PING, &(), 2 * SHORT).await.is_ok();
        // Without a quorum the removal fails, too, and reports the cause.
        if !is_running || self.commit_with_retry(&Command::Leaving(node, true)).await.is_err() {
            return false;
        }
        tokio::time::sleep(BUCKET_HANDOVER_TIME).await;
        true
    }
}
