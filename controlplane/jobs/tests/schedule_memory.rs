//! Memory cost of schedules. This is a separate test program because it measures the whole process.

#![forbid(unsafe_code)]

use documents::Compiler;
use documents::configuration::{Change, ConfigState, DocumentChange};
use documents::resources::Key;
use jiff::{SignedDuration, Timestamp};
use jobs::{Effect, Ending, Offer, Scheduler, State, WorkerHello, WorkerId};

/// Number of jobs that are added in each configuration change.
const BATCH: usize = 10_000;
/// Maximum memory per job, including its document.
const MAX_BYTES: usize = 400;

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("a status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a size");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") * 1_024
}

/// Returns the stored document of a daily job.
fn job(n: usize) -> DocumentChange {
    let name = format!("report-{n}");
    let zone = ["Europe/Berlin", "America/New_York", "Asia/Tokyo", "UTC"][n % 4];
    let text = format!(
        r#"{{"apiVersion":"corelane.dev/v1","kind":"ScheduledJob","metadata":{{"name":"{name}"}},"spec":{{"command":{{"argv":["/usr/local/bin/report","--customer","{n}"]}},"schedule":"H H * * *","successfulJobsHistoryLimit":0,"timeZone":"{zone}"}}}}"#
    );
    let key = Key { kind: "ScheduledJob".into(), namespace: "default".into(), name };
    DocumentChange::to(key, text.into())
}

/// Applies daily jobs in four time zones and simulates one day.
#[test]
#[ignore = "all: slow"]
fn schedules_are_small() {
    let jobs = 50_000;
    let since: Timestamp = "2027-01-01T00:00:00Z".parse().expect("an instant");
    let before = resident_bytes();
    let (mut state, compiler) = (ConfigState::default(), Compiler::default());
    for first in (0..jobs).step_by(BATCH) {
        let change = Change {
            base: state.revision(),
            id: 0,
            at_ms: 0,
            by: String::new(),
            from: String::new(),
            what: String::new(),
            documents: (first..(first + BATCH).min(jobs)).map(job).collect(),
        };
        state.write(change).expect("nobody else writes");
    }
    let loaded = compiler.load_state(&state, 1).expect("right documents");
    let mut scheduler = Scheduler::new(State::default(), loaded.jobs, state.revision(), since);
    drop(scheduler.take());
    let bytes = (resident_bytes() - before) / jobs;
    assert!(bytes <= MAX_BYTES, "{bytes} bytes for each job");
    let worker = WorkerId(1);
    let offer = Offer { commands: u32::MAX, requests: 1, ..Offer::default() };
    scheduler.join(worker, &WorkerHello { offer, ..WorkerHello::default() }, since);
    let mut starts = 0;
    for minute in 1..=24 * 60 {
        let now = since + SignedDuration::from_mins(minute);
        while !scheduler.advance(now) {}
        for effect in scheduler.take().1 {
            if let Effect::Launch(_, launch) = effect {
                scheduler.report(launch.token, Ending::Succeeded, String::new(), now);
                starts += 1;
            }
        }
    }
    assert_eq!(starts, jobs, "each is due once a day");
}
