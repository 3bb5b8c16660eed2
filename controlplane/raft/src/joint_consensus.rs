//! Completes a change of voters that was interrupted between its two steps.
//!
//! openraft first commits a joint configuration, which needs a majority of the old voters and one of
//! the new, and then the new voters alone. If the leader changes or the caller gives up in between, it
//! leaves the group in the joint configuration. Losing the founding node would then end the quorum.

use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use super::network::Raft;

/// Time that the caller of a Raft membership change has to leave joint consensus, before a
/// background task completes the change.
const GRACE: Duration = Duration::from_secs(1);

/// Completes interrupted voter changes until the Raft group stops.
pub(super) async fn complete_changes(raft: Raft) {
    let mut server = raft.server_metrics();
    // The log position of the joint configuration, if this node leads in one.
    let joint = || {
        let metrics = raft.server_metrics().borrow_watched().clone();
        let is_joint = metrics.membership_config.membership().get_joint_config().len() > 1;
        (is_joint && metrics.state.is_leader()).then(|| *metrics.membership_config.log_id())
    };
    loop {
        let Some(position) = joint() else {
            if server.changed().await.is_err() {
                return;
            }
            continue;
        };
        tokio::time::sleep(GRACE).await;
        if joint() == Some(position) {
            // A change of the voters leaves the joint configuration, so this one adds nobody.
            let change = ChangeMembers::AddVoterIds(Default::default());
            if raft.change_membership(change, true).await.is_err_and(|it| it.fatal().is_some()) {
                return;
            }
        }
    }
}
