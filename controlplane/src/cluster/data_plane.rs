//! Publishes the cluster's members, its TLS settings and the placement of the cache's primaries and
//! replicas to the data plane.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::pairing::{Pairing, PairingProposal};
use base::replica_map::{Proposal, ReplicaMap};
use raft::NodeId;
use raft::peer::{LinkHandler, LinkTls};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::features::{Feature, UNIQUE_EPOCHS};
use super::member::Member;
use super::member_reports::INTERVAL;
use super::replication::proposer;
use super::verify::{CopyDigests, CopyError, CopyRequest};
use crate::placement::{CacheReport, CacheStatus};

/// Time without contact after which the known Raft leader counts as unreachable.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The journal records of stored settings, JSON, memcached items and idempotent producers.
const NEW_RECORDS: Feature = Feature { name: "this kind of value in a replicated cache", level: 4 };

/// The data plane's side of a cluster. The binary implements it without blocking.
pub trait DataPlane: LinkHandler + super::StandbyPlane {
    /// Passes the current cluster state to the data plane. Called after each applied Raft command,
    /// and once a second.
    fn update(&self, cluster: &ClusterState);

    /// The replication status of this node's cache; `None` if the cache is not replicated.
    fn cache_status(&self) -> Option<CacheStatus>;

    /// Asks the primary of this node's replica set to hand over to `successor`, or to any replica.
    fn request_failover(&self, successor: Option<NodeId>);

    /// Makes this node hand over if it is a primary, because of a fault. No script can cancel that.
    fn resign(&self);

    /// The bytes of its stored keys that this node has read; `None` unless it is loading them.
    fn loaded_bytes(&self) -> Option<u64>;

    /// Reports that a replica of this primary is loading its keys, so that no spare replaces it.
    fn keep_replica(&self, node: NodeId);

    /// Whether this node has replicated a change that older releases cannot read.
    fn has_new_records(&self) -> bool;

    /// The node's availability zone; empty if it has none.
    fn zone(&self) -> String;

    /// Reports whether this node's cache holds any keys; `None` if a shard does not respond. This
    /// method may block.
    fn cache_report(&self) -> Option<CacheReport>;

    /// Runs a step of `cluster verify` on this node's keys. This method blocks.
    ///
    /// # Errors
    /// If the shards cannot run the step.
    fn verify_keys(&self, request: CopyRequest) -> Result<CopyDigests, CopyError>;

    /// Called when the instances of services, the CAs or the node's mesh certificate have changed.
    fn update_mesh(&self, snapshot: Arc<crate::mesh::Snapshot>);
    /// Evaluates a sidecar's rate limit operations and returns the encoded responses. This method
    /// may block.
    fn decide_limits(&self, calls: Vec<crate::mesh::LimitCall>) -> Vec<Vec<u8>>;
    /// Sets the client with which the node calls other clusters about shared limits.
    fn link_clusters(&self, remotes: super::RemoteLimits);
    /// Serves another cluster's call about shared limits, without blocking.
    fn share_limits(&self, request: Vec<u8>, respond: super::CallCompletion);
    /// The source of this node's statistics.
    fn stats(&self) -> Arc<dyn super::StatsSource>;
    /// Removes responses from this node's HTTP cache, and returns their number. This method may block.
    ///
    /// # Errors
    /// If the request is invalid, or a shard does not respond.
    fn purge_responses(&self, request: &super::PurgeRequest) -> Result<u64, super::PurgeFailure>;
    /// Whether the served configuration has a limit with `scope: cluster`.
    fn has_cluster_limits(&self) -> bool;
    /// The node's buckets of durable rate limits.
    fn quotas(&self) -> &dyn super::quotas::Quotas;
    /// The node's plaintext Redis port, if it has one.
    fn redis_port(&self) -> Option<RedisPort>;
    /// The address of `--mesh-gateway`.
    fn mesh_gateway(&self) -> Option<SocketAddr>;
}

/// A node's Redis port, which `cluster backup --all` connects to.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RedisPort {
    /// The address that the node listens on.
    pub address: SocketAddr,
    /// Path of `--requirepass-file`, for clients on the same machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<String>,
}

/// The address of a member's peer port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// An IP address or a host name.
    pub host: String,
    /// The resolved address; `None` until the host name has been resolved.
    pub socket: Option<SocketAddr>,
}

/// The cluster as this node knows it.
#[derive(Clone)]
pub struct ClusterState {
    /// The ID of this node.
    pub me: NodeId,
    /// All current members, including this node.
    pub members: BTreeMap<NodeId, PeerAddress>,
    /// The members that hand their rate limit buckets over, ahead of their removal.
    pub leaving: Vec<NodeId>,
    /// The TLS settings for data plane connections between nodes.
    pub tls: LinkTls,
    /// Whether this node is in contact with a Raft leader.
    pub has_leader: bool,
    /// Whether the cluster admits only nodes that read all journal records of this release.
    pub requires_new_records: bool,
    /// The configuration revision that `replica_map` belongs to. After a restart it starts at the
    /// last Raft snapshot and rises during log replay. `None` until a new member has applied the
    /// Raft entry that added it to the cluster.
    pub revision: Option<u64>,
    /// The placement of the cache's primaries and replicas, if the cache is replicated.
    pub replica_map: Option<ReplicaMap>,
    /// Proposes a change to the placement of the cache's primaries and replicas, without waiting
    /// for the result.
    pub propose: Arc<dyn Fn(Proposal) + Send + Sync>,
    /// The pairing with a standby or source cluster, as committed together with `replica_map`.
    pub pairing: Option<Pairing>,
    /// Proposes a change of the pairing, without waiting for the result.
    pub propose_pairing: Arc<dyn Fn(PairingProposal) + Send + Sync>,
}

