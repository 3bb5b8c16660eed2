//! Connects the control plane's view of the cluster to the data plane.

use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::replication::Successor;
use base::link::Preface;
use controlplane::admin::purge::{PurgeFailure, PurgeRequest};
use controlplane::cluster::verify::{CopyDigests, CopyError, CopyRequest};
use controlplane::placement::{CacheReport, CacheStatus};
use controlplane::{ClusterState, DataPlane, LinkHandler, LinkTls};
use dataplane::replication::{ClusterUpdate, Replication};
use dataplane::shard::{ShardHandle, Verifier};
use driver::Waker;
use driver::peer::{IncomingLink, LinkSecurity, Member, PeerDirectory, PeerLinks};
use kubernetes::{Membership, ReplicaLinks};
use proxy::Purge;

use crate::node::cluster::mesh::MeshInbox;
use crate::node::cluster::replication;
use crate::node::observe::metrics;
use crate::node::signals::Orders;

/// Number of attempts to get the key count of a busy shard. Each waits for half a second.
const ASK_ATTEMPTS: usize = 6;

/// The cluster layer's interface to the data plane.
#[derive(Debug)]
pub(crate) struct ClusterBridge {
    pub(crate) links: PeerLinks,
    pub(crate) limits: Arc<crate::node::cluster::limits::NodeLimits>,
    /// The mailbox for new snapshots of the service mesh, and the queue that tells the control
    /// thread to apply them.
    pub(crate) mesh: (Arc<MeshInbox>, Orders),
    pub(crate) replication: Arc<Replication>,
    pub(crate) stats: Arc<crate::node::observe::stats::NodeStatsSource>,
    /// The first configuration revision to apply. Older revisions are history that Raft replays at
    /// startup.
    pub(crate) first_revision: u64,
    /// Whether a node started with `--initial-peers` is still waiting for its cluster. Cleared when
    /// the configuration reaches `first_revision`.
    pub(crate) is_forming: Arc<AtomicBool>,
    pub(crate) redis_port: Option<controlplane::api::RedisPort>,
    pub(crate) shards: (Arc<[Arc<ShardHandle>]>, Vec<Waker>),
}

impl LinkHandler for ClusterBridge {
    fn accept_link(&self, preface: Preface, socket: TcpStream) {
        self.links.route(IncomingLink { preface, socket: OwnedFd::from(socket).into() });
    }
}

impl ReplicaLinks for ClusterBridge {
    fn set_membership(&self, Membership { me, replicas, tls }: &Membership) {
        let members = replicas.iter().map(|(&id, replica)| {
            let (host, server_name) = (replica.address.ip().to_string(), LinkTls::server_name(id));
            (id, Member { host, address: Some(replica.address), server_name })
        });
        let leaving = replicas.iter().filter(|(_, replica)| replica.is_terminating);
        self.links.publish(&PeerDirectory {
            me: *me,
            members: members.collect(),
            leaving: leaving.map(|(id, _)| *id).collect(),
            security: Some(security(tls)),
        });
    }
}

impl DataPlane for ClusterBridge {
    fn update(&self, cluster: &ClusterState) {
        self.links.publish(&directory(cluster));
        if cluster.revision >= Some(self.first_revision) {
            self.replication.update(ClusterUpdate {
                map: cluster.replica_map.clone().map(Arc::new),
                me: cluster.me,
                nodes: cluster.members.keys().copied().collect(),
                has_leader: cluster.has_leader,
                requires_new_records: cluster.requires_new_records,
                propose: cluster.propose.clone(),
                pairing: cluster.pairing.clone(),
                propose_pairing: cluster.propose_pairing.clone(),
            });
            self.is_forming.store(false, Ordering::Relaxed);
        }
    }

    fn update_mesh(&self, snapshot: Arc<controlplane::mesh::Snapshot>) {
        self.mesh.0.put(snapshot);
        self.mesh.1.follow_names();
    }

    fn decide_limits(&self, calls: Vec<controlplane::mesh::LimitCall>) -> Vec<Vec<u8>> {
        self.limits.decide_for_sidecar(calls)
    }

    fn link_clusters(&self, remotes: controlplane::api::RemoteLimits) {
        let dial = move |name: &str, request, complete| remotes.call(name, request, complete);
        self.limits.service.clusters().set_dialer(Box::new(dial));
    }

