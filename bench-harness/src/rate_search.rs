//! Finds the highest request rate at which a server meets a p99 latency limit.
//!
//! Each rate is a separate open-loop run. The rate doubles until it fails, then a binary search
//! narrows the result.

mod trial;

use std::fmt;

use shards::time::Nanos;

use crate::arrivals::Step;
use crate::interrupt::Interrupt;
use crate::pauses;
use crate::plan::{Pace, Plan};
use crate::run::Outcome;
use crate::verdict::Warning;
use trial::Trial;

/// Number of attempts per rate while the machine is disturbed.
const ATTEMPTS: u32 = 3;
/// Highest request rate that the search tries, per second.
const MAX_RATE: u32 = 10_000_000;

/// The parameters of a search.
pub(crate) struct RateSearch {
    pub(crate) p99_limit: Nanos,
    pub(crate) first_rate: u32,
    /// Accuracy of the result.
    pub(crate) within_percent: u32,
    /// Remaining number of disturbed runs that may be repeated beyond [`ATTEMPTS`] per rate.
    pub(crate) extra_attempts_left: u32,
    /// Whether runs hide their progress.
    pub(crate) quiet: bool,
}

/// The result of a search.
pub(crate) struct HighestRate {
    pub(crate) bounds: Bounds,
    pub(crate) caveat: Option<Caveat>,
}

/// Why the server might meet the limit at a higher rate than the search has found.
pub(crate) enum Caveat {
    /// The load generator was too slow for the next rate.
    Generator { rate: u32, reason: String },
    /// Every attempt at a rate was disturbed, the server was silent, or the user interrupted.
    EndedEarly { rate: u32, reason: String },
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Generator { rate, reason } => write!(f, "at {rate}/s {reason}"),
            Self::EndedEarly { rate, reason } => {
                write!(f, "the search ended early: at {rate}/s {reason}")
            }
        }
    }
}

/// Says what to do when the load generator is the limit of a search with `plan`.
pub(crate) fn generator_advice(plan: &Plan) -> String {
    let (threads, cores) =
        (plan.cores.len(), core_affinity::get_core_ids().map_or(0, |all| all.len()));
    // One core has to remain for a server on this machine.
    let more = if threads + 1 < cores {
        format!("search again with more --threads, up to {}", cores - 1)
    } else {
        "search from a machine with more cores, with a --threads for each".into()
    };
    let script = if plan.has_script_file() { "replace the script with --template, " } else { "" };
    format!(
        "The load generator is the limit, and the server may do more: {script}{more}, or try higher \
         rates from several machines with `run --agents`. `compare` ranks servers by their CPU time \
         without saturating them."
    )
}

/// One run of a search.
pub(crate) struct Attempt<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) outcome: &'a Outcome,
    pub(crate) warnings: &'a [Warning],
    /// What decided the run, or what did not although it is a warning. Can be empty.
    pub(crate) remark: String,
}

