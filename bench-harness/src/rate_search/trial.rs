//! Judges one run of a rate search: has the server kept the limit, and if not, who is at fault?
//!
//! Latency counts from the planned send times, so a disturbance can only raise it. A run that keeps
//! the limit therefore passes, and one that misses it by more than the disturbances explain fails.

use shards::time::Nanos;

use crate::plan::Pace;
use crate::run::Outcome;
use crate::verdict::{self, Fault, Warning};

/// The longest steal time of a core that can pass without being seen as a pause.
const MAX_UNSEEN_STEAL: Nanos = Nanos(20_000_000);
/// A disturbance of at most the limit divided by this is too small to be blamed for a failure.
const NEGLIGIBLE_DIVISOR: u64 = 4;

/// Outcome of trying one rate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Trial {
    Passed,
    Failed,
    /// The load generator was too slow for the rate.
    GeneratorTooSlow(String),
    /// No result: every attempt was disturbed, the server was silent, or the user interrupted.
    Inconclusive(String),
}

/// How the 99th percentile of a run relates to the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Latency {
    WithinLimit,
    /// Over the limit, by no more than pauses and late sends can explain.
    Explained,
    OverLimit,
}

/// Judges a run, and returns its warnings too.
pub(super) fn judge(pace: &Pace, outcome: &Outcome, limit: Nanos) -> (Trial, Vec<Warning>) {
    let (mut warnings, counts) = (verdict::warnings(pace, outcome), &outcome.record.counts);
    if !outcome.interrupted && counts.sent > 0 && counts.unanswered == counts.sent {
        return (Trial::Inconclusive("the server answered no request".into()), warnings);
    }
    // A server may reject the burst that follows a pause.
    if !outcome.interrupted && counts.all_wrong() > 0 && outcome.pauses.remaining().is_none() {
        return (Trial::Failed, warnings);
    }
    let latency = classify(outcome, limit);
    if !outcome.interrupted
        && latency != Latency::WithinLimit
        && let Some(warning) = verdict::saturation(pace, outcome, latency == Latency::Explained)
    {
        warnings.retain(|other| other.fault != Fault::Client);
        warnings.insert(0, warning.clone());
        return (Trial::GeneratorTooSlow(warning.text), warnings);
    }
    (blame(&warnings, latency), warnings)
}

/// Explains a run in the search's table.
pub(super) fn remark(trial: &Trial, warnings: &[Warning]) -> String {
    let of_server = warnings.iter().find(|warning| warning.fault == Fault::Server);
    match (trial, of_server, warnings.first()) {
        (_, _, None) => String::new(),
        (Trial::Passed, _, Some(warning)) => format!("passed, although {warning}"),
        (Trial::Failed, None, _) => "over the limit by more than the disturbances explain".into(),
        (Trial::Failed, Some(warning), _) | (_, _, Some(warning)) => warning.to_string(),
    }
}

fn classify(outcome: &Outcome, limit: Nanos) -> Latency {
    let (record, latency) = (&outcome.record, outcome.latency());
    if latency.is_empty() {
        return Latency::Explained;
    }
    if latency.value_at_quantile(0.99) <= limit.0 {
        return Latency::WithinLimit;
    }
    let steal =
        if verdict::has_steal(outcome) { outcome.lost.stolen.min(MAX_UNSEEN_STEAL).0 } else { 0 };
    let mut unexplained = 0;
    for (index, row) in record.slices.iter().enumerate() {
        let pause = outcome.pauses.intervals.get(index).map_or(0, |interval| interval.explained.0);
        let late = record.lateness_in(index).unwrap_or(&record.lateness).value_at_quantile(0.99);
        // A busy client also reads the replies late. After a pause, the two delays are the same one.
        let delay = if pause >= late { pause } else { 2 * late }.max(steal);
        let explained = if delay > limit.0 / NEGLIGIBLE_DIVISOR { delay } else { 0 };
        unexplained += row.latency.len() - row.latency.count_between(0, limit.0 + explained);
    }
    if unexplained >= latency.len().div_ceil(100) { Latency::OverLimit } else { Latency::Explained }
}

