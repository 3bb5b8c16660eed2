//! The health of a node's background tasks and Raft groups, for `status` and metrics.

use std::sync::Arc;
use std::time::Duration;

use jobs::JobService;
use raft::Group;

use super::ControlPlane;
use crate::api::SchedulerStatus;
use crate::cluster::Cluster;

/// Time without a working leader after which a group counts as having no quorum. An election takes less.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the reason why the cache's write-ahead log rejects writes, if it does.
pub(super) type JournalFailure = Arc<dyn Fn() -> Option<&'static str> + Send + Sync>;

/// The background tasks of a node, except for the Raft group of the configuration.
#[derive(Clone)]
pub(super) struct Tasks {
    pub(super) jobs: Arc<JobService>,
    pub(super) journal: JournalFailure,
}

impl Tasks {
    fn states(&self) -> [(&'static str, Option<String>); 3] {
        [
            ("raft_jobs", self.jobs.group().and_then(Group::failure)),
            ("scheduler", self.jobs.failure()),
            ("journal", (self.journal)().map(str::to_owned)),
        ]
    }

    pub(super) fn failures(&self) -> Vec<String> {
        self.states().into_iter().filter_map(|(_, failure)| failure).collect()
    }
}

/// One Raft group as this node sees it. All zero on a node without a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupHealth {
    pub(crate) has_quorum: bool,
    pub(crate) leader: Option<u64>,
    pub(crate) is_leader: bool,
    pub(crate) members: usize,
    pub(crate) voters: usize,
}

impl ControlPlane {
    /// Reports failures of the cache's write-ahead log in `status` and metrics.
    #[must_use]
    pub fn with_journal(mut self, journal: JournalFailure) -> Self {
        self.tasks.journal = journal;
        self
    }

    /// Each background task by its metric label, and whether it has failed.
    pub(crate) fn failed_tasks(&self) -> impl Iterator<Item = (&'static str, bool)> {
        let config = self.cluster.get().and_then(|cluster| cluster.config_group().1.failure());
        let all = [("raft_config", config)].into_iter().chain(self.tasks.states());
        all.map(|(task, failure)| (task, failure.is_some()))
    }

    /// The error of a write that one of the Raft groups is retrying, as on a full disk.
    #[must_use]
    pub fn raft_write_error(&self) -> Option<String> {
        let config = self.cluster.get().and_then(|cluster| cluster.config_group().1.write_error());
        config.or_else(|| self.jobs.group()?.write_error())
    }

    /// Both Raft groups by their metric labels.
    pub(crate) fn groups(&self) -> [(&'static str, GroupHealth); 2] {
        let (own, config) = self.cluster.get().map(Cluster::config_group).unzip();
        let health = |group: &Group| {
            let status = group.status();
            let leader = status.leader.filter(|_| group.leaderless_for() < QUORUM_TIMEOUT);
            GroupHealth {
                has_quorum: leader.is_some(),
                leader,
                is_leader: leader.is_some() && leader == own,
                members: status.members.len(),
                voters: status.voters.len(),
            }
        };
        [("config", config), ("jobs", self.jobs.group())]
            .map(|(name, group)| (name, group.map(health).unwrap_or_default()))
    }

    /// Whether this node is a member that does not work, while its cluster has a quorum.
    pub(crate) fn is_unfit(&self) -> bool {
        self.cluster.get().is_some_and(Cluster::is_unfit)
    }

    /// Whether this node was removed from its cluster, and so serves a frozen configuration.
    pub(crate) fn is_removed(&self) -> bool {
        self.cluster.get().is_some_and(Cluster::is_removed)
    }

    /// The revision of the configuration that this node serves.
    pub(crate) fn served_revision(&self) -> u64 {
        self.served.borrow().serves
    }

    /// This node's job service.
    pub(crate) fn jobs(&self) -> &JobService {
        &self.jobs
    }

    pub(super) fn scheduler_status(&self) -> Option<SchedulerStatus> {
        let voters = self.jobs.group()?.status().voters.into_iter().collect();
        let [_, (_, jobs)] = self.groups();
        Some(SchedulerStatus { node: jobs.leader, voters })
    }
}
