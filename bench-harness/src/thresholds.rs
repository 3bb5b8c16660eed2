//! Limits that a run must meet, so that a CI job can fail on them.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Deserialize;
use shards::time::Nanos;

use crate::options::decode;
use crate::plan::Plan;
use crate::report::{model, rate};
use crate::run::Outcome;
use crate::units::{self, show_ns};

/// The flags that set thresholds.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Thresholds (exit status 3)")]
pub(crate) struct ThresholdOptions {
    /// Fail if the 99th percentile is above this time.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| units::time("time", text))]
    max_p99: Option<Nanos>,
    /// Fail if more than this percentage of the requests get an error or no response. Fewer
    /// errors then leave the run valid.
    #[arg(long, value_name = "PERCENT", value_parser = percentage)]
    max_error_rate: Option<f64>,
    /// Fail if p50, p99 or the throughput is worse than in this result of --json.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Tolerance of --baseline [default: 10%].
    #[arg(long, value_name = "PERCENT", value_parser = percentage, requires = "baseline")]
    max_regression: Option<f64>,
}

const DEFAULT_MAX_REGRESSION: f64 = 10.0;

fn percentage(text: &str) -> Result<f64, &'static str> {
    let number = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
    number.filter(|n| n.is_finite() && *n >= 0.0).ok_or("expected a percentage, such as 0.5%")
}

/// Why a saved result cannot serve as the baseline.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BaselineError {
    #[error("--baseline {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("--baseline {0}: expected the result of one run, as written by --json: {1}")]
    Format(PathBuf, serde_json::Error),
    #[error("--baseline {0}: that run was interrupted or measured nothing")]
    Partial(PathBuf),
    #[error("--baseline {0}: requests of that run failed, more than --max-error-rate allows")]
    Errors(PathBuf),
    #[error("--baseline {path}: that run had another load ({saved}) than this one ({planned})")]
    OtherLoad { path: PathBuf, saved: String, planned: String },
}

/// The compared fields of a saved result.
#[derive(Debug, Deserialize)]
struct Baseline {
    model: String,
    rate: Option<f64>,
    connections: usize,
    valid: bool,
    partial: bool,
    /// The share of failed requests. Missing in results of release 0.1.0.
    #[serde(default)]
    error_rate: f64,
    requests_per_second: f64,
    latency: BaselineLatency,
}

#[derive(Debug, Deserialize)]
struct BaselineLatency {
    p50_us: f64,
    p99_us: f64,
}

impl Baseline {
    fn read(path: &Path, plan: &Plan, max_error_rate: f64) -> Result<Self, BaselineError> {
        let bytes = std::fs::read(path).map_err(|error| BaselineError::Read(path.into(), error))?;
        let baseline: Self = serde_json::from_str(&decode(&bytes).unwrap_or_default())
            .map_err(|error| BaselineError::Format(path.into(), error))?;
        if baseline.partial || baseline.requests_per_second == 0.0 {
            return Err(BaselineError::Partial(path.into()));
        }
        if baseline.error_rate * 100.0 > max_error_rate {
            return Err(BaselineError::Errors(path.into()));
        }
        let load = |model: &str, rate: Option<f64>, connections: usize| {
            let rate = rate.map(|rate| format!(", {rate:.0} requests a second"));
            format!("{model}{}, {connections} connections", rate.unwrap_or_default())
        };
        let saved = load(&baseline.model, baseline.rate, baseline.connections);
        let planned = load(&model(&plan.pace), rate(plan), plan.connections);
        if saved != planned {
            return Err(BaselineError::OtherLoad { path: path.into(), saved, planned });
        }
        if !baseline.valid {
            eprintln!("corelane-bench: the baseline was INVALID, so it may hide a regression");
        }
        Ok(baseline)
    }

    fn regressions(&self, outcome: &Outcome, tolerance: f64) -> Vec<String> {
        let (latency, mut failures) = (outcome.latency(), Vec::new());
        for (name, quantile, saved_us) in
            [("p50", 0.5, self.latency.p50_us), ("p99", 0.99, self.latency.p99_us)]
        {
            let (measured, saved) = (latency.value_at_quantile(quantile) as f64, saved_us * 1e3);
            if measured > saved * (1.0 + tolerance / 100.0) {
                failures.push(format!(
                    "{name} is {}, more than {tolerance} % above the baseline's {}",
                    show_ns(measured),
                    show_ns(saved)
                ));
            }
        }
        let measured = outcome.record.counts.answered as f64 * 1e9 / outcome.measured.0 as f64;
        if measured < self.requests_per_second * (1.0 - tolerance / 100.0) {
            failures.push(format!(
                "the throughput is {measured:.0}/s, more than {tolerance} % below the baseline's \
                 {:.0}/s",
                self.requests_per_second
            ));
        }
        failures
    }
}