/// A callback that gets each run of a search.
type OnRun<'a> = &'a mut dyn FnMut(Attempt<'_>);

impl RateSearch {
    /// Runs the search. `plan` must be an open loop with one constant rate, which is replaced.
    ///
    /// # Errors
    /// Returns a one-line message if a run fails.
    pub(crate) fn run(
        &mut self,
        plan: &mut Plan,
        interrupt: &Interrupt,
        on_run: OnRun<'_>,
    ) -> Result<HighestRate, String> {
        let (mut bounds, mut caveat) = (Bounds::default(), None);
        while let Some(rate) = bounds.next(self.first_rate, self.within_percent) {
            set_rate(plan, rate);
            let trial = try_with_confirmation(|| self.run_trial(plan, interrupt, on_run))?;
            bounds.note(rate, matches!(trial, Trial::Passed));
            match trial {
                Trial::GeneratorTooSlow(reason) => {
                    caveat = Some(Caveat::Generator { rate, reason })
                }
                Trial::Failed => caveat = None,
                Trial::Passed => {}
                // Lower rates would say nothing about this one.
                Trial::Inconclusive(reason) => {
                    bounds.failed = None;
                    caveat = Some(Caveat::EndedEarly { rate, reason });
                    break;
                }
            }
        }
        Ok(HighestRate { bounds, caveat })
    }

    /// Tries one rate, repeating the run while it is disturbed.
    fn run_trial(
        &mut self,
        plan: &Plan,
        interrupt: &Interrupt,
        on_run: OnRun<'_>,
    ) -> Result<Trial, String> {
        let mut attempts = 1;
        loop {
            let outcome = pauses::run(plan, Some(self.p99_limit), interrupt, self.quiet)?;
            let (trial, warnings) = trial::judge(&plan.pace, &outcome, self.p99_limit);
            let remark = trial::remark(&trial, &warnings);
            on_run(Attempt { plan, outcome: &outcome, warnings: &warnings, remark });
            match trial {
                trial @ (Trial::Passed | Trial::Failed) => return Ok(trial),
                trial if outcome.interrupted => return Ok(trial),
                _ if attempts < ATTEMPTS => attempts += 1,
                Trial::Inconclusive(_) if self.extra_attempts_left > 0 => {
                    self.extra_attempts_left -= 1
                }
                trial => return Ok(trial),
            }
        }
    }
}

/// Tries a rate, and after a failure decides by the majority of three trials.
///
/// A pause of the machine that is too short to be detected can fail a trial, and the search never
/// returns to rates above a failed one.
fn try_with_confirmation<E>(mut try_rate: impl FnMut() -> Result<Trial, E>) -> Result<Trial, E> {
    match try_rate()? {
        Trial::Failed => match try_rate()? {
            Trial::Passed => try_rate(),
            Trial::GeneratorTooSlow(_) => Ok(Trial::Failed),
            second => Ok(second),
        },
        first => Ok(first),
    }
}

/// Bounds of the search: the highest rate that passed, and the lowest that failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) passed: Option<u32>,
    pub(crate) failed: Option<u32>,
}

impl Bounds {
    /// The next rate to try, or `None` once the bounds are within `within_percent`.
    fn next(self, first: u32, within_percent: u32) -> Option<u32> {
        match (self.passed, self.failed) {
            (None, None) => Some(first),
            (Some(passed), None) => {
                (passed < MAX_RATE).then(|| passed.saturating_mul(2).min(MAX_RATE))
            }
            (None, Some(failed)) => (failed > 1).then_some(failed / 2),
            (Some(passed), Some(failed)) => {
                let gap = u64::from(failed - passed);
                (gap > 1 && gap * 100 > u64::from(passed) * u64::from(within_percent))
                    .then(|| passed + (failed - passed) / 2)
            }
        }
    }

    fn note(&mut self, rate: u32, has_passed: bool) {
        *(if has_passed { &mut self.passed } else { &mut self.failed }) = Some(rate);
    }
}

fn set_rate(plan: &mut Plan, rate: u32) {
    if let Pace::Open(arrivals) = &mut plan.pace {
        arrivals.steps[0] = Step::constant(rate.into(), arrivals.steps[0].duration);
        plan.shape = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the rates tried against a server with a known maximum rate.
    #[track_caller]
    fn check(max: u32, first: u32, tried: &[u32], passed: Option<u32>) {
        let (mut bounds, mut rates) = (Bounds::default(), Vec::new());
        while let Some(rate) = bounds.next(first, 10) {
            rates.push(rate);
            bounds.note(rate, rate <= max);
        }
        assert_eq!((rates.as_slice(), bounds.passed), (tried, passed));
    }

    #[test]
    fn the_search_ends_near_the_highest_rate() {
        check(5_000, 1_000, &[1_000, 2_000, 4_000, 8_000, 6_000, 5_000, 5_500], Some(5_000));
        check(300, 1_000, &[1_000, 500, 250, 375, 312, 281, 296], Some(296));
        check(0, 4, &[4, 2, 1], None);
        check(u32::MAX, MAX_RATE / 2, &[MAX_RATE / 2, MAX_RATE], Some(MAX_RATE));
    }

    #[test]
    fn a_rate_fails_only_in_two_of_three_trials() {
        use Trial::{Failed, GeneratorTooSlow, Inconclusive, Passed};
        for (trials, expected) in [
            (vec![Passed], Passed),
            (vec![Failed, Failed], Failed),
            (vec![Failed, GeneratorTooSlow("late".into())], Failed),
            (vec![Failed, Passed, Passed], Passed),
            (vec![Failed, Passed, Failed], Failed),
            (vec![Failed, Inconclusive("interrupted".into())], Inconclusive("interrupted".into())),
        ] {
            let mut trials = trials.into_iter();
            assert_eq!(
                try_with_confirmation(|| trials.next().ok_or("too many trials")),
                Ok(expected)
            );
            assert_eq!(trials.next(), None);
        }
    }
}
