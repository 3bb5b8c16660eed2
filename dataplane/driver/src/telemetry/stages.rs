//! Latency histograms of the event loop's stages and of proxied requests.

#![forbid(unsafe_code)]

use base::time::Nanos;
use hdrhistogram::Histogram;

use super::time_counts::{TimeCounts, histogram};

/// Names of the event loop stages, in order: parsing the received input, executing it, handing the
/// replies to the kernel, and the whole iteration from wake-up to the last reply.
pub const STAGES: [&str; 4] = ["parse", "execute", "send", "turn"];

/// Durations of proxied requests, from the request head to the end of the response, with two
/// significant digits.
#[derive(Debug, Default)]
pub struct Latency(TimeCounts);

impl Latency {
    /// Records one duration, capped at a minute.
    #[inline]
    pub fn record(&mut self, span: Nanos) {
        self.0.record(span, 1);
    }
}

/// Latency histograms for the stages of a shard's event loop: parse, execute, send and the whole
/// iteration. Each request records the time that all requests of its iteration took together, since
/// it waited that long.
#[derive(Debug, Default)]
pub struct StageTimes([TimeCounts; STAGES.len()]);

impl StageTimes {
    /// Records the time that an event loop iteration with `requests` requests spent in each stage.
    #[inline]
    pub fn record(&mut self, spent: [Nanos; STAGES.len()], requests: u64) {
        for (counts, time) in self.0.iter_mut().zip(spent) {
            counts.record(time, requests);
        }
    }
}

/// Latency histograms merged over all shards: one for each event loop stage and one for proxied
/// requests, in nanoseconds with two significant digits.
#[derive(Debug)]
pub struct Stages {
    histograms: [Histogram<u64>; STAGES.len()],
    latency: Histogram<u64>,
}

impl Default for Stages {
    fn default() -> Self {
        Self { histograms: std::array::from_fn(|_| histogram()), latency: histogram() }
    }
}

impl Stages {
    /// Merges one shard's stage times.
    pub fn add(&mut self, times: &StageTimes) {
        for (histogram, counts) in self.histograms.iter_mut().zip(&times.0) {
            counts.add_to(histogram);
        }
    }

    /// Merges one proxy's request durations.
    pub fn add_latency(&mut self, times: &Latency) {
        times.0.add_to(&mut self.latency);
    }

    /// The histogram of proxied request durations.
    pub fn latency(&self) -> &Histogram<u64> {
        &self.latency
    }

    /// Each stage's name and histogram.
    pub fn each(&self) -> impl Iterator<Item = (&'static str, &Histogram<u64>)> {
        STAGES.into_iter().zip(&self.histograms)
    }
}
