//! The replication topology that WAIT, ROLE, INFO and SENTINEL report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::link::MemberId;
use base::replica_map::{Acknowledge, Epoch, MAX_REPLICAS};
use base::stripes::StripeSet;
use base::time::Nanos;
use store::journal::Position;

use super::log::Offset;
use super::message::Successor;
use super::read_gate::ReadGate;
use super::replicator::{Progress, ReplicaState};

/// The announced address of a node for Redis clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// An IP address or a host name.
    pub host: String,
    /// The port for Redis clients.
    pub port: u16,
    /// The port for Redis clients with TLS, if the node has one.
    pub tls_port: Option<u16>,
    /// The cluster port of each shard; empty if the node announces none.
    pub shard_ports: Vec<u16>,
    /// The TLS cluster port of each shard; empty if the node announces none.
    pub shard_tls_ports: Vec<u16>,
    /// The port of `--resp-direct`, on which a replica serves clients itself instead of relaying
    /// them to the primary; `None` if not configured.
    pub direct_port: Option<u16>,
    /// The port of `--sentinel`, if the node has one.
    pub sentinel_port: Option<u16>,
}

impl Endpoint {
    /// The port on which the node itself serves clients even as a replica (`--resp-direct`), or its
    /// ordinary Redis port if it has none.
    pub fn direct_port(&self) -> u16 {
        self.direct_port.unwrap_or(self.port)
    }
}

/// One replica of the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The announced address of the replica's node.
    pub endpoint: Endpoint,
    /// The replica's progress.
    pub state: ReplicaState,
}

/// The replica set as its primary sees it. The replication offsets in it may be a fraction of a
/// second old.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The announced address of the primary.
    pub primary: Endpoint,
    /// The primary's state.
    pub progress: Progress,
    /// The acknowledgement mode (`spec.cluster.acknowledge`).
    pub acknowledge: Acknowledge,
    /// The other members of the replica set.
    pub replicas: Vec<ReplicaInfo>,
    /// All other nodes that are reachable. Each of them acts as a Sentinel.
    pub sentinels: Vec<Endpoint>,
    /// Nodes that have stopped sending messages. Client connections that they relay are closed.
    pub silent_nodes: Vec<MemberId>,
    /// A node of the cluster that may not be able to read all journal records of this release.
    pub incompatible_node: Option<IncompatibleNode>,
    /// The other cluster of a standby pairing, and whether the link to it works.
    pub paired_with: Option<(String, bool)>,
}

/// A node that keeps the primary from writing the journal records of newer releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncompatibleNode {
    /// The node has reported an older release.
    #[error("node {0} runs an older one; upgrade all nodes first")]
    Old(MemberId),
    /// The node has not reported since the primary's process started.
    #[error(
        "node {0} has not reported its version; try again once it runs, or remove it with \
         `corelane cluster remove {0}`"
    )]
    Unknown(MemberId),
}

impl Topology {
    /// A copy of the topology, with the TLS ports if the client connected to the TLS port `port`.
    pub fn for_client_of(&self, port: Option<u16>) -> Self {
        let mut topology = self.clone();
        let mut nodes = self.sentinels.iter().chain([&self.primary]);
        if port.is_some() && nodes.any(|node| node.tls_port == port) {
            let replicas = topology.replicas.iter_mut().map(|replica| &mut replica.endpoint);
            for node in replicas.chain(&mut topology.sentinels).chain([&mut topology.primary]) {
                node.port = node.tls_port.unwrap_or(node.port);
            }
        }
        topology
    }

    /// The end of the primary's log.
    pub fn offset(&self) -> Offset {
        self.progress.offset.unwrap_or(0)
    }
}

/// The progress of the in-sync replicas.
#[derive(Debug, Default)]
pub struct ConfirmedPositions {
    /// The journal positions up to which the replicas have confirmed changes, for WAIT.
    pub received: ReplicaPositions,
    /// The journal positions up to which the replicas have changes on disk, for WAITAOF.
    pub durable: ReplicaPositions,
    /// The memory that the roomiest replica has left for a long write.
    pub room: ReplicaRoom,
}

