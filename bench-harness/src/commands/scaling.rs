//! `corelane-bench scaling`: throughput and CPU time at 1 to N shards, beside other servers.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::PossibleValuesParser;

use super::peers::program;
use super::prediction::{self, PredictionOptions};
use crate::interrupt::Interrupt;
use crate::machine;
use crate::options::LoadOptions;
use crate::output;
use crate::peers::{Installed, missing};
use crate::plan::Plan;
use crate::scaling::{
    Experiment, Predictor, ScalingError, Server, WORKLOADS, Workload, calibrate, chart,
    predicted_chart, table,
};
use crate::verdict::Verdict;

/// Minimum for the highest default shard count, even on a machine with fewer cores.
const MIN_SHARDS: usize = 4;
const CONNECTIONS_PER_THREAD: usize = 50;

/// Flags of `corelane-bench scaling`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ScalingOptions {
    /// Workloads [default: all up to proxy; predictions have their own selection].
    #[arg(value_name = "NAME", value_parser = PossibleValuesParser::new(WORKLOADS.each_ref().map(|it| it.name)))]
    workloads: Vec<String>,
    /// Numbers of shards, and of the other servers' threads [default: 1, 2, 4 and so on, up to the
    /// servers' cores].
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    shards: Vec<u16>,
    /// Also measure Corelane with keys on all shards, which shows the bounds for a larger machine.
    #[arg(long)]
    spread: bool,
    /// Number of runs for each server and thread count.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of each run.
    #[arg(short, long, value_name = "TIME", default_value = "2s")]
    duration: String,
    /// Time before each run, in which a server can adapt to the load.
    #[arg(long, value_name = "TIME", default_value = "1s")]
    warmup: String,
    /// Threads of the load, each on its own core [default: half of the cores].
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    threads: Option<u16>,
    /// Number of connections [default: 50 for each thread of the load].
    #[arg(short, long, value_name = "N")]
    connections: Option<String>,
    /// Path of a program that is not in PATH: valkey-server=/opt/valkey/bin/valkey-server.
    #[arg(long = "program", value_name = "NAME=PATH", value_parser = program)]
    programs: Vec<(String, PathBuf)>,
    /// SVG file for the curves.
    #[arg(short, long, value_name = "FILE", default_value = "scaling.svg")]
    output: PathBuf,
    #[command(flatten)]
    prediction: PredictionOptions,
}

impl ScalingOptions {
    /// Prints a table for each workload, and draws the curves.
    ///
    /// # Errors
    /// Returns a one-line message if an option is invalid, Corelane is not found or the image cannot
    /// be written.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let mut experiment = self.experiment(self.servers()?)?;
        let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        // A calibration compares runs with the same number of connections.
        let is_fixed = self.connections.is_some() || self.prediction.calibrate;
        let connections = Plan::new(&experiment.load)?.connections;
        let predictor = self.prediction.predictor(is_fixed.then_some(connections));
        let mut session = Session { options: &self, interrupt, verdict: Verdict::Valid };
        if self.prediction.calibrate {
            session.calibrate(&mut experiment, &predictor);
        } else if !self.prediction.predict_only {
            session.measure(&experiment)?;
        }
        if (self.prediction.predict || self.prediction.predict_only) && !session.interrupt.is_set()
        {
            session.predict(&predictor)?;
        }
        Ok(if session.interrupt.is_set() { Verdict::Invalid } else { session.verdict })
    }

    fn servers(&self) -> Result<Vec<Server>, String> {
        if self.prediction.predict_only {
            return Ok(Vec::new());
        }
        let installed = Installed::new(self.programs.clone())?;
        missing(&installed)?;
        let (servers, absent) = Server::find(&installed, self.spread);
        for program in absent.iter().filter(|_| !self.prediction.calibrate) {
            errln!("# not installed, so left out: {program} (or use --program {program}=PATH)");
        }
        Ok(servers)
    }

    /// The named workloads, or else the default ones.
    fn selected(&self, is_default: fn(&Workload) -> bool) -> Vec<&'static Workload> {
        let is_selected = |workload: &&Workload| match self.workloads.is_empty() {
            true => is_default(workload),
            false => self.workloads.iter().any(|name| name == workload.name),
        };
        WORKLOADS.iter().filter(is_selected).collect()
    }

    fn experiment(&self, servers: Vec<Server>) -> Result<Experiment, String> {
        let cores = core_affinity::get_core_ids().unwrap_or_default();
        let cores: Vec<usize> = cores.iter().map(|core| core.id).collect();
        let (server_cores, load_cores) = split_cores(&cores, self.threads.map(usize::from));
        let mut threads: Vec<usize> = self.shards.iter().map(|count| usize::from(*count)).collect();
        if threads.is_empty() && self.prediction.calibrate {
            threads = vec![1, 2];
        } else if threads.is_empty() {
            threads = doubling(server_cores.len().max(MIN_SHARDS));
        }
        threads.sort_unstable();
        threads.dedup();
        let connections = || (CONNECTIONS_PER_THREAD * load_cores.len()).to_string();
        let load = LoadOptions {
            closed: true,
            duration: Some(self.duration.clone()),
            warmup: Some(self.warmup.clone()),
            threads: Some(load_cores.len().to_string()),
            connections: Some(self.connections.clone().unwrap_or_else(connections)),
            ..LoadOptions::default()
        };
        Plan::new(&load)?;
        Ok(Experiment { servers, threads, rounds: self.rounds, server_cores, load_cores, load })
    }
}

