//! Decides whether the Raft groups have recovered from the replacement of a node.
//!
//! A new node becomes a voter shortly after it starts serving, first in the configuration group and
//! then in the jobs group. Replacing another node before that can lose the quorum permanently.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::ControlPlane;
use crate::api::Status;
use crate::cluster::{AUTOMATIC_VOTERS, NodeStatus};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Status {
    /// Why stopping a node now would endanger the quorum of a Raft group, or `None` if it is safe.
    pub fn voter_fault(&self) -> Option<&'static str> {
        let job_voters = self.scheduler.as_ref().map(|scheduler| &scheduler.voters[..]);
        voter_fault(&self.nodes, job_voters)
    }
}

fn voter_fault(nodes: &[NodeStatus], job_voters: Option<&[u64]>) -> Option<&'static str> {
    let voters: Vec<_> =
        nodes.iter().filter(|it| matches!(&*it.role, "leader" | "voter")).collect();
    let votes_on_jobs = |jobs: &[u64]| {
        let votes = |voter: &&NodeStatus| voter.name.parse().is_ok_and(|id| jobs.contains(&id));
        jobs.len() == voters.len() && voters.iter().all(votes)
    };
    // A wiped node can rejoin before its former self is found to be silent.
    let is_replaced = |voter: &&NodeStatus| {
        voter.address.is_some() && nodes.iter().filter(|it| it.address == voter.address).count() > 1
    };
    let full_members = nodes.iter().filter(|node| !node.proxy_only).count();

    if voters.iter().any(|voter| voter.silent.is_some()) {
        Some("a voter does not respond")
    } else if voters.iter().any(|voter| voter.not_working.is_some()) {
        Some("a voter does not work")
    } else if voters.iter().any(is_replaced) {
        Some("a voter has the same address as another node; remove the older one")
    } else if full_members >= AUTOMATIC_VOTERS && voters.len() < AUTOMATIC_VOTERS {
        Some("a new node has no vote yet")
    } else if job_voters.is_some_and(|jobs| !votes_on_jobs(jobs)) {
        Some("the Raft group of the jobs has other voters than the cluster")
    } else {
        None
    }
}

impl ControlPlane {
    /// Whether this node has joined with an empty data directory, and the Raft groups have not had
    /// their full set of voters since.
    pub(crate) fn awaits_voters(&self) -> bool {
        self.awaits_voters.load(Ordering::Relaxed)
    }

    /// Starts a thread that clears the [`Self::awaits_voters`] flag once the Raft groups have their
    /// full set of voters.
    pub(super) fn watch_voters(self: &Arc<Self>) -> std::io::Result<()> {
        let plane = Arc::downgrade(self);
        let watch = move || {
            // A change of voters shows before it is committed, so it has to be seen twice.
            let mut was_complete = false;
            while let Some(plane) = plane.upgrade().filter(|plane| plane.awaits_voters()) {
                let (nodes, stale) = plane.nodes();
                let jobs = plane.scheduler_status().filter(|jobs| jobs.node.is_some());
                let is_complete = stale.is_none()
                    && jobs.is_some_and(|jobs| voter_fault(&nodes, Some(&jobs.voters)).is_none());
                plane.awaits_voters.store(!(was_complete && is_complete), Ordering::Relaxed);
                was_complete = is_complete;
                drop(plane);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        std::thread::Builder::new().name("voters".into()).spawn(watch).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_groups_need_the_same_three_live_voters() {
        for (roles, job_voters, expected) in [
            (&["alone"][..], None, None),
            (&["leader", "member"], Some(&[1][..]), None),
            (&["leader", "voter", "member"], Some(&[1, 2]), Some("a new node")),
            (&["leader", "voter", "voter"], Some(&[1, 2]), Some("the Raft group")),
            (&["leader", "voter", "member", "voter"], Some(&[1, 2, 3]), Some("the Raft group")),
            (&["leader", "voter", "silent", "member"], Some(&[1, 2, 3]), Some("a voter")),
            (&["leader", "voter", "member", "voter"], Some(&[1, 2, 4]), None),
        ] {
            let node = |(role, number): (&&str, u64)| NodeStatus {
                name: number.to_string(),
                role: role.replace("silent", "voter"),
                silent: (*role == "silent").then(String::new),
                ..NodeStatus::default()
            };
            let nodes: Vec<_> = roles.iter().zip(1..).map(node).collect();
            let fault = voter_fault(&nodes, job_voters);
            assert_eq!(fault.is_some(), expected.is_some(), "{roles:?}: {fault:?}");
            assert!(fault.zip(expected).is_none_or(|(fault, start)| fault.starts_with(start)));
        }
    }

    #[test]
    fn a_voter_whose_address_a_new_node_has_taken_is_missing() {
        let fault = |new_address| {
            let rows = [("leader", "a"), ("voter", "b"), ("voter", "c"), ("member", new_address)];
            let node = |((role, address), number): ((&str, &str), u64)| NodeStatus {
                name: number.to_string(),
                role: role.into(),
                address: Some(address.into()),
                ..NodeStatus::default()
            };
            let nodes: Vec<_> = rows.into_iter().zip(1..).map(node).collect();
            voter_fault(&nodes, Some(&[1, 2, 3]))
        };
        assert_eq!(fault("d"), None);
        assert!(fault("c").is_some_and(|fault| fault.contains("same address")));
    }
}
