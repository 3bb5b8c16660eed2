//! Tests that this release reads an earlier release's backup of tasks, the data of the node that has
//! restored it, and that node's record of a proxy-only member.
//!
//! The archive was written once, by `./test quick released_restore::write_files --ignored`.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use support::commands::{apply, must, refused, run_with};
use support::http_node::Folder;
use support::http_server::Upstream;
use support::{Node, Options, eventually};

use super::released::{archive, end, run_state, start, unpack};
use crate::control::control_plane::{status, token};

/// The Git commit that wrote the archived files, of version 0.5.0.
const RELEASE: &str = "4457ff4f";
const ARCHIVE: &str = "restore.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(60);

const BACKUP: &str = "data/backup";
/// The data directory of a node that has restored the backup, and was killed.
const RESTORED: &str = "data/restored";

const ANY_PEER_PORT: [&str; 2] = ["--peer", "127.0.0.1:0"];

fn job(spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: mail}}\nspec: {{{spec}}}\n"
    )
}

fn restore(node: &Node, dir: &Folder) {
    let backup = dir.path(BACKUP).display().to_string();
    must(node.admin, &["cluster", "restore", "--all", "--tasks", &backup]);
}

/// Runs the tasks of the backup. Task 1 has lost its priority by throttling, and task 3 is due in 2100.
#[track_caller]
fn expect_backup(node: &Node) {
    eventually("the scheduler", TIMEOUT, || !run_state(node, 3).is_empty());
    must(node.admin, &["job", "resume", "mail"]);

    for (run, output) in [(1, "throttled"), (2, "Grüße")] {
        eventually("a task", TIMEOUT, || run_state(node, run) == "Succeeded");
        let logs = run_with(node.admin, &["job", "logs", &run.to_string()], "");
        assert_eq!(logs.out.trim_end(), output);
    }

    assert_eq!(run_state(node, 3), "Waiting");
    assert_eq!(
        run_with(node.admin, &["job", "enqueue", "mail", "--id", "later"], "").out,
        "run 3\n"
    );
    assert_eq!(node.client().call("GET key").text(), "value");
}

#[test]
#[ignore = "ci: slow"]
fn a_backup_with_tasks_opens() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "new", &ANY_PEER_PORT);

    restore(&node, &dir);
    expect_backup(&node);
}

#[test]
#[ignore = "ci: slow"]
fn a_backup_without_runs_says_so() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "new", &ANY_PEER_PORT);
    let backup = dir.path(BACKUP).display().to_string();

    let restored = run_with(node.admin, &["cluster", "restore", "--all", "--runs", &backup], "");

    assert!(restored.good, "{}", restored.err);
    assert!(restored.err.contains("the backup has no unfinished runs"), "{}", restored.err);
}

#[test]
#[ignore = "ci: slow"]
fn restored_tasks_and_a_proxy_only_member_open() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, RESTORED, &ANY_PEER_PORT);

    expect_backup(&node);

    eventually("the refusal of a vote", TIMEOUT, || {
        refused(node.admin, &["cluster", "promote", "2"]).contains("--proxy-only")
    });
}

fn write_backup(dir: &Folder) {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let handler = Upstream::with(any_port, |line, _| {
        let response = "HTTP/1.1 429 Later\r\nRetry-After: 30\r\nContent-Length: 0\r\n\r\n";
        line.write(response).map(|()| true)
    });

    let data = Folder::new();
    let node = start(&data, "first", &ANY_PEER_PORT);
    let enqueue = |flags: &[&str]| must(node.admin, &[&["job", "enqueue", "mail"], flags].concat());
    node.client().call("SET key value");

    let http = format!("http: {{url: 'http://{}/', method: POST}}", handler.addr);
    apply(node.admin, &job(&format!("{http}, queue: {{rate: 100, period: 1s}}")));
    enqueue(&["--priority", "5", "--body", "throttled"]);
    eventually("the throttled attempt", TIMEOUT, || {
        let runs = must(node.admin, &["job", "runs", "-o", "json"]);
        let runs: Value = serde_json::from_str(&runs).expect("JSON");
        runs[0]["state"] == "Waiting" && runs[0]["tries"] == 1
    });

    must(node.admin, &["job", "pause", "mail"]);
    apply(node.admin, &job("command: {argv: [cat]}"));
    enqueue(&["--body", "Grüße"]);
    enqueue(&["--id", "later", "--at", "2100-01-01T00:00:00Z"]);

    must(node.admin, &["cluster", "backup", "--all", &dir.path(BACKUP).display().to_string()]);
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    std::fs::create_dir(dir.path("data")).expect("a folder");
    write_backup(&dir);

    let node = start(&dir, RESTORED, &["--peer", "127.0.0.1:21021"]);
    restore(&node, &dir);

    // The archived node dials this port, which lies below those that other tests get.
    let flags = ["--peer", "127.0.0.1:21022", "--join", &token(&node), "--proxy-only"];
    let proxy_dir = Folder::new();
    let options =
        Options::default().arg("--data-dir").arg(proxy_dir.path("b").display().to_string());
    let proxy = Node::start_with(flags.into_iter().fold(options, Options::arg));
    eventually("the second member", TIMEOUT, || status(&node)["nodes"][1].is_object());

    end(proxy, Signal::KILL);
    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}
