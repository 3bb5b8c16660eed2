//! Formats a comparison as tables, for the terminal and as Markdown.

use super::{Ratio, Results, Sample, ServerResults, median};

/// Confidence level of the ratio intervals.
pub(crate) const CONFIDENCE: f64 = 0.95;
/// Confidence level for comparing the baseline server with a second set of its own runs, which
/// detects a noisy machine. It is stricter than for other servers because three metrics are tested,
/// and a false alarm invalidates the whole comparison.
const CONTROL_CONFIDENCE: f64 = 0.99;

/// A metric by which servers are compared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    /// Extracts the metric from a sample, in microseconds.
    pub(crate) of: fn(&Sample) -> f64,
}

pub(crate) const CPU: Metric = Metric { name: "CPU a request", of: |sample| sample.cpu_us };
pub(crate) const P50: Metric = Metric { name: "p50", of: |sample| sample.p50_us };
pub(crate) const P99: Metric = Metric { name: "p99", of: |sample| sample.p99_us };
pub(crate) const METRICS: [Metric; 3] = [CPU, P50, P99];

/// The ratio of each metric between one server and the baseline server.
struct Ratios {
    name: String,
    of: Vec<Option<Ratio>>,
}

impl Results {
    fn control(&self) -> Option<&ServerResults> {
        self.found.last().filter(|_| self.found.len() > 1)
    }

    /// The results of each server, without the extra set of baseline runs that only measures noise.
    pub(crate) fn servers(&self) -> &[ServerResults] {
        &self.found[..self.found.len().saturating_sub(1)]
    }

    fn ratios(&self, other: &ServerResults) -> Ratios {
        let of = METRICS.iter().map(|metric| {
            self.ratio(&self.found[0].all(metric.of), &other.all(metric.of), CONFIDENCE)
        });
        Ratios { name: other.name.clone(), of: of.collect() }
    }

    /// Names of the metrics in which two sets of runs of the same baseline server differ
    /// significantly, which means that they are too noisy to compare.
    fn inconclusive(&self, metrics: &[Metric]) -> Vec<&'static str> {
        let Some(control) = self.control() else { return Vec::new() };
        let differs = |metric: &&Metric| {
            let (first, again) = (self.found[0].all(metric.of), control.all(metric.of));
            self.ratio(&first, &again, CONTROL_CONFIDENCE).is_none_or(|ratio| !ratio.spans_one())
        };
        metrics.iter().filter(differs).map(|metric| metric.name).collect()
    }

    fn is_empty(&self) -> bool {
        self.found.iter().any(|found| found.samples.is_empty())
    }

    /// Reasons to distrust the results for `metrics`. Empty if they are valid.
    pub(crate) fn warnings(&self, metrics: &[Metric]) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.is_empty() {
            return vec!["INVALID: interrupted before the first round was over".to_owned()];
        }
        if self.interrupted {
            warnings.push("INVALID: interrupted: fewer rounds than requested".to_owned());
        }
        if let Some(reason) = self.disturbed.first() {
            let count = self.disturbed.len();
            warnings.push(format!("INVALID: {count} runs stayed disturbed; the first: {reason}"));
        }
        let differing = self.inconclusive(metrics);
        if !differing.is_empty() {
            warnings.push(format!(
                "INCONCLUSIVE: {} differs from itself in {}",
                self.found[0].name,
                differing.join(" and ")
            ));
        }
        warnings
    }

    /// The table of medians, with one row per server.
    fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = vec![
            [
                "server",
                "CPU us a request",
                "calls a request",
                "requests/s",
                "p50 us",
                "p99 us",
                "client us",
            ]
            .map(str::to_owned)
            .to_vec(),
        ];
        rows.extend(self.servers().iter().map(|found| {
            vec![
                found.name.clone(),
                format!("{:.3}", found.median(|of| of.cpu_us)),
                found.calls.map_or("-".into(), |calls| format!("{calls:.2}")),
                format!("{:.0}", found.median(|of| of.rate)),
                format!("{:.1}", found.median(|of| of.p50_us)),
                format!("{:.1}", found.median(|of| of.p99_us)),
                format!("{:.3}", found.median(|of| of.client_us)),
            ]
        }));
        rows
    }

    /// The table of each server's ratios to the baseline server. Its last row compares two sets of
    /// baseline runs, to show the noise.
    fn ratio_rows(&self) -> Vec<Vec<String>> {
        let Some(first) = self.found.first() else { return Vec::new() };
        let mut head = vec![format!("times {}", first.name)];
        head.extend(METRICS.iter().map(|metric| metric.name.to_owned()));
        let mut rows = vec![head];
        for found in &self.found[1..] {
            let ratios = self.ratios(found);
            let control = std::ptr::eq(found, &self.found[self.found.len() - 1]);
            let name = if control { format!("{} again", ratios.name) } else { ratios.name };
            rows.push(std::iter::once(name).chain(ratios.of.iter().map(show)).collect());
        }
        rows
    }

    /// Formats the tables of medians and ratios as aligned text.
    pub(crate) fn text(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        let mut core_distances: Vec<f64> =
            self.core_distances.iter().map(|trip| trip.0 as f64).collect();
        let mut out = aligned(&self.rows()) + "\n" + &aligned(&self.ratio_rows());
        if self.precision.is_some() {
            out += &format!("Rounds: {}\n", self.rounds());
        }
        if !core_distances.is_empty() {
            let middle = median(&mut core_distances);
            let (least, max) = (core_distances[0], core_distances[core_distances.len() - 1]);
            out += &format!(
                "A cache line took {middle:.0} ns ({least:.0} to {max:.0}) to the load's core and back.\n"
            );
        }
        let samples = self.found.iter().flat_map(|found| &found.samples);
        match samples.map(|sample| sample.repeats.len()).sum::<usize>() {
            0 => out,
            count => {
                out + &format!("Intervals that were repeated after a pause of the host: {count}\n")
            }
        }
    }

    /// Formats the tables of medians and ratios as Markdown, followed by the number of rounds and the
    /// `warnings`.
    pub(crate) fn markdown(&self, warnings: &[String]) -> String {
        let mut paragraphs = Vec::new();
        if !self.is_empty() {
            paragraphs.push(markdown(&self.rows()));
            paragraphs.push(markdown(&self.ratio_rows()));
        }

        paragraphs.push(format!("Rounds: {}\n", self.rounds()));
        paragraphs.extend(warnings.iter().map(|warning| format!("{warning}\n")));
        paragraphs.join("\n")
    }
}

