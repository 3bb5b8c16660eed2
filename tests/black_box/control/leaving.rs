//! What happens to a node's tasks when it leaves a cluster, or joins one.

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;

use super::control_plane::{SOON, start, token};
use support::commands::{apply, must_soon, run_with};
use support::http_node::Folder;
use support::{Node, Options, eventually};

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

/// Runs a command for the stopped directory `data`, and returns all its output.
#[track_caller]
fn run_stopped(args: &[&str], data: &Path) -> String {
    let output = Command::new(support::node::binary()).args(args).arg(data).output().expect("run");

    assert!(output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

/// Runs `cluster leave`, and returns its output.
fn leave(dir: &Folder) -> String {
    run_stopped(&["cluster", "leave"], &dir.path(DATA))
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

    let large = fs::File::create(dir.path(DATA).join("snapshots/large")).expect("create");
    large.set_len(32 << 20).expect("a sparse file");
    assert!(leave(&dir).contains("not counted"));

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

    let output = run_stopped(&["cluster", "leave", "--keep-configuration"], &dir.path(DATA));
    assert!(output.contains("before-leave-2/jobs/log now has the 1 task from"), "{output}");
    assert_eq!(fs::read(dir.path(DATA).join("before-leave-2/jobs/log")).expect("a log"), own_log);
}

#[test]
#[ignore = "ci: slow"]
fn an_interrupted_leave_keeps_the_node_stopped_until_it_is_repeated() {
    let dir = Folder::new();
    let data = dir.path(DATA);
    let node = start_with_task(&dir);
    token(&node);
    must_soon(node.admin, &["job", "enqueue", "mail", "--id", "order-2"]);
    kill(node);

    // The state before the last move.
    let keep = ["cluster", "leave", "--keep-configuration"];
    run_stopped(&keep, &data);
    fs::rename(data.join("before-leave-1/raft"), data.join("raft")).expect("rename");
    fs::write(data.join("before-leave-1/.unfinished"), "").expect("write");

    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let error = Node::try_start(options).err().expect("a member does not start alone");
    assert!(error.contains("cluster/node is missing"), "{error}");

    let output = run_stopped(&keep, &data);
    assert!(!output.contains("2 from before") && !output.contains("leave-2"), "{output}");
    assert!(data.join("before-leave-1/raft/jobs").exists());

    let node = start(&dir, DATA, &[]);
    eventually("the tasks stay", SOON, || {
        run_with(node.admin, &["job", "tasks", "mail"], "").out.contains("order-2")
    });
}

#[test]
#[ignore = "ci: slow"]
fn an_interrupted_bootstrap_leaves_a_single_node() {
    let dir = Folder::new();
    let node = start(&dir, DATA, &[]);
    token(&node);
    kill(node);

    // A bootstrap writes this file last.
    fs::remove_file(dir.path(DATA).join("cluster/node")).expect("remove");
    apply(start(&dir, DATA, &[]).admin, JOB);
}

#[test]
#[ignore = "ci: slow"]
fn an_interrupted_bootstrap_joins_without_its_log() {
    let dir = Folder::new();
    let node = start(&dir, DATA, &[]);
    token(&node);
    kill(node);
    fs::remove_file(dir.path(DATA).join("cluster/node")).expect("remove");

    let first = start(&dir, "first", &[]);
    apply(first.admin, JOB);
    let node = start(&dir, DATA, &["--join", &token(&first)]);

    eventually("the node has the cluster's job", SOON, || {
        run_with(node.admin, &["job", "ls"], "").out.contains("mail")
    });
    for name in ["cluster/authorities", "raft/config"] {
        assert!(dir.path(DATA).join("before-leave-1").join(name).exists(), "{name}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn missing_and_damaged_files_are_named() {
    let dir = Folder::new();
    let data = dir.path(DATA);
    kill(start_with_task(&dir));
    assert!(!run_stopped(&["inspect"], &data).contains("damage"));

    fs::write(data.join("admin.token"), [0xff; 8]).expect("write");
    let node = start(&dir, DATA, &[]);
    must_soon(node.admin, &["job", "pause", "mail"]);
    eventually("the node warns", SOON, || node.output().contains("admin.token was damaged"));
    kill(node);

    fs::remove_dir_all(data.join("journal")).expect("remove");
    fs::remove_file(data.join("jobs/log")).expect("remove");
    fs::write(data.join("replication"), "wrong").expect("write");

    let report = run_stopped(&["inspect"], &data);
    for damage in ["journal is missing", "jobs/log is missing", "replication is damaged"] {
        assert!(report.contains(damage), "{report}");
    }
}
