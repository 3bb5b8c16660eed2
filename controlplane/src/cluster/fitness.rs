//! The leader's judgement of whether a member works: it keeps up with the log, and calls succeed in
//! both directions. `status`, readiness, `cluster remove` and the choice of voters and leaders use it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use raft::{GroupStatus, NodeId};
use serde::{Deserialize, Serialize};

/// How long a member may lack a committed entry, or leave the leader's calls unanswered.
const TOLERANCE: Duration = Duration::from_secs(5);

/// Why a member does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Unfit {
    /// The member's reports do not arrive.
    #[error("does not report to the leader")]
    Silent,
    /// The member reports, but the leader's calls fail.
    #[error("does not respond to the leader's calls")]
    Unresponsive,
    /// The member reports, but does not store committed entries.
    #[error("does not keep up with the leader's log, so its configuration may be outdated")]
    Behind,
}

/// The progress of the members that report to this leader.
#[derive(Debug, Default)]
pub(super) struct Progress(HashMap<NodeId, Watch>);

#[derive(Debug)]
struct Watch {
    /// When the member began to report. A member that returns gets the whole tolerance.
    since: Instant,
    /// A committed index that the member lacks, and since when.
    owed: Option<(u64, Instant)>,
}

impl Progress {
    /// Samples the members that report. The others are forgotten.
    pub(super) fn observe(
        &mut self,
        group: &GroupStatus,
        reporting: impl Iterator<Item = NodeId>,
        now: Instant,
    ) {
        let mut earlier = std::mem::take(&mut self.0);
        for node in reporting {
            let Some(behind) = group.behind.get(&node) else { continue };
            let stored = group.last_index.saturating_sub(*behind);

            let mut watch = earlier.remove(&node).unwrap_or(Watch { since: now, owed: None });
            watch.owed.take_if(|(index, _)| stored >= *index);
            // Uncommitted entries do not count, so that a lost quorum blames nobody.
            if stored < group.committed {
                watch.owed.get_or_insert((group.committed, now));
            }
            self.0.insert(node, watch);
        }
    }

    /// Gives a member that has restarted the whole tolerance again.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Judges a member that reports.
    pub(super) fn judge(&self, node: NodeId, group: &GroupStatus, now: Instant) -> Option<Unfit> {
        let watch = self.0.get(&node)?;
        let is_behind = watch.owed.is_some_and(|(_, since)| now - since > TOLERANCE);
        let unanswered = group.unanswered.get(&node).copied().unwrap_or(Duration::MAX);
        // A member without a vote may be too distant to answer a heartbeat in time.
        let must_respond = group.voters.contains(&node) && group.leader != Some(node);
        let is_unresponsive = must_respond && unanswered.min(now - watch.since) > TOLERANCE;

        match (is_behind, is_unresponsive) {
            (true, _) => Some(Unfit::Behind),
            (false, true) => Some(Unfit::Unresponsive),
            (false, false) => None,
        }
    }
}

/// What a member has last heard about itself from a cluster with a quorum.
#[derive(Debug, Default)]
pub(super) struct Verdict(Option<(Unfit, Instant)>);

impl Verdict {
    /// A verdict ends unless it is repeated, so that a lost quorum never makes a node unready.
    const LIFETIME: Duration = Duration::from_secs(3);

    pub(super) fn set(&mut self, unfit: Option<Unfit>, now: Instant) {
        self.0 = unfit.map(|unfit| (unfit, now));
    }

    pub(super) fn get(&self, now: Instant) -> Option<Unfit> {
        self.0.filter(|(_, at)| now - *at < Self::LIFETIME).map(|(unfit, _)| unfit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges node 2 after ten seconds. `sample` returns the committed index, the index that the node
    /// has, and the seconds since its last response, for each second.
    fn judged(sample: impl Fn(u64) -> [u64; 3]) -> Option<Unfit> {
        let start = Instant::now();
        let mut progress = Progress::default();
        let mut verdict = None;

        for second in 0..=10 {
            let [committed, stored, unanswered] = sample(second);
            let group = GroupStatus {
                leader: Some(1),
                voters: [1, 2].into(),
                last_index: 1_000,
                committed,
                behind: [(2, 1_000 - stored)].into(),
                unanswered: [(2, Duration::from_secs(unanswered))].into(),
                ..GroupStatus::default()
            };
            let now = start + Duration::from_secs(second);
            progress.observe(&group, [2].into_iter(), now);
            verdict = progress.judge(2, &group, now);
        }
        verdict
    }

    #[test]
    fn a_member_works_if_it_keeps_up_and_responds() {
        assert_eq!(judged(|_| [7, 7, 0]), None, "uncommitted entries do not count");
        assert_eq!(judged(|second| [10 * second + 20, 10 * second, 0]), None, "2 s behind");
        assert_eq!(judged(|_| [8, 7, 0]), Some(Unfit::Behind));
        assert_eq!(judged(|second| [100, second, 0]), Some(Unfit::Behind), "too slow");
        assert_eq!(judged(|second| [7, 7, second]), Some(Unfit::Unresponsive));
        assert_eq!(judged(|second| [8, 7 + second / 10, 0]), None, "it has caught up");
    }

    #[test]
    fn a_member_that_returns_is_not_blamed_for_its_absence() {
        let group = GroupStatus {
            last_index: 9,
            committed: 9,
            behind: [(2, 5)].into(),
            ..GroupStatus::default()
        };
        let start = Instant::now();
        let later = start + 10 * TOLERANCE;
        let mut progress = Progress::default();

        progress.observe(&group, [2].into_iter(), start);
        progress.observe(&group, std::iter::empty(), start + TOLERANCE);
        progress.observe(&group, [2].into_iter(), later);

        assert_eq!(progress.judge(2, &group, later), None);
    }

    #[test]
    fn a_distant_member_without_a_vote_works_while_it_keeps_up() {
        let group = GroupStatus {
            leader: Some(1),
            voters: [1].into(),
            behind: [(2, 0)].into(),
            ..GroupStatus::default()
        };
        let start = Instant::now();
        let mut progress = Progress::default();

        progress.observe(&group, [2].into_iter(), start);

        assert_eq!(progress.judge(2, &group, start + 10 * TOLERANCE), None);
    }

    #[test]
    fn a_verdict_ends_without_a_leader() {
        let now = Instant::now();
        let mut verdict = Verdict::default();
        verdict.set(Some(Unfit::Behind), now);

        assert_eq!(verdict.get(now), Some(Unfit::Behind));
        assert_eq!(verdict.get(now + Verdict::LIFETIME), None);
    }
}
