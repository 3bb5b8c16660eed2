//! Starts key rebalances, which change the number of shards that own keys, and retries aborted
//! ones. Runs on shard 0.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::time::Nanos;

use super::rebalance::{Phase, PortFallback, SharedRebalance};
use super::{Context, RunState, UpgradePhase};

/// How long the first attempt to rebalance keys between shards may hold back new commands while
/// running ones finish. The timeout doubles with each retry.
const MIN_DRAIN_TIMEOUT: Nanos = Nanos(4 * Nanos::MILLISECOND.0);
const MAX_DRAIN_TIMEOUT: Nanos = Nanos(128 * Nanos::MILLISECOND.0);
const TURNS_PER_DRAIN: u64 = 4;
/// Maximum time that a rebalance of keys to fewer shards holds back new commands while running ones
/// finish. It must be long enough for a queue of scripts that lock all hash slots to drain; their
/// clients would wait that long anyway.
const MAX_SHRINK_TIMEOUT: Nanos = Nanos(512 * Nanos::MILLISECOND.0);
/// The delay before an aborted key rebalance is retried, as a multiple of the time for which it
/// could hold back commands. It bounds the share of time lost to failing attempts.
const RETRY_FACTOR: u64 = 8;
/// How long commands on the per-shard Redis Cluster ports wait for a key rebalance whose attempts
/// time out. After that they are forwarded to the shard that owns their keys.
const FORWARD_AFTER: Nanos = Nanos::SECOND;
/// How long commands on the per-shard Redis Cluster ports wait for a key rebalance that
/// long-running work is blocking, before they are forwarded to the shard that owns their keys. It
/// exceeds the time for which one replication command can block a rebalance.
const FORWARD_AFTER_IF_FROZEN: Nanos = Nanos(20 * Nanos::MILLISECOND.0);
/// How long a key rebalance that is blocked by long-running work is retried at the interval
/// `FAST_POLL`, before it slows to `SLOW_POLL`.
const FAST_POLL_PERIOD: Nanos = Nanos(3 * Nanos::SECOND.0);
const FAST_POLL: Nanos = Nanos(5 * Nanos::MILLISECOND.0);
const SLOW_POLL: Nanos = Nanos(250 * Nanos::MILLISECOND.0);

/// A requested change of the number of shards that own keys, which has not happened yet.
pub(super) struct PendingChange {
    pub(super) target: u16,
    since: Nanos,
    pub(super) next_attempt: Nanos,
    drain_timeout: Nanos,
}

impl PendingChange {
    /// `turn` is the duration of the shard's recent turns, several of which a drain needs.
    pub(super) fn new(target: u16, now: Nanos, turn: Nanos) -> Self {
        let drain_timeout =
            Nanos(TURNS_PER_DRAIN * turn.0).clamp(MIN_DRAIN_TIMEOUT, MAX_DRAIN_TIMEOUT);
        Self { target, since: now, next_attempt: now, drain_timeout }
    }

    /// Creates the key rebalance that runs at startup. It gets the maximum timeout, since other
    /// shards' threads may still be starting.
    pub(super) fn at_startup(target: u16, now: Nanos) -> Self {
        Self::new(target, now, MAX_DRAIN_TIMEOUT)
    }

    /// Starts the next rebalance attempt, if it is due.
    pub(super) fn attempt<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let (shared, now) = (cx.rebalance(), cx.now.mono);
        if now < self.next_attempt {
            return;
        }

        let age = now.since(self.since);
        // On a replica, only the replication thread begins a rebalance.
        let is_frozen = cx.are_key_shards_frozen() || cx.is_replica();
        let forward_after = if is_frozen { FORWARD_AFTER_IF_FROZEN } else { FORWARD_AFTER };
        let is_overdue = self.target == cx.shard.partition.shards() && age >= forward_after;
        cx.set_port_fallback(if is_overdue { PortFallback::Forward } else { PortFallback::Wait });
        if is_frozen {
            self.drain_timeout = MIN_DRAIN_TIMEOUT;
        }
        if is_frozen || shared.state().phase != Phase::Stable {
            self.next_attempt =
                now.after(if age < FAST_POLL_PERIOD { FAST_POLL } else { SLOW_POLL });
            return;
        }
        shared.begin(self.target, self.drain_timeout);
        cx.wake_other_shards();
        self.next_attempt = now.after(Nanos(RETRY_FACTOR * self.drain_timeout.0));
        let shrinks = self.target < cx.shard.partition.key_shards();
        let max = if shrinks { MAX_SHRINK_TIMEOUT } else { MAX_DRAIN_TIMEOUT };
        self.drain_timeout = Nanos(2 * self.drain_timeout.0).min(max);
    }
}

impl<'a, D: Driver> Context<'a, D> {
    /// The node-wide state of rebalancing keys between shards.
    #[inline]
    pub(crate) fn rebalance(&self) -> &'a SharedRebalance {
        &self.node[0].rebalance
    }

    /// Whether the shard is still loading its keys.
    pub(crate) fn is_loading(&self) -> bool {
        self.commit.is_loading()
    }

    /// Whether long-running work depends on the shard's range of hash slots, so that keys must not
    /// be rebalanced between shards.
    pub(crate) fn are_key_shards_frozen(&self) -> bool {
        let handle = &self.node[usize::from(self.shard.id.0)];
        self.rebalance().is_pinned()
            || handle.run_state() != RunState::Run
            || handle.upgrade.phase() != UpgradePhase::Serve
            || self.shard.persistence.is_busy()
            || self.shard.store.has_dumps()
            || self.commit.member.as_ref().is_some_and(|it| it.depends_on_slots(self.rebalance()))
    }

    pub(super) fn set_port_fallback(&self, fallback: PortFallback) {
        if self.rebalance().port_fallback() != fallback {
            self.rebalance().set_port_fallback(fallback);
            self.wake_other_shards();
        }
    }

    pub(crate) fn wake_other_shards(&self) {
        self.mesh.iter().for_each(|mesh| mesh.wake_all());
    }
}
