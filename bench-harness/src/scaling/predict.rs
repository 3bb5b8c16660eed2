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

/// Changes of the assumed costs that other machines make plausible: a cheap send, distant cores, and
/// cache lines whose misses overlap with other work.
const COST_VARIANTS: [fn(Costs) -> Costs; 3] = [
    |costs| Costs { send: Nanos(2_000), ..costs },
    |costs| Costs { cache_line: Nanos(400), ..costs },
    |costs| Costs { cache_line: Nanos(0), ..costs },
];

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
    /// Number of runs for each point, of which the median counts. At least 1.
    pub(crate) repeats: usize,
    /// Whether each point is also predicted with each of [`COST_VARIANTS`].
    pub(crate) varies_costs: bool,
}

/// A point of a curve, and its costs.
#[derive(Clone, Copy)]
struct Conditions {
    series: usize,
    cores: u16,
    costs: Costs,
}

/// The result of a simulated run, with the rates of the other runs of its point.
pub(super) struct Prediction {
    series: usize,
    cores: u16,
    key_shards: u64,
    /// The time in the warm-up since which the default placement has had these key shards.
    settled: Option<Nanos>,
    pub(super) interval: Interval,
    /// Number of requests that were in flight.
    concurrency: u64,
    /// The rates of all repeats.
    repeated_rates: Vec<f64>,
    /// The median rate with each of [`COST_VARIANTS`], if they were run.
    variant_rates: Vec<f64>,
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

    /// Predicts one point of a curve.
    pub(super) fn predict(
        &self,
        workload: &Workload,
        series: usize,
        cores: u16,
        interrupt: &Interrupt,
    ) -> Result<Prediction, ScalingError> {
        let conditions = Conditions { series, cores, costs: self.costs };
        let mut prediction = self.median_run(workload, conditions, interrupt)?;

        for vary in COST_VARIANTS.into_iter().filter(|_| self.varies_costs) {
            let varied = Conditions { costs: vary(self.costs), ..conditions };
            let run = self.median_run(workload, varied, interrupt)?;
            prediction.variant_rates.push(run.interval.rate());
        }
        Ok(prediction)
    }

    /// Repeats a run, and returns the one with the median rate; the slower one if there are two.
    fn median_run(
        &self,
        workload: &Workload,
        conditions: Conditions,
        interrupt: &Interrupt,
    ) -> Result<Prediction, ScalingError> {
        let runs = (0..self.repeats).map(|_| self.simulate(workload, conditions, interrupt));
        let mut runs = runs.collect::<Result<Vec<_>, _>>()?;
        runs.sort_by(|a, b| a.interval.rate().total_cmp(&b.interval.rate()));

        let repeated_rates = runs.iter().map(|run| run.interval.rate()).collect();
        let median = runs.swap_remove((self.repeats - 1) / 2);
        Ok(Prediction { repeated_rates, ..median })
    }

    fn simulate(
        &self,
        workload: &Workload,
        conditions: Conditions,
        interrupt: &Interrupt,
    ) -> Result<Prediction, ScalingError> {
        let Conditions { series, cores, costs } = conditions;
        let Series { label, placement, has_journal } = SERIES[series];
        let failed = |error: SimulationError| ScalingError::Run {
            server: format!("the simulated node ({label})"),
            threads: cores.into(),
            reason: error.to_string(),
        };
        let connections = self.connections.unwrap_or(CONNECTIONS_PER_CORE * usize::from(cores));
        let load = workload.simulated(connections, KEYS).ok_or(ScalingError::NotSimulated)?;
        let setup = NodeSetup { placement, has_journal, costs, ..workload.node(cores) };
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
            concurrency: simulation.concurrency,
            repeated_rates: Vec::new(),
            variant_rates: Vec::new(),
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

    /// The cells that say how far the prediction can be trusted. `first` is the curve's first point.
    fn uncertainty(&self, first: &Self) -> [String; 2] {
        let variants = self.variant_rates.iter().zip(&first.variant_rates);
        let mut speed_ups: Vec<f64> = variants.map(|(rate, first)| rate / first).collect();
        speed_ups.push(self.interval.rate() / first.interval.rate());

        [format_range(&self.repeated_rates, 0), format_range(&speed_ups, 1)]
    }

    /// The cells that say where the shards' time goes, and how long a client waits.
    fn details(&self) -> [String; 4] {
        let totals = &self.interval.totals;
        let microseconds = |time: Nanos| format!("{:.2}", self.interval.per_request(time.0) / 1e3);
        let all = Nanos(totals.shard_cpu.iter().map(|cpu| cpu.0).sum());
        let busiest = totals.shard_cpu.iter().enumerate().max_by_key(|(_, cpu)| **cpu);

        [
            microseconds(totals.measured_cpu),
            microseconds(all.since(totals.measured_cpu)),
            busiest.map_or(0, |(shard, _)| shard).to_string(),
            // Little's law, since the loop is closed.
            format!("{:.0}", self.concurrency as f64 * 1e6 / self.interval.rate()),
        ]
    }

    fn row(&self, first: &Self) -> Vec<String> {
        let (interval, series) = (&self.interval, SERIES[self.series]);
        let percent = |share: f64| format!("{:.0} %", share * 100.0);
        let per_request = |count| format!("{:.2}", interval.per_request(count));
        let busiest = interval.totals.shard_cpu.iter().max().copied().unwrap_or_default();
        let mark = if self.journal_busy() > JOURNAL_SATURATED { "*" } else { "" };

        let mut cells = vec![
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
        ];
        cells.extend(self.uncertainty(first));
        cells.extend(self.details());
        cells
    }
}

/// Formats the lowest and the highest of several values. A single value has no range.
fn format_range(values: &[f64], decimals: usize) -> String {
    if values.len() < 2 {
        return "-".into();
    }

    let lowest = values.iter().copied().fold(f64::INFINITY, f64::min);
    let highest = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    format!("{lowest:.decimals$} to {highest:.decimals$}")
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
            "requests/s over the repeats",
            "speed-up over the costs",
            "measured us",
            "charged us",
            "busiest is shard",
            "mean latency us",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_needs_two_values() {
        assert_eq!(format_range(&[11.04, 6.0, 18.26], 1), "6.0 to 18.3");
        assert_eq!(format_range(&[11.0], 1), "-");
    }
}
