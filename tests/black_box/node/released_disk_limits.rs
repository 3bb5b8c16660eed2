//! Tests that the disk limit of a stopped member holds in an earlier release's Raft log.
//!
//! The archive was written once, by `./test quick released_disk_limits::write_files --ignored`.

use std::time::Duration;

use rustix::process::Signal;
use support::commands::{apply_soon, must, must_soon, run_with};
use support::http_node::Folder;
use support::small_disk::SmallDisk;
use support::{Node, eventually};

use super::released::{archive, end, start, unpack};
use crate::jobs::full_disk::{await_stored_limit, megabyte_of_tasks};

/// The Git commit that wrote the archived files. Its clock was set back, as `released.rs` describes.
const RELEASE: &str = "2c681513";
const ARCHIVE: &str = "disk_limits.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(60);
const FLAGS: [&str; 4] = ["--durability", "none", "--peer", "127.0.0.1:0"];

const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: mail}\n\
    spec: {command: {argv: ['true']}}\n";

fn enqueue_one(node: &Node) {
    must_soon(node.admin, &["job", "enqueue", "mail", "--delay", "36500d"]);
}

#[test]
#[ignore = "ci: slow"]
fn the_stored_limit_of_a_member_holds_until_it_is_removed() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "data", &FLAGS);
    enqueue_one(&node);

    let tasks = megabyte_of_tasks();
    let enqueue = || run_with(node.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks);
    let mut errors = std::iter::repeat_with(enqueue).take(40).map(|output| output.err);
    let error = errors.find(|error| error.contains("no room")).expect("tasks stop before 40 MB");
    assert!(error.contains("the disk of node 2 has no room"), "{error}");

    must_soon(node.admin, &["cluster", "remove", "2"]);
    eventually("the limit is lifted", TIMEOUT, || enqueue().good);
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let _disk = SmallDisk::new(&dir.path("small"), 40);
    let node = start(&dir, "data", &FLAGS);
    apply_soon(node.admin, JOB);

    let token = must(node.admin, &["cluster", "token", "-q"]);
    let member = start(&dir, "small", &["--peer", "127.0.0.1:0", "--join", token.trim()]);
    enqueue_one(&node);
    await_stored_limit(&dir.path("data"), 2);

    end(node, Signal::TERM);
    end(member, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}
