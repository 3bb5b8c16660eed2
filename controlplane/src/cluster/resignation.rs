//! Makes a node that does not work give up its roles: leader of both Raft groups, and primary of the
//! cache.
//!
//! A node whose peer port is closed still reaches the others, so they elect nobody else. Only the
//! node itself can end that. When it hears from nobody, it asks the others to call it back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft::{GroupStatus, NodeId};
use serde::{Deserialize, Serialize};

use super::data_plane::has_leader;
use super::fitness::Unfit;
use super::member::{Member, PING, SHORT, lock};
use super::member_reports::INTERVAL;
use crate::placement::CacheRole;

/// The RPC number of a request to call the caller.
pub(super) const CALL_BACK: u8 = 80;
/// Time without a message from the leader after which a follower asks to be called. It is longer than
/// a restarted node needs to announce a new address.
const SILENCE: Duration = Duration::from_secs(6);
/// The failed checks in a row after which a node resigns.
const FAILED_CHECKS: u32 = 2;

/// The response to [`CALL_BACK`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CallBack {
    is_reached: bool,
    has_leader: bool,
}

/// Whether other nodes can call this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    Called,
    /// A majority of the voters has a leader and responds to this node, but none can call it.
    Deaf,
    /// Nobody has called, but nobody could succeed this node either.
    Unknown,
}

/// Watches whether this node works, and passes its roles on while it does not.
pub(super) async fn resign_while_unfit(member: Arc<Member>) {
    let mut failed_checks = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = member.group.status();

        // Stepping down resets the leader's silence, so after that only a call back counts.
        let has_resigned = failed_checks >= FAILED_CHECKS;
        let reachability = match !has_resigned && member.is_called(&status) {
            true => Reachability::Called,
            false => member.ask_for_calls(&status).await,
        };

        failed_checks = match reachability {
            Reachability::Deaf => failed_checks + 1,
            Reachability::Unknown if has_resigned => failed_checks,
            Reachability::Called | Reachability::Unknown => 0,
        };
        if failed_checks == FAILED_CHECKS && !has_resigned {
            tracing::error!(
                "no other node can call this one on its peer port; giving up its roles"
            );
        }

        if failed_checks >= FAILED_CHECKS && reachability == Reachability::Deaf {
            // The verdict is renewed between the steps, since together they can outlast it.
            member.mark_unresponsive();
            member.hand_over_cache().await;
            member.mark_unresponsive();
            member.step_down().await;
            member.mark_unresponsive();
        } else if member.leads(&status) && member.judge(member.id(), &status) == Some(Unfit::Behind)
        {
            member.step_down().await;
        } else if member.leads(&status) {
            member.resign_if_clock_is_wrong(&status).await;
        }
    }
}

impl Member {
    /// Serves [`CALL_BACK`].
    pub(super) async fn call_back(&self, node: NodeId) -> CallBack {
        let address = self.group.status().members.remove(&node).unwrap_or_default();
        let is_reached = self.ask::<()>((node, &address), PING, &(), SHORT).await.is_ok();

        CallBack { is_reached, has_leader: has_leader(self) }
    }

    fn mark_unresponsive(&self) {
        lock(&self.verdict).set(Some(Unfit::Unresponsive), Instant::now());
    }

    /// Whether another node has called this one recently.
    fn is_called(&self, status: &GroupStatus) -> bool {
        let mut others = status.members.keys().filter(|node| **node != self.id());

        match status.leader == Some(self.id()) {
            true => others.any(|node| lock(&self.reports).is_here(*node)),
            false => self.group.silence() < SILENCE,
        }
    }

    async fn ask_for_calls(&self, status: &GroupStatus) -> Reachability {
        let own = self.id();
        let others = status.members.iter().filter(|(node, _)| **node != own);
        let ask = async |(node, address): (&NodeId, &String)| {
            let response = self.ask::<CallBack>((*node, address), CALL_BACK, &(), 3 * SHORT / 2);
            Some((*node, response.await.ok()?))
        };
        let responses: Vec<_> = join_all(others.map(ask)).await.into_iter().flatten().collect();
        let voters = responses.iter().filter(|(node, _)| status.voters.contains(node)).count();

        let has_successor =
            2 * voters > status.voters.len() && responses.iter().any(|(_, it)| it.has_leader);

        match responses.iter().any(|(_, it)| it.is_reached) {
            true => Reachability::Called,
            false if has_successor => Reachability::Deaf,
            false => Reachability::Unknown,
        }
    }

    /// Asks this node's cache to hand over if it is a primary with a replica. That needs a commit, and
    /// after stepping down this node would not learn who leads.
    async fn hand_over_cache(&self) {
        let cache = self.cache_status();
        if cache.is_some_and(|cache| cache.role == CacheRole::Primary && cache.copies > 1) {
            self.own.data_plane.iter().for_each(|data_plane| data_plane.resign());
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn step_down(&self) {
        tokio::join!(self.group.step_down(), (self.own.step_down_jobs)());
    }
}