/// The thresholds of one run.
#[derive(Debug)]
pub(crate) struct Thresholds {
    options: ThresholdOptions,
    baseline: Option<Baseline>,
}

impl Thresholds {
    /// Creates the thresholds. Reads the baseline file before the run, so that an invalid file
    /// fails early.
    pub(crate) fn new(options: ThresholdOptions, plan: &Plan) -> Result<Self, BaselineError> {
        let max_error_rate = options.max_error_rate.unwrap_or(0.0);
        let baseline =
            options.baseline.as_deref().map(|path| Baseline::read(path, plan, max_error_rate));
        Ok(Self { baseline: baseline.transpose()?, options })
    }

    /// Whether failed requests are checked against a threshold, instead of invalidating the run.
    pub(crate) fn judges_errors(&self) -> bool {
        self.options.max_error_rate.is_some()
    }

    /// One sentence for each threshold that the run has missed.
    pub(crate) fn failures(&self, outcome: &Outcome) -> Vec<String> {
        let ThresholdOptions { max_p99, max_error_rate, max_regression, .. } = self.options;
        if max_p99.is_none() && max_error_rate.is_none() && self.baseline.is_none() {
            return Vec::new();
        }
        let (latency, mut failures) = (outcome.latency(), Vec::new());
        if outcome.interrupted || latency.is_empty() {
            return vec!["the thresholds need a complete run".into()];
        }
        let p99 = latency.value_at_quantile(0.99);
        if let Some(limit) = max_p99.filter(|limit| p99 > limit.0) {
            let (p99, limit) = (show_ns(p99 as f64), show_ns(limit.0 as f64));
            failures.push(format!("p99 is {p99}, above the limit of {limit}"));
        }
        let errors = outcome.record.counts.error_rate() * 100.0;
        if let Some(limit) = max_error_rate.filter(|limit| errors > *limit) {
            failures.push(format!("the error rate is {errors:.3} %, above the limit of {limit} %"));
        }
        if let Some(baseline) = &self.baseline {
            let tolerance = max_regression.unwrap_or(DEFAULT_MAX_REGRESSION);
            failures.extend(baseline.regressions(outcome, tolerance));
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the threshold failures of a one-second run with 100 responses of 50 us, two of them
    /// errors.
    fn failures(options: ThresholdOptions, baseline: Option<Baseline>) -> String {
        let mut outcome = Outcome::without_fault();
        outcome.record.counts.answered = 100;
        outcome.record.counts.wrong.insert("status 500".into(), 2);
        Thresholds { options, baseline }.failures(&outcome).join("; ")
    }

    #[test]
    fn limits_fail_only_when_exceeded() {
        let limits = |p99, errors| ThresholdOptions {
            max_p99: Some(Nanos(p99)),
            max_error_rate: Some(errors),
            ..ThresholdOptions::default()
        };
        assert_eq!(failures(limits(51_000, 2.0), None), "");
        assert_eq!(
            failures(limits(49_000, 1.9), None),
            "p99 is 50.02us, above the limit of 49.00us; \
             the error rate is 2.000 %, above the limit of 1.9 %"
        );
    }

    #[test]
    fn regressions_beyond_the_tolerance_fail() {
        let against = |p99_us, requests_per_second| {
            let latency = BaselineLatency { p50_us: 50.0, p99_us };
            let model = String::new();
            let saved = Baseline {
                model,
                rate: None,
                connections: 1,
                valid: true,
                error_rate: 0.0,
                partial: false,
                requests_per_second,
                latency,
            };
            failures(ThresholdOptions::default(), Some(saved))
        };
        assert_eq!(against(46.0, 110.0), "");
        assert!(against(45.0, 100.0).starts_with("p99 is 50.02us, more than 10 % above"));
        assert!(against(50.0, 112.0).starts_with("the throughput is 100/s"));
    }
}
