//! Decides whether a period of slow responses is an overload.
//!
//! Chance causes queues below the capacity, too, and long ones if a few requests are very slow. So a
//! queue counts only if chance hardly explains it, and if it keeps growing or stays.

use super::baseline::Baseline;
use super::window::Window;

/// The share of the capacity that a Service is assumed to have to spare, unless it is overloaded.
const HEADROOM: f64 = 0.12;
/// The variance of a queue's length that each request adds by arriving at random.
const VARIANCE: f64 = 1.2;
/// The most variability that counts at a rate which the Service has never handled.
const MAX_UNPROVEN_VARIABILITY: f64 = 6.0;
/// The number of standard deviations that chance does not explain.
const SIGNIFICANCE: f64 = 3.5;
/// Seconds of queued work that are an overload, whatever the variability.
const MAX_BACKLOG_TIME: f64 = 8.0;
/// Seconds after which a queue that does not drain is an overload, whatever the variability.
const MAX_QUEUE_TIME: f64 = 20.0;
/// Seconds for which a growing queue is tolerated, and one that does not grow.
const GROWTH_TIME: f64 = 1.0;
const STANDING_TIME: f64 = 2.0;
/// The multiple of the target latency from which a queue that does not grow is limited.
const STANDING_LATENCY: f64 = 1.4;
/// The length below which such a queue may be a few slow requests of a quiet Service.
const MIN_STANDING_BACKLOG: f64 = 6.0;
/// The number of windows with hardly any response after which they are no single pause.
const MAX_STALLS: f64 = 4.0;
/// The share of the usual rate below which a window has hardly any response.
const STALL_RATE: f64 = 0.25;
/// The number of requests by which a draining queue shrinks for each response.
const MIN_DRAIN: f64 = 0.1;

/// The outcome of a window in an [`Episode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Undecided,
    Overloaded,
    /// Many responses are as fast as before, so there are only more slow requests in the mix.
    NoQueue,
}

/// A series of slow windows. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Episode {
    start: f64,
    /// When the queue was last below half of its highest length.
    drained: f64,
    /// The requests that were in flight at the start.
    base_in_flight: f64,
    /// The highest recent number of further requests in flight.
    max_backlog: f64,
    /// The responses since the backlog was at its highest.
    responses_since_max: f64,
    /// The number of windows in a row with hardly any response.
    stalls: f64,
    /// The backlog at the end of the first window.
    first_backlog: f64,
    responses: f64,
    /// The responses with the usual latency, and all, with more weight for recent ones.
    recent_usual: f64,
    recent_responses: f64,
    /// The highest excess of arrivals over the spare capacity, in standard deviations of a queue
    /// whose variance is 1.
    deviation: f64,
}

impl Episode {
    pub(super) fn new(window: &Window, base_in_flight: f64) -> Self {
        let first_backlog = window.in_flight - base_in_flight;
        Self {
            start: window.end - window.duration,
            drained: window.end,
            base_in_flight,
            first_backlog,
            ..Self::default()
        }
    }

    pub(super) fn fields(&mut self) -> [&mut f64; 11] {
        [
            &mut self.start,
            &mut self.drained,
            &mut self.base_in_flight,
            &mut self.max_backlog,
            &mut self.responses_since_max,
            &mut self.stalls,
            &mut self.first_backlog,
            &mut self.responses,
            &mut self.recent_usual,
            &mut self.recent_responses,
            &mut self.deviation,
        ]
    }

    fn record(&mut self, window: &Window, baseline: &Baseline) {
        let backlog = window.in_flight - self.base_in_flight;
        let decay = (-2.0 * window.duration / STANDING_TIME).exp();
        self.responses += window.responses;
        self.recent_usual = decay * self.recent_usual + window.usual;
        self.recent_responses = decay * self.recent_responses + window.responses;
        self.max_backlog =
            backlog.max(self.max_backlog * (-window.duration / MAX_QUEUE_TIME).exp());
        self.responses_since_max = match backlog < self.max_backlog {
            true => self.responses_since_max + window.responses,
            false => 0.0,
        };
        let is_stall = window.throughput() < STALL_RATE * baseline.rate();
        self.stalls = if is_stall { self.stalls + 1.0 } else { 0.0 };
        if backlog < self.max_backlog / 2.0 {
            self.drained = window.end;
        }
        let excess = backlog + HEADROOM * self.responses;
        self.deviation =
            self.deviation.max(excess / (self.responses + backlog / 2.0).max(1.0).sqrt());
    }

    pub(super) fn judge(&mut self, window: &Window, baseline: &Baseline) -> Verdict {
        let (duration, backlog) = (window.end - self.start, window.in_flight - self.base_in_flight);
        self.record(window, baseline);
        let throughput = self.responses / duration;
        let is_known_rate = throughput + backlog / duration <= 1.15 * baseline.peak_throughput;
        let variability = match is_known_rate {
            true => 2.0 * baseline.variability(),
            false => baseline.variability().min(MAX_UNPROVEN_VARIABILITY),
        };
        let variance = VARIANCE + variability;
        let is_significant = self.deviation > SIGNIFICANCE * variance.sqrt()
            || window.end - self.drained >= MAX_QUEUE_TIME
            || backlog > MAX_BACKLOG_TIME * throughput.max(baseline.peak_throughput / 2.0);
        // After a pause, a long queue shrinks for seconds before it has lost a fifth.
        let is_draining = backlog < 0.8 * self.max_backlog
            || is_known_rate && self.max_backlog - backlog > MIN_DRAIN * self.responses_since_max;

        let growth = (backlog - self.first_backlog) / self.responses;
        let is_steep = duration >= GROWTH_TIME / 3.0 && growth > 2.0;
        // While most requests are fast, the others may only be long, and pile up for that time.
        let is_mostly_usual = self.recent_usual > 0.4 * self.recent_responses;
        let growth_time = if is_mostly_usual { 4.0 * GROWTH_TIME } else { GROWTH_TIME };
        let is_growing = (is_steep || duration >= growth_time && growth > 0.15)
            && window.in_flight > throughput * baseline.target_latency();
        let has_usual = self.recent_usual > self.recent_responses / 16.0;
        let is_standing = duration >= STANDING_TIME
            && backlog >= MIN_STANDING_BACKLOG
            && !has_usual
            && window.latency > STANDING_LATENCY * baseline.target_latency();
        // Slow requests that occupy the workers show in the variability only once they end.
        let is_blocked = is_known_rate
            && (window.parked > 0.0 && duration < 2.0 * STANDING_TIME
                || (1.0..MAX_STALLS).contains(&self.stalls));
        // The Service may also have become slower, which only a probe shows.
        let is_lasting = duration >= MAX_QUEUE_TIME / 2.0 && baseline.variability() < 4.0;
        if is_significant && !is_draining && !is_blocked && (is_growing || is_standing)
            || is_standing && is_lasting
        {
            Verdict::Overloaded
        } else if duration >= STANDING_TIME && has_usual && growth <= 0.15 {
            Verdict::NoQueue
        } else {
            Verdict::Undecided
        }
    }
}
