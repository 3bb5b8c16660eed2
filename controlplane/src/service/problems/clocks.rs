//! Names the nodes whose clocks differ from that of most voters.

use raft::peer::HandshakeFault;

use super::{CORRECT_CLOCKS, Observations, kinds};
use crate::api::{NodeStatus, Problem};
use crate::cluster::clocks::majority_offset;

/// The smallest difference between two clocks that is a problem, in milliseconds.
const TOLERANCE_MS: u64 = 500;

fn is_voter(node: &&NodeStatus) -> bool {
    matches!(&*node.role, "leader" | "voter")
}

fn skew(name: &str, cause: String) -> Problem {
    Problem { nodes: vec![name.into()], ..kinds::CLOCK_SKEW.problem(format!("Node {name}"), cause) }
}

impl Observations {
    /// Adds `clock_skew` to the other `problems`.
    pub(super) fn blame_clocks(&self, problems: &mut Vec<Problem>) {
        let nodes = &self.status.nodes;
        let voters = nodes.iter().filter(is_voter).count();
        let rejects_dates = |node: &&NodeStatus| {
            self.handshake_faults.get(&node.name) == Some(&HandshakeFault::Dates)
        };
        let far_off = || "its clock is so far off that certificates are not valid".to_owned();

        if self.status.stale.is_none() {
            problems.extend(self.measured_skews(voters));

            // The majority accepts this node's certificate.
            let cut_off = nodes.iter().filter(|node| node.silent.is_some()).filter(rejects_dates);
            problems.extend(cut_off.map(|node| skew(&node.name, far_off())));
            return;
        }

        let rejecting = nodes.iter().filter(is_voter).filter(rejects_dates).count();
        if 2 * rejecting > voters {
            problems.extend(self.own_name.as_ref().map(|name| skew(name, far_off())));
        }

        // The usual remedy ends with starting a new cluster.
        if rejecting > 0 {
            for problem in problems.iter_mut().filter(|it| it.kind == kinds::NO_QUORUM.name) {
                problem.remedy = CORRECT_CLOCKS.into();
            }
        }
    }

    /// The nodes that report another time than the majority, or without one, than the leader.
    fn measured_skews(&self, voters: usize) -> impl Iterator<Item = Problem> {
        let reporting = self.status.nodes.iter().filter(|node| node.silent.is_none());
        let offset = |node: &NodeStatus| node.clock_offset_ms.unwrap_or(0);

        let offsets: Vec<_> = reporting.clone().filter(is_voter).map(offset).collect();
        let agreed = majority_offset(&offsets, voters, TOLERANCE_MS).unwrap_or(0);

        reporting.filter_map(move |node| {
            let difference = offset(node).abs_diff(agreed);
            let cause = format!("its clock is off by {:.1} s", difference as f64 / 1e3);
            (difference >= TOLERANCE_MS).then(|| skew(&node.name, cause))
        })
    }
}
