//! The virtual nodes of a simulation: one, or the three that share a rate limit. The node with the
//! earliest action runs next.

use shards::ids::ShardId;
use shards::time::Nanos;

use crate::machine::START;
use crate::meter::Timing;
use crate::network::Peer;
use crate::node::{NodeError, VirtualNode};
use crate::setup::{NodeSetup, Port};
use crate::totals::Totals;

/// Virtual time without any reply after which a run has failed.
const STALL_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);
/// Virtual time in which the nodes find each other. Until then, each decides all its requests itself.
const JOIN_TIME: Nanos = Nanos::SECOND;

/// Equal nodes whose shards run in virtual time. All results are those of the first node. It starts
/// with [`Timing::Fixed`].
pub struct VirtualCluster {
    nodes: Vec<VirtualNode>,
}

impl VirtualCluster {
    /// Creates the nodes, without keys or clients.
    ///
    /// # Errors
    /// Fails if the number of shards is invalid.
    pub fn start(setup: &NodeSetup) -> Result<Self, NodeError> {
        let members = 1..=setup.limit.members();
        let nodes = members.map(|me| VirtualNode::start(setup, me)).collect::<Result<_, _>>()?;
        let mut cluster = Self { nodes };
        if cluster.size() > 1 {
            cluster.run(0, JOIN_TIME)?;
        }
        Ok(cluster)
    }

    /// The number of nodes.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Sets how long later turns take.
    pub fn set_timing(&mut self, timing: Timing) {
        self.nodes.iter_mut().for_each(|node| node.set_timing(timing));
    }

    /// Changes the estimated time after which commands are paused.
    pub fn set_quota_time(&mut self, time: Nanos) {
        self.nodes.iter_mut().for_each(|node| node.set_quota_time(time));
    }

    /// Makes callgrind count the shards' instructions from now on. It must have been started with
    /// `--instr-atstart=no --collect-atstart=no`. Without callgrind this has no effect.
    pub fn count_instructions(&mut self) {
        self.nodes[0].count_instructions();
    }

    /// Calls `observer` whenever a shard polls its driver: in each turn, and in each pause of a command.
    pub fn on_poll(&mut self, observer: Box<dyn FnMut()>) {
        self.nodes[0].on_poll(observer);
    }

    /// Connects a client to the node with the index `node`.
    pub fn connect(&mut self, node: usize, port: Port, client: Box<dyn Peer>) {
        self.nodes[node].connect(0, port, client);
    }

    /// Connects a client to the cluster port of a shard of the first node.
    pub fn connect_to_shard(&mut self, shard: ShardId, client: Box<dyn Peer>) {
        self.nodes[0].connect(shard.0.into(), Port::Cluster, client);
    }

    /// The number of shards that own keys now.
    pub fn key_shards(&self) -> u64 {
        self.nodes[0].key_shards()
    }

    /// Runs until the clients have received `replies` more replies and `duration` has passed.
    ///
    /// # Errors
    /// Fails at a wrong reply, or if a node stops serving a client.
    pub fn run(&mut self, replies: u64, duration: Nanos) -> Result<Totals, NodeError> {
        let before = self.nodes[0].totals();
        let (replies, end) = (before.counts.replies + replies, before.elapsed.after(duration));
        let mut last_reply = (before.counts.replies, before.elapsed);
        loop {
            if self.nodes.iter().any(|node| node.machine().has_closed_client) {
                return Err(NodeError::Closed);
            }
            let machine = self.nodes[0].machine();
            let (received, elapsed) = (machine.counts.replies, machine.now.since(START));
            drop(machine);
            if received >= replies && elapsed >= end {
                return Ok(self.nodes[0].totals().since(&before));
            } else if received > last_reply.0 {
                last_reply = (received, elapsed);
            } else if elapsed.since(last_reply.1) > STALL_TIMEOUT {
                return Err(NodeError::Stalled);
            }
            self.perform_next_action()?;
        }
    }

    fn perform_next_action(&mut self) -> Result<(), NodeError> {
        let next_time = |node: &VirtualNode| node.machine().agenda.next_time();
        let due = self.nodes.iter_mut().filter_map(|node| Some((next_time(node)?, node)));
        let (_, node) = due.min_by_key(|(at, _)| *at).ok_or(NodeError::Stalled)?;
        node.perform_next_action()?;
        for packet in node.take_packets() {
            self.nodes[packet.to as usize - 1].receive_packet(packet);
        }
        Ok(())
    }
}
