//! The latency, throughput and variability of a Service without a queue. Times are in seconds.

use super::window::Window;

/// The limit aims at this multiple of the idle latency.
const TARGET: f64 = 3.0;
/// A latency above this multiple of the idle latency is slow.
const SLOW: f64 = 2.0;
/// Delay that is never slow, since scheduling alone causes it.
const TOLERANCE: f64 = 0.001;
/// The time in which the idle latency follows a gradual rise, and a gradual fall.
const RISE_TIME: f64 = 30.0;
const FALL_TIME: f64 = 3.0;
/// The time for which the variability and the highest throughput are remembered.
const MEMORY: f64 = 60.0;
/// The highest multiple of any window's latency that [`Baseline::min_idle`] may be.
const MAX_MIN_IDLE: f64 = 1.5;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    /// The mean latency without a queue and without outliers. 0 before the first window.
    pub(super) idle: f64,
    /// The lowest recent value of `idle`, which includes the short queues of a busy Service, or a
    /// bound from the fastest recent window.
    pub(super) min_idle: f64,
    /// The highest recent throughput. It decays only while the Service keeps up, since a long queue
    /// behind slow requests must not make its usual load look new.
    pub(super) peak_throughput: f64,
    /// The usual number of requests in flight.
    pub(super) in_flight: f64,
    /// The recent sums of the fields of [`Window`] with these names.
    responses: f64,
    rises: f64,
    rise_squares: f64,
}

impl Baseline {
    pub(super) fn fields(&mut self) -> [&mut f64; 7] {
        let Self { idle, min_idle, peak_throughput, in_flight, responses, rises, rise_squares } =
            self;
        [idle, min_idle, peak_throughput, in_flight, responses, rises, rise_squares]
    }

    pub(super) fn slow_latency(&self) -> f64 {
        SLOW * self.idle + TOLERANCE
    }

    pub(super) fn target_latency(&self) -> f64 {
        (TARGET * self.idle).max(self.slow_latency() + TOLERANCE)
    }

    /// Records the throughput and the variability of any window.
    pub(super) fn observe(&mut self, window: &Window) {
        let decay = (-window.duration / MEMORY).exp();
        self.peak_throughput = window.throughput().max(self.peak_throughput);
        let risen = if self.min_idle == 0.0 { self.idle } else { self.min_idle / decay };
        self.min_idle = risen.min(self.idle).min(MAX_MIN_IDLE * window.latency);
        self.responses = decay * self.responses + window.responses;
        self.rises = decay * self.rises + window.rises;
        self.rise_squares = decay * self.rise_squares + window.rise_squares;
    }

    /// Lets the idle latency follow a Service that keeps up.
    pub(super) fn follow(&mut self, window: &Window) {
        let time = if window.latency > self.idle { RISE_TIME } else { FALL_TIME };
        self.idle += (window.latency - self.idle) * (window.duration / time).min(0.5);
        self.peak_throughput *= (-window.duration / MEMORY).exp();
        // At the start of a queue the latency is still low, but the requests in flight are not.
        let in_flight = window.in_flight.min(window.throughput() * window.latency + window.parked);
        self.in_flight = self.in_flight.midpoint(in_flight);
    }

    /// The variance of a request's work, relative to the squared mean. By the Pollaczek-Khinchine
    /// formula, queues below the capacity grow in proportion to it.
    pub(super) fn variability(&self) -> f64 {
        let responses = self.responses.max(1.0);
        self.rise_squares / responses / (self.min_idle / 2.0 + self.rises / responses).powi(2)
    }
}
