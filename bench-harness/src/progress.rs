//! The progress line shown during a run.
//!
//! Load threads only store counters. The thread that waits for them prints the line, and only to a
//! terminal.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use shards::time::Nanos;

use crate::record::{Record, UNBOUNDED, Window};
use crate::units::show_ns;

/// Refresh interval of the progress line.
const INTERVAL: Duration = Duration::from_millis(500);
/// Each doubling of the latency has `2^SUB_BUCKET_BITS` buckets, so they are exact to about 3 %.
const SUB_BUCKET_BITS: u32 = 4;
/// Number of latency buckets, which reach beyond an hour.
const BUCKETS: usize = 42 << SUB_BUCKET_BITS;

/// Counters that a load thread publishes. Aligned to a cache line to avoid false sharing.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct LiveCounts {
    responses: AtomicU64,
    outstanding: AtomicU64,
    failed: AtomicU64,
    latencies: [AtomicU64; BUCKETS],
}

impl Default for LiveCounts {
    fn default() -> Self {
        let (responses, outstanding, failed) = Default::default();
        Self { responses, outstanding, failed, latencies: [const { AtomicU64::new(0) }; BUCKETS] }
    }
}

impl LiveCounts {
    pub(crate) fn note(&self, record: &Record, outstanding: u64) {
        self.outstanding.store(outstanding, Ordering::Relaxed);
        let counts = &record.counts;
        if !counts.wrong.is_empty() || counts.unanswered > 0 {
            self.failed.store(counts.all_wrong() + counts.unanswered, Ordering::Relaxed);
        }
    }

