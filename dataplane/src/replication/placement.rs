//! Changes the number of a replica's key shards while it runs.
//!
//! Keys on all shards let a replica apply more writes, but each read then crosses cores. So while
//! clients read and writes are light, the replica follows the load of the reads, as a primary does.
//! Keys move only while no batch is on its way to a shard. The replication thread provides that
//! gap by leaving the primary's messages unread, as if the network had delayed them.
//!
//! ```text
//! Running --> Pausing: the shards apply what they have --> Draining: commands finish --> Running
//! ```

use std::sync::Arc;

use replication::millis;
use shards::time::Nanos;

use crate::shard::{Phase, SharedRebalance};

/// The period over which reads and writes are counted.
const WINDOW: Nanos = millis(100);
/// Bytes of records in a second from which all shards apply them: about a twentieth of a core.
const HEAVY_WRITE_RATE: u64 = 16 << 20;
/// Reads in a window from which the replica has readers, and not only health checks.
const MIN_READS: u64 = 5;
/// How long the keys stay spread after heavy writes.
const WRITES_LINGER: Nanos = Nanos::SECOND;
/// How long the key shards follow the load after the last readers.
const READERS_LINGER: Nanos = millis(5_000);

/// Maximum time for which one attempt delays the primary's messages.
const MAX_PAUSE: Nanos = millis(40);
/// Maximum time for which one attempt holds back the commands of clients.
const DRAIN_TIMEOUT: Nanos = millis(20);
/// The delay after a failed attempt. It doubles with each further one.
const MIN_RETRY_DELAY: Nanos = millis(100);
const MAX_RETRY_DELAY: Nanos = millis(3_200);

/// What the replication thread must do for the placement of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlacementStep {
    /// Handle the primary's messages.
    Run,
    /// Pass all buffered batches to the shards, and leave the messages unread.
    Pause,
    /// Wake all shards, since a rebalance has begun, and leave the messages unread.
    WakeShards,
}

/// The recent reads and writes of a replica.
#[derive(Default)]
struct Activity {
    window_start: Nanos,
    written_bytes: u64,
    /// The node's count of reads at `window_start`.
    earlier_reads: u64,
    heavy_writes_until: Nanos,
    readers_until: Nanos,
}

impl Activity {
    fn sample(&mut self, total_reads: impl FnOnce() -> u64, now: Nanos) {
        let elapsed = now.since(self.window_start);
        if elapsed < WINDOW {
            return;
        }

        let write_rate = self.written_bytes * 1_000 / (elapsed.0 / Nanos::MILLISECOND.0);
        if write_rate >= HEAVY_WRITE_RATE {
            self.heavy_writes_until = now.after(WRITES_LINGER);
        }

        let reads = total_reads();
        if reads.saturating_sub(self.earlier_reads) >= MIN_READS {
            self.readers_until = now.after(READERS_LINGER);
        }

        self.window_start = now;
        self.written_bytes = 0;
        self.earlier_reads = reads;
    }

    fn favours_readers(&self, now: Nanos) -> bool {
        (self.heavy_writes_until..self.readers_until).contains(&now)
    }
}

/// One attempt to change the number of key shards.
struct Attempt {
    target: u16,
    deadline: Nanos,
    has_begun_rebalance: bool,
}

/// Decides how many shards of a replica own keys, and pauses its writes for a change.
pub(super) struct ReplicaPlacement {
    rebalance: Arc<SharedRebalance>,
    shards: u16,
    activity: Activity,
    attempt: Option<Attempt>,
    next_attempt: Nanos,
    retry_delay: Nanos,
}

impl ReplicaPlacement {
    pub(super) fn new(rebalance: Arc<SharedRebalance>, shards: u16) -> Self {
        Self {
            rebalance,
            shards,
            activity: Activity::default(),
            attempt: None,
            next_attempt: Nanos(0),
            retry_delay: MIN_RETRY_DELAY,
        }
    }

    /// Counts a batch of the primary with `bytes` of records.
    pub(super) fn note_batch(&mut self, bytes: usize) {
        self.activity.written_bytes += bytes as u64;
    }

    /// Whether the primary's messages are left unread.
    pub(super) fn is_paused(&self) -> bool {
        self.attempt.is_some()
    }

    /// Ends a pause. The next batch aborts a rebalance that has moved no keys yet.
    pub(super) fn cancel(&mut self) {
        self.attempt = None;
    }

    /// Advances the placement. `total_reads` counts the reads that the node has served as a replica.
    pub(super) fn step(&mut self, total_reads: impl FnOnce() -> u64, now: Nanos) -> PlacementStep {
        self.activity.sample(total_reads, now);
        let state = self.rebalance.state();
        // A node starts with keys on all shards.
        let key_shards = if state.key_shards == 0 { self.shards } else { state.key_shards };

        let Some(attempt) = &mut self.attempt else {
            let target = self.target(now);
            if target == key_shards || state.phase != Phase::Stable || now < self.next_attempt {
                return PlacementStep::Run;
            }
            let deadline = now.after(MAX_PAUSE);
            self.attempt = Some(Attempt { target, deadline, has_begun_rebalance: false });
            return PlacementStep::Pause;
        };

        // Once the keys move, batches are split for their new shards and wait there.
        let has_drained = attempt.has_begun_rebalance && state.phase != Phase::Draining;
        if has_drained || now >= attempt.deadline {
            let has_succeeded = key_shards == attempt.target;
            self.end_attempt(has_succeeded, now);
            return PlacementStep::Run;
        }
        if attempt.has_begun_rebalance || self.rebalance.is_pinned() {
            return PlacementStep::Pause;
        }

        attempt.has_begun_rebalance = true;
        self.rebalance.begin(attempt.target, DRAIN_TIMEOUT);
        PlacementStep::WakeShards
    }

