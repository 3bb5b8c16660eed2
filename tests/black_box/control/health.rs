//! Cluster failures that must be reported and recovered from: a full disk, a lost majority, and a
//! cloned node.

use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use support::commands::{apply, apply_soon, must, must_soon, refused, run_with};
use support::http_node::Folder;
use support::peer::free_address;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually, http, tools};

const SOON: Duration = Duration::from_secs(90);

fn start(dir: &Folder, name: &str, peer: &str, flags: &[&str]) -> Node {
    let data = dir.path(name).display().to_string();
    let all = ["--data-dir", &data, "--peer", peer, "--worker", "--durability", "none"];
    Node::start_with(
        all.iter().chain(flags).fold(Options::default(), |options, flag| options.arg(*flag)),
    )
}

/// Starts nodes that address each other by host name and join with a token file.
fn cluster<const N: usize>(dir: &Folder, names: [&str; N]) -> [Node; N] {
    let token = dir.path("token").display().to_string();
    let nodes = names.map(|name| {
        if name != names[0] {
            return start(dir, name, "localhost:0", &["--join-file", &token]);
        }
        let first = start(dir, name, "localhost:0", &[]);
        std::fs::write(&token, must(first.admin, &["cluster", "token"])).expect("write");
        first
    });
    let voters = if N < 3 { 1 } else { 3 };
    for node in &nodes {
        eventually("the groups are complete", SOON, || {
            has_metric(node, &format!("corelane_raft_voters{{group=\"jobs\"}} {voters}"))
                && has_metric(node, &format!("corelane_raft_members{{group=\"jobs\"}} {N}"))
        });
    }
    nodes
}

fn has_metric(node: &Node, sample: &str) -> bool {
    http::get(node.admin, "/metrics").2.lines().any(|line| line == sample)
}

fn status(node: &Node) -> String {
    must(node.admin, &["status"])
}

fn job(name: &str, action: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec: {{schedule: '@yearly', {action}}}\n"
    )
}

#[test]
#[ignore = "ci: needs root"]
fn a_voter_reports_a_full_disk_and_catches_up() {
    let dir = Folder::new();
    let disk = SmallDisk::new(&dir.path("c"), 64);
    let [first, _second, third] = cluster(&dir, ["a", "b", "c"]);
    disk.fill();
    // Each write takes at least one block of the 8 MiB that the log has preallocated.
    let padding = "x".repeat(900_000);
    for n in 0..10 {
        apply_soon(
            first.admin,
            &job("big", &format!("http: {{url: 'http://127.0.0.1:9/', body: {padding}{n}}}")),
        );
    }
    let failed = |value: u8| {
        has_metric(&third, &format!("corelane_task_failed{{task=\"raft_config\"}} {value}"))
    };
    eventually("the metric shows it", SOON, || failed(1));
    eventually("status shows it", SOON, || {
        status(&third).contains("failing: cannot write the Raft log")
    });
    assert!(!run_with(third.admin, &["status", "--exit-code"], "").good);
    let rejection = refused(third.admin, &["upgrade"]);
    assert!(rejection.contains("not upgraded, since it cannot write"), "{rejection}");
    disk.free();
    eventually("it catches up", SOON, || {
        failed(0) && has_metric(&third, "corelane_config_revision 10")
    });
    eventually("all are ready", SOON, || {
        run_with(first.admin, &["status", "--exit-code"], "").good
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_member_restarts_on_a_full_disk() {
    let dir = Folder::new();
    let disk = SmallDisk::new(&dir.path("a"), 64);
    let peer = free_address().to_string();
    let mut node = start(&dir, "a", &peer, &[]);
    must(node.admin, &["cluster", "token"]);
    for name in ["first", "second", "third"] {
        apply_soon(node.admin, &job(name, "http: {url: 'http://127.0.0.1:9/'}"));
        if name == "first" {
            disk.fill();
        }
        node.signal(Signal::TERM);
        assert!(node.wait(SOON).success(), "{}", node.output());
        node = start(&dir, "a", &peer, &[]);
    }
    eventually("all jobs are listed", SOON, || {
        let listed = run_with(node.admin, &["job", "ls"], "").out;
        ["first", "second", "third"].iter().all(|name| listed.contains(name))
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_member_without_quorum_warns_and_reads_its_local_copy() {
    let dir = Folder::new();
    let [mut first, second] = cluster(&dir, ["a", "b"]);
    eventually("both are listed by name", SOON, || {
        status(&second).matches("localhost:").count() == 2
            && must_soon(first.admin, &["audit"]).contains("cluster join 2 at localhost:")
    });
    apply(first.admin, &job("broken", "command: {argv: [sh, -c, 'exit 3']}"));
    eventually("the run starts", SOON, || {
        run_with(first.admin, &["job", "run", "broken"], "").good
    });
    eventually("the failure is reported", SOON, || {
        first.errors_after(0).contains("run 1 of job broken ended as Failed: exit status 3")
            && has_metric(&first, "corelane_job_failures_total{job_name=\"broken\"} 1")
    });
    eventually("the member has a leader", SOON, || {
        has_metric(&second, "corelane_raft_has_quorum{group=\"jobs\"} 1")
            && has_metric(&second, "corelane_config_revision 1")
    });
    first.signal(Signal::KILL);
    first.wait(SOON);
    eventually("the quorum is lost", SOON, || {
        has_metric(&second, "corelane_raft_has_quorum{group=\"jobs\"} 0")
    });
    for command in ["ls", "runs"] {
        let output = run_with(second.admin, &["job", command], "");
        assert!(output.good && output.err.contains("may be old"), "{command}: {}", output.err);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_copy_of_a_node_is_refused_and_named() {
    let dir = Folder::new();
    let [first, second] = cluster(&dir, ["a", "b"]);
    apply_soon(first.admin, &job("any", "command: {argv: ['true']}"));
    // This file is written after the log, so the copy will include its cluster membership.
    eventually("the member has stored it", SOON, || dir.path("b/configuration").exists());
    second.signal(Signal::STOP);
    tools::must(Command::new("cp").arg("-a").arg(dir.path("b")).arg(dir.path("copy")), SOON);
    second.signal(Signal::CONT);
    let copy = start(&dir, "copy", "127.0.0.2:0", &[]);
    eventually("status names it", SOON, || {
        status(&first).contains("failing: a second process at 127.0.0.")
    });
    eventually("it is told", SOON, || {
        (copy.errors_after(0) + &second.errors_after(0)).contains("another process is node 2")
    });
    drop(copy);
    eventually("all are ready", SOON, || {
        run_with(first.admin, &["status", "--exit-code"], "").good
    });
}

#[test]
#[ignore = "ci: slow"]
fn deleting_a_file_makes_one_revision() {
    let dir = Folder::new();
    let node = start(&dir, "a", "localhost:0", &[]);
    let jobs: String =
        (0..120).map(|n| job(&format!("j{n}"), "command: {argv: ['true']}")).collect();
    apply(node.admin, &jobs);
    let output = run_with(node.admin, &["delete", "-f", "-"], &jobs);
    assert!(output.good && output.out.ends_with("revision 2\n"), "{}", output.err);
    assert_eq!(must(node.admin, &["rollback", "1"]).matches("created").count(), 120);
}