    /// Counts a response. There is only one writer, so no atomic increment is needed.
    pub(crate) fn note_response(&self) {
        self.responses.store(self.responses.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Counts a latency. There is only one writer, so no atomic increment is needed.
    pub(crate) fn note_latency(&self, latency: Nanos) {
        let ns = latency.0.max(1 << SUB_BUCKET_BITS);
        let shift = ns.ilog2() - SUB_BUCKET_BITS;
        let index = (u64::from(shift) << SUB_BUCKET_BITS) + (ns >> shift);
        let bucket = &self.latencies[(index as usize).min(BUCKETS - 1)];
        bucket.store(bucket.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}

/// The sum of several [`LiveCounts`] at one moment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    responses: u64,
    outstanding: u64,
    failed: u64,
    latencies: Vec<u64>,
}

impl Snapshot {
    pub(crate) fn of(threads: &[LiveCounts]) -> Self {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        threads.iter().fold(Self::default(), |sum, live| {
            sum.plus(&Self {
                responses: load(&live.responses),
                outstanding: load(&live.outstanding),
                failed: load(&live.failed),
                latencies: live.latencies.iter().map(load).collect(),
            })
        })
    }

    pub(crate) fn plus(mut self, other: &Self) -> Self {
        self.responses += other.responses;
        self.outstanding += other.outstanding;
        self.failed += other.failed;
        self.latencies.resize(BUCKETS, 0);
        self.latencies.iter_mut().zip(&other.latencies).for_each(|(sum, count)| *sum += count);
        self
    }

    /// Formats a quantile of the latencies that were counted after `earlier`.
    fn quantile_since(&self, earlier: &Self, quantile: f64) -> String {
        let before = earlier.latencies.iter().chain(std::iter::repeat(&0));
        let counts = self.latencies.iter().zip(before).map(|(now, then)| now.saturating_sub(*then));
        let mut left = (counts.clone().sum::<u64>() as f64 * quantile).ceil() as u64;
        let Some((index, _)) =
            counts.enumerate().filter(|(_, count)| *count > 0).find(|(_, count)| {
                left = left.saturating_sub(*count);
                left == 0
            })
        else {
            return "-".into();
        };
        let shift = (index >> SUB_BUCKET_BITS).saturating_sub(1);
        let mantissa = index - (shift << SUB_BUCKET_BITS);
        show_ns((mantissa as f64 + 0.5) * (1u64 << shift) as f64)
    }
}

/// Prints the progress line to stderr, and clears it on drop.
pub(crate) struct Progress {
    warmup: Duration,
    /// The length of the measurement, if it is known.
    duration: Option<Duration>,
    start: Instant,
    written: Instant,
    previous: Snapshot,
    is_enabled: bool,
    is_displayed: bool,
}

impl Progress {
    /// Creates the progress line for a run with this measurement window. It prints nothing if `quiet`
    /// is set or stderr is not a terminal.
    pub(crate) fn new(measured: Window, quiet: bool) -> Self {
        let now = Instant::now();
        Self {
            warmup: Duration::from_nanos(measured.from.0),
            duration: (measured.to < UNBOUNDED)
                .then(|| Duration::from_nanos(measured.to.since(measured.from).0)),
            start: now,
            written: now,
            previous: Snapshot::default(),
            is_enabled: !quiet && std::io::stderr().is_terminal(),
            is_displayed: false,
        }
    }

    /// Restarts the progress line's clock when the load begins.
    pub(crate) fn restart(&mut self) {
        (self.start, self.written) = (Instant::now(), Instant::now());
    }

    /// Redraws the line if [`INTERVAL`] has elapsed.
    pub(crate) fn show(&mut self, snapshot: impl FnOnce() -> Snapshot) {
        let since = self.written.elapsed();
        if !self.is_enabled || since < INTERVAL {
            return;
        }
        let snapshot = snapshot();
        let line = self.line(self.start.elapsed(), since, &snapshot);
        (self.written, self.previous, self.is_displayed) = (Instant::now(), snapshot, true);
        // Wrapping is off meanwhile, so that a narrow terminal cuts the line instead of scrolling.
        // A failed terminal write must not abort the run.
        let _ = write!(std::io::stderr(), "\r\x1b[K\x1b[?7l{line}\x1b[?7h");
    }

    /// Formats the line. The rate and the latencies are those of the last `interval`.
    fn line(&self, elapsed: Duration, interval: Duration, now: &Snapshot) -> String {
        let time_of = |elapsed: Duration, whole: Duration| {
            format!("{} of {:.0}", elapsed.min(whole).as_secs(), whole.as_secs_f64())
        };
        let time = match (elapsed.checked_sub(self.warmup), self.duration) {
            (None, _) => format!("warm-up {}", time_of(elapsed, self.warmup)),
            (Some(measured), Some(duration)) => time_of(measured, duration),
            (Some(measured), None) => measured.as_secs().to_string(),
        };
        let rate =
            now.responses.saturating_sub(self.previous.responses) as f64 / interval.as_secs_f64();
        let [p50, p99] = [0.5, 0.99].map(|quantile| now.quantile_since(&self.previous, quantile));
        let Snapshot { outstanding, failed, .. } = now;
        format!(
            "{time} s, {rate:.0} requests/s, p50 {p50}, p99 {p99}, {outstanding} in flight, {failed} failed"
        )
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_displayed {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_shows_the_latency_of_the_last_interval() {
        let (live, second) = ([LiveCounts::default()], Duration::from_secs);
        let [from, to] = [2, 32].map(|seconds| Nanos(seconds * Nanos::SECOND.0));
        let mut progress = Progress::new(Window { from, to }, true);
        let early = progress.line(second(1), second(1), &Snapshot::of(&live));
        assert!(early.starts_with("warm-up 1 of 2 s, 0 requests/s"), "{early}");
        (0..999).for_each(|_| live[0].note_latency(Nanos(u64::MAX)));
        progress.previous = Snapshot::of(&live);
        [1, 1, 20].into_iter().for_each(|ms| live[0].note_latency(Nanos(ms * 1_020_000)));
        (0..20_000).for_each(|_| live[0].note_response());
        assert_eq!(
            progress.line(second(17), second(1), &Snapshot::of(&live)),
            "15 of 30 s, 20000 requests/s, p50 1.03ms, p99 20.45ms, 0 in flight, 0 failed"
        );
    }
}