    fn target(&self, now: Nanos) -> u16 {
        let wanted = self.rebalance.wanted_key_shards();
        wanted.filter(|_| self.activity.favours_readers(now)).unwrap_or(self.shards)
    }

    fn end_attempt(&mut self, has_succeeded: bool, now: Nanos) {
        self.attempt = None;

        if has_succeeded {
            self.retry_delay = MIN_RETRY_DELAY;
        } else {
            self.next_attempt = now.after(self.retry_delay);
            self.retry_delay = Nanos(2 * self.retry_delay.0).min(MAX_RETRY_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PlacementStep::{Pause, Run, WakeShards};
    use super::*;
    use crate::shard::Progress;

    const SHARDS: u16 = 4;

    /// A replica with keys on all shards, whose load needs one.
    struct Replica {
        placement: ReplicaPlacement,
        rebalance: Arc<SharedRebalance>,
        reads: u64,
        now: Nanos,
    }

    impl Replica {
        fn new() -> Self {
            let rebalance = Arc::<SharedRebalance>::default();
            rebalance.set_wanted_key_shards(1);

            let placement = ReplicaPlacement::new(rebalance.clone(), SHARDS);
            Self { placement, rebalance, reads: 0, now: Nanos(0) }
        }

        fn step_after(&mut self, delay: Nanos) -> PlacementStep {
            self.now = self.now.after(delay);
            self.placement.step(|| self.reads, self.now)
        }

        fn step(&mut self) -> PlacementStep {
            self.step_after(Nanos(0))
        }

        fn window(&mut self, reads: u64, written_bytes: u64) -> PlacementStep {
            self.reads += reads;
            self.placement.note_batch(written_bytes as usize);
            self.step_after(WINDOW)
        }

        fn end_phase(&self) {
            let attempt = self.rebalance.state().attempt;
            for _ in 0..SHARDS {
                self.rebalance.report(Progress { attempt, joins: true, pending: 0 }, SHARDS);
            }
        }

        /// Completes an attempt that has paused the writes, and returns the new key shards.
        fn move_keys(&mut self) -> u16 {
            assert_eq!([self.step(), self.step()], [WakeShards, Pause]);
            self.end_phase();
            assert_eq!(self.step(), Run);
            self.end_phase();
            self.rebalance.state().key_shards
        }
    }

    #[test]
    fn readers_gather_the_keys_until_they_leave() {
        let mut replica = Replica::new();
        assert_eq!(replica.window(MIN_READS - 1, 0), Run);

        assert_eq!(replica.window(MIN_READS, 0), Pause);
        assert_eq!(replica.move_keys(), 1);

        assert_eq!(replica.step_after(Nanos(READERS_LINGER.0 - 1)), Run);
        assert_eq!(replica.step_after(Nanos(1)), Pause);
        assert_eq!(replica.move_keys(), SHARDS);
    }

    #[test]
    fn heavy_writes_spread_the_keys_despite_readers() {
        let mut replica = Replica::new();
        assert_eq!(replica.window(1_000, HEAVY_WRITE_RATE / 20), Pause);
        assert_eq!(replica.move_keys(), 1);

        assert_eq!(replica.window(1_000, HEAVY_WRITE_RATE / 5), Pause);
        assert_eq!(replica.move_keys(), SHARDS);

        assert_eq!(replica.window(1_000, 0), Run);
        assert_eq!(replica.step_after(WRITES_LINGER), Pause);
        assert_eq!(replica.move_keys(), 1);
    }

    #[test]
    fn no_rebalance_begins_before_the_shards_have_applied_their_batches() {
        let mut replica = Replica::new();
        let pin = replica.rebalance.pin();
        assert_eq!([replica.window(1_000, 0), replica.step()], [Pause; 2]);
        assert_eq!(replica.rebalance.state().phase, Phase::Stable);

        drop(pin);
        assert_eq!(replica.move_keys(), 1);
    }

    #[test]
    fn a_failed_attempt_ends_its_pause_and_delays_the_next_one() {
        let mut replica = Replica::new();
        assert_eq!([replica.window(1_000, 0), replica.step()], [Pause, WakeShards]);
        replica.rebalance.abort(replica.rebalance.state().attempt);
        assert_eq!([replica.step(), replica.step()], [Run; 2]);

        let _pin = replica.rebalance.pin();
        assert_eq!(replica.step_after(MIN_RETRY_DELAY), Pause);
        assert_eq!(replica.step_after(MAX_PAUSE), Run);
        assert_eq!(replica.step_after(MIN_RETRY_DELAY), Run);
        assert_eq!(replica.step_after(MIN_RETRY_DELAY), Pause);
    }
}
