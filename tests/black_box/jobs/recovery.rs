//! Jobs after a restore, without a quorum, and on a worker that loses its scheduler.

use std::path::Path;

use rustix::process::Signal;
use support::commands::{apply, must, run_with};
use support::eventually;
use support::http_node::Folder;

use super::cluster::{SOON, cluster, command, lines, scheduler, start, states, workers};

const NEVER: &str = "schedule: '@at 2099-01-01T00:00:00Z'";

#[test]
#[ignore = "ci: slow"]
fn a_restore_keeps_pauses_and_ascending_tokens() {
    let dir = Folder::new();
    let [backup, tokens] = ["backup", "tokens"].map(|name| dir.path(name).display().to_string());
    let write = command("write", NEVER, &format!("echo $CORELANE_FENCING_TOKEN >> {tokens}"));
    let first = start(&dir, "a", &["--worker"]);
    apply(first.admin, &(write + &command("purge", "schedule: '@every 1s'", "true")));
    must(first.admin, &["job", "pause", "purge"]);
    must(first.admin, &["cluster", "backup", &backup]);
    assert!(run_with(first.admin, &["job", "run", "--wait", "write"], "").good);
    for name in ["b", "c"] {
        let node = start(&dir, name, &["--worker"]);
        must(node.admin, &["cluster", "restore", &backup]);
        assert!(run_with(node.admin, &["job", "run", "--wait", "write"], "").good);
        assert!(must(node.admin, &["job", "ls", "purge"]).contains("Paused"));
        assert!(states(&node, "purge").is_empty());
    }
    let tokens: Vec<u64> =
        lines(&dir, "tokens").iter().map(|line| line.parse().expect("a token")).collect();
    assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
#[ignore = "ci: slow"]
fn a_worker_without_a_scheduler_ends_only_runs_that_must_not_overlap() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let line = must(first.admin, &["cluster", "token"]);
    let join = line.split_whitespace().last().expect("a token");
    let _worker = start(&dir, "b", &["--join", join, "--worker", "--worker-timeout", "8"]);
    eventually("both are there", SOON, || workers(&first).len() == 2);
    let script =
        |file: &str| format!("echo $$ >> {}; exec env -i sleep 1000", dir.path(file).display());
    let exclusive = format!("{NEVER}\n  concurrencyPolicy: Forbid\n  delivery: atMostOnce");
    apply(
        first.admin,
        &(command("solo", &exclusive, &script("solo"))
            + &command("other", NEVER, &script("other"))),
    );
    for job in ["other", "solo"] {
        eventually("it is accepted", SOON, || run_with(first.admin, &["job", "run", job], "").good);
        eventually("it runs", SOON, || lines(&dir, job).len() == 1);
    }
    let is_alive = |job: &str| Path::new("/proc").join(&lines(&dir, job)[0]).exists();
    first.signal(Signal::STOP);
    eventually("the lease ends", SOON, || !is_alive("solo"));
    assert!(is_alive("other"));
    first.signal(Signal::CONT);
    eventually("the scheduler hears of it", SOON, || states(&first, "solo") == ["Unknown"]);
}

#[test]
#[ignore = "ci: slow"]
fn a_scheduler_without_a_quorum_says_so() {
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    apply(first.admin, &command("rare", NEVER, "true"));
    let nodes = cluster(&dir, first);
    let left = &nodes[scheduler(&nodes)];
    nodes.iter().filter(|node| node.pid() != left.pid()).for_each(|node| node.signal(Signal::STOP));
    // The first request stalls the scheduler. On a busy machine, the node may have lost that role.
    let fails_for_quorum = |args: &[&str]| {
        let error = run_with(left.admin, args, "").err;
        assert!(!error.contains("is a node running there"), "{args:?}: {error}");
        error.contains("of the jobs has no quorum") || error.contains("a majority of the voters")
    };
    for args in [&["job", "run", "rare"][..], &["job", "workers"]] {
        eventually("the error names the quorum", SOON, || fails_for_quorum(args));
    }
}
