//! Executes the runs of a comparison, each on a fresh server, and repeats runs that suffered
//! interference.

use std::time::Duration;

use core_affinity::CoreId;
use driver::clock;
use shards::time::Nanos;

use super::interference::{CoreWatch, ForeignShares, WaitWatch, disturbance};
use super::process::cpu_time;
use super::setup::Setup;
use super::system_calls::SystemCalls;
use super::{Comparison, Program, Sample, core_distance};
use crate::interrupt::Interrupt;
use crate::pauses;
use crate::progress::LiveCounts;
use crate::run::{self, Supervisor};

/// Maximum factor by which the core-to-core latency may change while each server is measured once.
/// A larger change suggests that the hypervisor has moved the vCPUs.
const MOVED: f64 = 1.5;
/// Time for the server to finish its side of the handshakes, which ends after the client's.
const HANDSHAKE_END_DELAY: Duration = Duration::from_millis(30);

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

    /// Restores the number of runs that may be repeated, for a round beyond the minimum. The time limit
    /// bounds the number of such rounds.
    pub(super) fn renew_repeats(&mut self) {
        self.repeats = self.comparison.repeats;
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
        let (mut running, port) = self.setup.start(server, &self.comparison.server_cores)?;
        let plan = self.comparison.plan(port)?;
        run::prepare(&plan)?;
        let calls = count_calls.then(|| SystemCalls::count(running.pid())).transpose()?;
        let Comparison { server_cores, helper_cores, is_cpu_only, .. } = self.comparison;
        let load_cores: Vec<usize> = plan.cores.iter().map(|core| core.id).collect();
        let read_counters = || {
            let watches = [server_cores, &load_cores].map(|cores| CoreWatch::start(cores));
            let waits = WaitWatch::start(running.pid(), server_cores);
            (cpu_time(running.pid()), self.setup.cpu_time(), watches, waits)
        };
        let mut at_start = read_counters();
        let outcome = match self.comparison.repeats {
            // The CPU time cannot be split into intervals, so only whole runs are repeated.
            _ if *is_cpu_only => {
                let mut supervisor = OnConnected(|| at_start = read_counters());
                pauses::watch(&plan, self.interrupt, &mut supervisor)
            }
            0 => run::run(&plan, None, self.interrupt, true),
            _ => pauses::run(&plan, None, self.interrupt, true),
        }?;
        let (cpu, helpers_cpu, [server_watch, load_watch], waits) = at_start;
        let cpu = cpu_time(running.pid()).since(cpu);
        let own_work = [
            (&server_cores[..], cpu.after(outcome.pauses.discarded.cores)),
            (&helper_cores[..], self.setup.cpu_time().since(helpers_cpu)),
            (&load_cores[..], outcome.cpu),
        ];
        let foreign = ForeignShares {
            server: server_watch.foreign_share(&own_work),
            load: load_watch.foreign_share(&own_work),
            server_waited: waits.share(),
        };

        let failed = |reason: String| match running.exit_status() {
            Some(status) => format!("{} exited during the run ({status}): {reason}", server.name),
            None => format!("{}: {reason}", server.name),
        };
        let disturbed = disturbance(&plan.pace, &outcome, foreign, *is_cpu_only).map_err(failed)?;

        let requests = outcome.record.counts.sent.max(1) as f64;
        let latency = outcome.latency();
        Ok(Sample {
            cpu_us: cpu.0 as f64 / 1e3 / requests,
            client_us: outcome.cpu.0 as f64 / 1e3 / requests,
            rate: outcome.record.counts.answered as f64 * 1e9 / outcome.measured.0.max(1) as f64,
            p50_us: latency.value_at_quantile(0.5) as f64 / 1e3,
            p90_us: latency.value_at_quantile(0.9) as f64 / 1e3,
            p99_us: latency.value_at_quantile(0.99) as f64 / 1e3,
            p999_us: latency.value_at_quantile(0.999) as f64 / 1e3,
            calls: calls.map(SystemCalls::finish).transpose()?.map(|calls| calls as f64 / requests),
            disturbed,
            repeats: outcome.pauses.repeats,
        })
    }
}

/// Calls a function between the load's handshakes and its first request. In a short run, the TLS
/// handshakes would otherwise be a large part of the CPU time.
struct OnConnected<F>(F);

impl<F: FnMut()> Supervisor for OnConnected<F> {
    fn start_time(&mut self) -> Result<Nanos, String> {
        std::thread::sleep(HANDSHAKE_END_DELAY);
        self.0();
        Ok(clock::monotonic())
    }

    fn observe(&mut self, _threads: &[LiveCounts]) {}
}
