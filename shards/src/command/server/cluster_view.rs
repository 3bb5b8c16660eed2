//! The nodes that a cluster client sees: the shards of this node, or the nodes of a sharded cache.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;

use crate::command::Context;
use crate::command::redirect::{reached_address, reached_port};
use crate::ids::{SLOTS, ShardId, SlotId};
use crate::link::MemberId;
use crate::replica_map::epoch_number;
use crate::slot_routing::{ClusterTopology, port_index};

/// One node of the cluster, as a Redis Cluster client sees it.
pub(super) struct Instance {
    /// The node ID: forty hexadecimal digits.
    pub(super) id: String,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_me: bool,
    pub(super) is_connected: bool,
}

/// A primary with its replicas, which Redis Cluster calls a shard.
pub(super) struct Group {
    pub(super) id: String,
    pub(super) epoch: u64,
    pub(super) primary: Instance,
    pub(super) replicas: Vec<Instance>,
    pub(super) slots: Vec<RangeInclusive<u16>>,
}

impl Group {
    pub(super) fn instances(&self) -> impl Iterator<Item = &Instance> {
        std::iter::once(&self.primary).chain(&self.replicas)
    }
}

/// Lists each shard of this node as a cluster primary.
pub(super) fn of_shards(c: &Context<'_>) -> Vec<Group> {
    let (partition, all) = (c.shard.port_partition(), &c.node.info().cluster);
    let groups = all.iter().zip((0..partition.shards()).map(ShardId)).map(|(node, shard)| {
        let (first, last) = partition.slots(shard).into_inner();
        let (host, port) = (reached_address(c.session), reached_port(c.session, all, node));
        let primary = Instance {
            id: node.id.clone(),
            host,
            port,
            is_me: shard == c.shard.id,
            is_connected: true,
        };
        let range = first.get()..=last.get();
        let slots = vec![range];
        Group { id: node.shard_id.clone(), epoch: 0, primary, replicas: Vec::new(), slots }
    });
    groups.collect()
}

/// Lists the replica sets of a sharded cache as Redis Cluster shards. On the per-shard cluster
/// ports, each shard of a primary is listed separately.
///
/// A node that would be missing from its own list, such as a spare, lists itself as a primary
/// without slots.
pub(super) fn of_sets(c: &Context<'_>, topology: &ClusterTopology) -> Vec<Group> {
    let (map, kind) = (&topology.map, topology.port_kind(c.session));
    let ports =
        |node: MemberId| topology.nodes.get(&node).map_or(&[][..], |it| kind.ports(&it.endpoint));
    let own_index = if ports(topology.me).len() > 1 { usize::from(c.shard.id.0) } else { 0 };
    let instance = |node: MemberId, index: usize| {
        let (known, port) = (topology.nodes.get(&node)?, *ports(node).get(index)?);
        let number = if port == known.endpoint.port { 0 } else { port };
        Some(Instance {
            id: format!("{node:08x}{number:08x}{:024x}", map.id),
            host: known.endpoint.host.clone(),
            port,
            is_me: node == topology.me && index == own_index,
            is_connected: known.is_connected,
        })
    };
    let group = |set: u32, index: usize, epoch, primary, replicas| Group {
        id: format!("{set:08x}{index:08x}{:024x}", !map.id),
        epoch,
        primary,
        replicas,
        slots: Vec::new(),
    };
    let (mut groups, mut places) = (Vec::new(), Vec::new());
    for set in &map.sets {
        places.push((groups.len(), ports(set.primary).len()));
        groups.extend((0..ports(set.primary).len()).filter_map(|index| {
            let replicas = set.members.iter().filter(|node| **node != set.primary);
            let replicas = replicas.filter_map(|node| instance(*node, index)).collect();
            Some(group(
                set.id(),
                index,
                epoch_number(set.epoch),
                instance(set.primary, index)?,
                replicas,
            ))
        }));
    }
    for slot in (0..SLOTS).filter_map(SlotId::new) {
        let (first, count) = places[map.slots.as_ref().map_or(0, |slots| slots.owner(slot))];
        if count == 0 {
            continue;
        }
        let (ranges, number) = (&mut groups[first + port_index(count, slot)].slots, slot.get());
        match ranges.last_mut() {
            Some(last) if last.end() + 1 == number => *last = *last.start()..=number,
            _ => ranges.push(number..=number),
        }
    }
    if !groups.iter().flat_map(Group::instances).any(|it| it.is_me) {
        groups.extend(
            instance(topology.me, own_index)
                .map(|me| group(u32::MAX, own_index, 0, me, Vec::new())),
        );
    }
    groups
}
