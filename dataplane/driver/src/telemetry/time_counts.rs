//! Cheap duration counters that convert to an HDR histogram on demand.
//!
//! They use the histogram's buckets, so the conversion is lossless. Recording is five times faster
//! than in the histogram, which matters because it happens for every event loop iteration and
//! proxied request.

#![forbid(unsafe_code)]

use base::time::Nanos;
use hdrhistogram::Histogram;

/// Maximum recorded duration: one minute. Longer ones are capped.
const MAX_NS: u64 = 60_000_000_000;
/// Number of significant bits of a duration that the histogram keeps, enough for two decimal
/// digits.
const BITS: u32 = 8;
const BUCKETS: usize = bucket_of(MAX_NS) + 1;

/// The histogram bucket of a duration in nanoseconds. Values below 2^8 have a bucket each, and
/// larger ones are grouped by their top eight bits.
#[inline]
const fn bucket_of(ns: u64) -> usize {
    let shift = (ns | ((1 << BITS) - 1)).ilog2() + 1 - BITS;
    ((shift as usize) << (BITS - 1)) + (ns >> shift) as usize
}

/// The lower bound of a bucket.
fn first_of(bucket: usize) -> u64 {
    let shift = (bucket >> (BITS - 1)).saturating_sub(1);
    ((bucket - (shift << (BITS - 1))) as u64) << shift
}

/// Creates an empty HDR histogram with the same buckets as `TimeCounts`.
pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_NS, 2).expect("the bounds are in order")
}

/// Duration counts per histogram bucket.
#[derive(Clone, Debug)]
pub(super) struct TimeCounts(Box<[u64]>);

impl Default for TimeCounts {
    fn default() -> Self {
        Self(vec![0; BUCKETS].into())
    }
}

impl TimeCounts {
    /// Records the duration `span` as if it had occurred `times` times.
    #[inline]
    pub(super) fn record(&mut self, span: Nanos, times: u64) {
        self.0[bucket_of(span.0.clamp(1, MAX_NS))] += times;
    }

    /// Adds all counts to `histogram`.
    pub(super) fn add_to(&self, histogram: &mut Histogram<u64>) {
        for (bucket, times) in self.0.iter().enumerate().filter(|(_, times)| **times > 0) {
            histogram.saturating_record_n(first_of(bucket), *times);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_matches_direct_recording() {
        let (mut counts, mut direct) = (TimeCounts::default(), histogram());
        let spans = (0..2_000).chain((11..36).flat_map(|bits| {
            let (power, step) = (1u64 << bits, 1u64 << (bits - 7));
            [power - step - 1, power - step, power - 1, power, power + step - 1, power + step]
        }));
        for (n, span) in spans.enumerate() {
            let times = n as u64 % 5 + 1;
            counts.record(Nanos(span), times);
            direct.saturating_record_n(span.max(1), times);
        }
        let mut created = histogram();
        counts.add_to(&mut created);
        assert!(created == direct, "{} and {} times", created.len(), direct.len());
    }
}
