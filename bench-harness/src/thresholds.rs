//! Limits that a run must meet, so that a CI job can fail on them.

mod by_status;

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use hdrhistogram::Histogram;
use serde::Deserialize;
use shards::time::Nanos;

use crate::options::decode;
use crate::plan::{Pace, Plan};
use crate::report::{model, rate};
use crate::run::Outcome;
use crate::units::{self, show_ns};
use crate::verdict::{self, Fault, Warning};
use by_status::StatusLimit;

/// The flags that set thresholds.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Thresholds (exit status 3)")]
pub(crate) struct ThresholdOptions {
    /// Fail if the 99th percentile is above this time. With NAME, that of one request or command,
    /// or of the responses with a status: 200=50ms. Can be repeated.
    #[arg(long, value_name = "[NAME=]TIME", value_parser = |text: &str| Limit::parse(text, |time| units::time("time", time)))]
    max_p99: Vec<Limit<Nanos>>,
    /// Fail if more than this percentage of the requests get an error or no response. Fewer
    /// errors then leave the run valid. With --closed, it also limits the server's downtime.
    /// With NAME, of one request or command. Can be repeated.
    #[arg(long, value_name = "[NAME=]PERCENT", value_parser = |text: &str| Limit::parse(text, percentage))]
    max_error_rate: Vec<Limit<f64>>,
    /// Fail if more than this percentage of the responses have the status: 429=10%. Can be repeated.
    #[arg(long, value_name = "STATUS=PERCENT", value_parser = StatusLimit::parse_share)]
    max_status_share: Vec<StatusLimit>,
    /// Fail if p50, p99 or the throughput is worse than in this result of --json.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Tolerance of --baseline [default: 10%].
    #[arg(long, value_name = "PERCENT", value_parser = percentage, requires = "baseline")]
    max_regression: Option<f64>,
    /// Exit with 0 if the thresholds are met although the machine was disturbed or the client was late.
    #[arg(long)]
    allow_disturbed: bool,
}

/// A threshold for the whole run, or for the requests of one name.
#[derive(Clone, Debug)]
struct Limit<T> {
    name: Option<String>,
    value: T,
}

impl<T: Copy> Limit<T> {
    /// Parses `[NAME=]VALUE`. The name may contain `=`, as a query does.
    fn parse<E>(text: &str, parse_value: fn(&str) -> Result<T, E>) -> Result<Self, E> {
        let (name, value) =
            text.rsplit_once('=').map_or((None, text), |(name, value)| (Some(name.into()), value));
        Ok(Self { name, value: parse_value(value)? })
    }

    /// The last limit in `limits` that applies to `name`, or to the whole run if `name` is `None`.
    fn find(limits: &[Self], name: Option<&str>) -> Option<T> {
        limits.iter().rfind(|limit| limit.name.as_deref() == name).map(|limit| limit.value)
    }
}

impl Limit<Nanos> {
    /// The threshold by status, if the limit names statuses. The name of a request takes precedence.
    fn for_status(&self, request_names: &[String]) -> Option<StatusLimit> {
        let name = self.name.as_ref().filter(|name| !request_names.contains(name))?;
        StatusLimit::p99(name, self.value)
    }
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
            let rate = rate.map(|rate| format!(", {} requests a second", units::show_rate(rate)));
            format!("{model}{}, {connections} connections", rate.unwrap_or_default())
        };
        let saved = load(&baseline.model, baseline.rate, baseline.connections);
        let planned = load(&model(&plan.pace), rate(plan), plan.connections);
        if saved != planned {
            return Err(BaselineError::OtherLoad { path: path.into(), saved, planned });
        }
        if !baseline.valid {
            errln!("corelane-bench: the baseline was INVALID, so it may hide a regression");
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
    /// The names of the rows of the run's breakdown.
    names: Vec<String>,
}

