//! This node's view of the primary and replicas of an unsharded cache, for the built-in Redis
//! Sentinel.

use std::collections::BTreeMap;
use std::sync::Arc;

use replication::{Endpoint, Offset};
use shards::link::MemberId;
use shards::replica_map::epoch_number;
use shards::time::Nanos;

use super::links::Links;
use super::session::Session;

/// How long the cache may be without a serving primary before the last one is reported as down. A
/// planned failover takes less than this.
const HANDOVER_TIME: Nanos = Nanos::SECOND;

/// One node's view of the cache's replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSetView {
    /// The ID of the replica map (the placement of primaries and replicas on nodes). Epochs and
    /// offsets of different maps are unrelated.
    pub map_id: u64,
    /// The ID of this node.
    pub me: MemberId,
    /// The last primary that has served clients, as far as this node knows.
    pub primary: MemberId,
    /// The epoch (failover term) in which `primary` served clients.
    pub epoch: u64,
    /// Whether `primary` still serves clients, or stopped less than `HANDOVER_TIME` ago.
    pub is_serving: bool,
    /// Whether `primary` is known to have been promoted because its predecessor failed, rather than
    /// by a planned failover.
    pub is_takeover: bool,
    /// The nodes of the cluster whose addresses are known, including this one.
    pub nodes: BTreeMap<MemberId, ReplicaSetNode>,
}

/// A node in a [`ReplicaSetView`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSetNode {
    /// The node's announced address.
    pub endpoint: Arc<Endpoint>,
    /// Whether the node belongs to the replica set, as opposed to being a spare node.
    pub is_member: bool,
    /// Whether the control plane lists this node's copy of the data as in sync with the primary.
    pub is_in_sync: bool,
    /// Whether the local node has a replication connection to this node. Always `true` for the
    /// local node itself.
    pub is_connected: bool,
    /// The replication offset that this node last reported; 0 if it is unknown.
    pub offset: Offset,
}

/// The addresses that the cache's nodes announce to clients, and the last serving primary. Both are
/// remembered after a replication connection closes.
#[derive(Default)]
pub(super) struct KnownEndpoints {
    endpoints: BTreeMap<MemberId, Arc<Endpoint>>,
    /// The last primary that served clients: the ID of the replica map (placement of the cache on
    /// nodes), the primary's node ID, and its epoch (failover term).
    last_primary: Option<(u64, MemberId, u64)>,
    /// When a cache primary was last seen serving clients.
    last_served: Nanos,
    is_serving: bool,
}

impl KnownEndpoints {
    pub(super) fn of(&self, node: MemberId) -> Option<&Arc<Endpoint>> {
        self.endpoints.get(&node)
    }

    pub(super) fn update(&mut self, session: &Session, own: &Endpoint, links: &Links, now: Nanos) {
        let cluster = &session.cluster;
        self.endpoints.retain(|node, _| cluster.nodes.contains(node));
        let peers = links.peers().map(|(node, hello)| (node, &hello.endpoint));
        for (node, endpoint) in peers.chain([(cluster.me, own)]) {
            if self.of(node).is_none_or(|known| **known != *endpoint) {
                self.endpoints.insert(node, Arc::new(endpoint.clone()));
            }
        }
        if let Some((node, epoch)) = session.replicator.serving_primary() {
            self.last_primary = Some((session.checkpoint.map_id, node, epoch_number(epoch)));
            self.last_served = now;
        }
        self.is_serving = now.since(self.last_served) < HANDOVER_TIME;
    }

    /// Builds this node's view of the replica set for Redis Sentinel clients. Returns `None` for a
    /// sharded cache, and until a primary has served, since before that the placement may be an old
    /// one that Raft is replaying.
    pub(super) fn replica_set(&self, session: &Session, links: &Links) -> Option<ReplicaSetView> {
        let (cluster, replicator) = (&session.cluster, &session.replicator);
        let map = cluster.map.as_ref().filter(|map| !map.is_sharded())?;
        let (map_id, primary, epoch) = self.last_primary.filter(|(id, ..)| *id == map.id)?;
        let describe = |(&node, endpoint): (&MemberId, &Arc<Endpoint>)| {
            let is_me = node == cluster.me;
            let offset =
                if is_me { replicator.progress().offset } else { replicator.offset_of(node) };
            let known = ReplicaSetNode {
                endpoint: endpoint.clone(),
                is_member: map.sets[0].members.contains(&node),
                is_in_sync: map.sets[0].in_sync.contains_key(&node),
                is_connected: is_me || links.peers().any(|(peer, _)| peer == node),
                offset: offset.unwrap_or(0),
            };
            (node, known)
        };
        let (me, is_serving) = (cluster.me, self.is_serving);
        let nodes = self.endpoints.iter().map(describe).collect();
        let is_takeover = !map.sets[0].is_handover && epoch_number(map.sets[0].epoch) == epoch;
        Some(ReplicaSetView { map_id, me, primary, epoch, is_serving, is_takeover, nodes })
    }
}
