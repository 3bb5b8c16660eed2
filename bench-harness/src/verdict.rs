//! Decides whether the results of a run are valid, and explains why not.

use std::fmt;

use shards::time::Nanos;

use crate::plan::Pace;
use crate::run::Outcome;
use crate::units::show_ns;

/// Limit for the p99 delay between a request's scheduled and actual send time. Above it, a run
/// measures the load generator instead of the server. On an idle core the delay is below 10 us.
pub(crate) const LATE_P99: Nanos = Nanos(200_000);
/// A client that was busy for more than this fraction of the time may have been the bottleneck.
const BUSY: f64 = 0.97;
/// Failures are tolerated if they affect at most one in this many requests (or this share of the
/// time), since they then leave results up to p99 intact.
const ONE_IN: u64 = 100;
/// A delay in sending requests is negligible if it is at most this fraction of the measured latency
/// at the same percentile.
const NEGLIGIBLE_FRACTION: f64 = 0.05;
/// A client that was busy for less than this fraction of the time was not overloaded.
const IDLE_FRACTION: f64 = 0.25;
/// If the Lua script ran for more than this fraction of the time, it counts as having limited the
/// request rate.
const SCRIPT_BOUND_FRACTION: f64 = 0.5;
/// A client that found work for more than this fraction of the time cannot catch up with a backlog.
const SATURATED_FRACTION: f64 = 0.9;

/// The validity of a run's results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The results are valid.
    Valid,
    /// The results are invalid. The reasons have been printed.
    Invalid,
    /// The run has missed a threshold, whether or not it is valid.
    ThresholdMissed,
}

/// A reason why a run's results are invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) fault: Fault,
    /// Human-readable explanation of the warning.
    pub(crate) text: String,
}

/// The reason why a benchmark run's results are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The user ended the run early.
    Interrupted,
    /// The server failed or could not sustain the planned rate.
    Server,
    /// The load generator was too slow.
    Client,
    /// Interference from other processes, or from other VMs on the same host.
    Machine,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Collects the warnings about a run.
#[derive(Default)]
struct Warnings(Vec<Warning>);

impl Warnings {
    fn push(&mut self, fault: Fault, text: String) {
        self.0.push(Warning { fault, text });
    }
}

/// Returns the reasons why a run is invalid. Empty for a valid run.
pub(crate) fn warnings(pace: &Pace, outcome: &Outcome) -> Vec<Warning> {
    let mut errors = failed_requests(outcome);

    if let Some(percent) = downtime_percent(pace, outcome) {
        let text = format!("the server was unavailable for {percent:.1} % of the time");
        errors.push(Warning { fault: Fault::Server, text });
    }

    judge(pace, outcome, errors)
}

/// The percentage of a closed loop in which the server was unavailable, if that matters. An open loop
/// keeps sending, so its failed requests and latencies show an outage.
pub(crate) fn downtime_percent(pace: &Pace, outcome: &Outcome) -> Option<f64> {
    let downtime = outcome.record.counts.downtime;
    let matters = matches!(pace, Pace::Closed { .. })
        && !outcome.interrupted
        && downtime.unavailable_ns > downtime.measured_ns / ONE_IN;

    matters.then(|| downtime.percent())
}

/// Whether a part of the load is missing, because of an interrupt or because an agent or the server
/// was lost. The load of a server that is only overloaded counts as complete.
pub(crate) fn is_partial(pace: &Pace, outcome: &Outcome) -> bool {
    let counts = &outcome.record.counts;
    let lacks_requests = counts.unsent > 0 || downtime_percent(pace, outcome).is_some();

    outcome.interrupted
        || outcome.agents.iter().any(|agent| agent.is_lost)
        || (counts.downtime.is_ongoing && lacks_requests)
}

/// Returns the warnings of a run, except those about failed requests, which are checked against a
/// threshold instead.
pub(crate) fn warnings_except_errors(pace: &Pace, outcome: &Outcome) -> Vec<Warning> {
    judge(pace, outcome, Vec::new())
}

