//! The primary's choice of its replica set's members: spare nodes fill vacancies and replace absent
//! members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::link::MemberId;
use base::replica_map::SlowNodes;
use base::time::Nanos;

use super::context::Context;
use super::delay::has_stalled;
use super::message::FailureDomain;
use super::millis;

/// How long a member may be absent before a spare replaces it. Long enough that a restart does not
/// cause a full resync.
const REPLACE_AFTER: Nanos = millis(30_000);
/// How long a new primary waits for the status of all spare nodes before it chooses replicas among
/// those that have reported.
const DISCOVERY: Nanos = millis(1_000);

#[derive(Debug)]
pub(super) struct Membership {
    since: Nanos,
    /// When each node was last healthy enough to be a replica.
    last_fit: BTreeMap<MemberId, Nanos>,
    /// When each node was last known to be loading its stored keys.
    last_loading: BTreeMap<MemberId, Nanos>,
}

impl Membership {
    pub(super) fn new(now: Nanos) -> Self {
        Self { since: now, last_fit: BTreeMap::new(), last_loading: BTreeMap::new() }
    }

    /// Whether all reachable nodes have had time to report to this primary.
    pub(super) fn is_settled(&self, now: Nanos) -> bool {
        now.since(self.since) >= DISCOVERY
    }

    /// Restarts the time after which a spare replaces `node`, which is loading its keys.
    pub(super) fn keep(&mut self, node: MemberId, now: Nanos) {
        self.last_loading.insert(node, now);
    }

    /// The members that the replica set should have.
    pub(super) fn wanted(&mut self, cx: &Context) -> BTreeSet<MemberId> {
        let (set, nodes) = (&cx.view.set, &cx.view.nodes);
        let status = |node: MemberId| cx.peers.status(node, cx.now);
        // A stalled replica that is still in sync is one of the last two copies.
        let is_out_for_its_disk = |node: MemberId| {
            cx.view.spec.slow_nodes == SlowNodes::Avoid
                && !set.in_sync.contains_key(&node)
                && has_stalled(cx, node)
        };
        let is_fit = |node: &MemberId| {
            status(*node).is_some_and(|it| it.health.can_replicate()) && !is_out_for_its_disk(*node)
        };
        self.last_fit.extend(nodes.iter().copied().filter(is_fit).map(|node| (node, cx.now)));
        let is_absent = |node: &MemberId| {
            let last_seen = self.last_fit.get(node).max(self.last_loading.get(node));
            cx.now.since(*last_seen.unwrap_or(&self.since)) >= REPLACE_AFTER
        };
        let replicas = set.members.intersection(nodes).copied().filter(|node| *node != cx.me);
        let (draining, replicas): (Vec<_>, Vec<_>) =
            replicas.partition(|node| cx.view.is_draining(*node));
        let replicas = replicas.into_iter();
        // A set that is being removed does not grow: the remaining sets need the spares.
        let is_surplus = cx.view.index >= cx.view.spec.primaries;
        let max_replicas = if is_surplus { set.members.len() - 1 } else { usize::MAX };
        // A primary that drains needs a successor in addition to the replicas.
        let wanted =
            cx.view.spec.replicas.min(max_replicas) + usize::from(cx.view.is_draining(cx.me));
        let (absent, mut chosen): (Vec<_>, Vec<_>) = replicas.partition(is_absent);
        chosen.sort_by_key(|node| !set.in_sync.contains_key(node));

        let has_all_reports = nodes.iter().all(|node| *node == cx.me || status(*node).is_some());
        let may_choose = has_all_reports || self.is_settled(cx.now);
        while may_choose && chosen.len() < wanted {
            let domains = chosen.iter().filter_map(|node| Some(status(*node)?.domain));
            let used: Vec<FailureDomain> = domains.chain([cx.local.domain]).collect();
            let is_free = |node: &MemberId| !cx.view.is_taken(*node) && !cx.view.is_draining(*node);
            let spares = nodes.iter().copied().filter(is_free);
            let spares = spares.filter(|node| is_fit(node) && !chosen.contains(node));
            let best = spares.min_by_key(|node| {
                let domain = status(*node).map(|it| it.domain).unwrap_or_default();
                let shares_zone = used.iter().any(|other| other.zone == domain.zone);
                let shares_host = used.iter().any(|other| other.host == domain.host);
                (shares_zone, shares_host, Reverse(unplaced_in_zone(cx, domain.zone)))
            });
            let Some(spare) = best else { break };
            chosen.push(spare);
        }
        chosen.truncate(wanted);
        // A replica that drains stays until those that replace it are in sync.
        let is_replaced = may_choose && chosen.iter().all(|node| set.in_sync.contains_key(node));
        let kept =
            draining.into_iter().filter(|node| !is_replaced && set.in_sync.contains_key(node));
        chosen.into_iter().chain(absent).take(wanted).chain(kept).chain([cx.me]).collect()
    }
}

/// Counts the nodes in an availability zone that are spares or belong to a replica set with too few
/// members. New replicas come from the zone with the highest count, so that other replica sets can
/// still spread across zones.
fn unplaced_in_zone(cx: &Context, zone: u64) -> usize {
    let map = &cx.view.map;
    let is_unplaced = |node: MemberId| {
        map.set_of(node).is_none_or(|set| map.sets[set].members.len() <= map.spec.replicas)
    };
    cx.view
        .nodes
        .iter()
        .filter(|node| is_unplaced(**node) && cx.zone_of(**node) == Some(zone))
        .count()
}
