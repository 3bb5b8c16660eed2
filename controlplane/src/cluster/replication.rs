//! Enables cache replication, and changes the placement of the cache's primaries and replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::replica_map::{ClusterSpec, MapChange, Proposal, ReplicaMap, ReplicaSet};
use futures_util::future::join_all;
use raft::NodeId;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

use super::Cluster;
use super::machine::Command;
use super::member::{CACHE_REPORT, CACHE_STATUS, Member, SHORT};
use super::node_status::NodeStatus;
use crate::placement::{self, CacheReport, CacheRole, CacheStatus, TopologyError};

/// Timeout of a Raft proposal to change the placement of cache replicas. The data plane retries the
/// proposal long before it expires.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `apply` waits for nodes that are about to be promoted to voters.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(4);
/// How long `apply` waits for the replicas' first sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(8);
/// How long `cluster remove` waits for other nodes to take over the removed node's role as cache
/// primary or replica.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The actions that result from a new or changed `spec.cluster`, the cache's replication settings.
#[derive(Debug, Default)]
pub(crate) struct ReplicationPlan {
    /// The initial cache primary and its replicas, if the cache is not replicated yet.
    pub(crate) first_set: Option<ReplicaSet>,
    /// The rebalancing steps, one line each for the user.
    pub(crate) steps: Vec<String>,
    /// Whether cache keys have to move between primaries, which can take a long time.
    pub(crate) moves_keys: bool,
}

