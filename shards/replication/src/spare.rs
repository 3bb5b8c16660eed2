//! The role of a node outside any replica set: drops the keys of a replica set that it has left,
//! starts a missing replica set, or takes over one whose nodes have all been removed.

use base::link::MemberId;
use base::replica_map::{Epoch, Incarnation, MapChange, ReplicaSet, epoch_number, set_id};
use base::time::Nanos;

use super::context::{Action, Context, PROPOSAL_RETRY, StoreMode};
use super::log::LogPosition;
use super::message::Health;
use super::millis;

/// How long a spare node's keys must stay obsolete and unchanged before they are dropped. Longer
/// than a peer's status stays valid, so that the node first learns if a primary has just made it a
/// replica.
const DROP_DELAY: Nanos = millis(1_500);

/// Identifies the state of the node's keys: the random ID of its copy, and its position in the
/// replication log.
type CopyId = (Incarnation, Option<LogPosition>);

#[derive(Debug)]
pub(super) struct Spare {
    next_proposal: Nanos,
    /// The epoch under which this process has proposed to take over a replica set that has no nodes
    /// left.
    takeover: Option<Epoch>,
    /// The obsolete copy of the keys that is about to be dropped, and the time since which it is
    /// obsolete.
    obsolete: Option<(CopyId, Nanos)>,
    /// Identifies the node's empty state just after it last dropped an obsolete copy of the keys,
    /// so that it is not dropped again.
    emptied: Option<CopyId>,
}

impl Spare {
    pub(super) fn new(now: Nanos) -> Self {
        Self {
            next_proposal: now.after(PROPOSAL_RETRY),
            takeover: None,
            obsolete: None,
            emptied: None,
        }
    }

    /// Whether this node was a spare when it became the primary of `set`, so that the replica set
    /// starts without keys.
    pub(super) fn starts_empty(&self, set: &ReplicaSet) -> bool {
        set.id() != 0 && epoch_number(set.epoch) == 1 || self.takeover == Some(set.epoch)
    }

    /// Drops keys, users and functions that no primary keeps up to date any more.
    pub(super) fn drop_obsolete_copy(&mut self, cx: &mut Context, is_resyncing: bool) {
        let copy = (cx.incarnation, cx.log.position());
        if is_resyncing || self.emptied == Some(copy) || !is_confirmed_spare(cx) {
            self.obsolete = None;
            return;
        }
        self.obsolete.take_if(|(known, _)| *known != copy);
        let (_, since) = *self.obsolete.get_or_insert((copy, cx.now));
        if cx.now.since(since) >= DROP_DELAY {
            cx.invalidate_log();
            cx.empty_stores();
            self.emptied = Some((cx.incarnation, None));
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        if cx.now < self.next_proposal || !cx.view.map.is_sharded() || !is_first_spare(cx) {
            return;
        }
        let (map, nodes) = (&cx.view.map, &cx.view.nodes);
        let is_removed = |node| map.draining.contains(&node) && !nodes.contains(&node);
        let orphan = map.sets.iter().find(|set| set.nodes().all(is_removed));
        let change = match orphan {
            Some(set) => {
                // The removed primary may still hold leases.
                cx.last_grant = cx.now;
                let version = set.version + 1;
                let epoch = map.next_epoch(set.epoch, cx.incarnation);
                self.takeover = Some(epoch);
                let first = ReplicaSet::new(cx.me, cx.incarnation);
                MapChange::Set(ReplicaSet { version, epoch, is_handover: false, ..first })
            }
            None if map.sets.len() < map.spec.primaries => MapChange::AddSet(cx.me, cx.incarnation),
            None => return,
        };
        self.next_proposal = cx.now.after(PROPOSAL_RETRY);
        cx.actions.push(Action::Propose(change));
    }
}

/// Whether this node is in no replica set, and the running primaries confirm that its replica map
/// is current.
///
/// The node's own map is not enough: after a restart, Raft replays maps that are long outdated.
fn is_confirmed_spare(cx: &Context) -> bool {
    let (map, own_epoch) = (&cx.view.map, cx.log.tail().epoch);
    let is_current = |set: &ReplicaSet| {
        (set.id() != set_id(own_epoch) || set.epoch >= own_epoch)
            && cx.peers.status(set.primary, cx.now).is_some_and(|status| {
                (status.set, status.version) == (set.id(), set.version)
                    && set.is_in_sync(set.primary, status.incarnation)
            })
    };
    map.set_of(cx.me).is_none()
        && cx.local.mode == Some(StoreMode::Replica)
        && map.sets.len() >= map.spec.primaries
        && map.sets.iter().all(is_current)
}

/// Whether this node is the spare that should become the next new primary: the first healthy one
/// among those whose availability zone has the fewest primaries.
fn is_first_spare(cx: &Context) -> bool {
    let view = &cx.view;
    let is_healthy = |node: MemberId| match cx.peers.status(node, cx.now) {
        _ if node == cx.me => {
            cx.health() == Health::Good && cx.local.mode == Some(StoreMode::Replica)
        }
        status => status.is_some_and(|status| status.health == Health::Good),
    };
    let is_spare = |node: &MemberId| view.map.set_of(*node).is_none() && !view.is_draining(*node);
    let primaries_in_zone = |node: &MemberId| {
        view.map.sets.iter().filter(|set| cx.zone_of(set.primary) == cx.zone_of(*node)).count()
    };
    let candidates = view.nodes.iter().copied().filter(|node| is_spare(node) && is_healthy(*node));
    is_spare(&cx.me) && candidates.min_by_key(primaries_in_zone) == Some(cx.me)
}
