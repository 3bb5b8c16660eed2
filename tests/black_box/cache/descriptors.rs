//! The journal and snapshots of a node whose clients have taken all file descriptors.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use support::http_node::Folder;
use support::resp::Value;
use support::{Client, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(60);
/// With values of 100 KB, more than the first segment and its spare hold.
const KEYS: usize = 80;

fn start(data: &Path, durability: &str) -> Node {
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(options.arg("--durability").arg(durability));

    eventually("the keys are loaded", SOON, || !node.client().call("DBSIZE").is_error());
    node
}

/// Sets the node's soft limit of descriptors, and returns the previous one.
fn limit_descriptors(node: &Node, limit: Option<u64>) -> Option<u64> {
    let pid = Pid::from_raw(node.pid() as i32);
    let limits = Rlimit { current: limit, ..getrlimit(Resource::Nofile) };

    prlimit(pid, Resource::Nofile, limits).expect("a new limit").current
}

fn has_spare_segment(data: &Path) -> bool {
    let mut entries = fs::read_dir(data.join("journal")).expect("the journal").flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|it| it == "new"))
}

fn write_keys(client: &mut Client, prefix: &str) {
    let value = "v".repeat(100_000);

    for number in 0..KEYS {
        let key = format!("{prefix}{number}");
        assert_eq!(client.command(&["SET", &key, &value]), Value::ok(), "{key}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_journal_takes_writes_without_a_free_descriptor() {
    for durability in ["always", "everysec"] {
        let dir = Folder::new();
        let data = dir.path("data");
        let mut node = start(&data, durability);
        let mut client = node.client();
        assert_eq!(client.call("SET first 1"), Value::ok());
        eventually("the next segment exists", SOON, || has_spare_segment(&data));

        let usual = limit_descriptors(&node, Some(3));
        write_keys(&mut client, "during");
        eventually("the log names the cause", SOON, || node.output().contains("current one grows"));
        limit_descriptors(&node, usual);

        eventually("the next segment exists again", SOON, || has_spare_segment(&data));
        write_keys(&mut client, "after");
        assert!(!node.output().contains("disk is full"), "{}", node.output());

        drop(client);
        node.signal(rustix::process::Signal::TERM);
        assert!(node.wait(SOON).success());
        let keys = start(&data, durability).client().call("DBSIZE");
        assert_eq!(keys, Value::Int(2 * KEYS as i64 + 1), "{durability}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_snapshot_without_a_descriptor_is_repeated() {
    let dir = Folder::new();
    let node = start(&dir.path("data"), "everysec");
    let mut client = node.client();
    assert_eq!(client.call("SET first 1"), Value::ok());

    let usual = limit_descriptors(&node, Some(3));
    assert!(!client.call("BGSAVE").is_error());
    eventually("it fails", SOON, || node.output().contains("no snapshot could be stored"));

    limit_descriptors(&node, usual);
    eventually("it is repeated", SOON, || node.output().contains("1 key has been stored"));
}
