//! A member's part in turning replication on, and in changing the replica map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::replica_map::{ClusterSpec, Proposal, ReplicaSet};
use futures_util::future::join_all;
use raft::NodeId;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

use super::Cluster;
use super::machine::Command;
use super::member::{CACHE_REPORT, CACHE_STATUS, Member, SHORT};
use super::node_status::NodeStatus;
use crate::placement::{self, CacheReport, CacheRole, CacheStatus, TopologyError};

/// After this time a proposal is abandoned. The data plane has repeated it long before.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `apply` waits for votes that nodes are about to get.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(4);
/// How long `apply` waits for the replicas' first sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends proposals to Raft in the background. Their outcome shows in the next map.
pub(super) fn proposer(member: &Arc<Member>) -> Arc<dyn Fn(Proposal) + Send + Sync> {
    let (runtime, member) = (Handle::current(), member.clone());
    Arc::new(move |proposal| {
        let (member, command) = (member.clone(), Command::Place(proposal));
        runtime.spawn(async move {
            tokio::time::timeout(PROPOSAL_TIMEOUT, member.decide(&command)).await
        });
    })
}

impl Member {
    pub(super) fn cache_status(&self) -> Option<CacheStatus> {
        self.own.data_plane.as_ref()?.cache_status()
    }

    /// Whether the replicated cache would lose its keys with this node.
    pub(super) fn has_only_copy(&self, node: NodeId) -> bool {
        let state = self.replicated.borrow();
        let mut sets = state.replica_map.iter().flat_map(|map| &map.sets);
        sets.any(|set| set.in_sync.keys().eq([&node]))
    }

    pub(super) async fn cache_report(&self) -> Option<CacheReport> {
        let data_plane = self.own.data_plane.clone()?;
        tokio::task::spawn_blocking(move || data_plane.cache_report()).await.ok()?
    }

    /// The answers of all members to a call; `own` is this node's.
    async fn ask_all<A: DeserializeOwned>(
        &self,
        call: u8,
        own: Option<A>,
    ) -> BTreeMap<NodeId, Option<A>> {
        // A report waits for the shards.
        let limit = if call == CACHE_REPORT { 4 * SHORT } else { SHORT };
        let members = self.group.status().members;
        let others = members.iter().filter(|(node, _)| **node != self.id());
        let ask = async |(node, address): (&NodeId, &String)| {
            (*node, self.ask((*node, address), call, &(), limit).await.ok().flatten())
        };
        join_all(others.map(ask)).await.into_iter().chain([(self.id(), own)]).collect()
    }
}

impl Cluster {
    /// Adds what each node says about the replicated cache just now. This needs no leader.
    pub(crate) fn add_cache_status(&self, nodes: &mut [NodeStatus]) {
        let member = &self.member;
        let Some(own) = member.cache_status() else { return };
        for (node, cache) in self.runtime.block_on(member.ask_all(CACHE_STATUS, Some(own))) {
            if let Some(status) = nodes.iter_mut().find(|status| status.name == node.to_string()) {
                status.cache = cache;
            }
        }
    }

    /// Checks a new or changed `spec.cluster`. Returns the first set if there is no map yet.
    pub(crate) fn plan_replication(
        &self,
        spec: ClusterSpec,
    ) -> Result<Option<ReplicaSet>, TopologyError> {
        let (member, deadline) = (&self.member, Instant::now() + VOTERS_TIMEOUT);
        loop {
            let group = member.group.status();
            match placement::check_topology(spec, &group) {
                Err(TopologyError::TooFewVoters(_))
                    if group.members.len() > 2 && Instant::now() < deadline =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                checked => break checked?,
            }
        }
        if member.replicated.borrow().replica_map.is_some() {
            return Ok(None);
        }
        let reports = async { member.ask_all(CACHE_REPORT, member.cache_report().await).await };
        placement::first_set(&self.runtime.block_on(reports)).map(Some)
    }

    /// Waits a while until every node serves the shared keys and all replicas are in sync.
    pub(crate) fn wait_for_replicas(&self, spec: ClusterSpec) -> bool {
        let member = &self.member;
        let is_ready = |status: &Option<CacheStatus>| {
            status.as_ref().is_some_and(|it| {
                it.primary.is_some()
                    && it.copies > spec.replicas
                    && (it.in_sync || it.role == CacheRole::Spare)
            })
        };
        let wait = async {
            while !member.ask_all(CACHE_STATUS, member.cache_status()).await.values().all(is_ready)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.runtime.block_on(async { tokio::time::timeout(SYNC_TIMEOUT, wait).await.is_ok() })
    }
}