/// Returns a function that proposes changes to the placement of cache replicas to Raft in the
/// background. The outcome shows in the next published replica map.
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

    pub(super) fn replica_map(&self) -> Option<ReplicaMap> {
        self.replicated.borrow().replica_map.clone()
    }

    pub(super) async fn mark_draining(
        &self,
        node: NodeId,
        is_draining: bool,
    ) -> Result<(), String> {
        let Some(map) = self.replica_map() else { return Ok(()) };
        let proposal = Proposal { map_id: map.id, change: MapChange::Drain(node, is_draining) };
        self.decide(&Command::Place(proposal)).await.map(drop).map_err(|error| error.to_string())
    }

    /// Hands a running node's role as cache primary or replica to other nodes before its removal.
    /// Returns `false` if there is nothing to hand over.
    pub(super) async fn drain(&self, node: NodeId) -> Result<bool, String> {
        let (Some(map), group) = (self.replica_map(), self.group.status()) else {
            return Ok(false);
        };
        let Some(address) = group.members.get(&node).filter(|_| group.leader != Some(node)) else {
            return Ok(false); // the removal itself is refused
        };
        let is_running = async || {
            node == self.id()
                || self
                    .ask::<Option<CacheStatus>>((node, address), CACHE_STATUS, &(), 2 * SHORT)
                    .await
                    .is_ok()
        };
        if map.set_of(node).is_none() || !is_running().await {
            return Ok(false);
        }
        placement::check_removal(&map, node, &group.members.keys().copied().collect())
            .map_err(|error| error.to_string())?;
        self.mark_draining(node, true).await?;
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.replica_map().is_some_and(|map| map.set_of(node).is_some()) {
            if Instant::now() > deadline {
                return Err(format!(
                    "node {node} is still passing its keys on; run this command again when `corelane status` \
                     shows it as a spare"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Whether `node` holds the only copy of some of the replicated cache's keys.
    pub(super) fn has_only_copy(&self, node: NodeId) -> bool {
        let state = self.replicated.borrow();
        let mut sets = state.replica_map.iter().flat_map(|map| &map.sets);
        sets.any(|set| set.in_sync.keys().eq([&node]))
    }

    pub(super) async fn cache_report(&self) -> Option<CacheReport> {
        let data_plane = self.own.data_plane.clone()?;
        tokio::task::spawn_blocking(move || data_plane.cache_report()).await.ok()?
    }

    /// Sends the RPC `call` to all other members and returns the responses by node, with `None` for
    /// a failed call. `own` is included as this node's response.
    pub(super) async fn query_all<A: DeserializeOwned>(
        &self,
        call: u8,
        own: Option<A>,
    ) -> BTreeMap<NodeId, Option<A>> {
        self.query_all_with(call, &(), own).await
    }

    /// Like [`Self::query_all`], for a call with a body.
    pub(super) async fn query_all_with<A: DeserializeOwned>(
        &self,
        call: u8,
        body: &impl serde::Serialize,
        own: Option<A>,
    ) -> BTreeMap<NodeId, Option<A>> {
        // These calls wait for the shards.
        let limit =
            if matches!(call, CACHE_REPORT | super::stats::STATS) { 4 * SHORT } else { SHORT };
        let members = self.group.status().members;
        let others = members.iter().filter(|(node, _)| **node != self.id());
        let ask = async |(node, address): (&NodeId, &String)| {
            (*node, self.ask((*node, address), call, body, limit).await.ok().flatten())
        };
        join_all(others.map(ask)).await.into_iter().chain([(self.id(), own)]).collect()
    }
}

impl Cluster {
    /// Adds each node's current cache status. This needs no leader.
    pub(crate) fn add_cache_status(&self, nodes: &mut [NodeStatus]) {
        let member = &self.member;
        let own = member.cache_status();
        // After a restart, the map is unknown until Raft has caught up with the served revision.
        let is_catching_up = self.newest().revision() < member.own.served.borrow().serves;
        if own.is_none() && member.replica_map().is_none() && !is_catching_up {
            return;
        }
        for (node, cache) in self.runtime.block_on(member.query_all(CACHE_STATUS, own)) {
            if let Some(status) = nodes.iter_mut().find(|status| status.name == node.to_string()) {
                (status.cache_pending, status.cache) = (cache.is_none(), cache);
            }
        }
    }

    /// Checks that the cluster can satisfy new or changed cache replication settings
    /// (`spec.cluster`), and plans the resulting changes.
    pub(crate) fn plan_replication(
        &self,
        spec: ClusterSpec,
        new_maxmemory: Option<u64>,
    ) -> Result<ReplicationPlan, TopologyError> {
        let (member, deadline) = (&self.member, Instant::now() + VOTERS_TIMEOUT);
        let proxy_only = member.proxy_only_nodes();
        loop {
            let mut group = member.group.status();
            group.members.retain(|node, _| !proxy_only.contains(node));
            match placement::check_topology(spec, &group) {
                Err(TopologyError::TooFewVoters(_))
                    if group.members.len() > 2 && Instant::now() < deadline =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                checked => break checked?,
            }
        }
        let before = member.replica_map();
        if before.as_ref().is_some_and(|map| map.spec.primaries == spec.primaries) {
            return Ok(ReplicationPlan::default());
        }
        let mut reports = self
            .runtime
            .block_on(async { member.query_all(CACHE_REPORT, member.cache_report().await).await });
        reports.retain(|node, _| !proxy_only.contains(node));
        let (mut map, first_set) = match before {
            Some(map) => (map, None),
            None => {
                let set = placement::first_set(&reports)?;
                (ReplicaMap::new(0, ClusterSpec { primaries: 1, ..spec }, set.clone()), Some(set))
            }
        };
        let statuses = self.runtime.block_on(member.query_all(CACHE_STATUS, member.cache_status()));
        // Without a primary's answers, its databases and its memory would go unchecked.
        let is_silent = |node: &NodeId| {
            reports.get(node).is_none_or(Option::is_none)
                || first_set.is_none() && statuses.get(node).is_none_or(Option::is_none)
        };
        if let Some(node) = map.sets.iter().map(|set| set.primary).find(is_silent) {
            return Err(TopologyError::PrimaryUnreachable(node));
        }
        let primary = map.sets[0].primary;
        if spec.primaries > 1
            && !map.is_sharded()
            && reports.get(&primary).copied().flatten().is_some_and(|it| it.has_other_databases)
        {
            return Err(TopologyError::OtherDatabases(primary));
        }
        map.set_spec(spec);
        placement::check_rebalancing(&map, &statuses, new_maxmemory)?;
        let has_keys = reports.values().flatten().any(|report| report.has_keys);
        Ok(ReplicationPlan {
            first_set,
            steps: placement::describe_plan(&map),
            moves_keys: has_keys && !map.is_balanced(),
        })
    }

    /// Whether a primary of the cache has keys or does not respond. Without replication, each node
    /// counts as a primary.
    pub(crate) fn may_have_keys(&self) -> bool {
        let member = &self.member;
        let query = async { member.query_all(CACHE_REPORT, member.cache_report().await).await };
        let mut reports = self.runtime.block_on(query);

        if let Some(map) = member.replica_map() {
            reports.retain(|node, _| map.sets.iter().any(|set| set.primary == *node));
        }
        reports.values().any(|report| report.is_none_or(|report| report.has_keys))
    }

    /// The placement of the cache, if that has several replica sets.
    pub(crate) fn sharded_map(&self) -> Option<ReplicaMap> {
        self.member.replica_map().filter(ReplicaMap::is_sharded)
    }

    /// Whether the last change of the Keyspace has ended replication.
    pub(crate) fn is_cache_split(&self) -> bool {
        let state = self.member.replicated.borrow();

        // An adopted configuration does not set the flag, and all releases must apply that entry alike.
        state.is_cache_split || placement::has_lost_replication(&state.configuration)
    }

    /// Whether the cache's keys are spread over several primaries, or are about to be.
    pub(crate) fn is_sharded(&self) -> bool {
        self.member.replica_map().is_some_and(|map| map.is_sharded())
    }

    /// Waits, with a timeout, until every node serves the replicated cache and all replicas are in
    /// sync.
    ///
    /// If `moves_keys` is set (keys must migrate between primaries, which is slow), waits only
    /// until all nodes have adopted `spec`.
    pub(crate) fn wait_for_replicas(&self, spec: ClusterSpec, moves_keys: bool) -> bool {
        let member = &self.member;
        let is_ready = |status: &Option<CacheStatus>| {
            status.as_ref().is_some_and(|it| {
                let share = it
                    .share
                    .filter(|share| share.primaries == spec.primaries && share.takes_clients);
                if moves_keys {
                    return share.is_some();
                }
                let is_single = it.share.is_none() && spec.primaries == 1;
                (is_single || share.is_some_and(|share| share.is_balanced()))
                    && it.primary.is_some()
                    && it.copies > spec.replicas
                    && (it.in_sync || it.role == CacheRole::Spare)
            })
        };
        let wait = async {
            while !member
                .query_all(CACHE_STATUS, member.cache_status())
                .await
                .values()
                .all(is_ready)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.runtime.block_on(async { tokio::time::timeout(SYNC_TIMEOUT, wait).await.is_ok() })
    }
}
