//! Tests that this release reads the appended output of an earlier one, and the runs in its backup.
//!
//! The archive was written once, by `./test quick released_runs::write_files --ignored`.

use std::time::Duration;

use rustix::process::Signal;
use support::commands::{apply, must, run_with};
use support::eventually;
use support::http_node::Folder;

use super::released::{archive, end, run_state, start, unpack};

/// The Git commit on which the writer of the archive was based.
const RELEASE: &str = "649bbe05";
const ARCHIVE: &str = "runs.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(20);

const JOBS: &str = r#"
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: echo}
spec:
  successfulJobsHistoryLimit: 2
  command: {argv: [sh, -c, 'echo "run $CORELANE_RUN"']}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: waits}
spec:
  schedule: '@at 2100-01-01T00:00:00Z'
  nodeSelector: {place: elsewhere}
  parameters: {TO: nobody}
  command: {argv: [sh, -c, 'echo "to $TO"']}
"#;

#[test]
#[ignore = "ci: slow"]
fn appended_output_and_unfinished_runs_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "data", &[]);
    eventually("the scheduler", TIMEOUT, || run_state(&node, 2) == "Succeeded");
    for run in ["2", "3"] {
        assert_eq!(run_with(node.admin, &["job", "logs", run], "").out, format!("run {run}\n"));
    }

    let new = start(&dir, "new", &["--worker-label", "place=elsewhere"]);
    let backup = dir.path("data/backup").display().to_string();
    let restored = must(new.admin, &["cluster", "restore", "--all", &backup, "--runs"]);
    assert!(restored.contains("1 unfinished run restored"), "{restored}");

    eventually("the run", TIMEOUT, || run_state(&new, 1) == "Succeeded");
    assert_eq!(run_with(new.admin, &["job", "logs", "1"], "").out, "to ann\n");
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = start(&dir, "data", &[]);
    apply(node.admin, JOBS);
    for run in 1..=3 {
        must(node.admin, &["job", "enqueue", "echo", "--body", ""]);
        eventually("a task", TIMEOUT, || run_state(&node, run) == "Succeeded");
    }

    must(node.admin, &["job", "run", "waits", "--queue", "--param", "TO=ann"]);
    let backup = dir.path("data/backup").display().to_string();
    must(node.admin, &["cluster", "backup", "--all", &backup]);
    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}
