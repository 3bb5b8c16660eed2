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
/// Bytes of records in a second from which all shards apply them. That is 170,000 SETs of 64 bytes,
/// far below the limit of one shard, so the keys spread before it delays the primary.
const HEAVY_WRITE_RATE: u64 = 16 << 20;
/// Bytes by which the writes must exceed that rate, so that a single large value moves no keys.
const HEAVY_WRITE_BURST: u64 = 8 << 20;
/// Reads in a window from which the replica has readers, and not only health checks.
const MIN_READS: u64 = 5;
/// How long the keys stay spread after heavy writes.
const WRITES_LINGER: Nanos = Nanos::SECOND;
/// How long the key shards follow the load after the last readers.
const READERS_LINGER: Nanos = millis(5_000);

/// How long an attempt to use fewer shards waits until they have applied their batches.
const GATHER_APPLY_TIMEOUT: Nanos = millis(20);
/// That time for more shards. A saturated shard has 8 MiB of records in its ring.
const SPREAD_APPLY_TIMEOUT: Nanos = millis(130);
/// Maximum time for which an attempt then holds back the commands of clients.
const DRAIN_TIMEOUT: Nanos = millis(20);
/// The delay after a failed attempt. It doubles with each further one, up to the maximum.
const MIN_RETRY_DELAY: Nanos = millis(100);
const MAX_RETRY_DELAY: Nanos = millis(3_200);

/// The rule for the number of a replica's key shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlacementPolicy {
    /// The reads and writes decide.
    Adaptive,
    /// The setting `key-shards` decides.
    Configured,
    /// All shards own keys, since the primary of a standby cluster cannot change their number.
    Spread,
}

/// The replication thread's next action for the placement of the keys.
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
    /// The level of a bucket that writes fill, and that leaks at [`HEAVY_WRITE_RATE`].
    write_level: u64,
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

        let leaked = HEAVY_WRITE_RATE / 1_000 * (elapsed.0 / Nanos::MILLISECOND.0);
        let level = self.write_level.saturating_sub(leaked) + self.written_bytes;
        self.write_level = level.min(HEAVY_WRITE_BURST);
        if level >= HEAVY_WRITE_BURST {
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

    /// Advances the placement. `total_reads` counts the reads that the node has served or relayed as
    /// a replica. It visits all shards, and is called once in a window.
    pub(super) fn step(
        &mut self,
        policy: PlacementPolicy,
        total_reads: impl FnOnce() -> u64,
        now: Nanos,
    ) -> PlacementStep {
        self.activity.sample(total_reads, now);
        let state = self.rebalance.state();
        let key_shards = state.key_shards_of(self.shards);

        let Some(attempt) = &mut self.attempt else {
            let target = self.target(policy, now);
            if target == key_shards || state.phase != Phase::Stable || now < self.next_attempt {
                return PlacementStep::Run;
            }

            let is_spreading = target > key_shards;
            let timeout = if is_spreading { SPREAD_APPLY_TIMEOUT } else { GATHER_APPLY_TIMEOUT };
            let deadline = now.after(timeout);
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
        attempt.deadline = now.after(DRAIN_TIMEOUT);
        self.rebalance.begin(attempt.target, DRAIN_TIMEOUT);
        PlacementStep::WakeShards
    }

    fn target(&self, policy: PlacementPolicy, now: Nanos) -> u16 {
        let follows_clients = match policy {
            PlacementPolicy::Adaptive => self.activity.favours_readers(now),
            PlacementPolicy::Configured => true,
            PlacementPolicy::Spread => false,
        };
        self.rebalance.wanted_key_shards().filter(|_| follows_clients).unwrap_or(self.shards)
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
        policy: PlacementPolicy,
        reads: u64,
        now: Nanos,
    }

    impl Replica {
        fn new() -> Self {
            let rebalance = Arc::<SharedRebalance>::default();
            rebalance.set_wanted_key_shards(1);

            let placement = ReplicaPlacement::new(rebalance.clone(), SHARDS);
            Self {
                placement,
                rebalance,
                policy: PlacementPolicy::Adaptive,
                reads: 0,
                now: Nanos(0),
            }
        }

        fn step_after(&mut self, delay: Nanos) -> PlacementStep {
            self.now = self.now.after(delay);
            self.placement.step(self.policy, || self.reads, self.now)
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

        for _ in 0..100 {
            assert_eq!(replica.window(1_000, HEAVY_WRITE_RATE / 11), Run, "below the rate");
        }
        assert_eq!(replica.window(1_000, HEAVY_WRITE_BURST * 3 / 4), Run, "one large value");
        assert_eq!(replica.window(1_000, HEAVY_WRITE_BURST / 2), Pause);
        assert_eq!(replica.move_keys(), SHARDS);

        assert_eq!(replica.window(1_000, 0), Run);
        assert_eq!(replica.step_after(WRITES_LINGER), Pause);
        assert_eq!(replica.move_keys(), 1);
    }

    #[test]
    fn a_setting_and_a_standby_cluster_override_the_activity() {
        let mut replica = Replica::new();
        replica.policy = PlacementPolicy::Configured;
        assert_eq!(replica.window(0, HEAVY_WRITE_BURST), Pause);
        assert_eq!(replica.move_keys(), 1);

        replica.policy = PlacementPolicy::Spread;
        replica.reads += 1_000;
        assert_eq!(replica.step_after(WRITES_LINGER), Pause);
        assert_eq!(replica.move_keys(), SHARDS);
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
        assert_eq!(replica.step_after(GATHER_APPLY_TIMEOUT), Run);
        assert_eq!(replica.step_after(MIN_RETRY_DELAY), Run);
        assert_eq!(replica.step_after(MIN_RETRY_DELAY), Pause);
    }
}
