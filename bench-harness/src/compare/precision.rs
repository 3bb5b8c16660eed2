//! Decides when a comparison has measured enough rounds.
//!
//! The decision looks only at the width of the intervals, never at which server is ahead. The
//! intervals are those of [`Ratio::sequential`], which hold wherever the comparison stops.

use std::time::Duration;

use super::{CONFIDENCE, Metric, Ratio, Results};

/// Maximum number of rounds of a comparison.
pub(crate) const MAX_ROUNDS: u32 = 1_000;

/// The width of intervals for which a comparison adds rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Precision {
    /// Maximum distance of each end of an interval from its ratio.
    pub(crate) within_percent: u32,
    /// Time from the start of the comparison after which no round is added.
    pub(crate) time_limit: Duration,
    /// The metrics whose intervals count.
    pub(crate) metrics: &'static [Metric],
}

/// The width of the interval of one server and metric.
struct Width {
    /// The name of the server's row in the table of ratios.
    server: String,
    metric: &'static str,
    percent: f64,
}

impl Results {
    /// The number of completed rounds.
    pub(crate) fn rounds(&self) -> usize {
        self.found.first().map_or(0, |baseline| baseline.samples.len())
    }

    /// The ratio of `other` to `base`, with the interval that suits the way the comparison ends.
    pub(crate) fn ratio(&self, base: &[f64], other: &[f64], confidence: f64) -> Option<Ratio> {
        match self.precision {
            Some(_) => Ratio::sequential(base, other, confidence),
            None => Ratio::of(base, other, confidence),
        }
    }

    /// Whether to measure a round beyond the minimum, `elapsed` after the start.
    pub(super) fn needs_round(&self, elapsed: Duration) -> bool {
        let Some(precision) = self.precision else { return false };

        // No further round can make a comparison with a disturbed run valid.
        if !self.disturbed.is_empty() || elapsed >= precision.time_limit {
            return false;
        }

        // Every second round reverses the one before, so only whole pairs cancel drift.
        !self.rounds().is_multiple_of(2) || self.imprecision().is_some()
    }

    /// Describes the widest interval, if it is wider than the requested precision.
    pub(crate) fn imprecision(&self) -> Option<String> {
        let precision = self.precision?;
        let wanted = precision.within_percent;

        let Width { server, metric, percent } = self.widest(precision.metrics)?;
        if percent <= f64::from(wanted) {
            return None;
        }

        let state = if percent.is_finite() {
            format!("is within {percent:.1} %, not {wanted} %")
        } else {
            "has no bounds".to_owned()
        };
        Some(format!("after {} rounds, the interval of {server} ({metric}) {state}", self.rounds()))
    }

    /// The widest interval of all servers, including that of the baseline against itself.
    fn widest(&self, metrics: &[Metric]) -> Option<Width> {
        let (baseline, others) = self.found.split_first()?;
        let mut widths = Vec::new();

        for (index, other) in others.iter().enumerate() {
            // The last server is the baseline's second run.
            let suffix = if index + 1 == others.len() { " again" } else { "" };

            for metric in metrics {
                let ratio = self.ratio(&baseline.all(metric.of), &other.all(metric.of), CONFIDENCE);
                let percent = ratio.map_or(f64::INFINITY, |ratio| 100.0 * ratio.margin());
                let server = format!("{}{suffix}", other.name);
                widths.push(Width { server, metric: metric.name, percent });
            }
        }

        widths.into_iter().max_by(|a, b| a.percent.total_cmp(&b.percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::{CPU, Sample, ServerResults};

    const LIMIT: Duration = Duration::from_secs(60);

    /// A server whose CPU time alternates between `1 + noise` and `1 - noise`.
    fn server(name: &str, rounds: usize, noise: f64) -> ServerResults {
        let sample = |round: usize| Sample {
            cpu_us: if round.is_multiple_of(2) { 1.0 + noise } else { 1.0 - noise },
            ..Sample::default()
        };
        ServerResults { name: name.into(), samples: (0..rounds).map(sample).collect(), calls: None }
    }

    fn results(rounds: usize, control_noise: f64) -> Results {
        Results {
            found: vec![
                server("a", rounds, 0.0),
                server("b", rounds, 0.01),
                server("a", rounds, control_noise),
            ],
            core_distances: Vec::new(),
            disturbed: Vec::new(),
            interrupted: false,
            precision: Some(Precision { within_percent: 7, time_limit: LIMIT, metrics: &[CPU] }),
        }
    }

    #[test]
    fn rounds_end_with_a_whole_pair_once_all_intervals_are_narrow() {
        let needs_round = |rounds| results(rounds, 0.05).needs_round(Duration::ZERO);

        assert!(needs_round(8), "too few rounds for an interval");
        assert!(needs_round(9));
        assert!(!needs_round(10));
    }

    #[test]
    fn a_noisy_baseline_gets_rounds_until_the_time_limit() {
        let noisy = results(10, 0.2);

        assert!(noisy.needs_round(Duration::ZERO));
        assert!(!noisy.needs_round(LIMIT));
        assert_eq!(
            noisy.imprecision().unwrap(),
            "after 10 rounds, the interval of a again (CPU a request) is within 25.0 %, not 7 %"
        );
    }

    #[test]
    fn no_round_is_added_without_a_precision_or_after_a_disturbance() {
        let fixed = Results { precision: None, ..results(10, 0.2) };
        assert!(!fixed.needs_round(Duration::ZERO));
        assert_eq!(fixed.imprecision(), None);

        let disturbed = Results { disturbed: vec!["busy".into()], ..results(10, 0.2) };
        assert!(!disturbed.needs_round(Duration::ZERO));
    }
}