fn judge(pace: &Pace, outcome: &Outcome, errors: Vec<Warning>) -> Vec<Warning> {
    let mut reason = Warnings::default();
    if outcome.interrupted {
        let measured = show_ns(outcome.measured.0 as f64);
        let text = match outcome.measured < outcome.record.measured.length() {
            true => format!("interrupted: the results cover only the first {measured}"),
            false => "interrupted before the last replies or repeated intervals".into(),
        };
        reason.push(Fault::Interrupted, text);
    }
    for agent in &outcome.agents {
        if let Some(problem) = &agent.problem {
            reason.push(Fault::Client, format!("agent {} {problem}", agent.address));
        }
    }
    reason.0.extend(errors);
    plan_not_achieved(outcome, &mut reason);
    if let Some(pause) = outcome.pauses.remaining() {
        let pause = show_ns(pause.0 as f64);
        reason.push(
            Fault::Machine,
            format!("the machine was disturbed: the host paused for {pause}"),
        );
    }
    if has_steal(outcome) {
        reason.push(
            Fault::Machine,
            format!(
                "the machine was disturbed: its host took {} of CPU time (steal time)",
                show_ns(outcome.lost.stolen.0 as f64)
            ),
        );
    }
    match pace {
        _ if script_was_slow(pace, outcome) => reason.0.push(slow_script(outcome)),
        Pace::Open(_) => sent_late(outcome, &mut reason),
        Pace::Closed { .. } if core_was_shared(outcome) => reason.push(
            Fault::Machine,
            format!(
                "the machine was disturbed: other programs used the load's core for {}",
                show_ns(outcome.lost.waited.0 as f64)
            ),
        ),
        Pace::Closed { .. } => {
            let busy = outcome.cpu.0 as f64 / outcome.wall.0.max(1) as f64;
            if busy > BUSY {
                reason.push(
                    Fault::Client,
                    format!(
                        "the client was the bottleneck: it was busy {:.0} % of the time, and the \
                     server may do more; {}",
                        busy * 100.0,
                        if outcome.has_spare_cores {
                            "add --threads"
                        } else {
                            "it needs more cores"
                        }
                    ),
                );
            }
        }
    }
    reason.0
}

/// Returns the warnings about requests that got a wrong reply or none.
fn failed_requests(outcome: &Outcome) -> Vec<Warning> {
    let (counts, mut reason) = (&outcome.record.counts, Warnings::default());
    // Report errors first: they may be unrealistically fast, or be the cause of a slow server.
    match (counts.all_wrong(), counts.wrong_later) {
        (0, 0) => {}
        (0, later) => reason.push(
            Fault::Server,
            format!("{later} replies after the measured time were errors or wrong"),
        ),
        (wrong, _) => {
            let describe = |(kind, count)| match counts.error_messages.get(kind) {
                Some(message) => format!("{kind}: {count}, such as {message:?}"),
                None => format!("{kind}: {count}"),
            };
            let kinds: Vec<String> = counts.wrong.iter().map(describe).collect();
            reason.push(
                Fault::Server,
                format!("{wrong} replies were errors or wrong ({})", kinds.join(", ")),
            );
        }
    }
    if counts.unanswered > 0 {
        reason.push(
            Fault::Server,
            format!(
                "the plan was not achieved: {} requests were never answered",
                counts.unanswered
            ),
        );
    }
    reason.0
}

/// Adds warnings if the server could not sustain the planned request rate.
fn plan_not_achieved(outcome: &Outcome, reason: &mut Warnings) {
    let counts = &outcome.record.counts;
    if counts.unsent > 0 {
        let cause = if counts.downtime.is_ongoing {
            "the server had stopped responding"
        } else {
            "no connection was free; the server cannot keep this rate, or needs more --connections"
        };
        reason.push(
            Fault::Server,
            format!(
                "the plan was not achieved: {} requests were never sent, since {cause}",
                counts.unsent
            ),
        );
    }
    if counts.behind > counts.sent / ONE_IN {
        reason.push(
            Fault::Server,
            format!(
                "the plan was not achieved: {} replies came more than a second after its end; the \
             server cannot keep this rate",
                counts.behind
            ),
        );
    }
    if outcome.record.stopped_at.is_some_and(|at| at <= outcome.record.measured.from) {
        reason.push(Fault::Client, "the script stopped during the warm-up; use --warmup 0".into());
    } else if outcome.record.latency().is_empty() && outcome.windows.is_none() {
        reason.push(Fault::Server, "no request was due in the measurement window".into());
    }
}

/// Whether the hypervisor took enough CPU time to matter.
pub(crate) fn has_steal(outcome: &Outcome) -> bool {
    outcome.lost.stolen.0 > outcome.wall.0 / ONE_IN
}

fn slow_script(outcome: &Outcome) -> Warning {
    let text = format!(
        "the client was the bottleneck: its script took {} a request and made it late; {}",
        show_ns(script_ns_per_request(outcome)),
        advice("simplify the script or lower the load", outcome)
    );
    Warning { fault: Fault::Client, text }
}

