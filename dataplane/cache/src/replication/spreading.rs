//! Spreads a node's keys over all shards before it becomes a replica or a standby.
//!
//! The key shards are frozen on a standby and during a full resync, so the node would otherwise apply
//! all writes on the one shard that an idle node uses. The keys move once the shards are fenced and
//! drained: nothing changes them then, and a primary's step down is not delayed.

use std::sync::Arc;

use replication::millis;
use shards::time::Nanos;

use super::port::Mode;
use crate::shard::{Phase, SharedRebalance, SpreadRequest};

/// How long a node that joins the replicated cache waits for its keys to move. A snapshot or an
/// export can keep them in place for longer.
const JOIN_TIMEOUT: Nanos = millis(3_000);
/// How long a former primary waits for its keys to move. Its successor waits, too.
const STEP_DOWN_TIMEOUT: Nanos = millis(100);

struct Wait {
    deadline: Nanos,
    _request: SpreadRequest,
}

/// Keeps a node in [`Mode::Fencing`] while its keys move.
pub(super) struct KeySpreading {
    rebalance: Arc<SharedRebalance>,
    shards: u16,
    /// Whether the node was not replicated before it was fenced.
    is_joining: bool,
    wait: Option<Wait>,
}

impl KeySpreading {
    pub(super) fn new(rebalance: Arc<SharedRebalance>, shards: u16) -> Self {
        Self { rebalance, shards, is_joining: false, wait: None }
    }

    /// Whether the shards must stay in their present `mode`. `is_due` tells whether they are drained,
    /// and should be spread for their next mode.
    pub(super) fn must_wait(&mut self, mode: Mode, is_due: bool, now: Nanos) -> bool {
        if mode != Mode::Fencing {
            self.is_joining = mode == Mode::Standalone;
        }
        if mode != Mode::Fencing || !is_due {
            self.cancel();
            return false;
        }
        if self.is_spread() {
            return false;
        }

        let timeout = if self.is_joining { JOIN_TIMEOUT } else { STEP_DOWN_TIMEOUT };
        let wait = self.wait.get_or_insert_with(|| Wait {
            deadline: now.after(timeout),
            _request: self.rebalance.request_spread(),
        });
        now < wait.deadline
    }

    /// Leaves the number of key shards to the load again.
    pub(super) fn cancel(&mut self) {
        self.wait = None;
    }

    fn is_spread(&self) -> bool {
        let state = self.rebalance.state();
        state.phase == Phase::Stable && state.key_shards_of(self.shards) == self.shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Progress;

    const SHARDS: u16 = 4;

    fn change_key_shards(rebalance: &SharedRebalance, key_shards: u16) {
        rebalance.begin(key_shards, Nanos::MILLISECOND);
        let progress = Progress { attempt: rebalance.state().attempt, joins: true, pending: 0 };

        // Each shard joins both phases.
        for _ in 0..2 * SHARDS {
            rebalance.report(progress, SHARDS);
        }
    }

    /// A node with one key shard that has just been in `mode`.
    fn node_after(mode: Mode) -> (KeySpreading, Arc<SharedRebalance>) {
        let rebalance = Arc::<SharedRebalance>::default();
        change_key_shards(&rebalance, 1);

        let mut spreading = KeySpreading::new(rebalance.clone(), SHARDS);
        assert!(!spreading.must_wait(mode, true, Nanos(0)), "fencing is never delayed");
        (spreading, rebalance)
    }

    #[test]
    fn a_drained_node_waits_until_all_shards_have_keys() {
        let (mut spreading, rebalance) = node_after(Mode::Standalone);
        assert!(!spreading.must_wait(Mode::Fencing, false, Nanos(0)));
        assert!(!rebalance.is_spread_requested());

        assert!(spreading.must_wait(Mode::Fencing, true, Nanos(0)));
        assert!(rebalance.is_spread_requested());

        change_key_shards(&rebalance, SHARDS);
        assert!(!spreading.must_wait(Mode::Fencing, true, Nanos(0)));
        assert!(rebalance.is_spread_requested(), "until the shards are told to follow");

        assert!(!spreading.must_wait(Mode::Replica, true, Nanos(0)));
        assert!(!rebalance.is_spread_requested());
    }

    #[test]
    fn frozen_key_shards_delay_a_node_only_until_its_timeout() {
        for (mode, timeout) in
            [(Mode::Standalone, JOIN_TIMEOUT), (Mode::Primary, STEP_DOWN_TIMEOUT)]
        {
            let (mut spreading, _) = node_after(mode);

            assert!(spreading.must_wait(Mode::Fencing, true, Nanos(0)));
            assert!(spreading.must_wait(Mode::Fencing, true, Nanos(timeout.0 - 1)));
            assert!(!spreading.must_wait(Mode::Fencing, true, timeout));
        }
    }
}
