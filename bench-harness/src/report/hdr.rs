//! Output in HdrHistogram's file formats.

use std::fmt::Write;
use std::time::Duration;

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;

use crate::run::Outcome;

/// Nanoseconds per millisecond, the unit of the percentile table and of the log's maximum values.
const MILLISECOND: f64 = 1e6;
/// Number of percentile table rows per halving of the distance to the 100th percentile
/// (HdrHistogram's ticks per half distance).
const TICKS: u32 = 5;

/// Serializes a run as an interval log, with one nanosecond histogram per time slice.
pub(super) fn log(outcome: &Outcome) -> Result<Vec<u8>, String> {
    let failed = |error: String| format!("--hlog: {error}");
    let (mut out, mut serializer) = (Vec::new(), V2DeflateSerializer::new());
    let (record, first) = (&outcome.record, outcome.began + warmup(outcome));
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[Logged with corelane-bench, values in nanoseconds]")
        .add_comment("[Histogram log format version 1.3]")
        .with_start_time(first)
        .with_base_time(first)
        .with_max_value_divisor(MILLISECOND)
        .begin_log_with(&mut out, &mut serializer)
        .map_err(|error| failed(error.to_string()))?;
    let length = Duration::from_nanos(record.slice.0);
    for (n, slice) in record
        .slices
        .iter()
        .map(|slice| &*slice.latency)
        .enumerate()
        .filter(|(_, slice)| !slice.is_empty())
    {
        log.write_histogram(slice, length * n as u32, length, None)
            .map_err(|error| failed(format!("{error:?}")))?;
    }
    Ok(out)
}

fn warmup(outcome: &Outcome) -> Duration {
    Duration::from_nanos(outcome.record.measured.from.0)
}

/// Formats the percentile table that HdrHistogram's plotter reads, in milliseconds.
pub(super) fn percentiles(histogram: &Histogram<u64>) -> String {
    let rows = table(histogram, |value, quantile, count| {
        let row = format!("{value:12.3} {quantile:.12} {count:10}");
        if quantile < 1.0 { format!("{row} {:14.2}", 1.0 / (1.0 - quantile)) } else { row }
    });
    format!("       Value     Percentile TotalCount 1/(1-Percentile)\n\n{rows}")
}

/// The rows and the footer of a table of percentiles. `row` formats a value in milliseconds, its
/// quantile and the cumulative count.
pub(super) fn table(histogram: &Histogram<u64>, row: fn(f64, f64, u64) -> String) -> String {
    let mut out = String::new();
    let mut seen = 0;
    for point in histogram.iter_quantiles(TICKS) {
        seen += point.count_since_last_iteration();
        let value = point.value_iterated_to() as f64 / MILLISECOND;
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{}", row(value, point.quantile_iterated_to(), seen));
    }
    let scaled = |ns: f64| ns / MILLISECOND;
    let _ = writeln!(
        out,
        "#[Mean    = {:12.3}, StdDeviation   = {:12.3}]\n\
         #[Max     = {:12.3}, Total count    = {:12}]\n\
         #[Buckets = {:12}, SubBuckets     = {:12}]",
        scaled(histogram.mean()),
        scaled(histogram.stdev()),
        scaled(histogram.max() as f64),
        histogram.len(),
        histogram.buckets(),
        2048, // for three significant digits
    );
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::histogram;

    #[test]
    fn the_table_counts_every_request_once() {
        let mut times = histogram();
        (1..=1_000u64).for_each(|n| times.saturating_record(n * 1_000_000));
        let table = percentiles(&times);
        let rows: Vec<Vec<f64>> = table
            .lines()
            .filter(|line| !line.starts_with('#') && !line.is_empty())
            .skip(1)
            .map(|line| line.split_whitespace().map(|word| word.parse().unwrap()).collect())
            .collect();
        assert_eq!((rows[0][0].round(), rows[0][2]), (1.0, 1.0));
        let median = rows.iter().find(|row| row[1] >= 0.5).unwrap();
        assert!((median[0] - 500.0).abs() < 1.0, "{median:?}");
        assert!(rows.is_sorted_by(|one, next| one[1] < next[1]), "no percentile twice: {table}");
        let last = rows.last().unwrap();
        assert_eq!((last[0].round(), last[1], last[2], last.len()), (1_000.0, 1.0, 1_000.0, 3));
        assert!(table.contains("Total count    =         1000"));
    }
}
