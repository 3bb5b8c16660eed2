//! Tests that this release reads an earlier release's outcomes, freed IDs, priorities and headers of
//! tasks, and its failed runs of backfills.
//!
//! The archive was written once, by `./test quick released_jobs::write_files --ignored`, with the
//! wrapper that [`super::released`] describes. Outcomes and IDs are only kept for 24 hours, so the
//! wrapper set the clock 200 years ahead: `FAKETIME=+73000d`.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use support::commands::{apply, must, refused, run_with};
use support::http_node::Folder;
use support::{Node, eventually};

use super::released::{archive, end, run_state, start, unpack};

/// The Git commit that wrote the archived data directory.
const RELEASE: &str = "5d9cea6a";
const ARCHIVE: &str = "jobs.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Prefixes of the jobs that were used before and after the job log was compacted.
const PREFIXES: [&str; 2] = ["snapshot", "log"];

/// `hook` and `report` stay paused. `mail` keeps no history, so that only outcomes remain.
const JOBS: &str = "
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: PREFIX-hook}
spec:
  http: {url: 'http://hook.test/', method: POST}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: PREFIX-mail}
spec:
  successfulJobsHistoryLimit: 0
  command: {argv: ['true']}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: PREFIX-report}
spec:
  schedule: '@daily'
  missedRuns: skip
  failedJobsHistoryLimit: 2
  command: {argv: ['false']}
";

fn open_archive(dir: &Folder) -> Node {
    let node = start(dir, "data", &[]);
    eventually("the scheduler", TIMEOUT, || !run_state(&node, 1).is_empty());
    node
}

/// Enqueues a task, and returns the number of its run.
#[track_caller]
fn enqueue(node: &Node, job: &str, task: &Value) -> u64 {
    let output = run_with(node.admin, &["job", "enqueue", job, "-f", "-"], &task.to_string());
    assert!(output.good, "{output:?}");

    let run = output.out.trim_end().strip_prefix("run ").expect("a run");
    run.parse().expect("a number")
}

#[track_caller]
fn task(node: &Node, job: &str, id: &str) -> Value {
    let task = must(node.admin, &["job", "tasks", job, id, "-o", "json"]);
    serde_json::from_str(&task).expect("JSON")
}

/// Returns the numbers of a job's failed runs, oldest first.
fn failed_runs(node: &Node, job: &str) -> Vec<String> {
    let runs = must(node.admin, &["job", "runs", job, "-o", "json"]);
    let runs: Vec<Value> = serde_json::from_str(&runs).expect("JSON");

    let failed = runs.iter().rev().filter(|run| run["state"] == "Failed");
    failed.map(|run| run["run"].to_string()).collect()
}

#[test]
fn priorities_and_headers_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = open_archive(&dir);

    for prefix in PREFIXES {
        let urgent = task(&node, &format!("{prefix}-hook"), "urgent");
        assert_eq!(urgent["state"], "Waiting");
        assert_eq!(urgent["priority"], 700);
        assert_eq!(urgent["headers"], json!({"x-event": "paid", "x-order": "7"}));
        assert_eq!(urgent["body"], "Grüße");
    }
}

#[test]
#[ignore = "ci: slow"]
fn outcomes_and_freed_ids_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = open_archive(&dir);

    for prefix in PREFIXES {
        let mail = format!("{prefix}-mail");
        let sent = task(&node, &mail, "sent");
        assert_eq!(sent["state"], "Succeeded");
        assert_eq!(sent["attempts"], 1);
        assert_eq!(sent["run"], enqueue(&node, &mail, &json!({"id": "sent"})));
        assert_eq!(task(&node, &mail, "cancelled")["state"], "Cancelled");

        refused(node.admin, &["job", "tasks", &mail, "freed"]);
        let next_run = enqueue(&node, &mail, &json!({"id": "new"})) + 1;
        assert_eq!(enqueue(&node, &mail, &json!({"id": "freed"})), next_run);
    }
}

#[test]
fn failed_and_dismissed_backfill_runs_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = open_archive(&dir);

    for prefix in PREFIXES {
        let runs = failed_runs(&node, &format!("{prefix}-report"));
        let [dismissed, open] = &runs[..] else { panic!("two failed runs: {runs:?}") };

        let error = refused(node.admin, &["job", "dismiss", dismissed]);
        assert!(error.contains("no backfill with an open failure"), "{error}");
        assert_eq!(must(node.admin, &["job", "dismiss", open]), "dismissed runs: 1\n");
    }
}

fn write_waiting_task(node: &Node, hook: &str) {
    must(node.admin, &["job", "pause", hook]);

    let headers = json!({"x-event": "paid", "x-order": "7"});
    let urgent = json!({"id": "urgent", "priority": 700, "headers": headers, "body": "Grüße"});
    enqueue(node, hook, &urgent);
}

fn write_finished_tasks(node: &Node, mail: &str) {
    for id in ["sent", "freed"] {
        enqueue(node, mail, &json!({"id": id}));
        eventually(id, TIMEOUT, || task(node, mail, id)["state"] == "Succeeded");
    }
    must(node.admin, &["job", "purge", mail, "freed"]);

    let run = enqueue(node, mail, &json!({"id": "cancelled", "delay": "1h"}));
    must(node.admin, &["job", "cancel", &run.to_string()]);
}

fn write_backfill(node: &Node, report: &str) {
    must(node.admin, &["job", "pause", report]);
    must(node.admin, &["job", "backfill", report, "--from", "2026-01-01", "--to", "2026-01-02"]);
    eventually("both days fail", TIMEOUT, || failed_runs(node, report).len() == 2);

    must(node.admin, &["job", "dismiss", &failed_runs(node, report)[0]]);
}

fn write_jobs(node: &Node, prefix: &str) {
    apply(node.admin, &JOBS.replace("PREFIX", prefix));

    write_waiting_task(node, &format!("{prefix}-hook"));
    write_finished_tasks(node, &format!("{prefix}-mail"));
    write_backfill(node, &format!("{prefix}-report"));
}

/// Adds and deletes large tasks until the node replaces its job log with a snapshot.
fn compact_log(node: &Node, dir: &Folder) {
    let log_bytes = || dir.path("data/jobs/log").metadata().expect("the job log").len();
    let filler = json!({"id": "filler", "body": "x".repeat(250_000)});

    let mut previous_bytes = 0;
    while log_bytes() >= previous_bytes {
        previous_bytes = log_bytes();
        enqueue(node, "snapshot-hook", &filler);
        must(node.admin, &["job", "purge", "snapshot-hook", "filler"]);
    }
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = start(&dir, "data", &["--shards", "1"]);

    write_jobs(&node, "snapshot");
    compact_log(&node, &dir);
    write_jobs(&node, "log");

    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}
