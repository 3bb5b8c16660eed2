//! The primaries that requests are sent to, as this node currently knows them.

use std::sync::Arc;

use shards::ids::SlotId;
use shards::link::MemberId;
use shards::replica_map::epoch_number;
use shards::replication::ClusterTopology;

use crate::driver::Driver;
use crate::replication::port::Route;
use crate::shard::Context;

/// The node that the Redis proxy connects to: this node or another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    Local,
    Remote(MemberId),
}

/// The primary that a request is meant for. It is resolved again for each attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The primary that owns this hash slot.
    Slot(SlotId),
    /// The primary of the replica set with this index.
    Set(usize),
    /// Any primary will do. Resolves to the first reachable one, in the order of the replica sets.
    AnyPrimary,
}

/// A snapshot of the cache's topology, from which the Redis proxy finds the primary for each
/// request.
pub(super) enum Routes {
    /// The cache has never been sharded. Holds its only primary, or `None` while it has none.
    Single(Option<Node>),
    Slots(Arc<ClusterTopology>),
}

impl Routes {
    pub(super) fn of<D: Driver>(cx: &Context<'_, D>) -> Self {
        match (&cx.shard.routing, cx.route()) {
            (Some(routing), _) => Self::Slots(routing.topology.clone()),
            (None, Route::Local) => Self::Single(Some(Node::Local)),
            (None, Route::Remote(node, _)) => Self::Single(Some(Node::Remote(node))),
            (None, _) => Self::Single(None),
        }
    }

    pub(super) fn is_sharded(&self) -> bool {
        matches!(self, Self::Slots(topology) if topology.map.is_sharded())
    }

    /// Number of replica sets.
    pub(super) fn sets(&self) -> usize {
        match self {
            Self::Single(_) => 1,
            Self::Slots(topology) => topology.map.sets.len(),
        }
    }

    /// The node for a target; `None` while that primary is unreachable.
    pub(super) fn resolve(&self, target: Target) -> Option<Node> {
        let topology = match self {
            Self::Single(primary) => return *primary,
            Self::Slots(topology) => topology,
        };
        let set = match target {
            Target::Slot(slot) => topology.map.slots.as_ref().map_or(0, |slots| slots.owner(slot)),
            Target::Set(set) => set,
            Target::AnyPrimary => return self.primaries().next(),
        };
        let primary = topology.map.sets.get(set)?.primary;
        let node = if primary == topology.me { Node::Local } else { Node::Remote(primary) };
        topology.nodes.get(&primary)?.is_connected.then_some(node)
    }

    /// The reachable primaries.
    pub(super) fn primaries(&self) -> impl Iterator<Item = Node> {
        (0..self.sets()).filter_map(|set| self.resolve(Target::Set(set)))
    }

    /// Whether a node is known to be no primary. One that is only unreachable may still be one.
    pub(super) fn has_replaced(&self, node: Node) -> bool {
        match self {
            Self::Single(primary) => primary.is_some_and(|primary| primary != node),
            Self::Slots(topology) => {
                let id = if let Node::Remote(id) = node { id } else { topology.me };
                topology.map.sets.iter().all(|set| set.primary != id)
            }
        }
    }

    /// A number that changes with each slot move and failover, and is the same on all nodes.
    pub(super) fn version(&self) -> u64 {
        let Self::Slots(topology) = self else { return 0 };
        let epochs = topology.map.sets.iter().map(|set| epoch_number(set.epoch));
        epochs.chain(topology.map.slots.as_ref().map(|slots| slots.version)).sum()
    }
}