/// The bytes that a replica has left for data in transit. The default is ample.
#[derive(Debug)]
pub struct ReplicaRoom(AtomicU64);

impl Default for ReplicaRoom {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl ReplicaRoom {
    /// Publishes the free bytes. `None` is ample.
    pub fn set(&self, bytes: Option<u64>) {
        self.0.store(bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The free bytes.
    #[inline]
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed) as usize
    }
}

/// The journal position of each in-sync replica, stored as the position plus one.
#[derive(Debug, Default)]
pub struct ReplicaPositions([AtomicU64; MAX_REPLICAS]);

impl ReplicaPositions {
    /// Replaces all positions.
    pub fn set(&self, positions: impl Iterator<Item = Position>) {
        let mut sorted = [0; MAX_REPLICAS];
        sorted.iter_mut().zip(positions).for_each(|(slot, position)| *slot = position.0 + 1);
        // Sorted, so that a reader between two stores never counts one replica twice.
        sorted.sort_unstable_by(|a, b| b.cmp(a));
        self.0.iter().zip(sorted).for_each(|(slot, value)| slot.store(value, Ordering::Release));
    }

    /// How many in-sync replicas have all batches up to `position`.
    pub fn count(&self, position: Position) -> usize {
        self.0.iter().take_while(|slot| slot.load(Ordering::Acquire) > position.0).count()
    }
}

/// One shard's view of replication, while its node is the primary.
#[derive(Debug)]
pub struct ShardReplication {
    /// The topology of the node's replica set.
    pub topology: Arc<Topology>,
    /// The progress of the in-sync replicas.
    pub confirmed: Arc<ConfirmedPositions>,
    /// Set once a shard has accepted a write whose journal record type older releases cannot read.
    pub has_new_records: Arc<AtomicBool>,
    /// Number of journal batches that the shard has closed. WAIT uses it to tell when its client's
    /// writes have a journal position.
    pub batch_ends: u64,
    /// The node's journal position when the shard last closed a journal batch.
    pub end: Position,
    /// Encoded PUBLISH messages to be forwarded to subscribers that are connected directly to the
    /// replicas (`--resp-direct`).
    pub published: Vec<u8>,
}

/// A replica's view of its replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// The ID of this node.
    pub me: MemberId,
    /// The primary that serves clients, with its epoch; `None` during a failover.
    pub serving: Option<(MemberId, Epoch)>,
    /// The announced address of the replica set's primary, according to the cluster state committed
    /// through Raft.
    pub primary: Arc<Endpoint>,
    /// The slots that this node's replica set owns.
    pub stripes: StripeSet,
    /// The acknowledgement mode (`spec.cluster.acknowledge`).
    pub acknowledge: Acknowledge,
    /// This replica's own replication state.
    pub progress: Progress,
}

/// One shard's view of replication, while its node has clients and is not the primary.
#[derive(Debug)]
pub struct ShardReplica {
    /// The node's replica set.
    pub upstream: Arc<Upstream>,
    /// Decides whether the replica may serve a read, from its read lease and the last change of
    /// each hash slot.
    pub gate: Arc<ReadGate>,
    /// The journal position up to which this shard has applied replicated changes.
    pub applied: Position,
    /// The `CLOCK_BOOTTIME` time against which the read lease is checked. Read after the current
    /// requests arrived and the latest replicated changes were applied.
    pub now: Nanos,
}

/// An operator's request that the primary hand its role over to a replica, passed atomically to the
/// replication thread.
#[derive(Debug, Default)]
pub struct FailoverRequest(AtomicU64);

impl FailoverRequest {
    /// Requests that the primary hand its role over to `successor`.
    pub fn set(&self, successor: Successor) {
        self.0.store(Successor::encode(Some(successor)), Ordering::Relaxed);
    }

    /// Takes the pending request for a change of primary, if any.
    pub fn take(&self) -> Option<Successor> {
        Successor::decode(self.0.swap(0, Ordering::Relaxed))
    }
}
