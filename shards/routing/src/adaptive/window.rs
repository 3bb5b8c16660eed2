//! The responses of a short period, to which all shards add.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use base::time::Nanos;

/// Nanoseconds in the unit of the times that are squared, so that their sums do not overflow.
const UNIT: u64 = 100_000;
const MAX_UNITS: u64 = 1 << 24;
/// The mean square of the gaps between responses that is no stall, relative to their squared mean.
/// It is 1 for evenly spaced responses, and 2 for random ones.
const USUAL_GAP_SQUARE: f64 = 1.75;
/// The number of gaps from which their mean counts as usual. Fewer ones may all be stalls.
const MIN_GAPS: f64 = 12.0;

/// The latencies by which the controller has the responses of a window sorted, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// The range of the Service's usual latency. Requests that avoid its queue are often faster.
    pub(super) usual: (u64, u64),
    /// The latency above which a response is an outlier, such as a long poll.
    pub(super) outlier: u64,
    /// Whether there may be a queue.
    pub(super) has_queue: bool,
}

/// The sums of the current window. A response that a shard adds during [`Sums::take`] may count
/// partly for the next window.
#[derive(Debug, Default)]
pub(super) struct Sums {
    responses: AtomicU64,
    failures: AtomicU64,
    usual: AtomicU64,
    /// The sum of the latencies, each cut off at [`Bounds::outlier`].
    latency: AtomicU64,
    /// The latency of the previous response, without those that have avoided a queue.
    previous: AtomicU64,
    /// The sum of the rises of the latency from one response to the next, in [`UNIT`], and the
    /// sum of their squares.
    rises: AtomicU64,
    rise_squares: AtomicU64,
    /// The time of the previous response.
    last_response: AtomicU64,
    /// [`Window::gap_squares`], in [`UNIT`].
    gap_squares: AtomicU64,
    rejections: AtomicU64,
    idle_workers: AtomicU64,
}

/// The statistics of a window that has ended. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    pub(super) end: f64,
    pub(super) duration: f64,
    /// The number of responses, including slow failures.
    pub(super) responses: f64,
    pub(super) failures: f64,
    /// The responses within [`Bounds::usual`].
    pub(super) usual: f64,
    /// The mean latency, in which outliers count only up to [`Bounds::outlier`].
    pub(super) latency: f64,
    /// The sum of the rises of the latency from one response to the next, and of their squares. A
    /// queue delays both alike, so they show how much the work of requests varies.
    pub(super) rises: f64,
    pub(super) rise_squares: f64,
    /// The sum of the squared times for which a request waited and no response arrived.
    pub(super) gap_squares: f64,
    pub(super) rejections: f64,
    /// The sum of the idle workers that the admitted requests found, while there was a limit.
    pub(super) idle_workers: f64,
    /// The requests in flight at the end.
    pub(super) in_flight: f64,
    /// The requests in flight that are much older than any queue, such as long polls.
    pub(super) parked: f64,
}

pub(super) fn seconds(time: Nanos) -> f64 {
    time.0 as f64 / 1e9
}

/// The part of a sum of [`Window::gap_squares`] that stems from stalls: gaps which are much longer
/// than the others.
pub(super) fn stall_squares(gap_squares: f64, duration: f64, responses: f64) -> f64 {
    (gap_squares - USUAL_GAP_SQUARE * duration.powi(2) / responses.max(MIN_GAPS)).max(0.0)
}

impl Window {
    /// The approximate time for which requests waited and the Service did not respond.
    pub(super) fn stall(&self) -> f64 {
        stall_squares(self.gap_squares, self.duration, self.responses).sqrt()
    }

    /// Successful responses per second.
    pub(super) fn throughput(&self) -> f64 {
        (self.responses - self.failures).max(0.0) / self.duration
    }
}

impl Sums {
    /// Adds a response, and returns the number of responses.
    #[inline]
    pub(super) fn add(&self, latency: Nanos, is_failure: bool, bounds: Bounds, now: Nanos) -> u64 {
        self.latency.fetch_add(latency.0.min(bounds.outlier), Relaxed);
        if is_failure {
            self.failures.fetch_add(1, Relaxed);
        } else if (bounds.usual.0..=bounds.usual.1).contains(&latency.0) {
            self.usual.fetch_add(1, Relaxed);
        }
        if !bounds.has_queue || latency.0 > bounds.usual.1 {
            let rise = latency.0.saturating_sub(self.previous.swap(latency.0, Relaxed)) / UNIT;
            if rise > 0 {
                self.rises.fetch_add(rise, Relaxed);
                self.rise_squares.fetch_add(rise.min(MAX_UNITS).pow(2), Relaxed);
            }
        }
        // Most responses of a busy Service follow another at once, and need no write.
        if now.0 >= self.last_response.load(Relaxed) + UNIT {
            let previous = self.last_response.fetch_max(now.0, Relaxed);
            let gap = now.0.saturating_sub(previous).min(latency.0) / UNIT;
            self.gap_squares.fetch_add(gap.min(MAX_UNITS).pow(2), Relaxed);
        }
        self.responses.fetch_add(1, Relaxed) + 1
    }

    pub(super) fn add_rejection(&self) {
        self.rejections.fetch_add(1, Relaxed);
    }

    pub(super) fn add_idle_workers(&self, workers: u32) {
        if workers > 0 {
            self.idle_workers.fetch_add(workers.into(), Relaxed);
        }
    }

    /// Ends the window that began at `start`, and begins the next one.
    pub(super) fn take(&self, start: Nanos, end: Nanos, in_flight: u32) -> Window {
        let take = |sum: &AtomicU64| sum.swap(0, Relaxed) as f64;
        let (responses, unit) = (take(&self.responses).max(1.0), seconds(Nanos(UNIT)));
        Window {
            end: seconds(end),
            duration: seconds(end.since(start)).max(1e-6),
            responses,
            failures: take(&self.failures),
            usual: take(&self.usual),
            latency: (take(&self.latency) / responses).max(1.0) / 1e9,
            rises: take(&self.rises) * unit,
            rise_squares: take(&self.rise_squares) * unit * unit,
            gap_squares: take(&self.gap_squares) * unit * unit,
            rejections: take(&self.rejections),
            idle_workers: take(&self.idle_workers),
            in_flight: in_flight.into(),
            parked: 0.0,
        }
    }
}