/// Runs the workloads one after the other, and prints their tables.
struct Session<'a> {
    options: &'a ScalingOptions,
    interrupt: Interrupt,
    verdict: Verdict,
}

impl Session<'_> {
    fn measure(&mut self, experiment: &Experiment) -> Result<(), String> {
        let (machine, path, mut all) = (machine::name(), &self.options.output, Vec::new());
        write_chart(path, &chart(&all, &machine))?;
        outln!(
            "{machine}\nCores of the servers: {}. Cores of the load: {}.",
            experiment.server_cores.len(),
            experiment.load_cores.len()
        );
        for workload in self.options.selected(Workload::is_measured_by_default) {
            outln!("\n### {}", workload.title);
            if let Some(curves) = self.check(experiment.run(workload, &self.interrupt)) {
                out!("{}", table(&curves));
                all.push(curves);
                write_chart(path, &chart(&all, &machine))?;
            }
            if self.interrupt.is_set() {
                return Ok(());
            }
        }
        outln!("\nThe curves are in {}", path.display());
        Ok(())
    }

    fn predict(&mut self, predictor: &Predictor) -> Result<(), String> {
        let (machine, mut all) = (machine::name(), Vec::new());
        let mut name = self.options.output.file_stem().unwrap_or_default().to_owned();
        name.push("-predicted.svg");
        let path = self.options.output.with_file_name(name);
        write_chart(&path, &predicted_chart(&all, &machine))?;
        outln!("\n## Predictions, not measurements\nSimulated on {machine}");
        prediction::announce(predictor);
        for workload in self.options.selected(Workload::is_predicted_by_default) {
            outln!("\n### {}, predicted", workload.title);
            if let Some(predictions) = self.check(predictor.run(workload, &self.interrupt)) {
                out!("{}", predictions.table());
                all.push(predictions.curves());
                write_chart(&path, &predicted_chart(&all, &machine))?;
            }
            if self.interrupt.is_set() {
                return Ok(());
            }
        }
        outln!("\nThe predicted curves are in {}", path.display());
        Ok(())
    }

    fn calibrate(&mut self, experiment: &mut Experiment, predictor: &Predictor) {
        outln!("{}", machine::name());
        prediction::announce(predictor);
        for workload in self.options.selected(Workload::is_predicted_by_default) {
            outln!("\n### {}", workload.title);
            let errors = calibrate(experiment, predictor, workload, &self.interrupt);
            out!("{}", self.check(errors).unwrap_or_default());
            if self.interrupt.is_set() {
                return;
            }
        }
    }

    /// Prints the reason if a workload has no result.
    fn check<T>(&mut self, result: Result<T, ScalingError>) -> Option<T> {
        match &result {
            Ok(_) => {}
            Err(error @ ScalingError::NoBullMq) if self.options.workloads.is_empty() => {
                outln!("Left out. {error}");
            }
            Err(error) => {
                outln!("INVALID: {error}");
                self.verdict = Verdict::Invalid;
            }
        }
        result.ok()
    }
}

fn write_chart(path: &Path, svg: &str) -> Result<(), String> {
    output::write_file(path, svg).map_err(|error| format!("--output {}: {error}", path.display()))
}

/// Divides the cores between the servers and the load generator, which gets the last cores. If that
/// would leave the servers only one core, they may use all cores.
fn split_cores(cores: &[usize], load_threads: Option<usize>) -> (Vec<usize>, Vec<usize>) {
    let load_threads = load_threads.unwrap_or(cores.len() / 2).max(1);
    let (own, load) = cores.split_at(cores.len().saturating_sub(load_threads));
    (if own.len() < 2 { cores } else { own }.to_vec(), load.to_vec())
}

/// Returns the powers of two below `max`, followed by `max`.
fn doubling(max: usize) -> Vec<usize> {
    (0..).map(|power| 1 << power).take_while(|count| *count < max).chain([max]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_fit_small_and_large_machines() {
        assert_eq!(split_cores(&[3], None), (vec![3], vec![3]));
        assert_eq!(split_cores(&[0, 1], None), (vec![0, 1], vec![1]));
        assert_eq!(split_cores(&[0, 1, 2, 3], Some(1)), (vec![0, 1, 2], vec![3]));
        let (servers, load) = split_cores(&(0..64).collect::<Vec<_>>(), None);
        assert_eq!((servers.last(), load.first(), load.len()), (Some(&31), Some(&32), 32));
        assert_eq!(doubling(32), [1, 2, 4, 8, 16, 32]);
        assert_eq!(doubling(6), [1, 2, 4, 6]);
    }
}
