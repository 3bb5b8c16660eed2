//! Begins changes of the key shards on the first shard, and retries those that are aborted.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use shards::time::Nanos;

use super::rebalance::{Phase, SharedRebalance};
use super::{Context, RunState, UpgradePhase};
use crate::driver::Driver;

/// How long the first attempt may hold commands. The timeout doubles with each further one.
const MIN_DRAIN_TIMEOUT: Nanos = Nanos(4 * Nanos::MILLISECOND.0);
const MAX_DRAIN_TIMEOUT: Nanos = Nanos(128 * Nanos::MILLISECOND.0);
/// The delay before a retry, in drain timeouts. It bounds the share of time lost to failing attempts.
const RETRY_FACTOR: u64 = 8;
/// How long clients of cluster ports wait for the keys to spread, before their commands are forwarded.
const OVERDUE_AFTER: Nanos = Nanos::SECOND;
/// Polling intervals while the key shards are frozen, before and after the change is overdue.
const FROZEN_POLLS: [Nanos; 2] =
    [Nanos(5 * Nanos::MILLISECOND.0), Nanos(250 * Nanos::MILLISECOND.0)];

/// A change of the key shards that is wanted and has not happened yet.
pub(super) struct PendingChange {
    pub(super) target: u16,
    since: Nanos,
    pub(super) next_attempt: Nanos,
    drain_timeout: Nanos,
}

impl PendingChange {
    pub(super) fn new(target: u16, now: Nanos) -> Self {
        Self { target, since: now, next_attempt: now, drain_timeout: MIN_DRAIN_TIMEOUT }
    }

    /// The change after startup. No client is waiting yet, but other threads may still be starting.
    pub(super) fn at_startup(target: u16, now: Nanos) -> Self {
        Self { drain_timeout: MAX_DRAIN_TIMEOUT, ..Self::new(target, now) }
    }

    /// Makes the next attempt, if it is due.
    pub(super) fn attempt<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let (shared, now) = (cx.rebalance(), cx.now.mono);
        let is_overdue = now.since(self.since) >= OVERDUE_AFTER;
        cx.set_overdue(is_overdue);
        if now < self.next_attempt {
            return;
        }
        if shared.state().phase != Phase::Stable || cx.are_key_shards_frozen() {
            self.next_attempt = now.after(FROZEN_POLLS[usize::from(is_overdue)]);
            return;
        }
        shared.begin(self.target, self.drain_timeout);
        cx.wake_other_shards();
        self.next_attempt = now.after(Nanos(RETRY_FACTOR * self.drain_timeout.0));
        self.drain_timeout = Nanos(2 * self.drain_timeout.0).min(MAX_DRAIN_TIMEOUT);
    }
}

impl<'a, D: Driver> Context<'a, D> {
    /// The node's state of changes of the key shards.
    #[inline]
    pub(crate) fn rebalance(&self) -> &'a SharedRebalance {
        &self.node[0].rebalance
    }

    /// Whether the shard is still loading its keys.
    pub(crate) fn is_loading(&self) -> bool {
        self.commit.is_loading()
    }

    /// Whether long-running work depends on the shard's range of slots, so that it must not change.
    pub(crate) fn are_key_shards_frozen(&self) -> bool {
        let handle = &self.node[usize::from(self.shard.id.0)];
        self.rebalance().is_pinned()
            || handle.run_state() != RunState::Run
            || handle.upgrade.phase() != UpgradePhase::Serve
            || self.shard.persistence.is_busy()
            || self.shard.store.has_dumps()
            || self.commit.member.as_ref().is_some_and(|member| member.depends_on_slots())
    }

    pub(super) fn set_overdue(&self, is_overdue: bool) {
        if self.rebalance().is_overdue.load(Ordering::Relaxed) != is_overdue {
            self.rebalance().is_overdue.store(is_overdue, Ordering::Release);
            self.wake_other_shards();
        }
    }

    pub(crate) fn wake_other_shards(&self) {
        self.mesh.iter().for_each(|mesh| mesh.wake_all());
    }
}
