//! Tests of the scheduler and the importer: trigger rules, graphs, overlap, outages, clock jumps.

#![forbid(unsafe_code)]

mod absent;
mod alerts;
mod clock_steps;
mod concurrency;
mod crashes;
mod decisions;
mod draining;
mod every_node;
mod fan_out;
mod graphs;
mod harness;
mod import;
mod launches;
mod missed;
mod open_failures;
mod outages;
mod overload;
mod parameters;
mod pipeline_crashes;
mod pipelines;
mod places;
mod queue_alerts;
mod queues;
mod recovery;
mod reruns;
mod retention;
mod run_restore;
mod sensors;
mod task_crashes;
mod task_restore;
mod tasks;
mod trigger_rules;
mod workspaces;

use documents::schedule::{
    Action, CommandSpec, Delivery, Expression, HistoryLimits, Job, JobSpec, LaunchPolicy, Limits,
    Placement, Retries, Schedule, TriggerRule, zone,
};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use jobs::Offer;

#[track_caller]
fn at(instant: &str) -> Timestamp {
    instant.parse().unwrap_or_else(|error| panic!("{instant}: {error}"))
}

/// Parses a schedule in UTC.
#[track_caller]
fn schedule(expression: &str, since: Timestamp) -> Schedule {
    let zone = zone("UTC").expect("a zone");
    let read = Expression::parse(expression, Job { name: "job", zone: &zone, since });
    read.unwrap_or_else(|error| panic!("{expression}: {error}")).schedule
}

/// Returns a command job with the given schedule and a very large history limit.
fn job(name: &str, schedule: &str) -> JobSpec {
    let (argv, limits) = (vec!["true".into()], Limits::default());
    JobSpec {
        name: name.into(),
        schedule: Some(schedule.into()),
        zone: TimeZone::UTC,
        policy: LaunchPolicy::default(),
        suspended: false,
        action: Action::Command(CommandSpec { argv, limits, ..CommandSpec::default() }),
        delivery: Delivery::default(),
        timeout: None,
        retries: Retries::default(),
        depends_on: Vec::new(),
        rule: TriggerRule::default(),
        history: HistoryLimits { succeeded: 100_000, failed: 100_000 },
        items: Vec::new(),
        placement: Placement::default(),
        parameters: Default::default(),
        active: Default::default(),
        alerts: Default::default(),
        keep_runs_for: None,
        pipeline: Default::default(),
        queue: Default::default(),
    }
}

/// Returns the capacity of a worker with two CPUs, 4 GiB, `places` command slots and four request
/// slots.
fn offer(places: u32) -> Offer {
    let (cpu, memory) = (2_000, 4 << 30);
    Offer {
        commands: places,
        requests: 4,
        cpu,
        memory,
        pipelines: true,
        tasks: true,
        ..Offer::default()
    }
}
