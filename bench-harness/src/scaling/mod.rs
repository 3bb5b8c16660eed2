//! Measures how servers use more threads: each workload runs against each server at several thread
//! counts, in interleaved rounds.
//!
//! With fewer cores than threads the throughput cannot rise. The CPU time of the busiest thread
//! then still gives an upper bound for the speed-up on a larger machine.

mod calibrate;
mod chart;
mod clients;
mod predict;
mod servers;
mod table;
mod usage;
mod workloads;

use std::io;
use std::time::Instant;

use crate::compare::{Setup, cpu_time, median, round_order};
use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use crate::plan::Plan;
use crate::run;
use crate::verdict::{self, Fault};
use clients::Subscribers;
use servers::Product;
use usage::{Counters, ThreadTimes};
use workloads::Kind;

pub(crate) use calibrate::calibrate;
pub(crate) use chart::{chart, label, predicted_chart};
pub(crate) use predict::Predictor;
pub(crate) use servers::Server;
pub(crate) use table::table;
pub(crate) use workloads::{WORKLOADS, Workload};

/// The settings of a scaling benchmark: the servers, their thread counts, and the load.
pub(crate) struct Experiment {
    /// The servers to measure. The first server, at its first thread count, is the baseline.
    pub(crate) servers: Vec<Server>,
    pub(crate) threads: Vec<usize>,
    pub(crate) rounds: u32,
    pub(crate) server_cores: Vec<usize>,
    pub(crate) load_cores: Vec<usize>,
    /// Duration, connections and threads of the load.
    pub(crate) load: LoadOptions,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ScalingError {
    #[error("BullMQ is not installed: run `npm install bullmq` here, or set NODE_PATH")]
    NoBullMq,
    #[error("this workload cannot be simulated")]
    NotSimulated,
    #[error("this workload is only predicted: use --predict-only")]
    NotMeasured,
    #[error("{0}")]
    Setup(String),
    #[error("{server} with {threads} threads: {reason}")]
    Run { server: String, threads: usize, reason: String },
    #[error("interrupted")]
    Interrupted,
}

/// The results of one workload for each server and thread count.
pub(crate) struct Curves {
    pub(crate) title: &'static str,
    /// The measured points, ordered by server and then by thread count.
    points: Vec<Point>,
}

/// The runs of one server at one thread count.
struct Point {
    server: String,
    /// Index of the server among those measured, which gives it the same colour in each chart.
    series: usize,
    threads: usize,
    samples: Vec<Sample>,
}

/// Measurements of one run. Times are microseconds per request.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    rate: f64,
    cpu_us: f64,
    busiest_us: f64,
    /// Share of the time for which the load threads were busy.
    load_busy: f64,
    placement: Option<Placement>,
}

/// Statistics on how Corelane used its shard threads during one benchmark run.
#[derive(Clone, Copy, Debug)]
struct Placement {
    /// Number of shards that own keys at the end of the run.
    key_shards: f64,
    /// Messages between shards per request.
    messages: f64,
    /// Fraction of the run during which a single operation had locked all of Corelane's hash slots.
    locked: f64,
}

/// The amount of work completed by one run of a load.
struct Completed {
    /// Number of completed requests. Includes the warm-up, as the measured CPU time does.
    requests: f64,
    rate: f64,
    load_busy: f64,
}

impl Point {
    fn all(&self, metric: fn(&Sample) -> f64) -> Vec<f64> {
        self.samples.iter().map(metric).collect()
    }

    fn median(&self, metric: fn(&Sample) -> f64) -> f64 {
        median(&mut self.all(metric))
    }
}

impl Experiment {
    /// Measures one workload on all servers that support it.
    ///
    /// # Errors
    /// Fails if a server does not start or sends wrong replies.
    pub(crate) fn run(
        &self,
        workload: &Workload,
        interrupt: &Interrupt,
    ) -> Result<Curves, ScalingError> {
        let kind = workload.kind;
        if kind == Kind::BullMq && !clients::has_bullmq() {
            return Err(ScalingError::NoBullMq);
        }
        if kind.is_only_predicted() {
            return Err(ScalingError::NotMeasured);
        }
        let setup = self.setup(kind).map_err(ScalingError::Setup)?;
        let mut points = Vec::new();
        for (series, server) in self.servers.iter().enumerate().filter(|it| it.1.supports(kind)) {
            // Valkey's I/O threads spin, so more of them than cores would be no fair comparison.
            let max =
                if server.product == Product::Redis { self.server_cores.len() } else { usize::MAX };
            points.extend(
                self.threads.iter().filter(|threads| **threads <= max.max(self.threads[0])).map(
                    |&threads| Point {
                        server: server.label.clone(),
                        series,
                        threads,
                        samples: Vec::new(),
                    },
                ),
            );
        }
        let count = points.len();
        for n in (0..self.rounds as usize).flat_map(|round| round_order(count, round)) {
            let Point { server, series, threads, samples } = &mut points[n];
            let sample = self.sample(&setup, &self.servers[*series], *threads, kind, interrupt);
            if interrupt.is_set() {
                return Err(ScalingError::Interrupted);
            }
            samples.push(sample.map_err(|reason| ScalingError::Run {
                server: server.clone(),
                threads: *threads,
                reason,
            })?);
        }
        Ok(Curves { title: workload.title, points })
    }

