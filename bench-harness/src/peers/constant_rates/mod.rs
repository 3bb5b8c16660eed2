//! Compares the latency that proxies add at constant rates.
//!
//! One polling thread is client and backend (`probe`), and the proxies take short turns on another
//! core (`round`). A proxy's *added* latency is its median minus that of the backend alone in the
//! same round. The rates are shares of nginx's highest one, which is measured before each load,
//! since a virtual machine's speed can change by more than the fifth that the highest share leaves.

mod probe;
mod round;

use std::time::Duration;

use core_affinity::CoreId;
use shards::time::Nanos;

use super::table::{digits, thousands};
use crate::compare::{CONFIDENCE, Comparison, Ratio, markdown, median, show};
use crate::interrupt::Interrupt;
use crate::units;
use round::Round;

/// The server whose highest rate sets the loads, and whose added latency divides the others'.
const REFERENCE: &str = "nginx";
/// The measured rates, in percent of the reference's highest rate.
const SHARES_PERCENT: [u32; 3] = [10, 50, 80];
const BACKEND_TIMES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(1)];

/// A constant rate of requests, and the time that the backend takes for each.
#[derive(Clone, Copy, Debug)]
struct Load {
    rate: f64,
    backend_time: Duration,
}

/// The results of one server under one load in one round. Latencies exclude the backend's time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    p50_us: f64,
    p99_us: f64,
    /// The server's use of its core, in percent.
    cpu_percent: f64,
}

impl Sample {
    fn new(latencies_us: &mut [f64], cpu: Nanos, load: Load) -> Self {
        let p50_us = median(latencies_us); // also sorts them
        let p99_us = latencies_us[latencies_us.len() * 99 / 100];
        let seconds = latencies_us.len() as f64 / load.rate;

        Self { p50_us, p99_us, cpu_percent: 100.0 * cpu.0 as f64 / 1e9 / seconds }
    }
}

/// All results under one load.
struct Step {
    percent: u32,
    backend_time: Duration,
    /// The rate of each round.
    rates: Vec<f64>,
    /// The samples of each round. The last one of a round is that of the backend alone.
    rounds: Vec<Vec<Sample>>,
}

/// The latencies of all proxies under each load.
pub(crate) struct ConstantRates {
    labels: Vec<String>,
    /// The index of [`REFERENCE`] among the proxies.
    reference: usize,
    steps: Vec<Step>,
    /// Descriptions of the disturbed measurements that were kept, because no repeat was left.
    disturbances: Vec<String>,
}

impl ConstantRates {
    /// Measures the servers of `comparison`, with the probe on `probe_core`.
    ///
    /// # Errors
    /// Fails without nginx or a second core, and if a server does not start or respond correctly.
    pub(crate) fn measure(
        comparison: &Comparison,
        labels: Vec<String>,
        probe_core: usize,
        interrupt: &Interrupt,
        note: &mut (dyn FnMut(&str) + Send),
    ) -> Result<Self, String> {
        let reference = comparison.servers.iter().position(|server| server.name == REFERENCE);
        let reference = reference.ok_or("the rates depend on nginx, which is not installed")?;
        if comparison.server_cores.contains(&probe_core) {
            return Err("the load generator polls, so it needs a second core".into());
        }

        let mut rates = Self { labels, reference, steps: steps(), disturbances: Vec::new() };

        // The probe has its own thread, so that later benchmarks do not inherit its core.
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                if !core_affinity::set_for_current(CoreId { id: probe_core }) {
                    return Err(format!("cannot use core {probe_core}"));
                }
                rates.run_rounds(comparison, probe_core, interrupt, note)
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;

        Ok(rates)
    }

    fn run_rounds(
        &mut self,
        comparison: &Comparison,
        probe_core: usize,
        interrupt: &Interrupt,
        note: &mut dyn FnMut(&str),
    ) -> Result<(), String> {
        let duration = comparison.load.duration.as_deref().unwrap_or_default();
        let duration = Duration::from_nanos(units::time("--duration", duration)?.0);
        let mut repeats = comparison.repeats;

        for number in 1..=comparison.rounds {
            let mut round = Round::start(comparison, probe_core, interrupt)?;

            for step in &mut self.steps {
                let mut measure = || {
                    let rate =
                        round.highest_rate(self.reference)? * f64::from(step.percent) / 100.0;
                    round.measure(Load { rate, backend_time: step.backend_time }, duration)
                };

                let mut measured = measure()?;
                while let Some(disturbance) = measured.disturbance.take_if(|_| repeats > 0) {
                    note(&format!("{disturbance}; repeating the load"));
                    repeats -= 1;
                    measured = measure()?;
                }

                self.disturbances.extend(measured.disturbance);
                step.rates.push(measured.rate);
                step.rounds.push(measured.samples);
            }

            note(&format!("round {number} of {} is done", comparison.rounds));
        }

        Ok(())
    }

