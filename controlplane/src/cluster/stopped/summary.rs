//! The numbers and roles that `corelane inspect` shows of the stored state.

use base::replica_map::{ReplicaMap, epoch_number};
use jobs::StoredJobs;
use raft::{LogPosition, NodeId};
use serde::Serialize;

use super::{StoredMember, StoredState};
use crate::placement::CacheRole;

/// A node's last recorded role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// The node belongs to no cluster.
    Alone,
    /// The node votes.
    Voter,
    /// The node has no vote.
    Member,
    /// The node has joined with `--proxy-only`.
    ProxyOnly,
    /// The node belongs to a cluster, but the files with its role are unreadable.
    Unknown,
}

/// A node's last recorded role in a replicated cache. The cluster may have changed it since.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CacheCopy {
    /// Whether the node was a primary, a replica or a spare.
    pub role: CacheRole,
    /// Whether its copy was in sync.
    pub in_sync: bool,
    /// The number of its replica set, from 1; `None` for a spare.
    pub set: Option<usize>,
    /// The last epoch of that set that the node knew.
    pub set_epoch: Option<u64>,
    /// The other nodes with a copy in sync: of its set, or of all sets for a spare.
    pub other_copies: Vec<NodeId>,
    /// The revision that has turned replication on.
    pub since_revision: u64,
}

/// The contents of a data directory, apart from its keys.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The node's role in its cluster.
    pub role: MemberRole,
    /// The node's number in its cluster.
    pub node: Option<NodeId>,
    /// The voters of the cluster.
    pub voters: Vec<NodeId>,
    /// The node's role in the cache, if that is replicated.
    pub cache: Option<CacheCopy>,
    /// The revision of the configuration, or 0.
    pub revision: u64,
    /// The number of documents, including Secrets.
    pub documents: usize,
    /// The number of Secrets.
    pub secrets: usize,
    /// The number of waiting, running and failed tasks.
    pub tasks: usize,
    /// The number of further tasks from before the node joined, which its cluster does not run.
    pub tasks_before_join: usize,
    /// The end of the node's copy of the cluster's job log.
    pub job_log: Option<LogPosition>,
}

impl StoredState {
    /// Summarizes the readable state.
    pub fn summary(&self) -> Summary {
        let member = self.member.as_ref();
        let documents = self.configuration.as_ref().map(|state| state.documents());
        let others = documents.iter().flat_map(|documents| documents.others());

        let own_tasks = self.own_jobs.as_ref().map_or(0, StoredJobs::tasks);
        let cluster_tasks = member.and_then(|member| member.jobs.as_ref()).map(StoredJobs::tasks);

        Summary {
            role: member.map_or(MemberRole::Alone, StoredMember::role),
            node: member.and_then(StoredMember::node),
            voters: member.map(|member| member.voters.clone()).unwrap_or_default(),
            cache: member.and_then(StoredMember::cache),
            revision: self.configuration.as_ref().map_or(0, |state| state.revision()),
            documents: documents.map_or(0, |documents| documents.len()),
            secrets: others.filter(|(key, _)| key.kind == "Secret").count(),
            tasks: cluster_tasks.unwrap_or(own_tasks),
            tasks_before_join: cluster_tasks.map_or(0, |_| own_tasks),
            job_log: member.and_then(|member| member.job_log),
        }
    }
}

impl StoredMember {
    pub(super) fn role(&self) -> MemberRole {
        match &self.saved {
            Some(saved) if saved.proxy_only => MemberRole::ProxyOnly,
            Some(saved) if self.voters.contains(&saved.identity.node) => MemberRole::Voter,
            Some(_) if !self.voters.is_empty() => MemberRole::Member,
            _ => MemberRole::Unknown,
        }
    }

    pub(super) fn cache(&self) -> Option<CacheCopy> {
        let map = self.replicated.as_ref()?.replica_map.as_ref()?;
        Some(CacheCopy::of(self.node()?, map))
    }
}

impl CacheCopy {
    fn of(node: NodeId, map: &ReplicaMap) -> Self {
        let index = map.set_of(node);
        let set = index.map(|index| &map.sets[index]);
        let role = match set {
            Some(set) if set.primary == node => CacheRole::Primary,
            Some(_) => CacheRole::Replica,
            None => CacheRole::Spare,
        };

        let sets = set.map_or(&map.sets[..], std::slice::from_ref);
        let copies = sets.iter().flat_map(|set| set.in_sync.keys().copied());

        Self {
            role,
            in_sync: set.is_some_and(|set| set.in_sync.contains_key(&node)),
            set: index.map(|index| index + 1),
            set_epoch: set.map(|set| epoch_number(set.epoch)),
            other_copies: copies.filter(|copy| *copy != node).collect(),
            since_revision: map.id,
        }
    }
}
