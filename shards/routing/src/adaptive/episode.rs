//! Decides whether a period of slow responses is an overload.
//!
//! Below the capacity, the length of a queue is a random walk with a downward drift. Its steps are
//! large if a few requests are very slow, so no fixed length or duration proves an overload. A queue
//! counts only if such a walk hardly explains it, and if it keeps growing or stays.

use super::baseline::Baseline;
use super::window::{Window, stall_squares};

/// The share of the capacity that a Service is assumed to have to spare, unless it is overloaded.
const HEADROOM: f64 = 0.12;
/// The variance of a queue's length that each request adds by arriving at random.
const ARRIVAL_VARIANCE: f64 = 1.2;
/// The highest variability that counts at a rate which the Service has never handled. Long polls
/// raise the variability, but cause no queue.
const MAX_UNPROVEN_VARIABILITY: f64 = 6.0;
/// The variability above which a Service has a mix of fast and slow requests.
const MIXED_VARIABILITY: f64 = 2.0;
/// The number of standard deviations that chance does not explain: of the backlog, and of its growth
/// since the first window.
const SIGNIFICANCE: f64 = 3.3;
const GROWTH_SIGNIFICANCE: f64 = 1.5;
/// Seconds for which a growing queue is tolerated, and one that does not grow.
const GROWTH_TIME: f64 = 1.0;
const STANDING_TIME: f64 = 2.0;
/// Seconds after which a standing queue of similar requests needs no significance.
const PROBE_TIME: f64 = 10.0;
/// Seconds after which a steady latency that is no overload becomes the idle latency.
const ACCEPT_TIME: f64 = 15.0;
/// Seconds for which unfinished slow requests explain a queue.
const MAX_BLOCKED_TIME: f64 = 30.0;
/// Seconds for which the longest queue is remembered.
const MEMORY: f64 = 20.0;
/// The growth of the queue for each response: of a steady queue, a growing one and a steep one.
const STEADY_GROWTH: f64 = 0.05;
const MIN_GROWTH: f64 = 0.15;
const STEEP_GROWTH: f64 = 2.0;
/// The multiple of the target latency from which a queue that does not grow is limited.
const STANDING_LATENCY: f64 = 1.4;
/// The length below which such a queue may be a few slow requests of a quiet Service.
const MIN_STANDING_BACKLOG: f64 = 6.0;

/// The outcome of a window in an [`Episode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Undecided,
    Overloaded,
    /// The requests themselves have become slower, or there are more slow ones in the mix.
    NoQueue,
}

/// A series of slow windows. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Episode {
    start: f64,
    /// The usual number of requests in flight. Further ones are the backlog.
    base_in_flight: f64,
    /// The end of the first window, and the backlog at that time.
    first_end: f64,
    first_backlog: f64,
    /// The highest recent backlog.
    max_backlog: f64,
    /// The sums of the fields of [`Window`] with these names.
    responses: f64,
    gap_squares: f64,
    /// The responses with the usual latency, and all, with more weight for recent ones.
    recent_usual: f64,
    recent_responses: f64,
    /// The highest excess of arrivals over the spare capacity, in standard deviations of a queue
    /// whose variance is 1.
    deviation: f64,
}

impl Episode {
    pub(super) fn new(window: &Window, base_in_flight: f64) -> Self {
        Self {
            start: window.end - window.duration,
            base_in_flight,
            first_end: window.end,
            first_backlog: window.in_flight - base_in_flight,
            ..Self::default()
        }
    }

    pub(super) fn fields(&mut self) -> [&mut f64; 10] {
        [
            &mut self.start,
            &mut self.base_in_flight,
            &mut self.first_end,
            &mut self.first_backlog,
            &mut self.max_backlog,
            &mut self.responses,
            &mut self.gap_squares,
            &mut self.recent_usual,
            &mut self.recent_responses,
            &mut self.deviation,
        ]
    }

