//! The nodes of an unsharded cache as any one of them sees them, for the Sentinel.

use std::collections::BTreeMap;
use std::sync::Arc;

use shards::link::MemberId;
use shards::replica_map::epoch_number;
use shards::replication::{Endpoint, Offset};
use shards::time::Nanos;

use super::links::Links;
use super::session::Session;

/// How long no primary may serve before the last one counts as failed. A handover is shorter.
const HANDOVER_TIME: Nanos = Nanos::SECOND;

/// One node's view of the cache's replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The ID of the replica map.
    pub map_id: u64,
    /// The ID of this node.
    pub me: MemberId,
    /// The last primary that has served clients, as far as this node knows.
    pub primary: MemberId,
    /// The number of that primary's epoch.
    pub epoch: u64,
    /// Whether that primary still serves clients, or has only just stopped.
    pub is_serving: bool,
    /// Whether the previous primary is known to have failed, instead of handing over.
    pub is_takeover: bool,
    /// The nodes of the cluster whose addresses are known, including this one.
    pub nodes: BTreeMap<MemberId, RosterNode>,
}

/// A node in a [`Roster`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterNode {
    /// The node's announced address.
    pub endpoint: Arc<Endpoint>,
    /// Whether the node belongs to the replica set, and is no spare.
    pub is_member: bool,
    /// Whether the map lists the node's copy as in sync.
    pub is_in_sync: bool,
    /// Whether this node has a link to the node.
    pub is_connected: bool,
    /// The last batch that the node has reported.
    pub offset: Offset,
}

/// The announced addresses of the nodes, and the last primary. Both are kept after a link closes.
#[derive(Default)]
pub(super) struct KnownEndpoints {
    endpoints: BTreeMap<MemberId, Arc<Endpoint>>,
    /// The ID of a replica map, with the last serving primary under it and its epoch number.
    last_primary: Option<(u64, MemberId, u64)>,
    /// When a primary last served.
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

    /// The roster, once a primary has served. Until then the map may be one that Raft replays.
    pub(super) fn roster(&self, session: &Session, links: &Links) -> Option<Roster> {
        let (cluster, replicator) = (&session.cluster, &session.replicator);
        let map = cluster.map.as_ref().filter(|map| !map.is_sharded())?;
        let (map_id, primary, epoch) = self.last_primary.filter(|(id, ..)| *id == map.id)?;
        let describe = |(&node, endpoint): (&MemberId, &Arc<Endpoint>)| {
            let is_me = node == cluster.me;
            let offset =
                if is_me { replicator.progress().offset } else { replicator.offset_of(node) };
            let known = RosterNode {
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
        Some(Roster { map_id, me, primary, epoch, is_serving, is_takeover, nodes })
    }
}