/// Formats a ratio with its confidence interval.
pub(crate) fn show(ratio: &Option<Ratio>) -> String {
    ratio.map_or("-".into(), |ratio| {
        format!("{:.2} ({:.2} to {:.2})", ratio.median, ratio.low, ratio.high)
    })
}

fn aligned(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let width = |n: usize| rows.iter().map(|row| row[n].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in rows {
        for (n, cell) in row.iter().enumerate() {
            let width = widths[n];
            out += &if n == 0 { format!("{cell:width$}") } else { format!("  {cell:>width$}") };
        }
        out.push('\n');
    }
    out
}

/// Formats a Markdown table whose first row is the header.
pub(crate) fn markdown(rows: &[Vec<String>]) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let mut out = String::new();
    for (n, row) in rows.iter().enumerate() {
        out += &line(row);
        if n == 0 {
            out += &line(&vec!["---".to_owned(); row.len()]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name: &str, cpu_us: f64) -> ServerResults {
        let sample = |n: u32| Sample {
            cpu_us: cpu_us + f64::from(n % 3) / 100.0,
            p50_us: 10.0,
            p99_us: 20.0,
            ..Sample::default()
        };
        ServerResults {
            name: name.into(),
            samples: (0..10).map(sample).collect(),
            calls: Some(1.5),
        }
    }

    fn results(control: f64) -> Results {
        Results {
            found: vec![found("a", 4.0), found("b", 8.0), found("a", control)],
            core_distances: Vec::new(),
            disturbed: Vec::new(),
            interrupted: false,
            precision: None,
        }
    }

    #[test]
    fn an_inconsistent_baseline_is_inconclusive() {
        assert_eq!(results(4.0).warnings(&METRICS), [""; 0]);
        let message = "INCONCLUSIVE: a differs from itself in CPU a request";
        assert_eq!(results(4.5).warnings(&METRICS), [message]);
        assert_eq!(results(4.5).warnings(&[P50, P99]), [""; 0], "others may hold all the same");
    }

    #[test]
    fn without_a_round_there_is_no_table() {
        let mut results = results(4.0);
        results.interrupted = true;
        results.found.iter_mut().for_each(|found| found.samples.clear());
        assert_eq!(results.text(), "");
        assert_eq!(
            results.warnings(&METRICS),
            ["INVALID: interrupted before the first round was over"]
        );
    }

    #[test]
    fn tables() {
        let text = results(4.0).text();
        assert!(text.contains("\nb        2.00 (2.00 to 2.00)"), "{text}");
        let markdown = results(4.0).markdown(&[]);
        assert!(markdown.starts_with("| server | CPU us a request |"), "{markdown}");
        assert!(markdown.contains("\n| a again | 1.00 (1.00 to 1.00) | 1.00"), "{markdown}");
    }

    #[test]
    fn markdown_has_the_rounds_and_the_warnings() {
        let results = Results { interrupted: true, ..results(4.0) };

        let markdown = results.markdown(&results.warnings(&METRICS));

        let end = " |\n\nRounds: 10\n\nINVALID: interrupted: fewer rounds than requested\n";
        assert!(markdown.ends_with(end), "{markdown}");
    }
}
