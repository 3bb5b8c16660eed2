//! Compares servers that it starts itself: the same load on each in turn, in pairs.
//!
//! A machine's figures drift by more than most servers differ, so only runs next to each other are
//! compared. Each round starts every server once, and the first one twice, in an order that
//! changes from round to round. Where the first server differs from itself, the comparison decides nothing.

mod core_distance;
mod cpu_clock;
mod process;
mod session;
mod setup;
mod statistics;
mod sweep;
mod system_calls;
mod table;

use shards::time::Nanos;

use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use session::Session;
use statistics::{median, round_order};

pub(crate) use statistics::Ratio;
pub(crate) use sweep::sweep;
pub(crate) use system_calls::check_counting;
pub(crate) use table::{CONFIDENCE, CPU, FIGURES, Figure, P50, P99, markdown, show};

/// A server to start: what it is called, and a template of its command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    pub(crate) name: String,
    pub(crate) command: String,
}

/// What to compare, and how.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    /// The first one is what the others are measured by.
    pub(crate) servers: Vec<Program>,
    /// Run throughout, beside the servers: what a proxy passes requests on to.
    pub(crate) helpers: Vec<Program>,
    /// With `{port}` in its URL.
    pub(crate) load: LoadOptions,
    pub(crate) rounds: u32,
    pub(crate) server_cores: Vec<usize>,
    pub(crate) helper_cores: Vec<usize>,
    /// Whether to count system calls, in a run of their own.
    pub(crate) calls: bool,
    /// Most runs that are made once more because others disturbed them.
    pub(crate) repeats: u32,
}

/// One server under load once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// Processor time of the server, in microseconds a request.
    pub(crate) cpu_us: f64,
    pub(crate) client_us: f64,
    pub(crate) rate: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// System calls a request, where they were counted.
    calls: Option<f64>,
    /// What disturbed it, if anything did.
    disturbed: Option<String>,
}

/// What is known of one server in the end.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerResults {
    pub(crate) name: String,
    pub(crate) samples: Vec<Sample>,
    pub(crate) calls: Option<f64>,
}

/// The whole result.
#[derive(Clone, Debug)]
pub(crate) struct Results {
    /// In the order given; the last one is the first server again.
    pub(crate) found: Vec<ServerResults>,
    /// Round trips of a cache line between server and load.
    pub(crate) core_distances: Vec<Nanos>,
    /// Samples that were kept although something disturbed them, and what.
    pub(crate) disturbed: Vec<String>,
    pub(crate) interrupted: bool,
}

impl ServerResults {
    /// One figure of every sample.
    pub(crate) fn all(&self, figure: fn(&Sample) -> f64) -> Vec<f64> {
        self.samples.iter().map(figure).collect()
    }

    /// Its median.
    pub(crate) fn median(&self, figure: fn(&Sample) -> f64) -> f64 {
        median(&mut self.all(figure))
    }
}

impl Comparison {
    /// Runs all rounds. `note` is told what happens.
    ///
    /// # Errors
    /// When a server does not start, or does not answer as it should.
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
        };
        for round in 1..=self.rounds {
            let places = round_order(servers.len(), round as usize - 1);
            let order: Vec<usize> = places.iter().map(|place| servers[*place]).collect();
            let (samples, trips) = session.round(&order)?;
            if interrupt.is_set() {
                results.interrupted = true;
                break;
            }
            session.note(&format!("round {round} of {} is done", self.rounds));
            results.core_distances.extend(trips);
            for (place, sample) in places.iter().zip(samples) {
                results.disturbed.extend(sample.disturbed.clone());
                results.found[*place].samples.push(sample);
            }
        }
        if self.calls && !interrupt.is_set() {
            for (server, found) in self.servers.iter().zip(&mut results.found) {
                session.note(&format!("{}: counting its system calls", server.name));
                // All else has been measured by now and stays.
                match session.load(server, true) {
                    Ok(sample) => found.calls = sample.calls,
                    Err(why) => session.note(&format!("they were not counted: {why}")),
                }
            }
        }
        Ok(results)
    }
}
