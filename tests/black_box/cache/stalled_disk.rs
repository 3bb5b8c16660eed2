//! A single node whose disk hangs without an error.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use support::commands::run_with;
use support::hanging_sync::HangingSync;
use support::http_node::Folder;
use support::resp::request;
use support::{Node, Options, Value, eventually, http};

const SOON: Duration = Duration::from_secs(60);

fn readiness(node: &Node) -> [u16; 3] {
    ["/readyz", "/readyz/cache", "/readyz/sync"].map(|path| http::get(node.admin, path).0)
}

fn is_in_journal(data: &Path, text: &str) -> bool {
    let files = std::fs::read_dir(data.join("journal")).expect("the journal").flatten();
    let segments = files.map(|file| file.path()).filter(|path| path.extension().is_none());
    segments
        .filter_map(|path| std::fs::read(path).ok())
        .any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

fn start(disk: &HangingSync, data: &Path, durability: &str) -> Node {
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(disk.options(0, options.arg("--durability").arg(durability)));
    eventually("the node is ready", SOON, || readiness(&node) == [200; 3]);
    node
}

fn wait_for_stall(node: &Node) {
    eventually("the stall is noticed", SOON, || node.metric("corelane_journal_stalled") == 1.0);
    let status = run_with(node.admin, &["status", "--strict", "--exit-code"], "");
    assert!(!status.good && status.out.contains("its disk is stalled"), "{status:?}");
}

#[test]
fn a_crash_during_a_hanging_sync_keeps_the_writes() {
    let (disk, dir) = (HangingSync::build(), Folder::new());
    let data = dir.path("data");
    let mut node = start(&disk, &data, "everysec");
    let mut client = node.client();
    disk.hang(0);
    assert_eq!(client.call("SET first 1"), Value::ok());
    wait_for_stall(&node);
    // More than the first segment holds.
    let value = "v".repeat(100_000);
    (0..30).for_each(|n| assert_eq!(client.command(&["SET", &n.to_string(), &value]), Value::ok()));
    assert_eq!(client.call("SET last written-during-the-stall"), Value::ok());
    eventually("the write is in the file", SOON, || is_in_journal(&data, "during-the-stall"));
    assert!(node.metric("corelane_journal_unsynced_seconds") >= 2.0);
    assert_eq!(readiness(&node), [200; 3]);
    node.signal(Signal::KILL);
    node.wait(SOON);

    disk.heal(0);
    assert_eq!(start(&disk, &data, "everysec").client().call("DBSIZE").int(), 32);
}

#[test]
#[ignore = "ci: slow"]
fn the_cache_is_not_ready_while_replies_wait_for_a_stalled_disk() {
    let (disk, dir) = (HangingSync::build(), Folder::new());
    let node = start(&disk, &dir.path("data"), "always");
    let mut client = node.client();
    disk.hang(0);
    client.send(&request(&["SET", "key", "1"]));
    wait_for_stall(&node);
    assert_eq!(readiness(&node), [200, 503, 200]);
    disk.heal(0);
    assert_eq!(client.reply(), Value::ok());
    eventually("the node is ready", SOON, || readiness(&node) == [200; 3]);
}

#[test]
#[ignore = "all: slow"]
fn status_reports_a_disk_that_limits_the_writes() {
    let disk = HangingSync::build();
    let dir = Folder::new();
    let node = start(&disk, &dir.path("data"), "everysec");
    let is_reported = || {
        let status = run_with(node.admin, &["status"], "").out;
        status.contains("its disk limits the writes") && status.contains("Use a faster disk")
    };
    assert!(!is_reported());

    // The problem lasts for ten seconds, which a busy machine can miss.
    eventually("the slow disk is reported", 3 * SOON, || {
        overload(&disk, &node);
        is_reported()
    });

    eventually("the problem ends", SOON, || !is_reported());
}

/// Writes more than the journal's backlog may hold, and makes the rest wait for two seconds.
fn overload(disk: &HangingSync, node: &Node) {
    disk.hang(0);
    let mut client = node.client();
    let writer = std::thread::spawn(move || {
        let value = "v".repeat(1 << 20);
        // 64 MiB can be unwritten, and as much again unsynced.
        (0..140).all(|_| client.command(&["SET", "key", &value]) == Value::ok())
    });

    eventually("the writer waits", SOON, || {
        node.metric("corelane_journal_waiting_connections") > 0.0
    });
    std::thread::sleep(Duration::from_secs(2));

    disk.heal(0);
    assert!(writer.join().expect("the writer"), "each write is acknowledged");
}
