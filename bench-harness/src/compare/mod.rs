//! Starts several servers and compares them under the same load, in paired runs.
//!
//! A machine's speed drifts by more than most servers differ, so only adjacent runs are compared.
//! Each round starts every server once, and the baseline twice, in a changing order. If the two
//! baseline runs differ significantly, the comparison is inconclusive.

mod core_distance;
mod cpu_clock;
mod interference;
mod loads;
mod measurement;
mod precision;
mod process;
mod session;
mod setup;
mod statistics;
mod sweep;
mod system_calls;
mod table;

use std::time::Instant;

use shards::time::Nanos;

use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use crate::pauses::Repeat;
use crate::plan::Plan;
use session::Session;

pub(crate) use interference::CoreWatch;
pub(crate) use precision::{MAX_ROUNDS, Precision};
pub(crate) use process::{ServerProcess, cpu_time, free_port, kill_descendants};
pub(crate) use setup::Setup;
pub(crate) use statistics::{Ratio, median, round_order};
pub(crate) use sweep::sweep;
pub(crate) use system_calls::check_counting;
pub(crate) use table::{CONFIDENCE, CPU, METRICS, Metric, P50, P99, markdown, show};

/// A program to start: its name and its command template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    pub(crate) name: String,
    pub(crate) command: String,
}

/// The servers, load and settings of a comparison.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    /// The servers to compare. The first is the baseline.
    pub(crate) servers: Vec<Program>,
    /// Processes that run throughout, such as a proxy's backend.
    pub(crate) helpers: Vec<Program>,
    /// The load options. `{port}` in the URL is replaced with each server's port.
    pub(crate) load: LoadOptions,
    /// The number of rounds. With a `precision` it is the minimum.
    pub(crate) rounds: u32,
    /// The width of intervals for which further rounds are added.
    pub(crate) precision: Option<Precision>,
    pub(crate) server_cores: Vec<usize>,
    pub(crate) helper_cores: Vec<usize>,
    /// Whether to count system calls, in a separate run.
    pub(crate) calls: bool,
    /// Maximum number of runs that are repeated because of interference, such as other processes
    /// using the server's cores.
    pub(crate) repeats: u32,
    /// Whether only the CPU time of a closed loop is compared. Delays of the load are then no
    /// disturbance in themselves.
    pub(crate) is_cpu_only: bool,
    /// If set, the servers of a round run at once, and get the load in turns of this length. It needs
    /// `is_cpu_only`.
    pub(crate) turn: Option<Nanos>,
}

/// Measurements of one run of one server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// Server CPU time per request, in microseconds.
    pub(crate) cpu_us: f64,
    pub(crate) client_us: f64,
    pub(crate) rate: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// System calls per request, if they were counted.
    calls: Option<f64>,
    /// Description of the interference during the run, such as other processes using the server's
    /// cores, if any.
    disturbed: Option<String>,
    /// The intervals that were measured again after pauses of the host.
    repeats: Vec<Repeat>,
}

/// All samples of one server.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerResults {
    pub(crate) name: String,
    pub(crate) samples: Vec<Sample>,
    pub(crate) calls: Option<f64>,
}

/// The results of a comparison.
#[derive(Clone, Debug)]
pub(crate) struct Results {
    /// The results of each server in the given order, followed by a second set of runs of the
    /// baseline (first) server, which shows the measurement noise.
    pub(crate) found: Vec<ServerResults>,
    /// Measured round-trip times of a cache line between the server's core and the load
    /// generator's.
    pub(crate) core_distances: Vec<Nanos>,
    /// Descriptions of interference, such as other processes using the server's cores, in runs that
    /// were kept anyway.
    pub(crate) disturbed: Vec<String>,
    pub(crate) interrupted: bool,
    /// The width of intervals for which rounds were added. `None` if their number was fixed.
    pub(crate) precision: Option<Precision>,
}

impl ServerResults {
    /// Extracts one metric from every sample.
    pub(crate) fn all(&self, metric: fn(&Sample) -> f64) -> Vec<f64> {
        self.samples.iter().map(metric).collect()
    }

    /// The median of one metric over all samples.
    pub(crate) fn median(&self, metric: fn(&Sample) -> f64) -> f64 {
        median(&mut self.all(metric))
    }
}

impl Comparison {
    /// The load for the server that listens on `port`.
    pub(crate) fn plan(&self, port: u16) -> Result<Plan, String> {
        let mut options = self.load.clone();
        options.url = options.url.map(|url| url.replace("{port}", &port.to_string()));
        let helper_cores = self.helper_cores.iter().filter(|_| !self.helpers.is_empty());
        let server_cores = Some(self.server_cores.iter().chain(helper_cores).copied().collect());
        Ok(Plan { server_cores, ..Plan::new(&options)? })
    }

    /// Runs all rounds, passing progress messages to `note`.
    ///
    /// # Errors
    /// Fails if a server does not start or sends wrong replies.
    pub(crate) fn run(
        &self,
        interrupt: &Interrupt,
        note: &mut dyn FnMut(&str),
    ) -> Result<Results, String> {
        let mut session = Session::new(self, interrupt, note)?;
        let servers: Vec<usize> = (0..self.servers.len()).chain([0]).collect();
        let mut results = Results {
            found: servers
                .iter()
                .map(|n| ServerResults {
                    name: self.servers[*n].name.clone(),
                    ..ServerResults::default()
                })
                .collect(),
            core_distances: Vec::new(),
            disturbed: Vec::new(),
            interrupted: false,
            precision: self.precision,
        };

        let started = Instant::now();
        for round in 1..=MAX_ROUNDS {
            if round > self.rounds {
                if !results.needs_round(started.elapsed()) {
                    break;
                }
                session.renew_repeats();
            }

            let places = round_order(servers.len(), round as usize - 1);
            let order: Vec<usize> = places.iter().map(|place| servers[*place]).collect();
            let measured = session.round(&order);
            if interrupt.is_set() {
                results.interrupted = true;
                break;
            }
            let (samples, trips) = measured?;
            results.core_distances.extend(trips);
            for (place, sample) in places.iter().zip(samples) {
                results.disturbed.extend(sample.disturbed.clone());
                results.found[*place].samples.push(sample);
            }

            session.note(&match results.imprecision() {
                _ if round < self.rounds || self.precision.is_none() => {
                    format!("round {round} of {} is done", self.rounds)
                }
                Some(imprecision) => imprecision,
                None => format!("round {round} is done"),
            });
        }

        if self.calls && !interrupt.is_set() {
            for (server, found) in self.servers.iter().zip(&mut results.found) {
                session.note(&format!("{}: counting its system calls", server.name));
                // A failure here must not discard the other measurements.
                match session.count_calls(server) {
                    Ok(calls) => found.calls = calls,
                    Err(reason) => session.note(&format!("they were not counted: {reason}")),
                }
            }
        }
        Ok(results)
    }
}
