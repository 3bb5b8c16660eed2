//! Many clients that block in XREADGROUP on streams of different shards.

use std::collections::BTreeSet;
use std::time::Duration;

use support::resp::{self, Value};
use support::{Client, Node, eventually};

const STREAMS: [&str; 3] = ["a", "b", "c"];

/// Creates a group on all streams and blocks `count` readers in it.
fn blocked_readers(node: &Node, group: &str, count: usize) -> Vec<Client> {
    let blocked = || node.info("blocked_clients").parse::<usize>().expect("a number");
    let (mut client, expected) = (node.client(), blocked() + count);
    for stream in STREAMS {
        assert_eq!(client.call(&format!("XGROUP CREATE {stream} {group} $ MKSTREAM")), Value::ok());
    }
    let block = |n| {
        let line = format!("XREADGROUP COUNT 1 GROUP {group} w{n} BLOCK 0 STREAMS a b c > > >");
        let mut reader = node.client();
        reader.send(&resp::request(&line.split(' ').collect::<Vec<_>>()));
        reader
    };
    let readers = (0..count).map(block).collect();
    eventually("all readers block", Duration::from_secs(30), || blocked() == expected);
    readers
}

/// The number of distinct entries in the readers' replies.
fn distinct_entries(readers: &mut [Client]) -> usize {
    let entry = |reader: &mut Client| format!("{:?}", reader.reply().items()[0]);
    readers.iter_mut().map(entry).collect::<BTreeSet<_>>().len()
}

fn entry_wakes_one_reader_per_group(driver: &str) {
    const READERS: usize = 60;
    let node = Node::start(driver);
    let mut groups = ["g", "h"].map(|group| blocked_readers(&node, group, READERS));
    let has_mesh = node.info("corelane_shards") != "1";
    let messages = || if has_mesh { node.metric("corelane_mesh_messages_total") } else { 0.0 };
    let (mut client, before) = (node.client(), messages());
    for n in 0..READERS {
        let stream = STREAMS[n % 3];
        client.call(&format!("XADD {stream} * job {n}"));
        for group in ["g", "h"] {
            eventually("a reader gets the entry", Duration::from_secs(30), || {
                let pending = client.call(&format!("XPENDING {stream} {group}"));
                pending.items()[0].int() as usize == n / 3 + 1
            });
        }
    }
    let per_entry = (messages() - before) / READERS as f64;
    assert!(per_entry < 200.0, "{per_entry} messages between shards per entry");
    for readers in &mut groups {
        assert_eq!(distinct_entries(readers), READERS);
    }
}

fn burst_of_entries_reaches_all_readers(driver: &str) {
    let node = Node::start(driver);
    let (mut readers, mut client) = (blocked_readers(&node, "g", 20), node.client());
    let script = "for n = 1, 20 do redis.call('xadd', KEYS[1], '*', 'job', n) end";
    client.command(&["EVAL", script, "1", "b"]);
    assert_eq!(distinct_entries(&mut readers), 20);
}

fn all_readers_fail_when_group_or_stream_is_deleted(driver: &str) {
    for line in ["XGROUP DESTROY b g", "DEL c"] {
        let node = Node::start(driver);
        let readers = blocked_readers(&node, "g", 10);
        assert_eq!(node.client().call(line).int(), 1);
        for mut reader in readers {
            assert!(matches!(reader.reply(), Value::Error(_)), "after {line}");
        }
    }
}

on_any_driver!(
    #[ignore = "ci: slow"]
    entry_wakes_one_reader_per_group,
    burst_of_entries_reaches_all_readers,
    all_readers_fail_when_group_or_stream_is_deleted,
);
