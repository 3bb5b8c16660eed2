//! Predicts a workload's throughput on many cores, by running real shards in virtual time.

use shards::time::Nanos;
use virtual_node::{Costs, NodeSetup, Placement, Timing};

use super::{Curves, Point, Sample, ScalingError, Workload};
use crate::compare::markdown;
use crate::interrupt::Interrupt;
use crate::simulation::{Interval, Simulation, SimulationError};

/// The number of keys, as in the measured runs.
const KEYS: u64 = 100_000;
const CONNECTIONS_PER_CORE: usize = 50;
/// Minimum number of round trips of the average connection, in the warm-up and in the result. A slow
/// node needs longer than the given times for them.
const MIN_ROUNDS: u64 = 3;
/// The virtual time between two checks for Ctrl-C, and the warm-up with a fixed placement.
const SLICE: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
/// Busy share of the journal thread from which its backlog probably grows.
const JOURNAL_SATURATED: f64 = 0.95;

/// The settings of a node that have one predicted curve.
#[derive(Clone, Copy)]
struct Series {
    label: &'static str,
    placement: Placement,
    has_journal: bool,
}

/// The index of the series with keys on all shards and no journal.
pub(super) const SPREAD: usize = 0;
const SERIES: [Series; 4] = [
    Series { label: "spread", placement: Placement::Spread, has_journal: false },
    Series { label: "default", placement: Placement::Automatic, has_journal: false },
    Series { label: "spread, journal", placement: Placement::Spread, has_journal: true },
    Series { label: "default, journal", placement: Placement::Automatic, has_journal: true },
];

/// The settings of the predictions.
pub(crate) struct Predictor {
    pub(crate) cores: Vec<u16>,
    pub(crate) placements: Vec<Placement>,
    /// The number of connections, if it does not grow with the cores.
    pub(crate) connections: Option<usize>,
    /// Virtual time in which the default placement can adapt to the load.
    pub(crate) warmup: Nanos,
    pub(crate) duration: Nanos,
    pub(crate) costs: Costs,
}

/// The result of one simulated run.
pub(super) struct Prediction {
    series: usize,
    cores: u16,
    key_shards: u64,
    /// The time in the warm-up since which the default placement has had these key shards.
    settled: Option<Nanos>,
    pub(super) interval: Interval,
}

/// The predictions for one workload, by series and then by cores.
pub(crate) struct Predictions {
    title: &'static str,
    points: Vec<Prediction>,
}

impl Predictor {
    /// Predicts all curves of a workload.
    ///
    /// # Errors
    /// Fails if the workload cannot be simulated, or the node sends wrong replies.
    pub(crate) fn run(
        &self,
        workload: &Workload,
        interrupt: &Interrupt,
    ) -> Result<Predictions, ScalingError> {
        // Reads do not reach the journal, and the proxy uses all shards with any placement.
        let is_wanted = |series: &Series| {
            (workload.kind.writes() || !series.has_journal)
                && match workload.kind.has_keys() {
                    true => self.placements.contains(&series.placement),
                    false => series.placement == Placement::Spread,
                }
        };
        let mut points = Vec::new();
        for series in (0..SERIES.len()).filter(|series| is_wanted(&SERIES[*series])) {
            for cores in &self.cores {
                points.push(self.predict(workload, series, *cores, interrupt)?);
            }
        }
        Ok(Predictions { title: workload.title, points })
    }

    pub(super) fn predict(
        &self,
        workload: &Workload,
        series: usize,
        cores: u16,
        interrupt: &Interrupt,
    ) -> Result<Prediction, ScalingError> {
        let Series { label, placement, has_journal } = SERIES[series];
        let failed = |error: SimulationError| ScalingError::Run {
            server: format!("the simulated node ({label})"),
            threads: cores.into(),
            reason: error.to_string(),
        };
        let connections = self.connections.unwrap_or(CONNECTIONS_PER_CORE * usize::from(cores));
        let load = workload.simulated(connections, KEYS).ok_or(ScalingError::NotSimulated)?;
        let setup = NodeSetup { placement, has_journal, costs: self.costs, ..workload.node(cores) };
        let mut simulation = Simulation::start(&setup, &load).map_err(failed)?;
        simulation.cluster.set_timing(Timing::CpuTime);
        let requests = MIN_ROUNDS * simulation.concurrency;
        let adapts = placement == Placement::Automatic && cores > 1;
        let (mut key_shards, mut elapsed, mut settled) = (1, Nanos(0), Nanos(0));
        while adapts && elapsed < self.warmup {
            elapsed = elapsed.after(simulation.run(0, SLICE).map_err(failed)?.totals.elapsed);
            if std::mem::replace(&mut key_shards, simulation.cluster.key_shards()) != key_shards {
                settled = elapsed;
            }
            if interrupt.is_set() {
                return Err(ScalingError::Interrupted);
            }
        }
        simulation.run(requests, SLICE).map_err(failed)?;
        let interval = simulation.run(requests, self.duration).map_err(failed)?;
        if interrupt.is_set() {
            return Err(ScalingError::Interrupted);
        }
        let settled = (adapts && simulation.cluster.key_shards() == key_shards).then_some(settled);
        Ok(Prediction {
            series,
            cores,
            key_shards: simulation.cluster.key_shards(),
            settled,
            interval,
        })
    }
}

