//! Statistics that a shard samples in each event loop iteration: peak memory and throughput.

#![forbid(unsafe_code)]

use crate::time::Nanos;

/// Totals of commands, bytes received and bytes sent at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at: Nanos,
    counts: [u64; 3],
}

/// A shard's peak memory and recent throughput samples.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// Peak memory use in bytes.
    pub(super) peak_memory: u64,
    /// The previous sample of the throughput counters, at least one second older than `last`.
    before: Sample,
    /// The latest sample of the throughput counters; less than a second old unless the shard is
    /// idle.
    last: Sample,
}

impl Measured {
    /// Updates the samples at the end of an event loop iteration.
    #[inline]
    pub(super) fn note(&mut self, at: Nanos, memory: u64, counts: [u64; 3]) {
        self.peak_memory = self.peak_memory.max(memory);
        if at.since(self.last.at) >= Nanos::SECOND {
            self.before = self.last;
            self.last = Sample { at, counts };
        }
    }

    /// Commands, bytes received and bytes sent per second, averaged over the last 1 to 2 seconds.
    pub(super) fn per_second(&self, now: Nanos, counts: [u64; 3]) -> [u64; 3] {
        let since = if now.since(self.last.at) >= Nanos::SECOND { self.last } else { self.before };
        let time = now.since(since.at).0.max(Nanos::SECOND.0);
        let rate = |n: usize| {
            let done = counts[n].saturating_sub(since.counts[n]);
            (u128::from(done) * u128::from(Nanos::SECOND.0) / u128::from(time)) as u64
        };
        [rate(0), rate(1), rate(2)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_last_seconds() {
        let (mut measured, second) = (Measured::default(), Nanos::SECOND.0);
        for tenth in 10..=50 {
            measured.note(Nanos(tenth * second / 10), 100 - tenth, [tenth * 50, 0, tenth]);
        }
        let [commands, received, sent] = measured.per_second(Nanos(5 * second + 1), [2_500, 0, 50]);
        assert!((480..=500).contains(&commands) && received == 0 && sent == 9, "{commands} {sent}");
        assert_eq!(measured.per_second(Nanos(105 * second), [2_500, 0, 50]), [0, 0, 0]);
        assert_eq!(measured.peak_memory, 90);
    }
}
