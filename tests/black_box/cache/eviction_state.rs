//! The idle times and counters of keys survive a clean stop, an upgrade and an import.

use std::time::Duration;

use rustix::process::Signal;
use support::http_node::Folder;
use support::upgrade::Installation;
use support::{Node, Options, Value, eventually};

use super::transfer::must;

const SOON: Duration = Duration::from_secs(60);
const KEYS: usize = 20;
const HITS: i64 = 3;
/// The LFU counter of a new key.
const NEW_KEY: i64 = 5;

fn lfu_options() -> Options {
    Options::default().arg("--shards").arg("2").arg("--maxmemory-policy").arg("allkeys-lfu")
}

fn use_keys(node: &Node) {
    let mut client = node.client();
    assert_eq!(client.call("CONFIG SET lfu-log-factor 0 lfu-decay-time 0"), Value::ok());

    for n in 0..KEYS {
        client.call(&format!("SET key{n} value"));
        for _ in 0..HITS {
            client.call(&format!("GET key{n}"));
        }
    }
}

fn counters(node: &Node) -> Vec<i64> {
    let mut client = node.client();
    assert_eq!(client.call("CONFIG SET lfu-decay-time 0"), Value::ok());

    (0..KEYS).map(|n| client.call(&format!("OBJECT FREQ key{n}")).int()).collect()
}

fn expect_counters(node: &Node) {
    eventually("the counters are back", SOON, || counters(node) == [NEW_KEY + HITS; KEYS]);
}

#[test]
#[ignore = "ci: slow"]
fn a_clean_stop_keeps_the_counters_and_a_crash_does_not() {
    let folder = Folder::new();
    let data_dir = folder.path("data").display().to_string();
    let start = || Node::start_with(lfu_options().arg("--data-dir").arg(&data_dir));

    let mut node = start();
    use_keys(&node);
    node.signal(Signal::TERM);
    assert!(node.wait(SOON).success());

    let mut node = start();
    expect_counters(&node);
    node.signal(Signal::KILL);
    node.wait(SOON);

    assert_eq!(counters(&start()), [NEW_KEY; KEYS]);
}

#[test]
#[ignore = "ci: slow"]
fn an_upgrade_keeps_the_counters() {
    let installation = Installation::new();
    let mut node = Node::start_with(installation.options(lfu_options()));
    use_keys(&node);

    node.signal(Signal::USR2);
    assert!(node.wait(SOON).success());

    expect_counters(&node);
}

#[test]
fn an_import_reads_idle_times() {
    let folder = Folder::new();
    let path = folder.path("dump.rdb");
    // The string `k` has been idle for 1,000 s. A checksum of 0 is not verified.
    let file = b"REDIS0009\xfe\x00\xf8\x43\xe8\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0";
    std::fs::write(&path, file).expect("a file");

    let node = Node::start_with(Options::default());
    must(&["import", &path.display().to_string(), "--to", &format!("redis://{}", node.resp)]);

    let mut client = node.client();
    assert!((1_000..2_000).contains(&client.call("OBJECT IDLETIME k").int()));
    assert_eq!(client.call("GET k").text(), "v");
}
