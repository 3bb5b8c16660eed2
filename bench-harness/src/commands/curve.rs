//! `corelane-bench curve`: finds the highest rate that meets a p99 latency limit.
//!
//! Each rate is a separate open-loop run. The rate doubles until it fails, then a binary search
//! narrows the result.

use clap::Args;
use serde_json::Value;
use shards::time::Nanos;

use crate::arrivals::Step;
use crate::interrupt::Interrupt;
use crate::options::Scenario;
use crate::plan::{Pace, Plan};
use crate::report::{Outputs, model, rate, summary};
use crate::run::{self, Outcome};
use crate::units::{self, show_ns};
use crate::verdict::{self, Fault, Verdict, Warning};

/// Number of attempts per rate while the machine is disturbed.
const ATTEMPTS: u32 = 3;
/// Highest request rate that the search tries, per second.
const MAX_RATE: u32 = 10_000_000;

/// Flags of `corelane-bench curve`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CurveOptions {
    /// Limit for the 99th percentile.
    #[arg(long, value_name = "TIME", default_value = "1ms")]
    p99: String,
    /// Accuracy of the result in percent.
    #[arg(long, value_name = "PERCENT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=50))]
    within: u32,
    #[command(flatten)]
    scenario: Scenario,
    #[command(flatten)]
    outputs: Outputs,
}

/// Outcome of trying one rate.
#[derive(Debug, PartialEq, Eq)]
enum Tried {
    Holds,
    Fails,
    /// The load generator was too slow for the rate.
    TooFast(String),
    /// No result: every attempt was disturbed, or the user interrupted.
    Unknown(String),
}

/// Bounds of the search: the highest rate that passed, and the lowest that failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Search {
    held: Option<u32>,
    failed: Option<u32>,
}

impl Search {
    /// The next rate to try, or `None` once the bounds are within `within` percent.
    fn next(self, first: u32, within: u32) -> Option<u32> {
        match (self.held, self.failed) {
            (None, None) => Some(first),
            (Some(held), None) => (held < MAX_RATE).then(|| held.saturating_mul(2).min(MAX_RATE)),
            (None, Some(failed)) => (failed > 1).then_some(failed / 2),
            (Some(held), Some(failed)) => {
                let gap = u64::from(failed - held);
                (gap > 1 && gap * 100 > u64::from(held) * u64::from(within))
                    .then(|| held + (failed - held) / 2)
            }
        }
    }

    fn note(&mut self, rate: u32, holds: bool) {
        *(if holds { &mut self.held } else { &mut self.failed }) = Some(rate);
    }
}

impl CurveOptions {
    /// Runs the search and prints its result.
    ///
    /// # Errors
    /// Returns a one-line message if the options are invalid or a run fails.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let limit = units::time("--p99", &self.p99)?;
        if limit.0 == 0 {
            return Err("--p99: expected more than 0".into());
        }
        self.outputs.check(true)?;
        let mut plan = Plan::new(&self.scenario.load()?)?;
        self.outputs.reserve_stdout(&mut plan);
        let Pace::Open(arrivals) = &plan.pace else {
            return Err("--closed: a curve needs an open loop".into());
        };
        if plan.count.is_some() || arrivals.steps.iter().any(|step| step.rate != step.end_rate) {
            return Err("--ramp, --count and --replay: a curve chooses its own rates".into());
        }
        let [step] = arrivals.steps[..] else {
            return Err("--steps: a curve chooses its own rates; --rate sets the first".into());
        };
        let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        self.report(&format!(
            "Highest rate with 99% within {} @ {}\n  {} connections, {} a rate, {}",
            show_ns(limit.0 as f64),
            plan.url,
            plan.connections,
            show_ns(plan.duration.0 as f64),
            model(&plan.pace),
        ));
        self.report(&format!("{:>12} {:>10} {:>10} {:>10}", "requests/s", "50%", "99%", "99.9%"));
        run::prepare(&plan)?;
        let (mut search, mut runs) = (Search::default(), Vec::new());
        // Set if the upper bound failed for a reason other than the server.
        let mut doubt = None;
        while let Some(rate) = search.next(step.rate.ceil() as u32, self.within) {
            set_rate(&mut plan, rate);
            let tried = self.attempt(&plan, limit, &interrupt, &mut runs)?;
            search.note(rate, matches!(tried, Tried::Holds));
            match tried {
                Tried::TooFast(reason) => doubt = Some(format!("at {rate}/s {reason}")),
                Tried::Fails => doubt = None,
                Tried::Holds => {}
                // Lower rates would say nothing about this one.
                Tried::Unknown(reason) => {
                    search.failed = None;
                    doubt = Some(format!("the search ended early: at {rate}/s {reason}"));
                    break;
                }
            }
        }
        self.report(&self.response(search));
        self.outputs.write_documents(&runs, true)?;
        let Some(reason) = doubt else {
            self.report("VALID");
            return Ok(Verdict::Valid);
        };
        self.report(&format!("INVALID: {reason}"));
        Ok(Verdict::Invalid)
    }

    /// Prints a line to stdout, or to stderr if stdout carries JSON.
    fn report(&self, line: &str) {
        if self.outputs.json_to_stdout() { errln!("{line}") } else { outln!("{line}") }
    }

    /// Tries one rate, repeating the run while it is disturbed.
    fn attempt(
        &self,
        plan: &Plan,
        limit: Nanos,
        interrupt: &Interrupt,
        runs: &mut Vec<Value>,
    ) -> Result<Tried, String> {
        let mut tried = Tried::Fails;
        for _ in 0..ATTEMPTS {
            let outcome = run::run(plan, None, interrupt, self.outputs.quiet)?;
            let warnings = verdict::warnings(&plan.pace, &outcome);
            runs.push(summary(plan, &outcome, &warnings));
            let remark = warnings.first().map(Warning::to_string).unwrap_or_default();
            self.report(&row(plan, &outcome, &remark));
            let within = outcome.latency().value_at_quantile(0.99) <= limit.0;
            tried = judge(&warnings, within);
            if outcome.interrupted || matches!(tried, Tried::Holds | Tried::Fails) {
                break;
            }
        }
        Ok(tried)
    }

    fn response(&self, search: Search) -> String {
        match (search.held, search.failed) {
            (None, None) => "No rate was found".to_owned(),
            (Some(held), Some(_)) => format!("Highest rate: {held} requests a second"),
            (Some(held), None) => format!("Highest rate: at least {held} requests a second"),
            (None, _) => format!("No rate has its 99th percentile within {}", self.p99),
        }
    }
}

