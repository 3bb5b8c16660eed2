//! `corelane-bench curve`: finds the highest rate that meets a p99 latency limit.

use clap::Args;

use crate::interrupt::Interrupt;
use crate::options::Scenario;
use crate::plan::{Pace, Plan};
use crate::rate_search::{Attempt, Bounds, Caveat, HighestRate, RateSearch, generator_advice};
use crate::report::{Outputs, model, rate, summary};
use crate::run::{self, Outcome};
use crate::units::{self, show_ns};
use crate::verdict::Verdict;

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
        let load = self.scenario.load()?;
        let mut plan = Plan::new(&load)?;
        self.outputs.check(true, &self.scenario.inputs(&load))?;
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
        let mut runs = Vec::new();
        let mut record = |Attempt { plan, outcome, warnings, remark }: Attempt<'_>| {
            runs.push(summary(plan, outcome, warnings));
            self.report(&row(plan, outcome, &remark));
            outcome.pauses.repeats.iter().for_each(|it| self.report(&format!("{:14}{it}", "")));
        };
        let mut search = RateSearch {
            p99_limit: limit,
            first_rate: step.rate.ceil() as u32,
            within_percent: self.within,
            extra_attempts_left: 0,
            quiet: self.outputs.quiet,
        };
        let HighestRate { bounds, caveat } = search.run(&mut plan, &interrupt, &mut record)?;
        self.report(&self.response(bounds));
        if let Some(Caveat::Generator { .. }) = caveat {
            let advice = generator_advice(&plan);
            self.report(&advice);
            runs.last_mut().into_iter().for_each(|last| last["advice"] = advice.as_str().into());
        }
        self.outputs.write_documents(&runs, true)?;
        let Some(reason) = caveat else {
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

    fn response(&self, bounds: Bounds) -> String {
        match (bounds.passed, bounds.failed) {
            (None, None) => "No rate was found".to_owned(),
            (Some(passed), Some(_)) => format!("Highest rate: {passed} requests a second"),
            (Some(passed), None) => format!("Highest rate: at least {passed} requests a second"),
            (None, _) => format!("No rate has its 99th percentile within {}", self.p99),
        }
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
