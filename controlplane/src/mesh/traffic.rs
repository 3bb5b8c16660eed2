//! Recent requests from one caller to each of its callees: the edges of the service graph.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of callees in one report. The busiest ones are kept.
pub const MAX_CALLEES: usize = 64;
/// Upper bounds of the latency buckets in milliseconds. The last bucket has no bound.
pub const LATENCY_BOUNDS_MS: [u64; 8] = [1, 5, 10, 25, 100, 250, 1_000, 5_000];
/// The time that traffic rates are averaged over.
const WINDOW: Duration = Duration::from_secs(15);
/// Minimum time between stored samples. Bounds the number of samples in the window.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Counts of requests, or their rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Traffic {
    /// All requests.
    pub requests: f64,
    /// Requests with a 5xx status, a failed gRPC status, or no response.
    pub errors: f64,
    /// Requests that reached an endpoint, by latency bucket.
    pub latency: [f64; LATENCY_BOUNDS_MS.len() + 1],
}

/// Traffic by the `namespace/name` of the callee.
pub type TrafficByCallee = BTreeMap<String, Traffic>;

impl Traffic {
    fn combine(&self, other: &Self, operation: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            latency: std::array::from_fn(|n| operation(self.latency[n], other.latency[n])),
        }
    }

    /// Adds the traffic of another port, instance or node.
    pub fn add(&mut self, other: &Self) {
        *self = self.combine(other, |own, other| own + other);
    }
}

/// Turns a caller's counters into rates over the last seconds.
#[derive(Debug)]
pub struct TrafficWindow {
    samples: VecDeque<(Instant, TrafficByCallee)>,
}

impl TrafficWindow {
    /// A window for counters that were zero at `start`.
    pub fn new(start: Instant) -> Self {
        Self { samples: [(start, TrafficByCallee::new())].into() }
    }

    /// Records the counters, and returns the rates of the busiest callees.
    pub fn rates(&mut self, now: Instant, counters: TrafficByCallee) -> TrafficByCallee {
        let age = |sample: &(Instant, _)| now.saturating_duration_since(sample.0);
        // The oldest sample is the baseline. It stays until a newer one can take its place.
        while self.samples.front().is_some_and(|oldest| age(oldest) > WINDOW)
            && self.samples.get(1).is_some_and(|next| age(next) >= SAMPLE_INTERVAL)
        {
            self.samples.pop_front();
        }
        let Some(baseline) = self.samples.front() else { return TrafficByCallee::new() };
        let seconds = age(baseline).max(SAMPLE_INTERVAL).as_secs_f64();
        let rate = |(callee, counted): (&String, &Traffic)| {
            let before = baseline.1.get(callee).copied().unwrap_or_default();
            // Counters restart when a Service is deleted and applied again.
            let rate = counted.combine(&before, |now, before| (now - before).max(0.0) / seconds);
            (callee.clone(), rate)
        };
        let mut rates: Vec<_> = counters.iter().map(rate).collect();
        rates.sort_by(|one, other| other.1.requests.total_cmp(&one.1.requests));
        rates.truncate(MAX_CALLEES);
        if self.samples.back().is_none_or(|newest| age(newest) >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, counters));
        }
        rates.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(requests: f64) -> TrafficByCallee {
        [("default/api".into(), Traffic { requests, ..Traffic::default() })].into()
    }

    #[test]
    fn rates_cover_only_the_window() {
        let start = Instant::now();
        let mut window = TrafficWindow::new(start);
        let mut rate = |second, requests| {
            let now = start + Duration::from_secs(second);
            window.rates(now, counters(requests))["default/api"].requests
        };
        assert_eq!(rate(1_000, 5_000.0), 5.0, "the first rate is the average since the start");
        assert_eq!(rate(1_002, 5_040.0), 20.0);
        assert_eq!(rate(1_004, 5_040.0), 10.0);
        assert_eq!(rate(1_030, 5_040.0), 0.0);
        assert_eq!(rate(1_032, 1.0), 0.0, "the counter has restarted");
    }

    #[test]
    fn the_busiest_callees_are_reported() {
        let callee =
            |n: usize| (n.to_string(), Traffic { requests: n as f64, ..Traffic::default() });
        let now = Instant::now();
        let rates = TrafficWindow::new(now).rates(now, (0..100).map(callee).collect());
        assert_eq!(rates.len(), MAX_CALLEES);
        assert!(rates.contains_key("99") && !rates.contains_key("35"));
    }
}
