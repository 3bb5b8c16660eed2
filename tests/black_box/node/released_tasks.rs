//! Tests that this release reads an earlier release's tasks.
//!
//! The archive was written once, by `./test quick released_tasks::write_files --ignored`. Its tasks
//! wait, because finished ones are forgotten after some days.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use support::commands::{apply, must, run_with};
use support::http_node::Folder;
use support::{Node, eventually};

use super::released::{archive, end, run_state, start, unpack};

/// The Git commit that wrote the archived data directory: the first one of version 0.3.0.
const RELEASE: &str = "24cb9cde";
const ARCHIVE: &str = "tasks.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(20);

const JOB: &str = r#"
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: mail}
spec:
  parameters: {TO: nobody}
  command: {argv: [sh, -c, 'echo "to $TO: $(cat)"']}
"#;

fn enqueue(node: &Node, flags: &[&str]) -> String {
    must(node.admin, &[&["job", "enqueue", "mail"], flags].concat())
}

#[test]
#[ignore = "ci: slow"]
fn waiting_tasks_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "data", &[]);
    eventually("the scheduler", TIMEOUT, || !run_state(&node, 1).is_empty());

    let repeated = run_with(node.admin, &["job", "enqueue", "mail", "--id", "later"], "");
    assert!(repeated.good && repeated.err.contains("is a duplicate"), "{repeated:?}");
    assert_eq!(repeated.out, "run 3\n");

    must(node.admin, &["job", "resume", "mail"]);
    for (run, output) in [(1, "to ann: Grüße\n"), (2, "to nobody: second\n")] {
        eventually("a task", TIMEOUT, || run_state(&node, run) == "Succeeded");
        assert_eq!(run_with(node.admin, &["job", "logs", &run.to_string()], "").out, output);
    }
    // Task 3 is due in 2100, and task 4 was cancelled.
    let runs: Vec<Value> =
        serde_json::from_str(&must(node.admin, &["job", "runs", "-o", "json"])).expect("JSON");
    let waiting = runs.iter().filter(|run| run["state"] == "Waiting");
    assert_eq!(Vec::from_iter(waiting.map(|run| run["run"].as_u64())), [Some(3)]);
    assert_eq!(runs.len(), 3, "{runs:?}");
    assert_eq!(enqueue(&node, &["--id", "new"]), "run 5\n");
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = start(&dir, "data", &[]);
    apply(node.admin, JOB);
    must(node.admin, &["job", "pause", "mail"]);
    enqueue(&node, &["--id", "first", "--param", "TO=ann", "--body", "Grüße"]);
    enqueue(&node, &["--body", "second"]);
    enqueue(&node, &["--id", "later", "--at", "2100-01-01T00:00:00Z"]);
    enqueue(&node, &["--id", "cancelled"]);
    must(node.admin, &["job", "cancel", "4"]);
    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}