    /// Why the table is not valid, if it is not.
    pub(crate) fn warning(&self) -> Option<String> {
        let first = self.disturbances.first()?;
        Some(format!("INVALID: {} loads were disturbed: {first}", self.disturbances.len()))
    }

    /// Formats the results as a Markdown table, with sentences that explain the figures.
    pub(crate) fn table(&self) -> String {
        let head = [
            "requests/s",
            "backend ms",
            "server",
            "p50 us",
            "p99 us",
            "added us",
            "ratio to nginx",
            "CPU %",
            "CPU ratio",
        ];

        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for step in &self.steps {
            let labels = self.labels.iter().map(String::as_str).chain(["backend alone"]);
            rows.extend(
                labels.enumerate().map(|(server, label)| step.row(server, label, self.reference)),
            );
        }

        format!(
            "{}\nThe rates are shares of the rate that {} reached in a closed loop before each load. \
             Latencies exclude the backend's time. Rounds: {}.\n",
            markdown(&rows),
            self.labels[self.reference],
            self.steps.first().map_or(0, |step| step.rounds.len())
        )
    }
}

fn steps() -> Vec<Step> {
    let mut steps = Vec::new();
    for backend_time in BACKEND_TIMES {
        for percent in SHARES_PERCENT {
            steps.push(Step { percent, backend_time, rates: Vec::new(), rounds: Vec::new() });
        }
    }
    steps
}

impl Step {
    /// The latency that the server with this index has added in each round.
    fn added_us(&self, server: usize) -> Vec<f64> {
        let added = |round: &Vec<Sample>| round[server].p50_us - round[round.len() - 1].p50_us;
        self.rounds.iter().map(added).collect()
    }

    fn cpu_percent(&self, server: usize) -> Vec<f64> {
        self.rounds.iter().map(|round| round[server].cpu_percent).collect()
    }

    fn row(&self, server: usize, label: &str, reference: usize) -> Vec<String> {
        let median_of = |metric: fn(&Sample) -> f64| {
            let mut values: Vec<f64> =
                self.rounds.iter().map(|round| metric(&round[server])).collect();
            median(&mut values)
        };

        let mut row = vec![
            format!("{} ({} %)", thousands(median(&mut self.rates.clone())), self.percent),
            self.backend_time.as_millis().to_string(),
            label.to_owned(),
            digits(median_of(|sample| sample.p50_us)),
            digits(median_of(|sample| sample.p99_us)),
        ];

        let is_backend = self.rounds.iter().all(|round| server == round.len() - 1);
        if is_backend {
            row.extend(["-"; 4].map(str::to_owned));
            return row;
        }

        let mut added = self.added_us(server);
        let ratio = Ratio::of(&self.added_us(reference), &added, CONFIDENCE);
        row.push(format!("{:.1}", median(&mut added)));
        row.push(show(&ratio.filter(|_| server != reference)));

        let mut cpu = self.cpu_percent(server);
        let ratio = Ratio::of(&self.cpu_percent(reference), &cpu, CONFIDENCE);
        row.push(format!("{:.0}", median(&mut cpu)));
        row.push(show(&ratio.filter(|_| server != reference)));
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_the_percentiles_and_the_share_of_a_core() {
        let mut latencies: Vec<f64> = (0..=1_000).rev().map(f64::from).collect();
        let load = Load { rate: 1_001.0, backend_time: Duration::ZERO };

        let sample = Sample::new(&mut latencies, Nanos(250_000_000), load);

        assert_eq!([sample.p50_us, sample.p99_us, sample.cpu_percent], [500.0, 990.0, 25.0]);
    }

    #[test]
    fn added_latencies_are_compared_within_each_round() {
        let round = |backend_us: f64| {
            let sample = |added_us: f64| {
                let p50_us = backend_us + added_us;
                Sample { p50_us, p99_us: 2.0 * p50_us, cpu_percent: 20.0 + added_us }
            };
            [20.0, 40.0, 0.0].map(sample).to_vec()
        };
        let mut steps = steps();
        for step in &mut steps {
            step.rates = [500.0, 300.0, 400.0].map(|rate| rate * f64::from(step.percent)).into();
            step.rounds = [10.0, 20.0, 90.0].map(round).into();
        }
        let labels = ["Corelane", "nginx"].map(str::to_owned).into();
        let rates = ConstantRates { labels, reference: 1, steps, disturbances: Vec::new() };

        let table = rates.table();

        assert_eq!(rates.warning(), None);
        assert_eq!(table.lines().filter(|line| line.contains(" %) | ")).count(), 18, "{table}");
        for part in [
            "| 4,000 (10 %) | 0 | Corelane | 40.0 | 80.0 | 20.0 | 0.50 (0.50 to 0.50) | 40 | 0.67 (",
            "| 20,000 (50 %) | 1 | nginx | 60.0 | 120 | 40.0 | - | 60 | - |",
            "| 32,000 (80 %) | 1 | backend alone | 20.0 | 40.0 | - | - | - | - |",
            "shares of the rate that nginx reached",
        ] {
            assert!(table.contains(part), "{part} in {table}");
        }
    }
}
