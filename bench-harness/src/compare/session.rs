//! Executes the runs of a comparison, each on a fresh server, and repeats runs that suffered
//! interference.

use core_affinity::CoreId;
use shards::time::Nanos;

use super::measurement::Measurement;
use super::setup::Setup;
use super::{Comparison, Program, Sample, core_distance};
use crate::interrupt::Interrupt;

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
        if self.comparison.turn.is_some() {
            // A move of the cores affects all servers alike.
            let trips = self.core_distance().into_iter().collect();
            return Ok((self.samples(order)?, trips));
        }

        loop {
            let (mut samples, mut trips) = (Vec::new(), Vec::new());
            for n in order {
                trips.extend(self.core_distance());
                samples.extend(self.samples(&[*n])?);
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

    /// Measures freshly started servers in one run, and repeats it if it suffered interference.
    fn samples(&mut self, order: &[usize]) -> Result<Vec<Sample>, String> {
        let comparison = self.comparison;
        let servers: Vec<&Program> = order.iter().map(|n| &comparison.servers[*n]).collect();
        let label = match servers[..] {
            [server] => &server.name,
            _ => "all servers",
        };

        loop {
            let measurement = Measurement::start(comparison, &self.setup, &servers)?;
            let samples = measurement.run(self.interrupt)?;

            for repeat in samples.iter().flat_map(|sample| &sample.repeats) {
                self.note(&format!("{label}: {repeat}"));
            }

            match samples.iter().find_map(|sample| sample.disturbed.as_ref()) {
                Some(reason) if !self.interrupt.is_set() && self.may_repeat(1) => {
                    self.note(&format!("{label}: {reason}: again"));
                }
                _ => return Ok(samples),
            }
        }
    }

    /// Counts a server's system calls for a request, in a run of its own.
    pub(super) fn count_calls(&self, server: &Program) -> Result<Option<f64>, String> {
        let mut measurement = Measurement::start(self.comparison, &self.setup, &[server])?;
        measurement.count_calls()?;

        Ok(measurement.run(self.interrupt)?[0].calls)
    }
}
