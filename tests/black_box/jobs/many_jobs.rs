//! The list of jobs beyond one page, and the history of their runs.

use std::fs;

use serde_json::Value;
use support::commands::{apply, must, run_with};
use support::eventually;
use support::http_node::Folder;

use super::cluster::{SOON, kill, start, states};

fn job(name: &str, fields: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
         spec: {{command: {{argv: [cat]}}, {fields}}}\n"
    )
}

#[test]
#[ignore = "ci: slow"]
fn all_pages_are_one_array_or_one_table() {
    const JOBS: usize = 1_001;
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    assert_eq!(must(node.admin, &["job", "ls", "-o", "json"]), "[]\n");

    let names: Vec<String> = (0..JOBS).map(|number| format!("j{number:04}")).collect();
    apply(node.admin, &names.iter().map(|name| job(name, "")).collect::<String>());

    let jobs: Vec<Value> =
        serde_json::from_str(&must(node.admin, &["job", "ls", "-o", "json"])).expect("JSON");
    assert!(jobs.iter().map(|job| &job["name"]).eq(&names));
    assert_eq!(must(node.admin, &["job", "ls"]).lines().count(), 1 + JOBS);

    must(node.admin, &["job", "enqueue", "j0007", "--body", ""]);
    assert_eq!(must(node.admin, &["job", "runs"]).lines().count(), 1 + 1);
}

#[test]
#[ignore = "ci: slow"]
fn small_outputs_share_a_file_and_survive_a_restart() {
    let dir = Folder::new();
    let mut node = start(&dir, "a", &["--worker"]);
    apply(node.admin, &job("echo", "successfulJobsHistoryLimit: 10"));

    let tasks: String = (1..=10).map(|run| format!("{{\"body\": \"output {run}\"}}\n")).collect();
    assert!(run_with(node.admin, &["job", "enqueue", "echo", "-f", "-"], &tasks).good);
    eventually("all succeed", SOON, || states(&node, "echo") == ["Succeeded"; 10]);

    let entries = fs::read_dir(dir.path("a/jobs/output")).expect("a directory").flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    assert_eq!(Vec::from_iter(names.filter(|name| !name.starts_with('.'))), ["ended-1"]);
    assert!(must(node.admin, &["status", "--budgets"]).contains("job_history"));

    kill(&mut node);
    let node = start(&dir, "a", &["--worker"]);
    eventually("the scheduler", SOON, || states(&node, "echo").len() == 10);
    for run in 1..=10 {
        let logs = run_with(node.admin, &["job", "logs", &run.to_string()], "");
        assert_eq!(logs.out.trim_end(), format!("output {run}"));
    }
}