type Resolved = HashMap<String, SocketAddr>;

pub(super) fn start(runtime: &Handle, member: &Arc<Member>, data_plane: Arc<dyn DataPlane>) {
    member.endpoint.set_link_handler(data_plane.clone());
    let (resolved, addresses) = watch::channel(Resolved::new());
    runtime.spawn(resolve(member.clone(), resolved));
    runtime.spawn(require_new_records(member.clone(), data_plane.clone()));
    runtime.spawn(member.endpoint.until_closed(require_unique_epochs(member.clone())));
    let loading_replicas = super::loading_replicas::watch(member.clone(), data_plane.clone());
    runtime.spawn(member.endpoint.until_closed(loading_replicas));
    runtime.spawn(publish(member.clone(), data_plane, addresses));
}

/// Raises the cluster's feature level once the cache holds records that need it, so that no older
/// node joins.
async fn require_new_records(member: Arc<Member>, data_plane: Arc<dyn DataPlane>) {
    while !data_plane.has_new_records() || member.require_feature(NEW_RECORDS).await.is_err() {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Raises the cluster's feature level once it is paired and all members are upgraded. The other
/// cluster keeps positions in this one's log, and is not restored together with it.
async fn require_unique_epochs(member: Arc<Member>) {
    let mut replicated = member.replicated.clone();
    loop {
        let paired = replicated.wait_for(|it| it.pairing.as_ref().is_some_and(Pairing::is_live));
        if paired.await.is_err() || member.enable_feature(UNIQUE_EPOCHS).await {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The address of each member that has not been removed.
fn addresses(member: &Member) -> impl Iterator<Item = (NodeId, String)> {
    let removed = member.replicated.borrow().removed.clone();
    let members = member.group.status().members.into_iter();
    let current = members.filter(move |(node, _)| !removed.contains(node));
    current.map(|(node, address)| (node, member.endpoint.address_of(node).unwrap_or(address)))
}

/// Resolves host names in a task separate from [`publish`], which a slow name server must not
/// delay.
async fn resolve(member: Arc<Member>, resolved: watch::Sender<Resolved>) {
    loop {
        let names = addresses(&member).filter(|(_, name)| name.parse::<SocketAddr>().is_err());
        for (_, name) in names.collect::<Vec<_>>() {
            let Ok(found) = tokio::net::lookup_host(name.clone()).await else { continue };
            let mut candidates: Vec<_> = found.collect();
            let current = resolved.borrow().get(&name).copied();
            // The peer port listens on IPv4 by default.
            candidates.sort_by_key(|it| (Some(*it) != current, it.is_ipv6()));
            let Some(&preferred) = candidates.first() else { continue };
            let set = |socket| resolved.send_modify(|all| _ = all.insert(name.clone(), socket));
            set(preferred);
            if candidates.len() > 1 {
                first_reachable(&candidates).await.into_iter().for_each(set);
            }
        }
        tokio::time::sleep(2 * INTERVAL).await;
    }
}

/// The address among those of one member that accepts a connection first. The data plane dials only
/// one address per member.
async fn first_reachable(candidates: &[SocketAddr]) -> Option<SocketAddr> {
    let connected = tokio::time::timeout(2 * INTERVAL, raft::peer::connect(candidates)).await;
    connected.ok()?.ok()?.peer_addr().ok()
}

/// Whether this node is in contact with a Raft leader. A known leader is not enough: a non-voter
/// holds no election, so it keeps naming a leader that it cannot reach.
pub(super) fn has_leader(member: &Member) -> bool {
    member.group.status().leader.is_some() && member.group.leaderless_for() < LEADER_TIMEOUT
}

async fn publish(
    member: Arc<Member>,
    data_plane: Arc<dyn DataPlane>,
    resolved: watch::Receiver<Resolved>,
) {
    let (mut replicated, propose) = (member.replicated.clone(), proposer(&member));
    let (me, propose_pairing) = (member.id(), super::standby::proposer(&member));
    loop {
        let (revision, replica_map, pairing, leaving) = {
            let state = replicated.borrow_and_update();
            let revision = state.knows_node(me).then(|| state.configuration.revision());
            let leaving = state.leaving.iter().copied().collect();
            (revision, state.replica_map.clone(), state.pairing.clone(), leaving)
        };
        let peer_address = |(node, address): (NodeId, String)| {
            let socket = address.parse().ok().or_else(|| resolved.borrow().get(&address).copied());
            let host = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
            (node, PeerAddress { host: host.trim_matches(['[', ']']).into(), socket })
        };
        if let Some(tls) = member.endpoint.link_tls() {
            let members = addresses(&member).map(peer_address).collect();
            let (has_leader, propose) = (has_leader(&member), propose.clone());
            data_plane.update(&ClusterState {
                me,
                members,
                leaving,
                tls,
                has_leader,
                requires_new_records: member.replicated.borrow().feature_level >= NEW_RECORDS.level,
                revision,
                replica_map,
                propose,
                pairing,
                propose_pairing: propose_pairing.clone(),
            });
        }
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, replicated.changed()).await {
            return;
        }
    }
}
