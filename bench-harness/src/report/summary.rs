//! The result of a run as a JSON document.

use std::time::UNIX_EPOCH;

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use shards::time::Nanos;

use super::{QUANTILES, breakdown};
use crate::arrivals::{Spread, Step};
use crate::machine;
use crate::plan::{Pace, Plan};
use crate::run::Outcome;
use crate::units::show_rate;
use crate::verdict::Warning;

/// Number of points on the percentile curve per halving of the distance to the 100th percentile.
const TICKS: u32 = 5;

/// Builds the result document. See `docs/bench/corelane-bench.md` for the fields.
pub(crate) fn summary(plan: &Plan, outcome: &Outcome, warnings: &[Warning]) -> Value {
    let (latency, counts) = (outcome.latency(), &outcome.record.counts);
    let seconds = outcome.measured.0 as f64 / 1e9;
    let sockets = counts.sockets;
    let mut document = json!({
        "url": plan.url,
        "target": address(plan),
        "model": model(&plan.pace),
        "rate": rate(plan),
        "connections": plan.connections,
        "threads": plan.cores.len(),
        "seed": plan.seed,
        "driver": plan.driver.kind.name(),
        "started": outcome.began.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
        "seconds": seconds,
        "valid": warnings.is_empty(),
        "partial": outcome.interrupted,
        "objections": warnings.iter().map(Warning::to_string).collect::<Vec<_>>(),
        "requests_per_second": counts.answered as f64 / seconds.max(1e-9),
        "bytes_per_second": counts.received as f64 / seconds.max(1e-9),
        "latency": part(&latency),
        "uncorrected_latency": part(&outcome.record.uncorrected),
        "lateness": part(&outcome.record.lateness),
        "client_cpu_us": outcome.cpu.0 as f64 / 1e3 / counts.sent.max(1) as f64,
        "unanswered": counts.unanswered,
        "unsent": counts.unsent,
        "queued": counts.queued,
        "redirected": counts.redirected,
        "error_rate": counts.error_rate(),
        "missing": counts.missing,
        "wrong": counts.wrong,
        "socket_errors": {
            "connect": sockets.connect,
            "read": sockets.read,
            "write": sockets.write,
            "timeout": sockets.timeout,
        },
        "percentiles": curve(&latency),
        "environment": machine::describe(),
    });
    document["load"] = json!(load(plan));
    document["error_messages"] = json!(counts.error_messages);
    document["protocol_errors"] = json!(counts.protocol_errors);
    if let Some(skipped) = &plan.skipped {
        document["replay"] = json!(skipped);
    }
    if !outcome.pauses.intervals.is_empty() {
        document["repeated_intervals"] =
            outcome.pauses.repeats.iter().map(|it| it.to_json()).collect();
    }
    if !outcome.agents.is_empty() {
        document["agents"] = json!(outcome.agents);
    }
    match &outcome.windows {
        None => {
            document["over_time"] = over_time(outcome);
            breakdown::add_to_document(&mut document, plan, outcome);
        }
        Some(windows) => {
            let disturbed = outcome.record.within(&windows.disturbed);
            document["disturbed"] = part(&disturbed);
            document["p99_ratio"] = json!(p99_ratio(&latency, &disturbed));
            document["answers_ms"] =
                windows.replies.iter().map(|response| response.0 as f64 / 1e6).collect();
        }
    }
    document
}

/// The address of the server, or its name if this process has not resolved it.
fn address(plan: &Plan) -> String {
    match &plan.target.unix_socket {
        Some(path) => path.display().to_string(),
        None if plan.target.address.ip().is_unspecified() => plan.target.authority.clone(),
        None => plan.target.address.to_string(),
    }
}

/// Describes the planned rate or load shape in words. `None` for a closed loop.
pub(super) fn load(plan: &Plan) -> Option<String> {
    match &plan.shape {
        Some(shape) => Some(shape.description.clone()),
        None => rate(plan).map(|rate| format!("{} requests a second", show_rate(rate))),
    }
}

/// Describes the load model in words.
pub(crate) fn model(pace: &Pace) -> String {
    match pace {
        Pace::Closed { batch: 1 } => "closed loop".into(),
        Pace::Closed { batch } => format!("closed loop, {batch} at once"),
        Pace::Open(arrivals) => {
            let spread = match arrivals.spread {
                _ if arrivals.recorded.is_some() => "recorded",
                Spread::Uniform => "uniform",
                Spread::Poisson => "poisson",
            };
            format!("open loop, {spread} arrivals")
        }
    }
}

/// Returns the planned request rate, averaged over the measurement window. `None` for a closed
/// loop.
pub(crate) fn rate(plan: &Plan) -> Option<f64> {
    let Pace::Open(arrivals) = &plan.pace else { return None };
    let requests = |step: &Step| (step.rate + step.end_rate) / 2.0 * step.duration.0 as f64;
    let all: f64 = arrivals.steps.iter().map(requests).sum();
    // The first step includes the warmup.
    let before = arrivals.steps.first()?.rate * plan.warmup.0 as f64;
    Some((all - before) / plan.duration.0.max(1) as f64)
}

pub(super) fn p99_ratio(idle: &Histogram<u64>, disturbed: &Histogram<u64>) -> f64 {
    disturbed.value_at_quantile(0.99) as f64 / idle.value_at_quantile(0.99).max(1) as f64
}

/// The request count, the mean and the quantiles of a histogram.
pub(super) fn part(histogram: &Histogram<u64>) -> Value {
    let mut part = json!({
        "requests": histogram.len(),
        "mean_us": histogram.mean() / 1e3,
        "stdev_us": histogram.stdev() / 1e3,
    });
    for (name, quantile) in QUANTILES {
        part[format!("{name}_us")] = json!(us(histogram, quantile));
    }
    part
}

fn us(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e3
}

/// Returns `[percentile, latency in microseconds]` pairs.
fn curve(histogram: &Histogram<u64>) -> Value {
    let points = histogram.iter_quantiles(TICKS);
    points
        .map(|point| json!([point.quantile() * 100.0, point.value_iterated_to() as f64 / 1e3]))
        .collect()
}

/// Returns the start time, request count, rate, errors and quantiles of each time slice.
fn over_time(outcome: &Outcome) -> Value {
    let (length, window) = (outcome.record.slice, outcome.record.measured);
    let begin = |n: usize| Nanos(length.0 * n as u64);
    let slices = outcome.record.slices.iter().enumerate();
    slices
        .filter(|(n, _)| begin(*n) < outcome.measured)
        .map(|(n, row)| {
            let end = begin(n + 1).min(outcome.measured).min(window.to.since(window.from));
            let (slice, seconds) = (&row.latency, end.since(begin(n)).0.max(1) as f64 / 1e9);
            json!({
                "requests_per_second": outcome.record.replies_in(n) as f64 / seconds,
                "errors": row.errors,
                "errors_per_second": row.errors as f64 / seconds,
                "at_s": begin(n).0 as f64 / 1e9,
                "requests": slice.len(),
                "p50_us": us(slice, 0.5),
                "p99_us": us(slice, 0.99),
                "max_us": us(slice, 1.0),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_excludes_warmup() {
        for (options, expected) in [
            ("{rate: 500, warmup: 3s}", Some(500.0)),
            ("{steps: '100:1s,500:1s', warmup: 1s}", Some(300.0)),
            ("{closed: true}", None),
        ] {
            let plan = Plan::new(&crate::options::from_yaml(options).unwrap()).unwrap();
            assert_eq!(rate(&plan), expected, "{options}");
        }
    }
}
