//! `corelane job next`: when a schedule is due.
//!
//! Runs go to standard output, a line each as they are found, and warnings to standard error.

use std::io::{self, BufWriter, ErrorKind, Write};

use documents::schedule;
use documents::schedule::{Expression, ExpressionError, Job, Schedule};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::cli::args::{NextOptions, Output};

/// Runs `corelane job next`.
pub(crate) fn next(options: &NextOptions) -> Result<(), String> {
    let zone = schedule::zone(&options.tz).map_err(|error| format!("--tz: {error}"))?;
    let from = match &options.from {
        None => Timestamp::now(),
        Some(text) => schedule::instant(text.trim(), &zone).ok_or_else(|| {
            let displayed = text.escape_debug();
            format!("--from: expected an instant, as in 2027-01-01T00:00:00Z, not '{displayed}'")
        })?,
    };
    let job = Job { name: &options.name, zone: &zone, since: from };
    let read = Expression::parse(&options.cron, job);
    let read = read.map_err(|error| format!("--cron: {}", pointed(&options.cron, &error)))?;
    let runs = read.schedule.runs(&zone, from).take(options.count as usize);
    let written = match options.output {
        Output::Table => write_table(runs, &zone, &options.tz),
        Output::Json => write_json(runs),
    };
    match written {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error.to_string()),
        _ => {}
    }
    for warning in warnings(&read, options, &zone, from) {
        eprintln!("corelane: warning: {warning}");
    }
    Ok(())
}

fn warnings(
    read: &Expression,
    options: &NextOptions,
    zone: &TimeZone,
    from: Timestamp,
) -> Vec<String> {
    let mut warnings = read.warnings.clone();
    warnings.extend(schedule::clock_warnings(&read.schedule, zone, from));
    if let Schedule::At(at) = read.schedule
        && at <= from
    {
        warnings.push(format!("it does not run any more: {at} is not after {from}"));
    }
    if read.uses_name && options.name.is_empty() {
        warnings.push("H depends on the job's name: give it with --name".into());
    }
    warnings
}

/// Formats the error, followed by the expression with the wrong part marked.
fn pointed(expression: &str, error: &ExpressionError) -> String {
    if expression.trim().is_empty() || expression.chars().any(char::is_control) {
        return error.to_string(); // there are no columns to point at
    }
    let (before, mark) = (" ".repeat(error.column - 1), "^".repeat(error.width));
    format!("{error}\n  {expression}\n  {before}{mark}")
}

fn write_table(
    runs: impl Iterator<Item = Timestamp>,
    zone: &TimeZone,
    name: &str,
) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for (row, at) in runs.enumerate() {
        if row == 0 {
            writeln!(out, "{:<29}  UTC", zone.iana_name().unwrap_or(name))?;
        }
        let local = at.to_zoned_datetime(zone.clone());
        writeln!(out, "{}  {at}", local.strftime("%a %Y-%m-%dT%H:%M:%S%.f%:z"))?;
    }
    out.flush()
}

fn write_json(runs: impl Iterator<Item = Timestamp>) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut before = "[";
    for at in runs {
        write!(out, "{before}\"{at}\"")?;
        before = ", ";
    }
    out.write_all(if before == "[" { b"[]\n" } else { b"]\n" })?;
    out.flush()
}