    /// Adds the next window, and judges the episode so far.
    pub(super) fn judge(&mut self, window: &Window, baseline: &Baseline) -> Verdict {
        let (duration, backlog) = (window.end - self.start, window.in_flight - self.base_in_flight);
        self.record(window, backlog);
        let throughput = self.responses / duration;
        let arrival_rate = throughput + backlog / duration;
        let is_known_rate = arrival_rate <= 1.15 * baseline.peak_throughput;

        // The estimate from the latencies is too low in a queue. The gaps between responses measure
        // the same without the idle latency, but only while slow requests occupy all workers.
        let from_latencies = match is_known_rate {
            true => 1.5 * baseline.variability(),
            false => baseline.variability().min(MAX_UNPROVEN_VARIABILITY),
        };
        let stalls = stall_squares(self.gap_squares, duration, self.responses);
        let variability = from_latencies.max(stalls * arrival_rate.powi(2) / self.steps(backlog));
        let spread = (ARRIVAL_VARIANCE + variability).sqrt();
        let is_significant = self.deviation > SIGNIFICANCE * spread;

        // Slow requests that occupy some workers show in the variability only once the first ends.
        let missing_workers = (arrival_rate - throughput).max(0.0) * baseline.idle;
        let is_blocked = is_known_rate
            && window.parked > missing_workers / 2.0
            && baseline.variability() < MIXED_VARIABILITY
            && duration < MAX_BLOCKED_TIME;
        let is_draining = backlog < 0.8 * self.max_backlog;

        let growth = (backlog - self.first_backlog) / self.responses;
        let is_growing = self.is_growing(growth, duration)
            && growth * self.responses.sqrt() > GROWTH_SIGNIFICANCE * spread
            && window.in_flight > throughput * baseline.target_latency();
        let has_usual = self.recent_usual > self.recent_responses / 16.0;
        let is_standing = duration >= STANDING_TIME
            && backlog >= MIN_STANDING_BACKLOG
            && !has_usual
            && window.latency > STANDING_LATENCY * baseline.target_latency();
        let is_overload = is_significant && !is_draining && (is_growing || is_standing);
        // The Service may also have become slower, which only a probe shows.
        let needs_probe = is_standing && duration >= PROBE_TIME && variability < MIXED_VARIABILITY;
        let has_new_mix =
            has_usual && growth <= MIN_GROWTH && window.end - self.first_end >= STANDING_TIME;
        let is_steady = duration >= ACCEPT_TIME && growth.abs() <= STEADY_GROWTH;
        if (is_overload || needs_probe) && !is_blocked {
            Verdict::Overloaded
        } else if has_new_mix || is_steady && !is_blocked {
            Verdict::NoQueue
        } else {
            Verdict::Undecided
        }
    }

    fn record(&mut self, window: &Window, backlog: f64) {
        let decay = (-2.0 * window.duration / STANDING_TIME).exp();
        self.responses += window.responses;
        self.gap_squares += window.gap_squares;
        self.recent_usual = decay * self.recent_usual + window.usual;
        self.recent_responses = decay * self.recent_responses + window.responses;
        self.max_backlog = backlog.max(self.max_backlog * (-window.duration / MEMORY).exp());
        let excess = backlog + HEADROOM * self.responses;
        self.deviation = self.deviation.max(excess / self.steps(backlog).sqrt());
    }

    /// The number of steps of the random walk: the mean of the arrivals and the responses.
    fn steps(&self, backlog: f64) -> f64 {
        (self.responses + backlog / 2.0).max(1.0)
    }

    fn is_growing(&self, growth: f64, duration: f64) -> bool {
        // While most requests are fast, the others may only be long, and pile up for that time.
        let is_mostly_usual = self.recent_usual > 0.4 * self.recent_responses;
        let growth_time = if is_mostly_usual { 4.0 * GROWTH_TIME } else { GROWTH_TIME };
        duration >= growth_time && growth > MIN_GROWTH
            || duration >= GROWTH_TIME / 3.0 && growth > STEEP_GROWTH
    }
}
