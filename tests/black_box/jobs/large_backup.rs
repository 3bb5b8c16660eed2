//! A backup whose documents exceed one request.

use serde_json::{Value, json};
use support::Node;
use support::commands::{apply, must, run_with};
use support::http_node::Folder;

use super::cluster::{kill, start};

const JOBS: usize = 140;

/// A job of a megabyte, which stands for thousands of small ones. Each tenth follows the next one.
fn large_job(number: usize) -> String {
    let http =
        json!({"url": "http://127.0.0.1:1/", "method": "POST", "body": "x".repeat(1_000_000)});
    let spec = match number % 10 {
        0 => json!({"dependsOn": [format!("job-{}", number + 1)], "http": http}),
        _ => json!({"schedule": "@at 2100-01-01T00:00:00Z", "http": http}),
    };

    let metadata = json!({"name": format!("job-{number}")});
    let document = json!({"apiVersion": "corelane.dev/v1", "kind": "ScheduledJob", "metadata": metadata, "spec": spec});
    format!("---\n{document}\n")
}

fn paused_and_all(node: &Node) -> (Vec<Value>, usize) {
    let jobs: Vec<Value> =
        serde_json::from_str(&must(node.admin, &["job", "ls", "-o", "json"])).expect("JSON");
    let paused = jobs.iter().filter(|job| job["state"] == "Paused");
    (paused.map(|job| job["name"].clone()).collect(), jobs.len())
}

#[test]
#[ignore = "all: slow"]
fn it_is_previewed_and_restored_in_pages() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();

    let mut old = start(&dir, "old", &[]);
    for first in (0..JOBS).step_by(20) {
        apply(old.admin, &(first..first + 20).map(large_job).collect::<String>());
    }
    must(old.admin, &["job", "pause", "job-99"]);
    must(old.admin, &["cluster", "backup", "--all", &backup]);
    kill(&mut old);

    let new = start(&dir, "new", &[]);
    apply(new.admin, &large_job(JOBS + 1));
    let preview = || must(new.admin, &["cluster", "restore", "--all", &backup, "--dry-run"]);
    let planned = preview();
    assert_eq!(planned.matches("created (dry run)").count(), JOBS);
    assert_eq!(planned.matches("deleted (dry run)").count(), 1);

    let restored = run_with(new.admin, &["cluster", "restore", "--all", &backup], "");
    assert!(restored.good && restored.err.contains("in pages"), "{}", restored.err);
    assert_eq!(paused_and_all(&new), (vec!["job-99".into()], JOBS));
    assert_eq!(preview(), "no document differs from the backup\n");
}
