//! Decides whether a node's disk is stalled, from the latencies that all nodes report.

use base::link::MemberId;
use base::replica_map::SlowNodes;
use base::time::Nanos;

use crate::context::Context;
use crate::millis;
use crate::peers::STATUS_INTERVAL;

/// Duration of one write or sync from which a disk counts as stalled.
pub const DISK_STALL_TIME: Nanos = millis(2_000);
/// How many times longer than a peer's operations a stalled one has taken. When all disks hang, the
/// peers' operations may have begun up to 0.75 s later, as far as their reports show.
const STALL_RATIO: u64 = 4;

/// How long a node's disk takes for a write or a sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskLatency {
    /// Age of the oldest operation that is still running; 0 if none is.
    pub pending: Nanos,
    /// The same, or the duration of the longest operation of the last seconds if that is longer.
    pub recent: Nanos,
}

impl DiskLatency {
    /// Combines the latencies of two kinds of operation.
    #[must_use]
    pub fn worst(self, other: Self) -> Self {
        Self { pending: self.pending.max(other.pending), recent: self.recent.max(other.recent) }
    }
}

/// Whether an operation of this `duration` is a stall, compared with the disk of a `peer`.
pub(super) fn is_stall(duration: Nanos, peer: DiskLatency) -> bool {
    duration >= DISK_STALL_TIME
        && peer.recent < DISK_STALL_TIME
        && peer.recent.0 <= duration.0 / STALL_RATIO
}

/// The latency of a node's disk; `None` if the node is unreachable or runs an older release.
pub(super) fn latency_of(cx: &Context, node: MemberId) -> Option<DiskLatency> {
    if node == cx.me { Some(cx.local.disk) } else { cx.peers.status(node, cx.now)?.disk }
}

fn exceeds_a_peer(cx: &Context, node: MemberId, duration: Nanos) -> bool {
    let peers = cx.view.set.members.iter().filter(|peer| **peer != node);
    duration >= DISK_STALL_TIME
        && peers.filter_map(|peer| latency_of(cx, *peer)).any(|peer| is_stall(duration, peer))
}

/// Whether the disk of `node` is stalled now, while that of another member of its set is not.
pub(crate) fn is_stalled(cx: &Context, node: MemberId) -> bool {
    latency_of(cx, node).is_some_and(|disk| exceeds_a_peer(cx, node, disk.pending))
}

/// Like [`is_stalled`], but also if the stall may have begun since the node's last report.
pub(super) fn may_be_stalled(cx: &Context, node: MemberId) -> bool {
    let since_report = STATUS_INTERVAL.after(STATUS_INTERVAL);
    latency_of(cx, node).is_some_and(|it| exceeds_a_peer(cx, node, it.pending.after(since_report)))
}

/// Like [`is_stalled`], but also for a stall that has just ended.
pub(crate) fn has_stalled(cx: &Context, node: MemberId) -> bool {
    latency_of(cx, node).is_some_and(|disk| exceeds_a_peer(cx, node, disk.recent))
}

/// Whether a recent operation of the disk of `node` has taken [`DISK_STALL_TIME`].
pub(crate) fn exceeds_stall_time(cx: &Context, node: MemberId) -> bool {
    latency_of(cx, node).is_some_and(|disk| disk.recent >= DISK_STALL_TIME)
}

/// Whether this node's disk hangs, and another replica with a better one could take over.
pub(crate) fn should_yield_takeover(cx: &Context) -> bool {
    let set = &cx.view.set;
    let is_better = |node: &MemberId| {
        let status = cx.peers.status(*node, cx.now).filter(|_| *node != set.primary);
        status.is_some_and(|it| it.disk.is_none_or(|peer| is_stall(cx.local.disk.pending, peer)))
    };
    cx.view.spec.slow_nodes == SlowNodes::Avoid
        && cx.local.disk.pending >= DISK_STALL_TIME
        && set.in_sync.keys().any(is_better)
}