impl Prediction {
    /// CPU time of all threads for a request, in microseconds.
    pub(super) fn cpu_us(&self) -> f64 {
        let totals = &self.interval.totals;
        let all = totals.shard_cpu.iter().chain([&totals.journal_cpu, &totals.limits_cpu]);
        self.interval.per_request(all.map(|cpu| cpu.0).sum()) / 1e3
    }

    fn share_of_time(&self, time: Nanos) -> f64 {
        // A turn that began within the interval may end after it.
        (time.0 as f64 / self.interval.totals.elapsed.0 as f64).min(1.0)
    }

    fn journal_busy(&self) -> f64 {
        let totals = &self.interval.totals;
        self.share_of_time(totals.journal_cpu.after(totals.journal_blocked))
    }

    /// The busy share of the journal thread or the limit service, if the node has either.
    fn shared_thread_busy(&self) -> Option<f64> {
        match self.interval.totals.limits_cpu {
            Nanos(0) => SERIES[self.series].has_journal.then(|| self.journal_busy()),
            cpu => Some(self.share_of_time(cpu)),
        }
    }

    fn row(&self, first: &Self) -> Vec<String> {
        let (interval, series) = (&self.interval, SERIES[self.series]);
        let percent = |share: f64| format!("{:.0} %", share * 100.0);
        let per_request = |count| format!("{:.2}", interval.per_request(count));
        let busiest = interval.totals.shard_cpu.iter().max().copied().unwrap_or_default();
        let mark = if self.journal_busy() > JOURNAL_SATURATED { "*" } else { "" };
        vec![
            series.label.into(),
            self.cores.to_string(),
            format!("{:.0}{mark}", interval.rate()),
            format!("{:.1}", interval.rate() / first.interval.rate()),
            format!("{:.2}", self.cpu_us()),
            percent(self.share_of_time(busiest)),
            self.shared_thread_busy().map_or("-".into(), percent),
            self.key_shards.to_string(),
            per_request(interval.totals.counts.round_trips),
            per_request(interval.totals.counts.messages),
            per_request(interval.totals.counts.wake_ups),
            self.settled.map_or("-".into(), |time| format!("{:.2} s", time.0 as f64 / 1e9)),
        ]
    }
}

impl Predictions {
    /// Formats the predictions as a Markdown table.
    pub(crate) fn table(&self) -> String {
        let has_limits = self.points.iter().any(|point| point.interval.totals.limits_cpu.0 > 0);
        let columns = [
            "placement",
            "cores",
            "predicted requests/s",
            "speed-up",
            "CPU us",
            "busiest shard",
            if has_limits { "limit service" } else { "journal thread" },
            "key shards",
            "round trips",
            "messages",
            "wake-ups",
            "placed after",
        ];
        let mut rows = vec![columns.map(String::from).to_vec()];
        for series in self.points.chunk_by(|a, b| a.series == b.series) {
            rows.extend(series.iter().map(|point| point.row(&series[0])));
        }
        let mut text = markdown(&rows);
        if self.points.iter().any(|point| point.journal_busy() > JOURNAL_SATURATED) {
            text += "\n\\* The journal thread was saturated, so the rate may fall when its backlog is full.\n";
        }
        text
    }

    /// Converts the predictions for the chart.
    pub(crate) fn curves(&self) -> Curves {
        let point = |it: &Prediction| Point {
            server: SERIES[it.series].label.into(),
            series: it.series,
            threads: it.cores.into(),
            samples: vec![Sample {
                rate: it.interval.rate(),
                cpu_us: it.cpu_us(),
                ..Sample::default()
            }],
        };
        Curves { title: self.title, points: self.points.iter().map(point).collect() }
    }
}
