//! Slot routing in a sharded cache: the slots that a shard serves, and the addresses of the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use replication::Endpoint;

use crate::ids::{ShardId, SlotId};
use crate::link::MemberId;
use crate::partition::Partition;
use crate::replica_map::ReplicaMap;
use crate::session::{ServerMode, Session};
use crate::stripes::StripeSet;

/// The error for a command that was not executed, because no node is known to serve its slot.
pub const SLOT_HAS_NO_PRIMARY: &str =
    "CLUSTERDOWN The slot has no primary; `corelane status` shows why";

/// A node of the cluster whose address for Redis clients is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownNode {
    /// The node's announced address.
    pub endpoint: Endpoint,
    /// Whether this node has a link to the known node.
    pub is_connected: bool,
}

/// The cluster's replica sets and their hash slots, with the client addresses of the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterTopology {
    /// The replica sets and the slots that each owns.
    pub map: Arc<ReplicaMap>,
    /// The ID of this node.
    pub me: MemberId,
    /// The nodes, including this one.
    pub nodes: BTreeMap<MemberId, KnownNode>,
}

/// The kind of port that a client connected to: per-shard or node-wide, and TLS or plain. Its MOVED
/// redirections name the same kind of port on other nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PortKind {
    is_per_shard: bool,
    is_tls: bool,
}

impl PortKind {
    /// The ports of `endpoint` that a cluster client sees as separate nodes: the Redis port, or one
    /// for each shard.
    pub(crate) fn ports(self, endpoint: &Endpoint) -> &[u16] {
        let per_shard = if self.is_tls { &endpoint.shard_tls_ports } else { &endpoint.shard_ports };
        if (self.is_per_shard || endpoint.port == 0) && !per_shard.is_empty() {
            return per_shard;
        }

        let tls_port = endpoint.tls_port.as_ref().filter(|_| self.is_tls);
        std::slice::from_ref(tls_port.unwrap_or(&endpoint.port))
    }

    fn moved(self, slot: SlotId, endpoint: &Endpoint) -> String {
        let ports = self.ports(endpoint);
        format!("MOVED {} {}:{}", slot.get(), endpoint.host, ports[port_index(ports.len(), slot)])
    }
}

/// The index, among a node's `ports` Redis Cluster ports, of the port that serves `slot`.
pub(crate) fn port_index(ports: usize, slot: SlotId) -> usize {
    let home = Partition::new(ports as u16).map_or(ShardId(0), |partition| partition.home(slot));
    home.0.into()
}

impl ClusterTopology {
    pub(crate) fn port_kind(&self, session: &Session) -> PortKind {
        let own = self.nodes.get(&self.me).map(|node| &node.endpoint);
        let Some((own, port)) = own.zip(session.local.map(|address| address.port())) else {
            return PortKind::default();
        };
        let is_tls = own.tls_port == Some(port) || own.shard_tls_ports.contains(&port);
        PortKind { is_per_shard: session.mode == ServerMode::Cluster, is_tls }
    }

    /// The primary of this node's replica set, unless that is this node.
    pub(crate) fn followed_primary(&self) -> Option<&KnownNode> {
        let primary = self.map.sets[self.map.set_of(self.me).unwrap_or(0)].primary;
        self.nodes.get(&primary).filter(|_| primary != self.me)
    }

    /// The MOVED error that redirects a client to another shard of this node.
    pub(crate) fn moved_here(&self, slot: SlotId, session: &Session) -> Option<String> {
        let own = &self.nodes.get(&self.me)?.endpoint;
        (!own.shard_ports.is_empty()).then(|| self.port_kind(session).moved(slot, own))
    }

    /// The redirection error for a slot that this node does not serve.
    ///
    /// A slot whose migration has sent all its records is redirected to the target, which delays
    /// the command until the outcome is known.
    pub(crate) fn redirection(&self, slot: SlotId, session: &Session) -> String {
        let owner = self.map.slots.as_ref().map_or(0, |slots| slots.owner(slot));
        let moving = self.map.moving().map(|it| it.transfer).filter(|it| it.stripes.contains(slot));
        let primaries = [Some(owner), moving.map(|transfer| transfer.to)].into_iter().flatten();
        let mut others =
            primaries.map(|set| self.map.sets[set].primary).filter(|node| *node != self.me);
        match others.next().and_then(|node| self.nodes.get(&node)) {
            Some(node) => self.port_kind(session).moved(slot, &node.endpoint),
            None => SLOT_HAS_NO_PRIMARY.into(),
        }
    }

    /// Rewrites an encoded MOVED error for the client's kind of port, which the shard that produced
    /// it did not know.
    pub fn readdress(&self, reply: &[u8], session: &Session) -> Option<Vec<u8>> {
        let text = std::str::from_utf8(reply.strip_prefix(b"-MOVED ")?).ok()?;
        let (slot, address) = text.strip_suffix("\r\n")?.split_once(' ')?;
        let (slot, (host, port)) = (SlotId::new(slot.parse().ok()?)?, address.rsplit_once(':')?);
        let mut endpoints = self.nodes.values().map(|node| &node.endpoint);
        let endpoint = endpoints.find(|it| it.host == host && Ok(it.port) == port.parse())?;
        Some(format!("-{}\r\n", self.port_kind(session).moved(slot, endpoint)).into_bytes())
    }
}

/// One shard's hash slot routing state in a cache that has, or has had, several primaries.
///
/// A command is first accepted (*admitted*) by its client's shard, and then *executed* by the shard
/// that owns its keys. Commands for a slot are accepted only while every shard of the node is
/// willing to execute them.
#[derive(Debug)]
pub struct SlotRouting {
    /// The owners of the slots and their addresses.
    pub topology: Arc<ClusterTopology>,
    /// The slots for which this shard accepts new commands from its clients.
    pub admitted: StripeSet,
    /// The hash slots whose new commands wait until it is known whether their migration has
    /// succeeded.
    pub held: StripeSet,
    /// The slots for which this shard executes commands that were already accepted.
    pub executed: StripeSet,
    /// Whether this node serves clients as a primary.
    pub is_primary: bool,
    /// Encoded PUBLISH messages to be forwarded to the other nodes.
    pub published: Vec<u8>,
}
