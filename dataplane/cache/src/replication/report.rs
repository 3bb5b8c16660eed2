//! Builds the replication thread's reports for commands, `status` and the log.

use std::sync::atomic::Ordering;

use replication::{
    CancelledMoves, Endpoint, MoveObstacle, MoveProgress, ReplicaInfo, Role, Topology, Upstream,
};
use shards::stripes::StripeSet;
use shards::time::Nanos;

use super::handle::{ReplicationStatus, ShareStatus};
use super::links::Links;
use super::port::Route;
use super::replica_set::KnownEndpoints;
use super::session::{Resources, Session};

/// Cancelled slot moves in a row from which they are a problem. A single failover cancels fewer.
const MIN_REPORTED_CANCELS: u32 = 3;

/// Describes the node's replica set for ROLE, INFO and SENTINEL. A replica that is not connected to
/// this node has no known address.
pub(super) fn topology(
    session: &Session,
    links: &Links,
    own: &Endpoint,
    now: Nanos,
) -> Option<Topology> {
    let replica = |state: replication::ReplicaState| {
        let (_, hello) = links.peers().find(|(node, _)| *node == state.node)?;
        Some(ReplicaInfo { endpoint: hello.endpoint.clone(), state })
    };
    Some(Topology {
        primary: own.clone(),
        progress: session.replicator.progress(),
        acknowledge: session.cluster.map.as_ref()?.spec.acknowledge,
        replicas: session.replicator.replicas().filter_map(replica).collect(),
        sentinels: links.peers().map(|(_, hello)| hello.endpoint.clone()).collect(),
        paired_with: session.standby.pair.status(now).map(|it| (it.peer, it.problem.is_none())),
        silent_nodes: links.silent(now).collect(),
        incompatible_node: session
            .replicator
            .incompatible_node(session.cluster.requires_new_records),
    })
}

/// Builds the view of the replica set that a node which is not a primary needs to serve commands:
/// the current primary, the set's hash slots and the replication progress.
pub(super) fn upstream(session: &Session, endpoints: &KnownEndpoints) -> Option<Upstream> {
    let (map, me) = (session.cluster.map.as_ref()?, session.cluster.me);
    let serving = session.replicator.serving_primary().filter(|(node, _)| *node != me);
    let index = map.set_of(me);
    let primary = serving.map_or(map.sets[index.unwrap_or(0)].primary, |(node, _)| node);
    Some(Upstream {
        me,
        serving,
        primary: endpoints.of(primary).cloned().unwrap_or_default(),
        stripes: index.map_or(StripeSet::EMPTY, |index| map.owned_by(index)),
        acknowledge: map.spec.acknowledge,
        progress: session.replicator.progress(),
    })
}

pub(super) fn status(
    session: &Session,
    node: &mut Resources,
    memory_limit: u64,
    now: Nanos,
) -> ReplicationStatus {
    let progress = session.replicator.progress();
    let mut problems: Vec<String> = node.disk.fault().into_iter().map(str::to_owned).collect();
    problems.extend(session.fault.iter().map(|fault| fault.reason.clone()));
    if node.stores.is_stalled(now) {
        problems.push("a shard does not respond".into());
    }
    if let Some(skew) = progress.clock_skew_ms {
        let direction = if skew > 0 { "ahead of" } else { "behind" };
        let seconds = (skew.unsigned_abs() + 500) / 1_000;
        problems.push(format!("its clock is {seconds} s {direction} the majority's"));
    }
    let rejected = node.links.rejected(now);
    problems.extend(
        rejected.map(|peer| format!("its Redis password differs from that of node {peer}")),
    );
    if let Some(MoveProgress { to, slots, state: Err(MoveObstacle::Memory { needed, free }) }) =
        progress.moving
    {
        let (needed, free) = (needed.div_ceil(1 << 20), free >> 20);
        problems.push(format!(
            "the move of {slots} slots to node {to} is refused: they need about {needed} MiB of memory, and \
             it has {free} MiB free; raise maxmemory or remove keys"
        ));
    }
    problems.extend(progress.cancelled_moves.and_then(cancellation_problem));
    let map = session.cluster.map.as_ref();
    let index = map.and_then(|map| map.set_of(session.cluster.me));
    let set = map.map(|map| &map.sets[index.unwrap_or(0)]);
    let share = map.filter(|map| map.slots.is_some()).map(|map| ShareStatus {
        set: index,
        slots: index.map_or(0, |index| map.owned_by(index).slot_count()),
        unbalanced_slots: session.unbalanced_slots,
        primaries: map.spec.primaries,
        sets: map.sets.len(),
        takes_clients: node.stores.route() != Route::Wait,
    });
    ReplicationStatus {
        share,
        capacity: node.stores.capacity(memory_limit),
        progress,
        primary: session.replicator.serving_primary().map(|(node, _)| node),
        missing_copies: map.map_or(0, |map| map.missing_copies()),
        in_sync: set.map_or(0, |set| set.in_sync.len()),
        replica_delays: session.replicator.replica_delays(),
        unanswered_clients: node.stores.shared.unanswered_clients.load(Ordering::Relaxed),
        problems,
        saved_keys: session.standby.saved_keys().or_else(|| session.saved_keys.clone()),
        pairing: session.standby.pair.status(now),
    }
}

