//! Phi-accrual failure detection (Hayashibara et al., 2004), which learns a node's reporting
//! intervals instead of using a fixed timeout.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of recent heartbeat intervals in the failure detector's sliding window.
const REMEMBERED: usize = 64;
/// The phi threshold: the probability of a false positive is 10^-phi.
const PHI_THRESHOLD: f64 = 8.0;
/// Minimum standard deviation in seconds, so that a busy machine is not declared dead.
const MIN_DEVIATION: f64 = 0.2;

/// A phi-accrual failure detector that monitors one node. Times are durations since an arbitrary
/// fixed instant.
#[derive(Clone, Debug)]
pub(super) struct Detector {
    last: Duration,
    intervals: VecDeque<f64>,
}

impl Detector {
    /// Creates a detector at a node's first report. `expected` is its nominal reporting interval.
    pub(super) fn new(now: Duration, expected: Duration) -> Self {
        Self { last: now, intervals: VecDeque::from([expected.as_secs_f64()]) }
    }

    /// Records a report from the node.
    pub(super) fn record_contact(&mut self, now: Duration) {
        let interval = now.saturating_sub(self.last).as_secs_f64();
        // An outage must not enter the interval statistics.
        if !self.is_gone(now) {
            self.intervals.push_back(interval);
        }
        if self.intervals.len() > REMEMBERED {
            self.intervals.pop_front();
        }
        self.last = now;
    }

    /// Time since the node's last report.
    pub(super) fn silent(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last)
    }

    /// Whether the node is considered dead.
    pub(super) fn is_gone(&self, now: Duration) -> bool {
        self.phi(now) > PHI_THRESHOLD
    }

    /// The suspicion level of the phi-accrual detector: -log10 of the probability that the node's
    /// next report will still arrive.
    fn phi(&self, now: Duration) -> f64 {
        let count = self.intervals.len() as f64;
        let mean = self.intervals.iter().sum::<f64>() / count;
        let variance =
            self.intervals.iter().map(|interval| (interval - mean).powi(2)).sum::<f64>() / count;
        let deviation = variance.sqrt().max(MIN_DEVIATION);
        let distance = (self.silent(now).as_secs_f64() - mean) / deviation;
        // The normal distribution's tail, by a logistic approximation.
        let exponent = distance * (1.5976 + 0.070566 * distance * distance);
        if exponent > 700.0 {
            return f64::INFINITY;
        }
        let grown = exponent.exp();
        (1.0 + grown).log10()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_adapts_to_the_reporting_intervals() {
        let ms = Duration::from_millis;
        let mut regular = Detector::new(ms(0), ms(1_000));
        let mut unsteady = regular.clone();
        for n in 1..50 {
            regular.record_contact(ms(n * 1_000));
            unsteady.record_contact(ms(n * 1_000 + n % 2 * 900));
        }
        assert!(!regular.is_gone(ms(49_000 + 1_500)));
        assert!(regular.is_gone(ms(49_000 + 3_000)));
        assert!(!unsteady.is_gone(ms(49_900 + 3_000)));
        assert!(unsteady.is_gone(ms(49_900 + 20_000)));
        // An hour of silence does not change the node's threshold.
        regular.record_contact(ms(3_600_000));
        assert!(!regular.is_gone(ms(3_600_500)) && regular.is_gone(ms(3_603_000)));
    }
}