/// Returns a warning if the client had no time to send more. Requests that then wait for a connection
/// look like those of a slow server. `is_late` says that late sends explain the latency.
pub(crate) fn saturation(pace: &Pace, outcome: &Outcome, is_late: bool) -> Option<Warning> {
    let counts = &outcome.record.counts;
    let has_backlog = counts.queued > counts.sent / ONE_IN;
    // A slow script also delays the reading of replies, which is not part of the lateness.
    if script_was_slow(pace, outcome) {
        return Some(slow_script(outcome));
    }
    let available = outcome.wall.since(outcome.lost.waited).since(outcome.pauses.discarded.threads);
    let busy = outcome.cpu.since(Nanos(counts.spin_ns)).0 as f64 / available.0.max(1) as f64;
    let text = format!(
        "the client was the bottleneck: it was busy {:.0} % of the time",
        busy.min(1.0) * 100.0
    );
    (busy > SATURATED_FRACTION && (is_late || has_backlog))
        .then_some(Warning { fault: Fault::Client, text })
}

/// Whether other processes used the load threads' cores for long enough to matter.
fn core_was_shared(outcome: &Outcome) -> bool {
    outcome.lost.waited.0 > outcome.wall.0 / ONE_IN
}

/// Whether the load generator sent requests so late that it affects the results: beyond a fixed
/// limit, and significantly compared with the latency.
fn lateness_matters(outcome: &Outcome) -> bool {
    let latency = outcome.latency();
    [0.5, 0.9, 0.99].into_iter().any(|quantile| {
        let late = outcome.record.lateness.value_at_quantile(quantile);
        late > LATE_P99.0
            && late as f64 > NEGLIGIBLE_FRACTION * latency.value_at_quantile(quantile) as f64
    })
}

fn script_ns_per_request(outcome: &Outcome) -> f64 {
    outcome.record.counts.script_ns as f64 / outcome.record.counts.sent.max(1) as f64
}

/// Whether the Lua script's execution time has distorted the result.
fn script_was_slow(pace: &Pace, outcome: &Outcome) -> bool {
    let counts = &outcome.record.counts;
    let share = counts.script_ns as f64 / outcome.wall.0.max(1) as f64;
    if matches!(pace, Pace::Closed { .. }) {
        return share > SCRIPT_BOUND_FRACTION;
    }
    // While requests wait for a connection, the delays of the script add up in their latency.
    let has_backlog = counts.queued > counts.sent / ONE_IN;
    let is_slow = script_ns_per_request(outcome) > LATE_P99.0 as f64 / 2.0;
    (has_backlog && share > SCRIPT_BOUND_FRACTION)
        || (is_slow && (has_backlog && share > NEGLIGIBLE_FRACTION || lateness_matters(outcome)))
}

/// Extends `remedy` with the advice to use more threads, if there are spare cores.
fn advice(remedy: &str, outcome: &Outcome) -> String {
    format!("{remedy}{}", if outcome.has_spare_cores { ", or use more --threads" } else { "" })
}

