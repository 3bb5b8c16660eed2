//! The primaries that requests are sent to, as this node currently knows them.

use std::sync::Arc;

use driver::Driver;
use shards::ids::SlotId;
use shards::link::MemberId;
use shards::replica_map::epoch_number;
use shards::slot_routing::ClusterTopology;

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
    /// Any primary will do. Resolves to [`Routes::preferred_primary`].
    AnyPrimary,
}

/// A snapshot of the cache's topology, from which the Redis proxy finds the primary for each
/// request.
pub(super) enum Routes {
    /// The cache has never been sharded. Holds its only primary with the number of its epoch, or
    /// `None` while it has none.
    Single(Option<(Node, u64)>),
    Slots(Arc<ClusterTopology>),
}

impl Routes {
    pub(super) fn of<D: Driver>(cx: &Context<'_, D>) -> Self {
        match (&cx.shard.routing, cx.route()) {
            (Some(routing), _) => Self::Slots(routing.topology.clone()),
            (None, Route::Local) => {
                let epoch = cx.shard.replication.as_ref().map(|it| it.topology.progress.epoch);
                Self::Single(Some((Node::Local, epoch.unwrap_or(0))))
            }
            (None, Route::Remote(node, epoch)) => {
                Self::Single(Some((Node::Remote(node), epoch_number(epoch))))
            }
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
            Self::Single(primary) => return primary.map(|(node, _)| node),
            Self::Slots(topology) => topology,
        };
        let set = match target {
            Target::Slot(slot) => topology.map.slots.as_ref().map_or(0, |slots| slots.owner(slot)),
            Target::Set(set) => set,
            Target::AnyPrimary => return self.preferred_primary(|_| ()),
        };
        let primary = topology.map.sets.get(set)?.primary;
        let node = if primary == topology.me { Node::Local } else { Node::Remote(primary) };
        topology.nodes.get(&primary)?.is_connected.then_some(node)
    }

    /// The reachable primaries.
    pub(super) fn primaries(&self) -> impl Iterator<Item = Node> {
        (0..self.sets()).filter_map(|set| self.resolve(Target::Set(set)))
    }

    /// Whether the primary of a set is reachable, and so are the copies that its replies wait for.
    pub(super) fn can_serve(&self, set: usize) -> bool {
        let has_copies = |topology: &ClusterTopology| {
            let is_connected =
                |node: &&MemberId| topology.nodes.get(node).is_some_and(|it| it.is_connected);
            let in_sync = &topology.map.sets[set].in_sync;
            in_sync.keys().filter(is_connected).count()
                >= in_sync.len().min(topology.map.spec.min_in_sync())
        };
        self.resolve(Target::Set(set)).is_some()
            && match self {
                Self::Single(_) => true,
                Self::Slots(topology) => has_copies(topology),
            }
    }

    /// The reachable primary that most likely serves. Among those that can, it is the first with
    /// the lowest `rank`.
    pub(super) fn preferred_primary<R: Ord>(&self, rank: impl Fn(Node) -> R) -> Option<Node> {
        let sets = (0..self.sets()).filter_map(|set| Some((set, self.resolve(Target::Set(set))?)));
        sets.min_by_key(|(set, node)| (!self.can_serve(*set), rank(*node))).map(|(_, node)| node)
    }

    /// Whether a node is known to be no primary. One that is only unreachable may still be one.
    pub(super) fn has_replaced(&self, node: Node) -> bool {
        match self {
            Self::Single(primary) => primary.is_some_and(|(primary, _)| primary != node),
            Self::Slots(topology) => {
                let id = if let Node::Remote(id) = node { id } else { topology.me };
                topology.map.sets.iter().all(|set| set.primary != id)
            }
        }
    }

    /// A number that changes with each slot move and failover, and is the same on all nodes.
    pub(super) fn version(&self) -> u64 {
        let topology = match self {
            Self::Single(primary) => return primary.map_or(0, |(_, epoch)| epoch),
            Self::Slots(topology) => topology,
        };
        let epochs = topology.map.sets.iter().map(|set| epoch_number(set.epoch));
        epochs.chain(topology.map.slots.as_ref().map(|slots| slots.version)).sum()
    }
}

/// Notices replica sets that begin to serve.
#[derive(Default)]
pub(super) struct ServingSets {
    topology: Option<Arc<ClusterTopology>>,
    can_serve: Vec<bool>,
}

impl ServingSets {
    /// Whether a set other than the first has begun to serve since the last call.
    #[inline]
    pub(super) fn has_gained(&mut self, routes: &Routes) -> bool {
        let Routes::Slots(topology) = routes else { return false };
        if self.topology.as_ref().is_some_and(|known| Arc::ptr_eq(known, topology)) {
            return false;
        }
        self.topology = Some(topology.clone());
        let can_serve = (0..routes.sets()).map(|set| routes.can_serve(set)).collect();
        let before = std::mem::replace(&mut self.can_serve, can_serve);
        (1..routes.sets()).any(|set| self.can_serve[set] && before.get(set) != Some(&true))
    }
}

#[cfg(test)]
mod tests {
    use replication::millis;
    use shards::replica_map::{ClusterSpec, ReplicaMap, ReplicaSet};
    use shards::slot_routing::KnownNode;

    use super::*;
    use crate::resp_proxy::links::Links;

    /// The primaries 1 and 3 with the replicas 2 and 4, as the spare 5 sees them.
    fn routes(connected: &[MemberId]) -> Routes {
        let set = |primary| ReplicaSet {
            in_sync: [(primary, 0), (primary + 1, 0)].into(),
            ..ReplicaSet::new(primary, 0)
        };
        let spec = ClusterSpec { primaries: 2, replicas: 1, ..ClusterSpec::default() };
        let mut map = ReplicaMap::new(1, spec, set(1));
        map.sets.push(set(3));
        let known = |node| KnownNode {
            endpoint: Default::default(),
            is_connected: connected.contains(&node),
        };
        let nodes = (1..=4).map(|node| (node, known(node))).collect();
        Routes::Slots(Arc::new(ClusterTopology { map: Arc::new(map), me: 5, nodes }))
    }

    #[test]
    fn a_login_goes_to_a_primary_that_serves() {
        let mut links = Links::default();
        let chosen = |links: &Links, connected: &[MemberId], at| {
            links.resolve(&routes(connected), Target::AnyPrimary, millis(at))
        };
        let (all, [first, second]) = ([1, 2, 3, 4], [1, 3].map(Node::Remote));
        assert_eq!(chosen(&links, &all, 0), Some(first));
        assert_eq!(chosen(&links, &[1, 3, 4], 0), Some(second));
        assert_eq!(chosen(&links, &[3], 0), Some(second));
        links.avoid(first, millis(0));
        assert_eq!(chosen(&links, &all, 1), Some(second));
        links.avoid(second, millis(2));
        assert_eq!(chosen(&links, &all, 3), Some(first), "it has failed longer ago");
    }
}
