//! Compares the latencies of proxies at constant rates that all of them can sustain.
//!
//! A closed loop first finds the highest rate of the slowest proxy. All proxies, and their backend
//! alone, then get the same shares of that rate.

use super::table::{digits, thousands};
use crate::compare::{CONFIDENCE, Comparison, Results, ServerResults, markdown, show};
use crate::interrupt::Interrupt;

/// The measured rates, in percent of the slowest proxy's highest rate.
const SHARES_PERCENT: [u32; 3] = [25, 50, 75];
/// Maximum number of rounds of the closed loop, of which only the medians are used.
const CLOSED_ROUNDS: u32 = 4;

/// The latencies of all servers at each rate. The first server is Corelane, and the last one is the
/// backend alone.
pub(crate) struct ConstantRates {
    labels: Vec<String>,
    slowest: SlowestProxy,
    steps: Vec<Step>,
}

struct SlowestProxy {
    /// The index of the proxy among the servers.
    index: usize,
    rate: f64,
}

/// The comparison at one rate.
struct Step {
    percent: u32,
    rate: u32,
    results: Results,
}

/// Why there is no table.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConstantRatesError {
    /// A server did not start, or did not respond correctly.
    #[error("INVALID: {0}")]
    Failed(String),
    /// A comparison has these warnings. Another attempt may succeed.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
}

impl ConstantRates {
    /// Measures all rates. `comparison` has an open loop, whose rate is replaced.
    ///
    /// # Errors
    /// Fails at the first comparison that is not valid.
    pub(crate) fn measure(
        comparison: &Comparison,
        labels: Vec<String>,
        interrupt: &Interrupt,
        note: &mut dyn FnMut(&str),
    ) -> Result<Self, ConstantRatesError> {
        let closed = closed_loop(comparison).run(interrupt, note);
        let closed = closed.map_err(ConstantRatesError::Failed)?;
        require_valid("in the search for the highest rate", closed.warnings(&[]))?;

        let slowest = SlowestProxy::of(closed.servers());
        note(&format!("{} is the slowest, with {:.0}/s", labels[slowest.index], slowest.rate));

        let mut steps = Vec::new();
        for percent in SHARES_PERCENT {
            let rate = slowest.share(percent);
            note(&format!("measuring {rate}/s"));

            let mut open = Comparison { calls: false, ..comparison.clone() };
            open.load.rate = Some(rate.to_string());

            let results = open.run(interrupt, note).map_err(ConstantRatesError::Failed)?;
            let stage = format!("at {percent} % of the highest rate");
            require_valid(&stage, results.warnings(super::LATENCY_METRICS))?;
            steps.push(Step { percent, rate, results });
        }

        Ok(Self { labels, slowest, steps })
    }

    /// Describes each rate at which an interval is wider than the requested precision.
    pub(crate) fn imprecisions(&self) -> Vec<String> {
        let describe = |step: &Step| {
            Some(format!("at {} % of the rate, {}", step.percent, step.results.imprecision()?))
        };
        self.steps.iter().filter_map(describe).collect()
    }

    /// Formats the results as a Markdown table, with a sentence that explains the rates.
    pub(crate) fn table(&self) -> String {
        let head = [
            "requests/s",
            "server",
            "p50 us",
            "p90 us",
            "p99 us",
            "p99.9 us",
            "ratio of p50",
            "ratio of p99",
        ];

        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for step in &self.steps {
            rows.extend(self.labels.iter().enumerate().map(|(n, label)| step.row(n, label)));
        }

        format!(
            "{}\nThe rates are shares of {} requests a second, which {} reached in a closed loop.\n",
            markdown(&rows),
            thousands(self.slowest.rate),
            self.labels[self.slowest.index]
        )
    }
}

impl SlowestProxy {
    fn of(proxies: &[ServerResults]) -> Self {
        let mut slowest = Self { index: 0, rate: f64::INFINITY };

        for (index, proxy) in proxies.iter().enumerate() {
            let rate = proxy.median(|sample| sample.rate);
            if rate < slowest.rate {
                slowest = Self { index, rate };
            }
        }

        slowest
    }

    /// `percent` of the proxy's rate, in whole requests a second.
    fn share(&self, percent: u32) -> u32 {
        (self.rate * f64::from(percent) / 100.0).round().max(1.0) as u32
    }
}

