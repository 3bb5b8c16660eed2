//! What happens to a node's tasks when it leaves a cluster, or joins one.

use std::fs;
use std::process::Command;

use rustix::process::Signal;

use super::control_plane::{SOON, start, token};
use support::commands::{apply, must_soon, run_with};
use support::http_node::Folder;
use support::{Node, eventually};

/// No node has `--worker`, so the tasks of this job keep waiting.
const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: mail}\n\
    spec: {command: {argv: ['true']}}\n";
/// The data directory of the node that leaves.
const DATA: &str = "data";

fn start_with_task(dir: &Folder) -> Node {
    let node = start(dir, DATA, &[]);
    apply(node.admin, JOB);
    must_soon(node.admin, &["job", "enqueue", "mail", "--id", "order-1"]);
    node
}

fn kill(mut node: Node) {
    node.signal(Signal::KILL);
    node.wait(SOON);
}

/// Runs `cluster leave`, and returns its warnings.
fn leave(dir: &Folder) -> String {
    let mut command = Command::new(support::node::binary());
    let output = command.args(["cluster", "leave"]).arg(dir.path(DATA)).output().expect("run");

    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).expect("text")
}

#[test]
#[ignore = "ci: slow"]
fn the_only_voter_can_undo_its_leave() {
    let dir = Folder::new();
    let node = start_with_task(&dir);
    token(&node);
    must_soon(node.admin, &["job", "enqueue", "mail", "--id", "order-2"]);
    kill(node);

    // If root runs the command, the node could not read a new segment.
    let count_files = |path: &str| fs::read_dir(dir.path(DATA).join(path)).expect("list").count();
    let files_before = count_files("raft/config");
    assert!(leave(&dir).contains("before-leave-1"));
    assert_eq!(count_files("before-leave-1/raft/config"), files_before);

    let node = start(&dir, DATA, &[]);
    assert!(!run_with(node.admin, &["get", "jobs"], "").out.contains("mail"));
    token(&node);
    kill(node);
    assert!(leave(&dir).contains("before-leave-2"));

    let mut undo = Command::new("sh");
    undo.args(["-c", "cp -a before-leave-1/* ."]).current_dir(dir.path(DATA));
    assert!(undo.status().expect("run").success());

    let node = start(&dir, DATA, &[]);
    eventually("the tasks are back", SOON, || {
        let tasks = run_with(node.admin, &["job", "tasks", "mail"], "").out;
        tasks.contains("order-1") && tasks.contains("order-2")
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_node_with_a_damaged_log_leaves_without_deleting_its_files() {
    let dir = Folder::new();
    let node = start_with_task(&dir);
    token(&node);
    kill(node);
    fs::write(dir.path(DATA).join("raft/config/snapshot"), "damaged").expect("write");

    leave(&dir);

    for name in ["cluster/node", "configuration", "raft/jobs"] {
        assert!(!dir.path(DATA).join(name).exists(), "{name}");
        assert!(dir.path(DATA).join("before-leave-1").join(name).exists(), "{name}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_joining_node_reports_its_tasks_and_keeps_them() {
    let dir = Folder::new();
    kill(start_with_task(&dir));
    leave(&dir);

    let first = start(&dir, "first", &[]);
    let node = start(&dir, DATA, &["--join", &token(&first)]);
    eventually("the node warns", SOON, || node.output().contains("does not run the tasks"));
    kill(node);
    leave(&dir);

    let node = start(&dir, DATA, &[]);
    apply(node.admin, JOB);
    assert!(must_soon(node.admin, &["job", "tasks", "mail"]).contains("order-1"));
}

#[test]
#[ignore = "ci: slow"]
fn tasks_from_before_a_join_are_set_aside_for_those_of_the_cluster() {
    let dir = Folder::new();
    kill(start_with_task(&dir));
    leave(&dir);

    let first = start(&dir, "first", &[]);
    apply(first.admin, JOB);
    must_soon(first.admin, &["job", "enqueue", "mail", "--id", "order-2"]);
    let node = start(&dir, DATA, &["--join", &token(&first)]);
    eventually("the node has the cluster's task", SOON, || {
        let mut grep = Command::new("grep");
        grep.args(["-rq", "order-2"]).arg(dir.path(DATA).join("raft/jobs"));
        grep.status().expect("run").success()
    });
    kill(node);
    let own_log = fs::read(dir.path(DATA).join("jobs/log")).expect("a log");

    let mut command = Command::new(support::node::binary());
    command.args(["cluster", "leave", "--keep-configuration"]).arg(dir.path(DATA));
    let output = String::from_utf8(command.output().expect("run").stdout).expect("text");
    assert!(output.contains("before-leave-2/jobs/log now has the 1 task from"), "{output}");
    assert_eq!(fs::read(dir.path(DATA).join("before-leave-2/jobs/log")).expect("a log"), own_log);
}