/// Adds a warning if requests were sent late, attributing it to the machine or the client.
fn sent_late(outcome: &Outcome, reason: &mut Warnings) {
    if !lateness_matters(outcome) {
        return;
    }
    let late = outcome.record.lateness.value_at_quantile(0.99);
    let (late, limit) = (show_ns(late as f64), show_ns(LATE_P99.0 as f64));
    if core_was_shared(outcome) {
        reason.push(
            Fault::Machine,
            format!(
                "the machine was disturbed: other programs used the load's core for {}, and one \
             request in a hundred left more than {late} late (limit {limit})",
                show_ns(outcome.lost.waited.0 as f64)
            ),
        );
    } else if (outcome.cpu.0.max(outcome.record.counts.script_ns) as f64)
        < IDLE_FRACTION * outcome.wall.0 as f64
    {
        reason.push(
            Fault::Machine,
            format!(
                "the machine was disturbed: the client was mostly idle, but one request in a \
                 hundred left more than {late} late (limit {limit})"
            ),
        );
    } else {
        reason.push(Fault::Client, format!(
            "the client was the bottleneck: one request in a hundred left more than {late} late \
             (limit {limit}); {}",
            advice("use a lower --rate", outcome)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arrivals::Arrivals;
    use crate::record::Downtime;

    const SECOND: Nanos = Nanos::SECOND;

    fn open() -> Pace {
        Pace::Open(Arrivals::default())
    }

    /// Applies `change` to a valid outcome and asserts that the only warning contains `message`.
    #[track_caller]
    fn check(pace: Pace, change: impl Fn(&mut Outcome), message: &str) {
        let mut outcome = Outcome::without_fault();
        assert_eq!(warnings(&pace, &outcome), [], "without a fault");
        change(&mut outcome);
        let reason = warnings(&pace, &outcome);
        assert_eq!(reason.len(), 1, "{reason:?}");
        assert!(reason[0].text.contains(message), "{reason:?}");
    }

    fn late(outcome: &mut Outcome) {
        (0..9).for_each(|at| outcome.record.note_lateness(Nanos(at), Nanos(400_000)));
    }

    #[test]
    fn each_fault_causes_a_warning() {
        check(open(), |of| of.interrupted = true, "interrupted");
        check(open(), |of| of.record.counts.unanswered = 1, "1 requests were never answered");
        check(open(), |of| of.record.counts.unsent = 1, "1 requests were never sent");
        check(open(), |of| of.record.counts.behind = 2, "2 replies came");
        check(open(), |of| of.record.counts.note_wrong("status 500".into()), "status 500: 1");
        check(open(), |of| of.record.counts.wrong_later = 1, "1 replies after the measured time");
        check(open(), |of| of.lost.stolen = Nanos(SECOND.0 / 50), "its host took 20.00ms");
        check(open(), |of| of.record.stopped_at = Some(Nanos(0)), "during the warm-up");
        check(open(), |of| of.record.slices.clear(), "no request");
    }

    #[test]
    fn lateness_is_attributed_to_its_cause() {
        check(open(), late, "the client was the bottleneck");
        let shared = |of: &mut Outcome| {
            late(of);
            of.lost.waited = Nanos(SECOND.0 / 10);
        };
        check(open(), shared, "the machine was disturbed");
    }

    #[test]
    fn more_threads_are_advised_only_to_a_busy_client_with_spare_cores() {
        for (cpu, has_spare_cores, is_advised) in
            [(SECOND, true, true), (SECOND, false, false), (Nanos(1_000), true, false)]
        {
            let mut outcome = Outcome { cpu, has_spare_cores, ..Outcome::without_fault() };
            late(&mut outcome);
            assert_eq!(warnings(&open(), &outcome)[0].text.contains("--threads"), is_advised);
        }
    }

    fn slow_server(outcome: &mut Outcome) {
        (0..900).for_each(|at| outcome.record.note_latency(Nanos(at), Nanos(50_000_000)));
    }

    #[test]
    fn lateness_that_is_negligible_beside_the_latency_is_accepted() {
        let mut outcome = Outcome::without_fault();
        late(&mut outcome);
        slow_server(&mut outcome);
        assert_eq!(warnings(&open(), &outcome), []);
    }

    #[test]
    fn a_backlog_behind_a_slow_script_is_not_blamed_on_the_server() {
        let backlog = |of: &mut Outcome| {
            slow_server(of);
            (of.record.counts.queued, of.record.counts.script_ns) = (90, SECOND.0 / 5);
        };
        check(open(), backlog, "its script took 2.00ms a request");
    }

    #[test]
    fn closed_loop_is_invalid_if_client_is_saturated() {
        let busy = |of: &mut Outcome| of.cpu = SECOND;
        check(Pace::Closed { batch: 1 }, busy, "the client was the bottleneck");
        let shared = |of: &mut Outcome| of.lost.waited = Nanos(SECOND.0 / 10);
        check(Pace::Closed { batch: 1 }, shared, "the machine was disturbed");
    }

    #[test]
    fn an_outage_invalidates_a_closed_loop() {
        let outage = |of: &mut Outcome| {
            of.record.counts.downtime =
                Downtime { unavailable_ns: 90, measured_ns: 100, ..Downtime::default() };
        };
        check(Pace::Closed { batch: 1 }, outage, "unavailable for 90.0 % of the time");
    }

    #[test]
    fn an_interrupt_or_a_lost_server_makes_a_run_partial_but_overload_does_not() {
        let interrupted = Outcome { interrupted: true, ..Outcome::without_fault() };
        assert!(is_partial(&open(), &interrupted));

        let mut outcome = Outcome::without_fault();
        late(&mut outcome);
        outcome.record.counts.unsent = 50;
        assert!(!is_partial(&open(), &outcome));

        outcome.record.counts.downtime.is_ongoing = true;
        assert!(is_partial(&open(), &outcome));
    }
}