impl Thresholds {
    /// Creates the thresholds. Reads the baseline file before the run, so that an invalid file
    /// fails early.
    pub(crate) fn new(options: ThresholdOptions, plan: &Plan) -> Result<Self, String> {
        let names = plan.names.rows.clone();
        let by_name = options.max_p99.iter().filter(|limit| limit.for_status(&names).is_none());
        let named = by_name.map(|limit| &limit.name);
        let mut named =
            named.chain(options.max_error_rate.iter().map(|limit| &limit.name)).flatten();
        if let Some(unknown) = named.find(|name| !names.contains(name)) {
            let known = &names[..names.len().min(10)];
            return Err(format!("a threshold names {unknown:?}, but the requests are {known:?}"));
        }
        let max_error_rate =
            options.max_error_rate.iter().map(|limit| limit.value).fold(0.0, f64::max);
        let baseline =
            options.baseline.as_deref().map(|path| Baseline::read(path, plan, max_error_rate));
        let baseline = baseline.transpose().map_err(|error| error.to_string())?;
        let thresholds = Self { options, baseline, names };
        if thresholds.options.allow_disturbed && thresholds.is_empty() {
            return Err(
                "--allow-disturbed: only with a threshold, such as --max-p99 or --baseline".into(),
            );
        }
        if thresholds.options.allow_disturbed && !matches!(plan.pace, Pace::Open(_)) {
            return Err(
                "--allow-disturbed: not with --closed, where a disturbance lightens the load"
                    .into(),
            );
        }
        Ok(thresholds)
    }

    fn is_empty(&self) -> bool {
        let ThresholdOptions { max_p99, max_error_rate, max_status_share, .. } = &self.options;
        max_p99.is_empty()
            && max_error_rate.is_empty()
            && max_status_share.is_empty()
            && self.baseline.is_none()
    }

    /// Whether any threshold names a request or a status.
    pub(crate) fn has_named_limits(&self) -> bool {
        self.options.max_p99.iter().any(|limit| limit.name.is_some())
            || self.options.max_error_rate.iter().any(|limit| limit.name.is_some())
            || !self.options.max_status_share.is_empty()
    }

    /// Whether failed requests are checked against a threshold, instead of invalidating the run.
    pub(crate) fn judges_errors(&self, outcome: &Outcome) -> bool {
        let has_limit = |name| Limit::find(&self.options.max_error_rate, name).is_some();
        let mut rows = self.names.iter().zip(&outcome.record.breakdown.by_name);
        has_limit(None)
            || (!self.options.max_error_rate.is_empty()
                && rows.all(|(name, row)| row.errors == 0 || has_limit(Some(name))))
    }

    /// Checks the latencies and the error rate of the requests of one name, or of the whole run.
    fn check_limits(
        &self,
        name: Option<&str>,
        latency: &Histogram<u64>,
        error_rate: f64,
    ) -> Vec<String> {
        let max_p99 = Limit::find(&self.options.max_p99, name);
        let max_error_rate = Limit::find(&self.options.max_error_rate, name);
        let (of, mut failures) =
            (name.map(|name| format!(" of {name}")).unwrap_or_default(), Vec::new());
        if latency.is_empty() && (max_p99.is_some() || max_error_rate.is_some()) {
            failures.push(format!("no request{of} was measured"));
        }
        let p99 = latency.value_at_quantile(0.99);
        if let Some(limit) = max_p99.filter(|limit| p99 > limit.0) {
            let (p99, limit) = (show_ns(p99 as f64), show_ns(limit.0 as f64));
            failures.push(format!("p99{of} is {p99}, above the limit of {limit}"));
        }
        let errors = error_rate * 100.0;
        if let Some(limit) = max_error_rate.filter(|limit| errors > *limit) {
            failures
                .push(format!("the error rate{of} is {errors:.3} %, above the limit of {limit} %"));
        }
        failures
    }

    /// Whether `--allow-disturbed` accepts an invalid run that has met its thresholds. In an open loop,
    /// disturbances and late sends only make the results worse. In a closed one they lighten the load.
    pub(crate) fn accepts(&self, pace: &Pace, outcome: &Outcome, warnings: &[Warning]) -> bool {
        let is_harmless =
            |warning: &Warning| matches!(warning.fault, Fault::Machine | Fault::Client);
        let is_acceptable = !self.is_empty()
            && matches!(pace, Pace::Open(_))
            && warnings.iter().all(is_harmless)
            && outcome.agents.iter().all(|agent| agent.problem.is_none());
        if is_acceptable && !self.options.allow_disturbed {
            errln!(
                "corelane-bench: the thresholds are met; with --allow-disturbed the exit code would be 0"
            );
        }
        is_acceptable && self.options.allow_disturbed
    }

