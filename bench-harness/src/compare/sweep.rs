//! Compares the CPU time of two Redis servers for every command family, at a small and a large size.
//!
//! Both servers run throughout and take turns in short runs. Requests are pipelined, so that the
//! result shows the cost of the command rather than that of the kernel.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::Deserialize;

use super::process::{ServerProcess, cpu_time};
use super::setup::Setup;
use super::statistics::{median, round_order};
use super::{CONFIDENCE, Program, Ratio, markdown, show};
use crate::clients::redis::{BlockingClient, request};
use crate::interrupt::Interrupt;

const FAMILIES: &str = include_str!("sweep.yaml");

/// Duration of each short run in which one of the two servers is measured.
const RUN: Duration = Duration::from_millis(60);

/// Number of times a workload's commands are repeated in one pipelined batch; fewer if the batch
/// would exceed [`PIPELINE_BYTES`].
const PIPELINE: usize = 32;
const PIPELINE_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SweepError {
    #[error("{0}")]
    Start(String),
    #[error("the list of workloads: {0}")]
    Workloads(#[from] serde_saphyr::Error),
    #[error("{server}, {workload}: {source}")]
    Request { server: String, workload: String, source: io::Error },
    #[error("--filter: no workload contains '{0}'")]
    NoMatch(String),
    #[error("interrupted")]
    Interrupted,
}

/// A family of Redis commands, benchmarked by workloads that share the same data. sweep.yaml
/// explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Family {
    unit: String,
    sizes: [usize; 2],
    setup: String,
    #[serde(default)]
    script: String,
    workloads: Vec<String>,
}

/// The encoded requests of one workload at one data size.
struct Pipeline {
    name: String,
    setup: String,
    bytes: Vec<u8>,
    repetitions: usize,
    replies: u64,
}

impl Family {
    fn pipeline(&self, workload: &str, size: usize) -> Pipeline {
        let (mut once, value) = (Vec::new(), "v".repeat(size));
        for command in workload.split(';') {
            let words = command.split_whitespace().map(|word| match word {
                "{value}" => value.as_bytes(),
                "{script}" => self.script.as_bytes(),
                _ => word.as_bytes(),
            });
            request(&mut once, &words.collect::<Vec<_>>());
        }
        let repetitions = (PIPELINE_BYTES / once.len()).clamp(1, PIPELINE);
        Pipeline {
            name: format!("`{workload}`, {size} {}", self.unit),
            setup: format!("local n, call = {size}, redis.call {}", self.setup),
            bytes: once.repeat(repetitions),
            repetitions,
            replies: (repetitions * workload.split(';').count()) as u64,
        }
    }
}

struct Server {
    name: String,
    process: ServerProcess,
    client: BlockingClient,
}

impl Server {
    fn start(setup: &Setup, program: &Program) -> Result<Self, SweepError> {
        let (process, port) = setup.start(program, &[0]).map_err(SweepError::Start)?;
        let client = BlockingClient::plain(SocketAddr::from(([127, 0, 0, 1], port)))
            .map_err(|error| SweepError::Start(format!("{}: {error}", program.name)))?;
        Ok(Self { name: program.name.clone(), process, client })
    }

    fn fill(&mut self, pipeline: &Pipeline) -> io::Result<()> {
        self.client.command(&[b"FLUSHALL", b"SYNC"])?;
        self.client.command(&[b"EVAL", pipeline.setup.as_bytes(), b"0"])?;
        self.client.pipeline(&pipeline.bytes, pipeline.replies)
    }

    /// Microseconds of CPU time for one repetition of the workload.
    fn measure(&mut self, pipeline: &Pipeline) -> io::Result<f64> {
        let (before, began, mut done) = (cpu_time(self.process.pid()), Instant::now(), 0);
        while began.elapsed() < RUN {
            self.client.pipeline(&pipeline.bytes, pipeline.replies)?;
            done += pipeline.repetitions;
        }
        Ok(cpu_time(self.process.pid()).since(before).0 as f64 / 1e3 / done as f64)
    }

    fn error(&self, pipeline: &Pipeline, source: io::Error) -> SweepError {
        SweepError::Request { server: self.name.clone(), workload: pipeline.name.clone(), source }
    }
}

/// Measures the workloads whose names contain `filter`, and returns their table in Markdown. `note`
/// gets each row as it is measured.
///
/// # Errors
/// When no workload matches, or a server does not start or replies with an error.
pub(crate) fn sweep(
    programs: [&Program; 2],
    rounds: u32,
    filter: &str,
    interrupt: &Interrupt,
    note: &mut dyn FnMut(&str),
) -> Result<String, SweepError> {
    let families: Vec<Family> = serde_saphyr::from_str(FAMILIES)?;
    let setup = Setup::new(&[], &[]).map_err(SweepError::Start)?;
    let mut servers = [Server::start(&setup, programs[0])?, Server::start(&setup, programs[1])?];
    let [ours, theirs] = programs.map(|program| format!("{}, CPU us", program.name));
    let mut rows = vec![vec!["workload".to_owned(), ours, theirs, "ratio".to_owned()]];
    for family in &families {
        let sized = |workload| family.sizes.map(|size| family.pipeline(workload, size));
        let pipelines = family.workloads.iter().map(String::as_str).flat_map(sized);
        for pipeline in pipelines.filter(|pipeline| pipeline.name.contains(filter)) {
            if interrupt.is_set() {
                return Err(SweepError::Interrupted);
            }
            let row = compare(&mut servers, &pipeline, rounds).map_err(|error| {
                if interrupt.is_set() { SweepError::Interrupted } else { error }
            })?;
            note(&row.join("  "));
            rows.push(row);
        }
    }
    if let [_header] = &rows[..] {
        return Err(SweepError::NoMatch(filter.to_owned()));
    }
    Ok(markdown(&rows))
}

/// Measures one workload on both servers, and returns its table row.
fn compare(
    servers: &mut [Server; 2],
    pipeline: &Pipeline,
    rounds: u32,
) -> Result<Vec<String>, SweepError> {
    for server in servers.iter_mut() {
        server.fill(pipeline).map_err(|error| server.error(pipeline, error))?;
    }
    let mut samples = [Vec::new(), Vec::new()];
    for n in (0..rounds as usize).flat_map(|round| round_order(2, round)) {
        let server = &mut servers[n];
        samples[n].push(server.measure(pipeline).map_err(|error| server.error(pipeline, error))?);
    }
    let ratio = show(&Ratio::of(&samples[1], &samples[0], CONFIDENCE));
    let [ours, theirs] = samples.map(|mut samples| format!("{:.2}", median(&mut samples)));
    Ok(vec![pipeline.name.clone(), ours, theirs, ratio])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_read_and_their_replies_counted() {
        let families: Vec<Family> = serde_saphyr::from_str(FAMILIES).unwrap();
        let small = families[0].pipeline("SET a {value}; DEL a", 2);
        assert!(small.bytes.starts_with(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$2\r\nvv\r\n*2\r\n"));
        assert_eq!(small.replies, 2 * PIPELINE as u64);
        assert_eq!(families[0].pipeline("SET a {value}", 1 << 20).replies, 1);
    }
}
