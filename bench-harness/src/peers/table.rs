//! Formats the result table of one peer benchmark.

use crate::compare::{CONFIDENCE, CPU, Metric, Results, markdown, show};

/// Formats the table as Markdown. The first server is Corelane. `labels` holds each server's name
/// and version.
pub(crate) fn table(results: &Results, labels: &[String], metrics: &[Metric]) -> String {
    let [corelane, others @ .., again] = &results.found[..] else { return String::new() };
    let mut head = vec!["server".to_owned()];
    head.extend(metrics.iter().flat_map(|metric| [metric.column(), "ratio".into()]));
    head.extend(["system calls".into(), "requests/s".into()]);
    let mut rows = vec![head];
    for (n, label) in labels.iter().enumerate() {
        // Corelane's row compares it with a second instance of itself, to show the noise.
        let (server, compared) = match n.checked_sub(1) {
            None => (corelane, again),
            Some(n) => (&others[n], &others[n]),
        };
        let mut row = vec![label.clone()];
        for metric in metrics {
            let ratio =
                results.ratio(&compared.all(metric.of), &corelane.all(metric.of), CONFIDENCE);
            row.extend([digits(server.median(metric.of)), show(&ratio)]);
        }
        row.push(server.calls.map_or("-".into(), digits));
        row.push(thousands(server.median(|of| of.rate)));
        rows.push(row);
    }

    match results.precision {
        Some(_) => format!("{}\nRounds: {}.\n", markdown(&rows), results.rounds()),
        None => markdown(&rows),
    }
}

impl Metric {
    fn column(&self) -> String {
        if self.name == CPU.name { "CPU us".into() } else { format!("{} us", self.name) }
    }
}

/// Formats `value` with three significant digits and at most three decimals.
pub(super) fn digits(value: f64) -> String {
    let decimals = match value {
        value if value < 1.0 => 3,
        value if value < 10.0 => 2,
        value if value < 100.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

/// Formats a rate with three significant digits and thousands separators, such as `81,300`.
pub(super) fn thousands(value: f64) -> String {
    let unit = 10f64.powi((value.max(1.0).log10().floor() as i32 - 2).max(0));
    let plain = format!("{:.0}", (value / unit).round() * unit);
    let mut out = String::new();
    for (n, digit) in plain.chars().enumerate() {
        if n > 0 && (plain.len() - n).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::{P50, Sample, ServerResults};

    fn found(cpu_us: f64) -> ServerResults {
        let mut sample = Sample::default();
        (sample.cpu_us, sample.p50_us, sample.rate) = (cpu_us, 100.0, 81_299.0);
        ServerResults { samples: vec![sample; 3], calls: Some(0.5), ..ServerResults::default() }
    }

    #[test]
    fn ratios_divide_corelane_by_each_server() {
        let results = Results {
            found: vec![found(4.0), found(8.0), found(4.0)],
            core_distances: Vec::new(),
            disturbed: Vec::new(),
            interrupted: false,
            precision: None,
        };
        let labels = ["Corelane 0.1.0".to_owned(), "Redis 7.0.15".to_owned()];
        assert_eq!(
            table(&results, &labels, &[CPU, P50]),
            "| server | CPU us | ratio | p50 us | ratio | system calls | requests/s |\n\
             | --- | --- | --- | --- | --- | --- | --- |\n\
             | Corelane 0.1.0 | 4.00 | 1.00 (1.00 to 1.00) | 100 | 1.00 (1.00 to 1.00) | 0.500 | 81,300 |\n\
             | Redis 7.0.15 | 8.00 | 0.50 (0.50 to 0.50) | 100 | 1.00 (1.00 to 1.00) | 0.500 | 81,300 |\n"
        );
    }

    #[test]
    fn numbers_have_three_digits() {
        assert_eq!([0.2941, 5.701, 61.28, 904.4].map(digits), ["0.294", "5.70", "61.3", "904"]);
        assert_eq!(
            [7.0, 999.0, 12_345.0, 1_234_567.0].map(thousands),
            ["7", "999", "12,300", "1,230,000"]
        );
    }
}
