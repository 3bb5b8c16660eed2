//! A backup whose documents exceed one request.

use serde_json::{Value, json};
use support::commands::{apply, must, run_with};
use support::http_node::Folder;
use support::{Node, eventually};

use super::cluster::{SOON, cluster, kill, start};

const JOBS: usize = 140;

/// A job of a megabyte, which stands for thousands of small ones. Each tenth follows the next one.
fn large_job(number: usize) -> String {
    large_step(number, number.is_multiple_of(10).then_some(number + 1))
}

fn large_step(number: usize, dependency: Option<usize>) -> String {
    let http =
        json!({"url": "http://127.0.0.1:1/", "method": "POST", "body": "x".repeat(1_000_000)});
    let spec = match dependency {
        Some(other) => json!({"dependsOn": [format!("job-{other}")], "http": http}),
        None => json!({"schedule": "@at 2100-01-01T00:00:00Z", "http": http}),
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

#[test]
#[ignore = "all: slow"]
fn a_cluster_gets_a_graph_that_exceeds_one_raft_entry() {
    let dir = Folder::new();
    let backup = dir.path("backup").display().to_string();

    let mut old = start(&dir, "old", &[]);
    for first in (0..JOBS).step_by(20) {
        let chain = (first..first + 20).map(|number| large_step(number, number.checked_sub(1)));
        apply(old.admin, &chain.collect::<String>());
    }
    must(old.admin, &["cluster", "backup", &backup]);
    kill(&mut old);

    let nodes = cluster(&dir, start(&dir, "a", &[]));
    let restore = ["cluster", "restore", &backup];
    // An election can interrupt it.
    eventually("it is restored", SOON, || run_with(nodes[1].admin, &restore, "").good);

    eventually("another node has the graph", SOON, || {
        let preview = run_with(nodes[2].admin, &[&restore[..], &["--dry-run"]].concat(), "");
        preview.out == "no document differs from the backup\n"
    });
}