    /// Checks the downtime of a closed loop against the limit of the error rate, since an open loop
    /// would have lost that share of its requests.
    fn check_downtime(&self, pace: &Pace, outcome: &Outcome) -> Option<String> {
        let limits = &self.options.max_error_rate;
        let highest = limits.iter().map(|limit| limit.value).reduce(f64::max);
        let limit = Limit::find(limits, None).or(highest)?;

        let percent = verdict::downtime_percent(pace, outcome).filter(|it| *it > limit)?;
        Some(format!(
            "the server was unavailable for {percent:.1} % of the time, above the limit of {limit} %"
        ))
    }

    /// One sentence for each threshold that the run has missed.
    pub(crate) fn failures(&self, pace: &Pace, outcome: &Outcome) -> Vec<String> {
        if self.is_empty() {
            return Vec::new();
        }
        let latency = outcome.latency();
        if outcome.interrupted || latency.is_empty() {
            return vec!["the thresholds need a complete run".into()];
        }
        let mut failures = self.check_limits(None, &latency, outcome.record.counts.error_rate());
        for (name, row) in self.names.iter().zip(&outcome.record.breakdown.by_name) {
            failures.extend(self.check_limits(Some(name), &row.latency, row.error_rate()));
        }
        failures.extend(self.check_downtime(pace, outcome));

        let p99_limits = self.options.max_p99.iter().filter_map(|it| it.for_status(&self.names));
        for limit in p99_limits.chain(self.options.max_status_share.iter().cloned()) {
            failures.extend(limit.failure(&outcome.record.breakdown.by_status));
        }

        if let Some(baseline) = &self.baseline {
            let tolerance = self.options.max_regression.unwrap_or(DEFAULT_MAX_REGRESSION);
            failures.extend(baseline.regressions(outcome, tolerance));
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Downtime;

    const CLOSED: Pace = Pace::Closed { batch: 1 };

    /// Returns the threshold failures of a one-second run with 100 responses of 50 us, two of them
    /// errors.
    fn failures(options: ThresholdOptions, baseline: Option<Baseline>) -> String {
        let mut outcome = Outcome::without_fault();
        outcome.record.counts.answered = 100;
        outcome.record.counts.wrong.insert("status 500".into(), 2);
        Thresholds { options, baseline, names: Vec::new() }.failures(&CLOSED, &outcome).join("; ")
    }

    #[test]
    fn limits_fail_only_when_exceeded() {
        let limits = |p99, errors| ThresholdOptions {
            max_p99: vec![Limit { name: None, value: Nanos(p99) }],
            max_error_rate: vec![Limit { name: None, value: errors }],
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
    fn only_disturbances_are_allowed_and_only_on_request() {
        let accepts = |allow_disturbed, fault| {
            let max_p99 = vec![Limit { name: None, value: Nanos::SECOND }];
            let options =
                ThresholdOptions { max_p99, allow_disturbed, ..ThresholdOptions::default() };
            Thresholds { options, baseline: None, names: Vec::new() }.accepts(
                &Pace::Open(Default::default()),
                &Outcome::without_fault(),
                &[Warning { fault, text: String::new() }],
            )
        };
        assert!(accepts(true, Fault::Machine) && accepts(true, Fault::Client));
        assert!(!accepts(true, Fault::Server) && !accepts(false, Fault::Machine));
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

    #[test]
    fn a_name_is_a_status_unless_a_request_has_it() {
        let limit = Limit { name: Some("404".into()), value: Nanos::SECOND };
        assert!(limit.for_status(&["404".to_owned()]).is_none());

        let options = ThresholdOptions { max_p99: vec![limit], ..ThresholdOptions::default() };
        assert_eq!(failures(options, None), "no response with status 404 was measured");
    }

    #[test]
    fn the_error_rate_limits_the_downtime_of_a_closed_loop() {
        let failures = |pace: Pace, unavailable_ns| {
            let mut outcome = Outcome::without_fault();
            outcome.record.counts.downtime =
                Downtime { unavailable_ns, measured_ns: 100, is_ongoing: true, is_served: false };

            let max_error_rate = vec![Limit { name: None, value: 5.0 }];
            let options = ThresholdOptions { max_error_rate, ..ThresholdOptions::default() };
            Thresholds { options, baseline: None, names: Vec::new() }.failures(&pace, &outcome)
        };

        let message = "the server was unavailable for 90.0 % of the time, above the limit of 5 %";
        assert_eq!(failures(CLOSED, 90), [message]);
        assert_eq!(failures(CLOSED, 4), [""; 0]);
        assert_eq!(failures(Pace::Open(crate::arrivals::Arrivals::default()), 90), [""; 0]);
    }
}
