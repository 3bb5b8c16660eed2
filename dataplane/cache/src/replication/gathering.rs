//! Decides when a primary lets its shards' batches pile up, to send them together.
//!
//! A send costs a wake-up, and on each replica a receive and a confirmation, whatever its size. So a
//! busy primary sends again only when the replicas have confirmed the last send. A lone client waits
//! for that confirmation anyway, and under light load every batch leaves at once.

use replication::millis;
use shards::time::Nanos;

/// Maximum time for which batches wait, if the replicas are distant.
const MAX_DELAY: Nanos = Nanos(500_000);
/// The interval over which the load is measured.
const WINDOW: Nanos = millis(20);
/// The load in one [`WINDOW`] from which the primary is busy: 10 MB or 20,000 batches a second.
const BUSY_BYTES: u64 = 200_000;
const BYTES_PER_BATCH: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct Gathering {
    window_start: Nanos,
    load: u64,
    was_busy: bool,
    until: Nanos,
}

impl Gathering {
    /// Records that batches are about to be sent.
    pub(super) fn record(&mut self, bytes: usize, batches: u64, now: Nanos) {
        let age = now.since(self.window_start);
        if age >= WINDOW {
            self.was_busy = self.load >= BUSY_BYTES && age < WINDOW.after(WINDOW);
            (self.window_start, self.load) = (now, 0);
        }
        self.load += bytes as u64 + batches * BYTES_PER_BATCH;
        self.until = if self.was_busy { now.after(MAX_DELAY) } else { now };
    }

    /// How much longer new batches may wait for the confirmation of the last send.
    pub(super) fn time_left(&self, now: Nanos) -> Option<Nanos> {
        (now < self.until).then(|| self.until.since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_wait_only_while_the_primary_is_busy() {
        let mut gathering = Gathering::default();
        let mut send = |bytes, times: std::ops::Range<u64>| {
            times.clone().for_each(|at| gathering.record(bytes, 1, millis(at)));
            gathering.time_left(millis(times.end - 1))
        };
        assert_eq!(send(100, 0..100), None);
        assert_eq!(send(50_000, 100..150), Some(MAX_DELAY));
        assert_eq!(send(100, 1_000..1_001), None, "the load is outdated");
    }
}