    fn setup(&self, kind: Kind) -> Result<Setup, String> {
        let count = if kind == Kind::Proxy { self.load_cores.len() } else { 0 };
        let backends = servers::backends(count);
        let setup = Setup::new(&backends, &self.load_cores)?;
        setup.write("proxy.yaml", &servers::proxy_config(&backends))?;
        Ok(setup)
    }

    /// Starts a server, runs the load, and stops the server.
    fn sample(
        &self,
        setup: &Setup,
        server: &Server,
        threads: usize,
        kind: Kind,
        interrupt: &Interrupt,
    ) -> Result<Sample, String> {
        let failed = |error: io::Error| error.to_string();
        let (process, port) = setup.start(&server.program(kind, threads), &self.server_cores)?;
        let url = Some(format!("{}://127.0.0.1:{port}", server.scheme(kind)));
        let plan = Plan::new(&LoadOptions { url, ..kind.load(&self.load) })?;
        run::prepare(&plan)?;
        let subscribers = (kind == Kind::Publish).then(|| Subscribers::start(port));
        let _subscribers = subscribers.transpose().map_err(failed)?;
        let counters = || server.product.is_corelane().then(|| Counters::scrape(port)).transpose();

        let (pid, counters_before) = (process.pid(), counters().map_err(failed)?);
        let (cpu, times, start) = (cpu_time(pid), ThreadTimes::read(pid), Instant::now());
        let done = run_load(&plan, kind, interrupt)?;
        let (cpu, busiest) =
            (cpu_time(pid).since(cpu), ThreadTimes::read(pid).busiest_since(&times));
        let wall_ns = start.elapsed().as_nanos() as f64;
        let counters = counters_before.zip(counters().map_err(failed)?);
        Ok(Sample {
            rate: done.rate,
            cpu_us: cpu.0 as f64 / 1e3 / done.requests,
            busiest_us: busiest.0 as f64 / 1e3 / done.requests,
            load_busy: done.load_busy,
            placement: counters.map(|(before, after)| Placement {
                key_shards: after.key_shards,
                messages: (after.messages - before.messages) / done.requests,
                locked: (after.locked_ns - before.locked_ns) / wall_ns,
            }),
        })
    }
}

fn run_load(plan: &Plan, kind: Kind, interrupt: &Interrupt) -> Result<Completed, String> {
    let done = if kind == Kind::BullMq {
        let (port, duration) = (plan.target.address.port(), plan.warmup.after(plan.duration));
        let [jobs, seconds, cpu_seconds] =
            clients::run_bullmq(port, duration).map_err(|error| format!("BullMQ: {error}"))?;
        Completed { requests: jobs, rate: jobs / seconds, load_busy: cpu_seconds / seconds }
    } else {
        let outcome = run::run(plan, None, interrupt, true)?;
        let warnings = verdict::warnings(&plan.pace, &outcome);
        if let Some(warning) = warnings.iter().find(|warning| warning.fault == Fault::Server) {
            return Err(warning.to_string());
        }
        let (counts, commands) = (&outcome.record.counts, f64::from(kind.commands()));
        Completed {
            requests: counts.sent as f64 / commands,
            rate: counts.answered as f64 / commands * 1e9 / outcome.measured.0.max(1) as f64,
            load_busy: outcome.cpu.0 as f64 / outcome.wall.0.max(1) as f64,
        }
    };
    if done.requests == 0.0 {
        return Err("no request was completed; use a longer --duration".into());
    }
    Ok(done)
}

#[cfg(test)]
impl Curves {
    /// Example results: Corelane at one and four threads, and a peer server at one.
    fn example() -> Self {
        let point = |server: &str, series, threads, cpu_us, busiest_us| {
            let placement = Placement { key_shards: threads as f64, messages: 0.5, locked: 0.25 };
            let placement = (series == 0).then_some(placement);
            let sample =
                Sample { rate: 1e6 / busiest_us, cpu_us, busiest_us, load_busy: 0.5, placement };
            Point { server: server.into(), series, threads, samples: vec![sample; 6] }
        };
        let points = vec![
            point("Corelane", 0, 1, 8.0, 8.0),
            point("Corelane", 0, 4, 12.0, 4.0),
            point("Peer <1>", 1, 1, 10.0, 10.0),
        ];
        Self { title: "GET", points }
    }
}
