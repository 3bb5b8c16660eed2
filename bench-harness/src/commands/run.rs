//! `corelane-bench run`: runs one load and prints its report.

use clap::Args;

use crate::agents::{Coordinator, CoordinatorOptions};
use crate::disturb::DisturbOptions;
use crate::interrupt::{Interrupt, StuckGuard};
use crate::options::{Dialect, LoadOptions, Role, Scenario};
use crate::plan::Plan;
use crate::report::Outputs;
use crate::run;
use crate::thresholds::{ThresholdOptions, Thresholds};
use crate::verdict::{self, Verdict};

/// Flags of `corelane-bench run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunOptions {
    #[command(flatten)]
    pub(super) scenario: Scenario,
    #[command(flatten)]
    disturb: DisturbOptions,
    #[command(flatten)]
    agents: CoordinatorOptions,
    #[command(flatten)]
    outputs: Outputs,
    #[command(flatten)]
    thresholds: ThresholdOptions,
}

impl RunOptions {
    /// Runs the load and prints its report.
    ///
    /// # Errors
    /// Returns a one-line message if the options are invalid or the run fails.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let load = self.scenario.load()?;
        self.run_load(load)
    }

    /// Runs `load` instead of the scenario in these options, and prints its report.
    pub(super) fn run_load(self, mut load: LoadOptions) -> Result<Verdict, String> {
        let coordinator = Coordinator::new(&self.agents, &load)?;
        if coordinator.is_some() {
            load.role = Role::Coordinator;
        }
        let mut plan = Plan::new(&load)?;
        self.outputs.check(false, &self.scenario.inputs(&load))?;
        self.outputs.reserve_stdout(&mut plan);
        let thresholds = Thresholds::new(self.thresholds, &plan)?;
        let disturb = self.disturb.validate(&mut plan)?;
        if disturb.is_some() && thresholds.has_named_limits() {
            return Err("--disturb: thresholds cannot name a command".into());
        }
        let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        let outcome = match coordinator {
            Some(coordinator) => coordinator.run(&load, &plan, &interrupt, self.outputs.quiet)?,
            None => {
                run::prepare(&plan)?;
                run::run(&plan, disturb.as_ref(), &interrupt, self.outputs.quiet)?
            }
        };
        let warnings = if thresholds.judges_errors(&outcome) {
            verdict::warnings_except_errors(&plan.pace, &outcome)
        } else {
            verdict::warnings(&plan.pace, &outcome)
        };
        let failures = thresholds.failures(&plan.pace, &outcome);
        self.outputs.show(&plan, &outcome, &warnings, &failures)?;
        if let Some(script) = &outcome.script {
            let _guard = StuckGuard::new();
            script.finish(&outcome).map_err(|error| error.to_string())?;
        }

        if !failures.is_empty() {
            return Ok(Verdict::ThresholdMissed);
        }

        // As in wrk2, a run that is complete succeeds even if it is invalid.
        let succeeds = warnings.is_empty()
            || thresholds.accepts(&plan.pace, &outcome, &warnings)
            || (plan.dialect == Dialect::Wrk && !verdict::is_partial(&plan.pace, &outcome));
        Ok(if succeeds { Verdict::Valid } else { Verdict::Invalid })
    }
}