/// Classifies one attempt at a rate by its warnings and whether it met the latency limit.
fn judge(warnings: &[Warning], within: bool) -> Tried {
    let by = |fault| warnings.iter().find(|reason| reason.fault == fault).map(Warning::to_string);
    if let Some(reason) = by(Fault::Interrupted).or_else(|| by(Fault::Machine)) {
        return Tried::Unknown(reason);
    }
    match by(Fault::Client) {
        Some(reason) => Tried::TooFast(reason),
        None if within && warnings.is_empty() => Tried::Holds,
        None => Tried::Fails,
    }
}

fn set_rate(plan: &mut Plan, rate: u32) {
    if let Pace::Open(arrivals) = &mut plan.pace {
        arrivals.steps[0] = Step::constant(rate.into(), arrivals.steps[0].duration);
        plan.shape = None;
    }
}

fn row(plan: &Plan, outcome: &Outcome, remark: &str) -> String {
    let latency = outcome.latency();
    let mut row = format!("{:>12.0}", rate(plan).unwrap_or_default());
    for quantile in [0.5, 0.99, 0.999] {
        row += &format!(" {:>10}", show_ns(latency.value_at_quantile(quantile) as f64));
    }
    format!("{row}  {remark}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the rates tried against a server with a known maximum rate.
    #[track_caller]
    fn check(max: u32, first: u32, tried: &[u32], held: Option<u32>) {
        let (mut search, mut rates) = (Search::default(), Vec::new());
        while let Some(rate) = search.next(first, 10) {
            rates.push(rate);
            search.note(rate, rate <= max);
        }
        assert_eq!((rates.as_slice(), search.held), (tried, held));
    }

    #[test]
    fn the_search_ends_near_the_highest_rate() {
        check(5_000, 1_000, &[1_000, 2_000, 4_000, 8_000, 6_000, 5_000, 5_500], Some(5_000));
        check(300, 1_000, &[1_000, 500, 250, 375, 312, 281, 296], Some(296));
        check(0, 4, &[4, 2, 1], None);
        check(u32::MAX, MAX_RATE / 2, &[MAX_RATE / 2, MAX_RATE], Some(MAX_RATE));
    }
    #[test]
    fn only_server_faults_make_a_rate_unsustainable() {
        let judge = |faults: &[Fault], within| {
            let objection = |fault: &Fault| Warning { fault: *fault, text: format!("{fault:?}") };
            judge(&faults.iter().map(objection).collect::<Vec<_>>(), within)
        };
        assert_eq!(judge(&[], true), Tried::Holds);
        assert_eq!(judge(&[], false), Tried::Fails);
        assert_eq!(judge(&[Fault::Server], true), Tried::Fails);
        assert_eq!(judge(&[Fault::Server, Fault::Client], true), Tried::TooFast("Client".into()));
        assert_eq!(judge(&[Fault::Client, Fault::Machine], true), Tried::Unknown("Machine".into()));
        assert_eq!(judge(&[Fault::Interrupted], false), Tried::Unknown("Interrupted".into()));
    }
}