fn blame(warnings: &[Warning], latency: Latency) -> Trial {
    let by = |fault| warnings.iter().find(|reason| reason.fault == fault).map(Warning::to_string);
    let server = by(Fault::Server);
    let inconclusive = |reason: String| {
        Trial::Inconclusive(
            reason + &server.as_ref().map(|it| format!("; {it}")).unwrap_or_default(),
        )
    };
    match (by(Fault::Interrupted), latency, by(Fault::Machine), by(Fault::Client)) {
        (Some(reason), ..) => inconclusive(reason),
        (_, Latency::WithinLimit, ..) if server.is_none() => Trial::Passed,
        (_, Latency::OverLimit, ..) | (_, _, None, None) => Trial::Failed,
        (_, _, Some(reason), _) => inconclusive(reason),
        (_, _, None, Some(reason)) => Trial::GeneratorTooSlow(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arrivals::Arrivals;

    const LIMIT: Nanos = Nanos::MILLISECOND;

    /// Judges a run in which a tenth of the requests has the given latency and lateness.
    fn trial(latency_us: u64, late_us: u64, change: impl Fn(&mut Outcome)) -> Trial {
        let mut outcome = Outcome::without_fault();
        for _ in 0..10 {
            outcome.record.note_latency(Nanos(0), Nanos(latency_us * 1_000));
            outcome.record.note_lateness(Nanos(0), Nanos(late_us * 1_000));
        }
        change(&mut outcome);
        judge(&Pace::Open(Arrivals::default()), &outcome, LIMIT).0
    }

    fn shared_core(outcome: &mut Outcome) {
        outcome.lost.waited = Nanos(Nanos::SECOND.0 / 10);
    }

    fn steal(outcome: &mut Outcome) {
        outcome.lost.stolen = Nanos(Nanos::SECOND.0 / 10);
    }

    #[test]
    fn a_rate_that_keeps_the_limit_passes_in_spite_of_disturbances() {
        assert_eq!(trial(900, 1, |_| {}), Trial::Passed);
        assert_eq!(trial(900, 800, shared_core), Trial::Passed);
        assert_eq!(trial(900, 1, steal), Trial::Passed);
        assert_eq!(trial(900, 1, |of| of.record.counts.unanswered = 1), Trial::Failed);
        assert!(matches!(trial(900, 1, |of| of.interrupted = true), Trial::Inconclusive(_)));
    }

    #[test]
    fn disturbances_excuse_only_the_latency_that_they_explain() {
        assert_eq!(trial(1_100, 1, |_| {}), Trial::Failed);
        assert!(matches!(trial(5_000, 4_500, shared_core), Trial::Inconclusive(_)));
        assert!(matches!(trial(5_000, 1, steal), Trial::Inconclusive(_)));
        assert_eq!(trial(50_000, 4_500, shared_core), Trial::Failed);
        assert_eq!(trial(50_000, 1, steal), Trial::Failed);
    }

    #[test]
    fn a_busy_generator_is_not_taken_for_a_slow_server() {
        assert!(matches!(trial(5_000, 4_500, |_| {}), Trial::GeneratorTooSlow(_)));
        let slow_script = |of: &mut Outcome| of.record.counts.script_ns = Nanos::SECOND.0 / 2;
        assert!(matches!(trial(50_000, 4_500, slow_script), Trial::GeneratorTooSlow(_)));
        let backlog = |spin_ns| {
            move |of: &mut Outcome| {
                (of.cpu, of.record.counts.queued, of.record.counts.spin_ns) =
                    (of.wall, 50, spin_ns);
            }
        };
        assert!(matches!(trial(50_000, 1, backlog(0)), Trial::GeneratorTooSlow(_)));
        assert_eq!(trial(50_000, 1, backlog(Nanos::SECOND.0 / 2)), Trial::Failed);
    }
}
