//! Finds the time on which a majority of the voters agrees, and makes a leader far from it resign.
//!
//! Such a leader keeps its open connections, and so its office. But it and the others reject each
//! other's certificates on each new one, so no change reaches it.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use raft::peer::{HandshakeFault, SKEW};
use raft::{GroupStatus, NodeId};

use super::member::{Member, PING, SHORT, lock};

const HOUR_MS: u64 = 3_600_000;
/// The difference between two clocks from which a new certificate of one can be invalid by the other.
const INVALIDATING_OFFSET_MS: u64 = SKEW.whole_milliseconds() as u64 - HOUR_MS;

/// The offset that a majority of all `voters` is less than `tolerance_ms` away from, if there is one.
/// `offsets` are those of the voters' clocks that are known. Prefers the one nearest to 0.
pub(crate) fn majority_offset(offsets: &[i64], voters: usize, tolerance_ms: u64) -> Option<i64> {
    let has_majority = |offset: &i64| {
        let near = offsets.iter().filter(|other| other.abs_diff(*offset) < tolerance_ms);
        2 * near.count() > voters
    };

    offsets.iter().copied().filter(has_majority).min_by_key(|offset| offset.unsigned_abs())
}

impl Member {
    /// Passes the leadership to a voter of the majority, if that agrees on a time so different that
    /// certificates become invalid. Call this on the leader.
    pub(super) async fn resign_if_clock_is_wrong(&self, status: &GroupStatus) {
        let offsets = self.voter_clock_offsets(status).await;
        let known = Vec::from_iter(offsets.values().copied());
        let agreed = majority_offset(&known, status.voters.len(), HOUR_MS);
        let Some(agreed) = agreed.filter(|it| it.unsigned_abs() >= INVALIDATING_OFFSET_MS) else {
            return;
        };

        let majority = offsets.iter().filter(|(_, offset)| offset.abs_diff(agreed) < HOUR_MS);
        let lag = |node: &NodeId| status.behind.get(node).copied().unwrap_or(u64::MAX);
        let Some(successor) = majority.map(|(node, _)| *node).min_by_key(lag) else { return };

        tracing::error!(
            "the clock of this node is {} h off that of most voters, which makes certificates \
             invalid; passing the leadership to node {successor}",
            (agreed.unsigned_abs() + HOUR_MS / 2) / HOUR_MS
        );
        // After a failure this node still leads, and tries again.
        _ = self.group.transfer(successor).await;
    }

    /// How far the clock of each running voter is ahead of this node's, in milliseconds.
    async fn voter_clock_offsets(&self, status: &GroupStatus) -> BTreeMap<NodeId, i64> {
        let own = self.id();
        let earlier = (self.own.voter_clock_offsets)();

        let offset_of = async |node: &NodeId| {
            let reported = lock(&self.reports).clock_offset_of(*node);
            if *node == own || reported.is_some() {
                return Some((*node, reported.unwrap_or(0)));
            }

            // If this node was elected with its wrong clock, no report has ever got through.
            let offset =
                *earlier.get(node).filter(|it| it.unsigned_abs() >= INVALIDATING_OFFSET_MS)?;
            _ = self.ask::<()>((*node, status.members.get(node)?), PING, &(), SHORT).await;
            (self.handshake_faults.of(*node)? == HandshakeFault::Dates).then_some((*node, offset))
        };
        join_all(status.voters.iter().map(offset_of)).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_that_agrees_has_a_time() {
        for (offsets, voters, expected) in [
            (&[0][..], 1, Some(0)),
            (&[0, 900, 905], 3, Some(900)),
            (&[0, 5, -900], 3, Some(0)),
            (&[0, 900, 1_800], 3, None),
            (&[0, 900], 3, None),
            (&[0, 900], 2, None),
            (&[0, 0, 900, 900], 5, None),
        ] {
            assert_eq!(majority_offset(offsets, voters, 10), expected, "{offsets:?} of {voters}");
        }
    }
}
