//! A thread whose wait fails either goes on, or ends the whole process and names the cause.

use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use support::commands::{apply_soon, must};
use support::http_node::Folder;
use support::light_worker::{LightWorker, worker_token};
use support::peer::free_address;
use support::sidecar::Sidecar;
use support::threads::FailingWaits;
use support::{Node, Options, Value, eventually};

const LIMIT: Duration = Duration::from_secs(20);
const BAD_DESCRIPTOR: &str = "Bad file descriptor";

on_each_driver!(
    #[ignore = "ci: needs root"]
    a_shard_survives_transient_errors_and_no_others,
);

/// Breaks the waits of a thread for good, and returns the line that names it after the node's exit.
#[track_caller]
fn failure_line(mut node: Node, thread: &str, errno: &str) -> String {
    let _fault = FailingWaits::inject(node.pid(), thread, errno, 10_000);
    assert_eq!(node.wait(LIMIT).code(), Some(1));
    let (log, name) = (node.errors_after(0), format!("(thread {thread})"));
    log.lines().find(|line| line.ends_with(&name)).expect("the thread is named").into()
}

fn member(dir: &Folder) -> Node {
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    Node::start_with(options.arg("--peer").arg(free_address().to_string()))
}

fn a_shard_survives_transient_errors_and_no_others(driver: &str) {
    let node = Node::start_with(Options::driver(driver).arg("--shards").arg("4"));
    let mut client = node.client();
    let mut faults = Vec::new();
    for (shard, errno) in ["ENOMEM", "EAGAIN", "EBUSY"].into_iter().enumerate() {
        let fault = FailingWaits::inject(node.pid(), &format!("shard-{shard}"), errno, 5);
        eventually("the waits fail", LIMIT, || {
            assert_eq!(client.call("DBSIZE"), Value::Int(0));
            fault.count() == 5
        });
        faults.push(fault);
    }
    assert_eq!(client.call("DBSIZE"), Value::Int(0));
    assert_eq!(
        failure_line(node, "shard-3", "EBADF"),
        "corelane: the event loop has failed: Bad file descriptor (os error 9) (thread shard-3)"
    );
}

#[test]
#[ignore = "ci: needs root"]
fn a_failed_limit_service_ends_the_node() {
    let node = Node::start_with(Options::default());
    let line = failure_line(node, "limits", "EBADF");
    assert!(line.contains(BAD_DESCRIPTOR), "{line}");
}

#[test]
#[ignore = "ci: needs root"]
fn failed_replication_ends_the_node() {
    let dir = Folder::new();
    let node = member(&dir);
    worker_token(&node, &[]); // founds the cluster
    let keyspace = "{apiVersion: corelane.dev/v1, kind: Keyspace, metadata: {name: default}, \
        spec: {cluster: {replicas: 0, acknowledge: primary}}}";
    apply_soon(node.admin, keyspace);
    let line = failure_line(node, "replication", "EBADF");
    assert!(line.contains(&format!("replication has failed: {BAD_DESCRIPTOR}")), "{line}");
}

/// tokio panics when its wait fails. The test build unwinds, which alone would end only the thread.
#[test]
#[ignore = "ci: slow"]
fn a_panic_ends_the_node() {
    for thread in ["admin", "jobs-group"] {
        let dir = Folder::new();
        let mut node = member(&dir);
        worker_token(&node, &[]);
        let _fault = FailingWaits::inject(node.pid(), thread, "EBADF", 1);
        assert!(!node.wait(LIMIT).success(), "{thread}");
        let log = node.output();
        assert!(log.contains(&format!("thread '{thread}'")) && log.contains(BAD_DESCRIPTOR));
    }
}

#[test]
#[ignore = "ci: slow"]
fn sidecars_and_workers_end_with_their_threads() {
    let dir = Folder::new();
    let node = member(&dir);
    for thread in ["shard-0", "agent"] {
        let mut sidecar = Sidecar::start(&node, "web", "--upstream 0=api");
        let _fault = FailingWaits::inject(sidecar.pid(), thread, "EBADF", 1);
        assert!(!sidecar.wait().success(), "{thread}");
        assert!(sidecar.output().contains(BAD_DESCRIPTOR), "{thread}");
    }
    let mut worker = LightWorker::start(&worker_token(&node, &[]), &[]);
    let _fault = FailingWaits::inject(worker.pid(), "corelane", "EBADF", 1);
    assert!(!worker.wait().success());
    assert!(worker.log().contains(BAD_DESCRIPTOR));
}

#[test]
#[ignore = "ci: needs root"]
fn the_limit_of_threads_does_not_end_the_node() {
    let dir = Folder::new();
    let node = member(&dir);
    let fault = FailingWaits::refuse_new_threads(node.pid(), "admin");
    must(node.admin, &["status"]);
    drop(fault);
    worker_token(&node, &[]); // founds the cluster, whose status needs a further thread
    let fault = FailingWaits::refuse_new_threads(node.pid(), "admin");
    eventually("the start of a thread fails", LIMIT, || {
        must(node.admin, &["status"]);
        fault.count() > 0
    });
}

/// glommio panics if it runs out of descriptors while it opens its first file on a device.
#[test]
#[ignore = "ci: slow"]
fn the_limit_of_descriptors_does_not_end_the_node() {
    let dir = Folder::new();
    let node = member(&dir);
    let mut client = node.client();
    assert_eq!(client.call("SET key 1").text(), "OK");
    let is_free = |number: &u64| {
        std::fs::symlink_metadata(format!("/proc/{}/fd/{number}", node.pid())).is_err()
    };
    let maximum = getrlimit(Resource::Nofile).maximum;
    for spare in [2, 3, 4, 5] {
        let limit = Rlimit { current: (0..).filter(is_free).nth(spare), maximum };
        prlimit(Pid::from_raw(node.pid() as i32), Resource::Nofile, limit).expect("prlimit");
        client.call("SAVE"); // may fail
        assert_eq!(client.call("GET key").text(), "1");
    }
}
