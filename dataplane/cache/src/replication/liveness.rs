//! Tells a hung shard from one whose long command is stretched by pauses.

use std::sync::Arc;

use shards::time::Nanos;

use crate::shard::ShardClock;

/// How long a shard may leave the replication thread's messages unread before it counts as hung.
/// Longer than the 5 s that a script in a transaction may take. Neither time includes pauses.
const STALL_TIMEOUT: Nanos = Nanos(8 * Nanos::SECOND.0);

/// The progress of one shard, as the replication thread sees it.
pub(super) struct Liveness {
    clock: Arc<ShardClock>,
    /// The version of the last mode and routing update that the shard has read.
    seen: u64,
    /// The time of the shard's last progress, plus its pauses since.
    progress_at: Nanos,
    /// The total time of the shard's pauses at the last check.
    paused: Nanos,
    /// When `seen` has last changed.
    responded_at: Nanos,
}

impl Liveness {
    pub(super) fn new(clock: Arc<ShardClock>, now: Nanos) -> Self {
        Self { clock, seen: 0, progress_at: now, paused: Nanos(0), responded_at: now }
    }

    /// Records the version of the update that the shard has `seen`. It `is_idle` if none waits for it.
    pub(super) fn observe(&mut self, seen: u64, is_idle: bool, now: Nanos) {
        let paused = self.clock.paused();
        self.progress_at = self.progress_at.after(paused.since(self.paused)).min(now);
        self.paused = paused;

        if seen != self.seen || is_idle {
            self.record_progress(now);
        }
        if seen != self.seen {
            self.seen = seen;
            self.responded_at = now;
        }
    }

    pub(super) fn record_progress(&mut self, now: Nanos) {
        self.progress_at = now;
    }

    pub(super) fn is_stalled(&self, now: Nanos) -> bool {
        now.since(self.progress_at) > STALL_TIMEOUT
    }

    /// When the shard has last read an update. A long command may have run ever since.
    pub(super) fn responded_at(&self) -> Nanos {
        self.responded_at
    }
}

#[cfg(test)]
mod tests {
    use replication::millis;

    use super::*;

    /// The second in which an endless command counts as hung, if a part of each second is a `pause`.
    fn stalls_in_second(pause: Nanos) -> Option<u64> {
        let clock = Arc::new(ShardClock::default());
        let mut liveness = Liveness::new(clock.clone(), Nanos(0));

        (1..100).find(|second| {
            let now = millis(1_000 * second);
            clock.record_pause(now.since(pause), now);

            liveness.observe(0, false, now);
            liveness.is_stalled(now)
        })
    }

    #[test]
    fn a_shard_is_hung_after_eight_seconds_without_its_pauses() {
        assert_eq!(stalls_in_second(Nanos(0)), Some(9));
        assert_eq!(stalls_in_second(millis(500)), Some(17));
    }

    #[test]
    fn only_reading_an_update_shows_that_no_long_command_runs() {
        let mut liveness = Liveness::new(Arc::default(), Nanos(0));

        liveness.observe(1, true, millis(20));
        liveness.observe(1, true, millis(180));
        assert_eq!(liveness.responded_at(), millis(20));

        liveness.observe(2, true, millis(200));
        assert_eq!(liveness.responded_at(), millis(200));
    }

    #[test]
    fn earlier_pauses_do_not_excuse_a_later_stall() {
        let clock = Arc::new(ShardClock::default());
        let mut liveness = Liveness::new(clock.clone(), Nanos(0));

        clock.record_pause(Nanos(0), millis(60_000));
        liveness.observe(1, false, millis(60_000));
        liveness.observe(1, false, millis(68_001));
        assert!(liveness.is_stalled(millis(68_001)));
    }
}
