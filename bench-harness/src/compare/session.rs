//! Executes the runs of a comparison, each on a fresh server, and repeats runs that suffered
//! interference.

use std::time::Instant;

use core_affinity::CoreId;
use shards::time::Nanos;

use super::process::{busy_time, cpu_time};
use super::setup::Setup;
use super::system_calls::SystemCalls;
use super::{Comparison, Program, Sample, core_distance};
use crate::interrupt::Interrupt;
use crate::pauses;
use crate::plan::Pace;
use crate::run::{self, Outcome};
use crate::verdict::{self, Fault};

/// Maximum share of the server's cores that other processes may use during a run.
const MAX_FOREIGN_SHARE: f64 = 0.05;
/// Maximum factor by which the core-to-core latency may change while each server is measured once.
/// A larger change suggests that the hypervisor has moved the vCPUs.
const MOVED: f64 = 1.5;

/// A comparison in progress.
pub(super) struct Session<'a> {
    comparison: &'a Comparison,
    setup: Setup,
    interrupt: &'a Interrupt,
    report: &'a mut dyn FnMut(&str),
    repeats: u32,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        comparison: &'a Comparison,
        interrupt: &'a Interrupt,
        report: &'a mut dyn FnMut(&str),
    ) -> Result<Self, String> {
        let setup = Setup::new(&comparison.helpers, &comparison.helper_cores)?;
        Ok(Self { comparison, setup, interrupt, report, repeats: comparison.repeats })
    }

    pub(super) fn note(&mut self, what: &str) {
        (self.report)(what);
    }

    /// Deducts `runs` from the number of runs that may still be repeated after interference.
    /// Returns `false` if too few remain.
    fn may_repeat(&mut self, runs: u32) -> bool {
        let left = self.repeats.checked_sub(runs);
        self.repeats = left.unwrap_or(self.repeats);
        left.is_some()
    }

    /// Runs every server once, and repeats the round if the core-to-core latency has changed.
    pub(super) fn round(&mut self, order: &[usize]) -> Result<(Vec<Sample>, Vec<Nanos>), String> {
        loop {
            let (mut samples, mut trips) = (Vec::new(), Vec::new());
            for n in order {
                trips.extend(self.core_distance());
                samples.push(self.sample(&self.comparison.servers[*n])?);
                if self.interrupt.is_set() {
                    return Ok((samples, trips));
                }
            }
            trips.extend(self.core_distance());
            let (least, max) = (trips.iter().min(), trips.iter().max());
            let moved =
                least.zip(max).is_some_and(|(least, max)| max.0 as f64 > MOVED * least.0 as f64);
            if !moved || !self.may_repeat(order.len() as u32) {
                return Ok((samples, trips));
            }
            self.note("the hypervisor moved the cores; repeating the round");
        }
    }

    fn core_distance(&self) -> Option<Nanos> {
        let cores = core_affinity::get_core_ids()?;
        let server =
            cores.iter().find(|core| Some(&core.id) == self.comparison.server_cores.first())?;
        let load = cores.last().filter(|load| load.id != server.id)?;
        Some(core_distance::round_trip([CoreId { id: server.id }, CoreId { id: load.id }]))
    }

    /// Measures one freshly started server, and repeats the run if it suffered interference.
    fn sample(&mut self, server: &Program) -> Result<Sample, String> {
        loop {
            let sample = self.load(server, false)?;
            sample
                .repeats
                .iter()
                .for_each(|repeat| self.note(&format!("{}: {repeat}", server.name)));
            match &sample.disturbed {
                Some(reason) if !self.interrupt.is_set() && self.may_repeat(1) => {
                    self.note(&format!("{}: {reason}: again", server.name));
                }
                _ => return Ok(sample),
            }
        }
    }

    /// Starts a server, fills it, runs the load, and stops it.
    pub(super) fn load(&self, server: &Program, count_calls: bool) -> Result<Sample, String> {
        let (running, port) = self.setup.start(server, &self.comparison.server_cores)?;
        let plan = self.comparison.plan(port)?;
        run::prepare(&plan)?;
        let calls = count_calls.then(|| SystemCalls::count(running.pid())).transpose()?;
        let busy =
            || Nanos(self.comparison.server_cores.iter().map(|core| busy_time(*core).0).sum());
        let (cpu, helped, busy_before) = (cpu_time(running.pid()), self.setup.cpu_time(), busy());
        let started = Instant::now();
        let outcome = match self.comparison.repeats {
            0 => run::run(&plan, None, self.interrupt, true),
            _ => pauses::run(&plan, None, self.interrupt, true),
        }?;
        let wall = started.elapsed().as_secs_f64();
        let cpu = cpu_time(running.pid()).since(cpu);
        // Helpers and load that share the server's cores are not foreign work.
        let shared =
            |cores: &[usize]| cores.iter().any(|core| self.comparison.server_cores.contains(core));
        let load_cores: Vec<usize> = plan.cores.iter().map(|core| core.id).collect();
        let mut ours = cpu;
        if shared(&self.comparison.helper_cores) {
            ours = ours.after(self.setup.cpu_time().since(helped));
        }
        if shared(&load_cores) {
            ours = ours.after(outcome.cpu);
        }
        let foreign = busy().since(busy_before).since(ours).since(outcome.pauses.discarded.cores);
        let foreign = foreign.0 as f64 / 1e9 / wall;
        let requests = outcome.record.counts.sent.max(1) as f64;
        let latency = outcome.latency();
        Ok(Sample {
            cpu_us: cpu.0 as f64 / 1e3 / requests,
            client_us: outcome.cpu.0 as f64 / 1e3 / requests,
            rate: outcome.record.counts.answered as f64 * 1e9 / outcome.measured.0.max(1) as f64,
            p50_us: latency.value_at_quantile(0.5) as f64 / 1e3,
            p99_us: latency.value_at_quantile(0.99) as f64 / 1e3,
            calls: calls.map(SystemCalls::finish).transpose()?.map(|calls| calls as f64 / requests),
            disturbed: disturbance(&plan.pace, &outcome, foreign)
                .map_err(|reason| format!("{}: {reason}", server.name))?,
            repeats: outcome.pauses.repeats,
        })
    }
}

