//! The tables of a run's breakdowns and phases, for the text report and the JSON document.

use std::fmt::Write;

use serde_json::{Value, json};

use super::summary::part;
use crate::arrivals::Step;
use crate::plan::Plan;
use crate::record::{Latencies, OTHER_STATUSES, Row};
use crate::run::Outcome;
use crate::target::Scheme;
use crate::units::{show_ns, show_rate};

/// Maximum width of the name column. Longer names are not cut, but shift their row.
const MAX_NAME_WIDTH: usize = 48;
const COLUMNS: [(&str, f64); 4] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)];

/// A report table with one row of latencies per name.
struct Table<'a> {
    /// The name of the table's field in the JSON document.
    field: &'static str,
    title: &'static str,
    lines: Vec<Line<'a>>,
}

struct Line<'a> {
    name: String,
    latency: &'a Latencies,
    /// The number of failed requests; `None` for rows that time a phase, such as the TLS handshake.
    errors: Option<u64>,
}

/// Builds the tables of results by request name or command, and by rate step.
fn planned_tables<'a>(plan: &Plan, outcome: &'a Outcome) -> [Table<'a>; 2] {
    let breakdown = &outcome.record.breakdown;
    let line = |(name, row): (String, &'a Row)| Line {
        name,
        latency: &row.latency,
        errors: Some(row.errors),
    };
    let (field, title) = match plan.target.scheme {
        Scheme::Http => ("by_name", "By request"),
        Scheme::Redis | Scheme::Memcached => ("by_command", "By command"),
    };
    let names = plan.names.rows.iter().cloned().zip(&breakdown.by_name);
    let steps = plan.shape.iter().flat_map(|shape| &shape.steps).zip(1..);
    let steps = steps.map(|((_, step), number)| step_name(number, step)).zip(&breakdown.by_step);
    [
        Table { field, title, lines: names.map(line).collect() },
        Table { field: "by_step", title: "By step", lines: steps.map(line).collect() },
    ]
}

fn step_name(number: usize, step: &Step) -> String {
    let end = (step.end_rate != step.rate).then(|| format!("..{}", show_rate(step.end_rate)));
    format!("step {number}: {}{}/s", show_rate(step.rate), end.unwrap_or_default())
}

/// Builds the tables of results by HTTP status, by client-measured phase, and by `Server-Timing`
/// metric.
fn observed_tables(outcome: &Outcome) -> [Table<'_>; 3] {
    let (breakdown, phases) = (&outcome.record.breakdown, &outcome.record.phases);
    let statuses = breakdown.by_status.iter().map(|(status, row)| Line {
        name: if *status == OTHER_STATUSES { "(others)".into() } else { status.to_string() },
        latency: &row.latency,
        errors: Some(row.errors),
    });
    let phase = |(name, latency): (&str, _)| Line { name: name.into(), latency, errors: None };
    let client = [
        ("connect", &phases.connect),
        ("TLS", &phases.tls),
        ("first byte", &phases.first_byte),
        ("body", &phases.body),
    ];
    let server = phases.server.iter().map(|metric| phase((&metric.name, &metric.durations)));
    let mut tables = [
        Table { field: "by_status", title: "By status", lines: statuses.collect() },
        Table { field: "phases", title: "Where the time went", lines: client.map(phase).into() },
        Table { field: "server_timing", title: "Server-Timing", lines: server.collect() },
    ];
    tables.iter_mut().for_each(|table| table.lines.retain(|line| !line.latency.is_empty()));
    tables
}

/// Adds the tables to the result document.
pub(super) fn add_to_document(document: &mut Value, plan: &Plan, outcome: &Outcome) {
    for table in planned_tables(plan, outcome).iter().chain(&observed_tables(outcome)) {
        let row = |line: &Line<'_>| {
            let mut row = part(line.latency);
            row["name"] = json!(line.name);
            if let Some(errors) = line.errors {
                row["errors"] = json!(errors);
            }
            row
        };
        document[table.field] = table.lines.iter().map(row).collect();
    }
    let rows = document["by_step"].as_array_mut().into_iter().flatten();
    for (row, (window, step)) in rows.zip(plan.shape.iter().flat_map(|shape| &shape.steps)) {
        row["at_s"] = json!(window.from.0 as f64 / 1e9);
        row["seconds"] = json!(step.duration.0 as f64 / 1e9);
        row["rate"] = json!(step.rate);
        row["end_rate"] = json!(step.end_rate);
    }
}

/// Appends all tables that have rows.
pub(super) fn write_all(out: &mut String, plan: &Plan, outcome: &Outcome) {
    let (planned, observed) = (planned_tables(plan, outcome), observed_tables(outcome));
    write_tables(out, planned.iter().chain(&observed).filter(|table| !table.lines.is_empty()));
}

/// Appends the result tables by request name and by rate step. Tables with a single row are
/// skipped, so a wrk2-style run prints none.
pub(super) fn write_planned(out: &mut String, plan: &Plan, outcome: &Outcome) {
    write_tables(out, planned_tables(plan, outcome).iter().filter(|table| table.lines.len() > 1));
}

fn write_tables<'a>(out: &mut String, tables: impl Iterator<Item = &'a Table<'a>> + Clone) {
    let names = tables.clone().flat_map(|table| &table.lines).map(|line| line.name.chars().count());
    let width = names.max().unwrap_or(0).clamp(18, MAX_NAME_WIDTH);
    // Writing to a string cannot fail.
    for Table { title, lines, .. } in tables {
        let errors = if lines[0].errors.is_some() { "errors" } else { "" };
        let columns = COLUMNS.map(|(name, _)| format!("{name:>10}")).concat();
        let _ = writeln!(out, "  {title:0$} {1:>9} {errors:>7}{columns}", width + 2, "count");
        for Line { name, latency, errors } in lines {
            let errors = errors.map(|errors| errors.to_string()).unwrap_or_default();
            let show = |quantile| show_ns(latency.value_at_quantile(quantile) as f64);
            let columns = COLUMNS.map(|(_, quantile)| format!("{:>10}", show(quantile))).concat();
            let _ = writeln!(out, "    {name:width$} {:>9} {errors:>7}{columns}", latency.len());
        }
    }
}

/// Appends notes that list the server's protocol violations and the agents that sent the load, if
/// there are any.
pub(super) fn write_notes(out: &mut String, outcome: &Outcome) {
    for (kind, count) in &outcome.record.counts.protocol_errors {
        let _ = writeln!(out, "  Protocol errors ({kind}): {count}");
    }
    for agent in outcome.agents.iter().filter(|agent| agent.requests > 0) {
        let p99 = show_ns(agent.p99_us * 1e3);
        let _ = writeln!(out, "  Agent {}: {} measured, p99 {p99}", agent.address, agent.requests);
    }
}
