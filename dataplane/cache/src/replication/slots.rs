//! Applies each slot plan (which hash slots the node serves, holds back or discards) to the shards,
//! from the replication thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use replication::{Endpoint, SlotPlan};
use shards::link::MemberId;
use shards::replica_map::ReplicaMap;
use shards::slot_routing::{ClusterTopology, KnownNode};
use shards::stripes::StripeSet;
use store::journal::Position;

use super::disk::Disk;
use super::links::Links;
use super::port::{Route, SlotDirective};
use super::stores::Stores;

#[derive(Default)]
pub(super) struct SlotControl {
    /// The slot plan (which hash slots to serve, hold back or discard) last sent to the shards, and
    /// whether the node serves clients under it.
    directed: Option<(SlotPlan, bool)>,
    generation: u64,
    /// Hash slots for which all shards are known to execute commands.
    open: StripeSet,
    /// The replication stream position of the node's last write at the time when all shards had
    /// applied the latest change to the hash slots that they serve.
    barrier: Option<Position>,
    topology: Option<Arc<ClusterTopology>>,
}

impl SlotControl {
    /// The slot plan (which hash slots to serve, hold back or discard) that all shards have
    /// applied, and whether the keys of its discarded slots are gone.
    pub(super) fn reached(
        &mut self,
        stores: &Stores,
        disk: &Disk,
        always: bool,
    ) -> Option<(SlotPlan, bool)> {
        let (plan, is_serving) = self.directed?;
        let is_clean = stores.slots_settled(self.generation)?;
        self.open = if is_serving { plan.executed } else { StripeSet::EMPTY };
        let barrier = *self.barrier.get_or_insert_with(|| disk.end());
        let is_collected = stores.next_batch.is_none_or(|next| next > barrier);
        let is_stored = !(always || plan.needs_sync) || disk.written() >= barrier;
        (is_collected && is_stored).then_some((plan, is_clean))
    }

    /// Builds the update that tells the shards which hash slots to serve. `None` if the cache is
    /// not sharded.
    pub(super) fn directive(
        &mut self,
        plan: Option<SlotPlan>,
        route: Route,
        stores: &Stores,
    ) -> Option<SlotDirective> {
        let Some((plan, topology)) = plan.zip(self.topology.clone()) else {
            self.directed = None;
            return None;
        };
        let is_serving = route == Route::Local;
        if self.directed.is_none() {
            // Clients of a cache that becomes sharded are not interrupted.
            self.open =
                if stores.route() == Route::Local { StripeSet::ALL } else { StripeSet::EMPTY };
        }
        if self.directed.replace((plan, is_serving)) != Some((plan, is_serving)) {
            (self.generation, self.barrier) = (self.generation + 1, None);
        }
        self.open = if is_serving { self.open & plan.executed } else { StripeSet::EMPTY };
        let held =
            if is_serving { plan.held | (plan.executed - self.open) } else { StripeSet::EMPTY };
        Some(SlotDirective {
            generation: self.generation,
            plan,
            admitted: self.open - held,
            held,
            topology,
        })
    }

    /// Updates the Redis Cluster topology from the placement of primaries and replicas, and from
    /// the addresses that connected nodes announce. A node's address is kept after it disconnects.
    pub(super) fn update_topology(
        &mut self,
        map: &Arc<ReplicaMap>,
        me: (MemberId, &Endpoint),
        links: &Links,
    ) {
        if map.slots.is_none() {
            self.topology = None;
            return;
        }
        let before = self.topology.iter().flat_map(|topology| &topology.nodes);
        let mut nodes: BTreeMap<MemberId, KnownNode> = before
            .filter(|(node, _)| map.set_of(**node).is_some())
            .map(|(node, known)| (*node, KnownNode { is_connected: false, ..known.clone() }))
            .collect();
        let connected = links.peers().map(|(node, hello)| (node, &hello.endpoint)).chain([me]);
        nodes.extend(
            connected
                .map(|(node, at)| (node, KnownNode { endpoint: at.clone(), is_connected: true })),
        );
        let topology = ClusterTopology { map: map.clone(), me: me.0, nodes };
        if self.topology.as_deref() != Some(&topology) {
            self.topology = Some(Arc::new(topology));
        }
    }

    /// Whether the address of every primary is known.
    pub(super) fn knows_all_primaries(&self) -> bool {
        let knows_all = |it: &Arc<ClusterTopology>| {
            it.map.sets.iter().all(|set| it.nodes.contains_key(&set.primary))
        };
        self.topology.as_ref().is_some_and(knows_all)
    }
}