    fn share_limits(&self, request: Vec<u8>, respond: controlplane::api::CallCompletion) {
        self.limits.service.clusters().serve(request, respond);
    }

    fn has_cluster_limits(&self) -> bool {
        self.limits.config.subscribe().get().limit_policies().has_cluster_limits()
    }

    fn quotas(&self) -> &dyn controlplane::admin::quotas::Quotas {
        &*self.limits
    }

    fn redis_port(&self) -> Option<controlplane::api::RedisPort> {
        self.redis_port.clone()
    }

    fn mesh_gateway(&self) -> Option<std::net::SocketAddr> {
        self.mesh.0.gateway_address()
    }

    fn purge_responses(&self, request: &PurgeRequest) -> Result<u64, PurgeFailure> {
        let purge = match request {
            PurgeRequest::Url(url) => Purge::url(url),
            PurgeRequest::Prefix(url) => Purge::prefix(url),
            PurgeRequest::Tag(tag) => Purge::tag(tag),
        };
        let purge = purge.map_err(|error| PurgeFailure::Invalid(error.to_string()))?;
        let (shards, wakers) = &self.shards;
        let purged = shards[0].response_cache.purge(purge, wakers);
        purged.map_err(|error| PurgeFailure::Unavailable(error.to_string()))
    }

    fn verify_keys(&self, request: CopyRequest) -> Result<CopyDigests, CopyError> {
        let (shards, wakers) = &self.shards;
        let shards = &ShardHandle::caches(shards);
        let digests = super::verify::run(Verifier { id: request.id, shards, wakers }, request.step);
        digests.map_err(|error| match error.changed_slot() {
            Some(slot) => CopyError::LargeValueChanged(slot),
            None => CopyError::DataPlane(error.to_string()),
        })
    }

    fn stats(&self) -> Arc<dyn controlplane::stats::StatsSource> {
        self.stats.clone()
    }

    fn cache_status(&self) -> Option<CacheStatus> {
        self.replication.status().map(replication::cache_status)
    }

    fn request_failover(&self, successor: Option<u64>) {
        self.replication.request_failover(successor.map_or(Successor::Any, Successor::Node));
    }

    fn resign(&self) {
        self.replication.resign();
    }

    fn loaded_bytes(&self) -> Option<u64> {
        let read_bytes = || self.stats.load_progress().map_or(0, |it| it.read_bytes);
        self.replication.is_loading().then(read_bytes)
    }

    fn keep_replica(&self, node: u64) {
        self.replication.keep_member(node);
    }

    fn has_new_records(&self) -> bool {
        self.replication.has_new_records()
    }

    fn zone(&self) -> String {
        self.replication.zone()
    }

    fn cache_report(&self) -> Option<CacheReport> {
        // A node that seems empty would not become the first primary, and would lose its keys.
        if self.replication.is_loading() {
            return None;
        }
        let (handles, wakers) = &self.shards;
        let (mut has_keys, mut has_other_databases) = (false, false);
        for shard in handles.iter().zip(wakers) {
            // A shard updates its gauges when it responds.
            (0..ASK_ATTEMPTS).find_map(|_| metrics::ask(shard))?;
            has_keys |= shard.0.shard_stats.keys.get() > 0;
            has_other_databases |= shard.0.has_other_databases.load(Ordering::Relaxed);
        }
        Some(CacheReport {
            has_keys,
            has_other_databases,
            incarnation: self.replication.first_incarnation(),
        })
    }
}

fn directory(cluster: &ClusterState) -> PeerDirectory {
    let members = cluster.members.iter().map(|(&node, peer)| {
        let server_name = LinkTls::server_name(node);
        (node, Member { host: peer.host.clone(), address: peer.socket, server_name })
    });
    let security = Some(security(&cluster.tls));
    PeerDirectory {
        me: cluster.me,
        members: members.collect(),
        leaving: cluster.leaving.clone(),
        security,
    }
}

fn security(tls: &LinkTls) -> LinkSecurity {
    let LinkTls { client, server } = tls.clone();
    LinkSecurity { client, server, node_of: LinkTls::node_of }
}