impl Step {
    /// The row of the server with this index. Its ratios divide Corelane's latency by the server's.
    fn row(&self, index: usize, label: &str) -> Vec<String> {
        let found = &self.results.found;
        let server = &found[index];
        // Corelane's row compares it with its second runs, to show the noise.
        let compared = if index == 0 { &found[found.len() - 1] } else { server };

        let mut row = vec![
            format!("{} ({} %)", thousands(self.rate.into()), self.percent),
            label.to_owned(),
            digits(server.median(|sample| sample.p50_us)),
            digits(server.median(|sample| sample.p90_us)),
            digits(server.median(|sample| sample.p99_us)),
            digits(server.median(|sample| sample.p999_us)),
        ];

        for metric in super::LATENCY_METRICS {
            let corelane = found[0].all(metric.of);
            row.push(show(&self.results.ratio(&compared.all(metric.of), &corelane, CONFIDENCE)));
        }

        row
    }
}

/// The comparison that finds the highest rates of the proxies, without the backend alone.
fn closed_loop(comparison: &Comparison) -> Comparison {
    let mut closed = Comparison {
        rounds: comparison.rounds.min(CLOSED_ROUNDS),
        precision: None,
        calls: false,
        is_cpu_only: true,
        ..comparison.clone()
    };

    closed.servers.pop();
    closed.load.rate = None;
    closed.load.closed = true;

    closed
}

/// Fails if there are `warnings`, with a first line that names the `stage` of the measurement.
fn require_valid(stage: &str, mut warnings: Vec<String>) -> Result<(), ConstantRatesError> {
    if warnings.is_empty() {
        return Ok(());
    }

    warnings.insert(0, format!("No table: the measurement stopped {stage}."));
    Err(ConstantRatesError::Invalid(warnings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::Sample;

    fn server(rate: f64, p50_us: f64) -> ServerResults {
        let mut sample = Sample::default();
        sample.rate = rate;
        sample.p50_us = p50_us;
        sample.p90_us = 2.0 * p50_us;
        sample.p99_us = 3.0 * p50_us;
        sample.p999_us = 4.0 * p50_us;

        ServerResults { samples: vec![sample; 3], ..ServerResults::default() }
    }

    #[test]
    fn the_rates_are_shares_of_the_slowest_proxy() {
        let slowest = SlowestProxy::of(&[server(6e4, 1.0), server(4e4, 1.0), server(5e4, 1.0)]);

        assert_eq!(slowest.index, 1);
        assert_eq!(SHARES_PERCENT.map(|percent| slowest.share(percent)), [10_000, 20_000, 30_000]);
    }

    #[test]
    fn each_server_has_a_row_for_each_rate() {
        let results = Results {
            found: [50.0, 100.0, 25.0, 50.0].map(|p50_us| server(1e4, p50_us)).into(),
            core_distances: Vec::new(),
            disturbed: Vec::new(),
            interrupted: false,
            precision: None,
        };
        let step = |percent| Step { percent, rate: 400 * percent, results: results.clone() };
        let rates = ConstantRates {
            labels: ["Corelane", "nginx", "backend alone"].map(str::to_owned).into(),
            slowest: SlowestProxy { index: 1, rate: 4e4 },
            steps: SHARES_PERCENT.map(step).into(),
        };

        let table = rates.table();

        assert_eq!(table.lines().filter(|line| line.contains(" %) | ")).count(), 9, "{table}");
        for part in [
            "| 10,000 (25 %) | Corelane | 50.0 | 100 | 150 | 200 | 1.00 (1.00 to 1.00) |",
            "| 20,000 (50 %) | nginx | 100 | 200 | 300 | 400 | 0.50 (0.50 to 0.50) |",
            "| 30,000 (75 %) | backend alone | 25.0 | 50.0 | 75.0 | 100 | 2.00 (2.00 to 2.00) |",
            "shares of 40,000 requests a second, which nginx reached",
        ] {
            assert!(table.contains(part), "{part} in {table}");
        }
    }

    #[test]
    fn an_invalid_measurement_says_where_it_stopped() {
        assert!(require_valid("here", Vec::new()).is_ok());

        let error = require_valid("here", vec!["INVALID: busy".into()]).unwrap_err();
        assert_eq!(error.to_string(), "No table: the measurement stopped here.\nINVALID: busy");
    }
}
