//! The spare role in a sharded cache: starts a missing replica set, or takes over one whose nodes
//! have all been removed.

use super::context::{Action, Context, PROPOSAL_RETRY, StoreMode};
use super::message::Health;
use crate::link::MemberId;
use crate::replica_map::{MapChange, ReplicaSet};
use crate::time::Nanos;

#[derive(Debug)]
pub(super) struct Spare {
    next_proposal: Nanos,
}

impl Spare {
    pub(super) fn new(now: Nanos) -> Self {
        Self { next_proposal: now.after(PROPOSAL_RETRY) }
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
                let (version, epoch) = (set.version + 1, set.epoch + 1);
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

/// Whether this node is the healthy spare with the lowest number.
fn is_first_spare(cx: &Context) -> bool {
    let view = &cx.view;
    let is_healthy = |node: MemberId| match cx.peers.status(node, cx.now) {
        _ if node == cx.me => {
            cx.health() == Health::Good && cx.local.mode == Some(StoreMode::Replica)
        }
        status => status.is_some_and(|status| status.health == Health::Good),
    };
    let is_spare = |node: &MemberId| view.map.set_of(*node).is_none() && !view.is_draining(*node);
    is_spare(&cx.me)
        && view.nodes.iter().copied().filter(is_spare).find(|node| is_healthy(*node)) == Some(cx.me)
}
