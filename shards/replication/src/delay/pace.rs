//! One replica's recent speed, and its probation after it has been slow.

use base::time::Nanos;

use crate::millis;

pub(super) const SAMPLE_INTERVAL: Nanos = millis(100);
/// Number of samples by which a replica is judged: 5 s.
const SAMPLES: u32 = 50;
const ALL_SAMPLES: u64 = (1 << SAMPLES) - 1;
/// Number of slow samples with which a replica still proves its speed. The distance to the half
/// that makes it slow keeps a replica near the limit from leaving and returning.
const MAX_SLOW_IN_PROOF: u32 = 5;
const MIN_BACKOFF: Nanos = millis(5_000);
const MAX_BACKOFF: Nanos = millis(60_000);
/// Time after a probation at which the backoff starts from its minimum again.
const BACKOFF_MEMORY: Nanos = millis(600_000);

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// How long the replica's latest confirmation took.
    pub(super) confirmation: Nanos,
    /// How long the replica took to acknowledge the latest heartbeat.
    pub(super) round_trip: Nanos,
    /// One bit for each sample, set if it was slow. The lowest is the newest.
    samples: u64,
    /// Whether the samples compare the replica with another one.
    has_rival: bool,
    probation: Option<Probation>,
    backoff: Nanos,
    released_at: Nanos,
}

#[derive(Debug)]
struct Probation {
    /// The end of the backoff.
    until: Nanos,
    /// Whether the replica has been in sync during the whole probation.
    is_listed: bool,
}

impl Pace {
    pub(super) fn is_on_probation(&self) -> bool {
        self.probation.is_some()
    }

    pub(super) fn is_mostly_slow(&self) -> bool {
        self.samples.count_ones() > SAMPLES / 2
    }

    pub(super) fn has_waited(&self, now: Nanos) -> bool {
        self.probation.as_ref().is_none_or(|probation| now >= probation.until)
    }

    /// Adds a sample of a replica that is not on probation.
    pub(super) fn sample(&mut self, is_slow: bool, has_rival: bool) {
        // Being slower than no other replica is no reason to leave once there is one.
        if !std::mem::replace(&mut self.has_rival, has_rival) && has_rival {
            self.samples = 0;
        }
        self.push(is_slow);
    }

    fn push(&mut self, is_slow: bool) {
        self.samples = (self.samples << 1 | u64::from(is_slow)) & ALL_SAMPLES;
    }

    pub(super) fn begin_probation(&mut self, is_listed: bool, now: Nanos) {
        if now.since(self.released_at) >= BACKOFF_MEMORY {
            self.backoff = Nanos(0);
        }
        (self.samples, self.probation) = (ALL_SAMPLES, Some(Probation { until: now, is_listed }));
        self.prolong_probation(now);
    }

    /// Starts the next, longer backoff, if the replica is on probation.
    pub(super) fn prolong_probation(&mut self, now: Nanos) {
        if let Some(probation) = &mut self.probation {
            self.backoff = self.backoff.after(self.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF);
            probation.until = now.after(self.backoff);
        }
    }

    /// Adds a sample of a replica on probation, and ends the probation if it has proved its speed.
    /// Returns whether the replica has just left the in-sync set.
    pub(super) fn sample_probation(&mut self, is_fast: bool, is_listed: bool, now: Nanos) -> bool {
        self.push(!is_fast);
        let Some(probation) = &mut self.probation else { return false };
        let has_left = probation.is_listed && !is_listed;
        probation.is_listed &= is_listed;
        // The backoff limits changes of the set, and a replica that is in sync needs none.
        if self.samples.count_ones() <= MAX_SLOW_IN_PROOF && (is_listed || now >= probation.until) {
            (self.probation, self.samples, self.released_at) = (None, 0, now);
        }
        has_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a probation with these samples, and returns its length in seconds.
    fn probation(pace: &mut Pace, now: &mut Nanos, is_fast: impl Fn(u64) -> bool) -> Option<u64> {
        pace.begin_probation(true, *now);
        (1..=2_000).find_map(|sample| {
            *now = now.after(SAMPLE_INTERVAL);
            pace.sample_probation(is_fast(sample), false, *now);
            (!pace.is_on_probation()).then_some(sample / 10)
        })
    }

    #[test]
    fn the_backoff_doubles_up_to_a_minute_and_is_forgotten() {
        let (mut pace, mut now) = (Pace::default(), Nanos(0));
        let lengths = [(); 6].map(|()| probation(&mut pace, &mut now, |_| true));
        assert_eq!(lengths, [5, 10, 20, 40, 60, 60].map(Some));
        now = now.after(BACKOFF_MEMORY);
        assert_eq!(probation(&mut pace, &mut now, |_| true), Some(5));
    }

    #[test]
    fn a_replica_that_is_sometimes_slow_neither_leaves_nor_returns() {
        let (mut pace, mut now) = (Pace::default(), Nanos(0));
        for sample in 0..200 {
            pace.sample(sample % 3 == 0, true);
            assert!(!pace.is_mostly_slow());
        }
        assert_eq!(probation(&mut pace, &mut now, |sample| sample % 3 != 0), None);
    }
}