/// Describes the disturbance of a run, if there was one.
///
/// # Errors
/// Fails if the server itself misbehaved, which makes its results meaningless.
fn disturbance(pace: &Pace, outcome: &Outcome, foreign: f64) -> Result<Option<String>, String> {
    if outcome.interrupted {
        return Ok(None); // the interrupted round is discarded
    }
    let warnings = verdict::warnings(pace, outcome);
    // In a closed loop a busy client costs the server no time.
    let closed = matches!(pace, Pace::Closed { .. });
    let counts = |fault| fault == Fault::Machine || (fault == Fault::Client && !closed);
    let disturbed = if foreign > MAX_FOREIGN_SHARE {
        Some(format!("other processes used {:.0} % of the server's cores", foreign * 100.0))
    } else {
        warnings.iter().find(|reason| counts(reason.fault)).map(|reason| reason.to_string())
    };
    let server = warnings.iter().find(|reason| reason.fault == Fault::Server);
    match server {
        // A disturbance can explain late replies, but not wrong ones.
        Some(reason) if disturbed.is_none() || outcome.record.counts.all_wrong() > 0 => {
            Err(reason.to_string())
        }
        _ => Ok(disturbed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `change` to a valid run's outcome, and asserts which interference is then reported.
    /// `foreign` is the CPU share of other processes.
    fn check(change: impl Fn(&mut Outcome), foreign: f64, expected: Result<Option<&str>, &str>) {
        let mut outcome = Outcome::without_fault();
        change(&mut outcome);
        let found = disturbance(&Pace::Closed { batch: 1 }, &outcome, foreign);
        let expected = expected.map(|reason| reason.map(str::to_owned)).map_err(str::to_owned);
        assert_eq!(found, expected);
    }

    #[test]
    fn a_server_is_not_blamed_for_other_processes() {
        let others = Some("other processes used 50 % of the server's cores");
        let late = |of: &mut Outcome| of.record.counts.unanswered = 1;
        let wrong = |of: &mut Outcome| of.record.counts.note_wrong("status 500".into());
        check(|_| {}, 0.0, Ok(None));
        check(|_| {}, 0.5, Ok(others));
        check(late, 0.5, Ok(others));
        check(late, 0.0, Err("the plan was not achieved: 1 requests were never answered"));
        check(wrong, 0.5, Err("1 replies were errors or wrong (status 500: 1)"));
    }
}