fn cancellation_problem(moves: CancelledMoves) -> Option<String> {
    let CancelledMoves { count, to, reason } = moves;

    (count >= MIN_REPORTED_CANCELS)
        .then(|| format!("the move of slots to node {to} keeps being cancelled: {reason}"))
}

pub(super) fn log_changes(before: Option<&ReplicationStatus>, now: &ReplicationStatus) {
    let (old, new) = (before.map(|status| status.progress), now.progress);
    let epoch = new.epoch;
    if before.map(|status| status.primary) != Some(now.primary) {
        match now.primary {
            Some(_) if new.role == Role::Primary => {
                tracing::info!(epoch, "this node is the cache's primary")
            }
            Some(node) => tracing::info!(epoch, "node {node} is the cache's primary"),
            None if before.is_some() => {
                tracing::warn!(epoch, "the cache has no primary; Redis clients wait")
            }
            None => {}
        }
    }
    if new.resync_percent.is_some() && old.is_none_or(|old| old.resync_percent.is_none()) {
        tracing::info!(epoch, "a full resync of this replica has begun");
    }
    if new.role == Role::Replica && old.is_some_and(|old| old.is_in_sync != new.is_in_sync) {
        match new.is_in_sync {
            true => tracing::info!(epoch, "this replica is in sync"),
            false => tracing::info!(epoch, "this replica is no longer in sync"),
        }
    }
    if let Some((old, share)) = before.and_then(|status| status.share).zip(now.share)
        && new.role == Role::Primary
        && old.slots != share.slots
    {
        tracing::info!(
            epoch,
            slots = share.slots,
            left = share.unbalanced_slots,
            "slots have moved"
        );
    }
    if let Some(before) = before {
        log_lost_copies(before, now);
    }
    log_slow_replicas(before, now);
    super::standby::log_changes(before.and_then(|it| it.pairing.as_ref()), now.pairing.as_ref());
    // The details after a colon may change from moment to moment.
    let subject = |problem: &str| problem.split(':').next().map(str::to_owned);
    let is_new = |problem: &&String| {
        before.is_none_or(|status| {
            !status.problems.iter().any(|old| subject(old) == subject(problem))
        })
    };
    for problem in now.problems.iter().filter(is_new) {
        tracing::warn!("this node has a replication problem: {problem}");
    }
}

/// Logs on the primary that its in-sync set has shrunk. The replica may be unable to log that.
fn log_lost_copies(before: &ReplicationStatus, now: &ReplicationStatus) {
    let (epoch, copies) = (now.progress.epoch, now.in_sync);
    if now.progress.role != Role::Primary || before.progress.epoch != epoch {
        return;
    }
    match (copies < before.in_sync, now.missing_copies) {
        (false, _) => {}
        (true, 0) => tracing::info!(epoch, copies, "a replica has left the in-sync set"),
        (true, _) => tracing::warn!(epoch, copies, "a replica has left the in-sync set"),
    }
}

fn log_slow_replicas(before: Option<&ReplicationStatus>, now: &ReplicationStatus) {
    for replica in &now.replica_delays {
        let mut earlier = before.iter().flat_map(|status| &status.replica_delays);
        let (node, delay_ms) = (replica.node, replica.delay.0 / Nanos::MILLISECOND.0);
        match earlier.find(|it| it.node == node).map(|it| (it.is_slow, replica.is_slow)) {
            Some((false, true)) => tracing::warn!(delay_ms, "the replica on node {node} is slow"),
            Some((true, false)) => tracing::info!("the replica on node {node} keeps up again"),
            _ => {}
        }
    }
    let handovers = |status: &ReplicationStatus| status.progress.counters.stall_handovers;
    if before.is_some_and(|before| handovers(before) < handovers(now)) {
        tracing::warn!("this node's disk is stalled, so it hands the cache over to a replica");
    }

    let cancelled = |status: &ReplicationStatus| status.progress.counters.cancelled_failovers;
    if before.is_some_and(|before| cancelled(before) < cancelled(now)) {
        tracing::warn!("cancelled a failover, because a script or command has not ended in time");
    }
}

#[cfg(test)]
mod tests {
    use replication::CancelReason;

    use super::*;

    #[test]
    fn the_third_cancelled_move_is_a_problem_with_its_reason() {
        let problem = |count| {
            cancellation_problem(CancelledMoves { count, to: 2, reason: CancelReason::NoProgress })
        };
        let expected = "the move of slots to node 2 keeps being cancelled: \
                        the copy has made no progress for 30 s";

        assert_eq!(problem(2), None);
        assert_eq!(problem(3).as_deref(), Some(expected));
    }
}
