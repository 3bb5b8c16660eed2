//! Replicas and standbys hold their primary's keys in cgroups, where an overrun kills them.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use support::http_node::Folder;
use support::memory_group::MemoryGroup;
use support::{Client, Node, Options, Value, eventually, http, resp};

use super::standby::{ALONE, link};
use super::{Cluster, Signal, StopOnDrop, apply_until, call, isolated, run_with, try_call};

const SOON: Duration = Duration::from_secs(120);

/// A directory beside the binary, since the temporary directory may be a tmpfs, which counts as memory.
fn folder_on_disk(name: &str) -> Folder {
    let path =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    std::fs::create_dir_all(&path).expect("a directory");
    Folder(path)
}

fn start_cluster(name: &str, groups: &[MemoryGroup; 3]) -> Cluster {
    let confine = |n: usize, options| groups[n].confine(options);
    Cluster::start_in(folder_on_disk(name), &|_, start| start(), confine)
}

fn start_regions(dir: &Folder, groups: &[MemoryGroup; 2]) -> [Node; 2] {
    [0, 1].map(|n| {
        let options = Options::default()
            .arg("--data-dir")
            .arg(dir.path(&n.to_string()).display().to_string())
            .arg(format!("--peer=127.0.0.1:{}", 7911 + n));
        Node::start_with(groups[n].confine(options))
    })
}

/// Makes `west` the standby of `east`.
fn follow(east: &Node, west: &Node) {
    link(east, "east", west, &["--share", "keys"]);
    link(west, "west", east, &["--share", "keys"]);
    apply_until(east, ALONE, |output| output.good);
    apply_until(west, &format!("{ALONE}, standbyOf: east"), |output| output.good);
}

/// Waits for a state, and fails at once if a node has been killed.
#[track_caller]
fn expect(groups: &[MemoryGroup], what: &str, mut is_reached: impl FnMut() -> bool) {
    eventually(what, SOON, || {
        assert!(groups.iter().all(|group| group.kills() == 0), "killed before {what}");
        is_reached()
    });
}

#[track_caller]
fn expect_three_copies(cluster: &Cluster, groups: &[MemoryGroup]) {
    expect(groups, "all copies are in sync", || {
        let (_, _, metrics) = http::get(cluster.node(0).admin, "/metrics");
        metrics.contains("\ncorelane_replication_in_sync_copies 3\n")
    });
}

/// Sends a command on a new connection. `None` if that is closed.
fn try_command(node: &Node, words: &[&str]) -> Option<Value> {
    let mut client = Client::try_connect(node.resp).ok()?;
    client.stream.write_all(&resp::request(words)).ok()?;
    client.try_reply().ok()?
}

fn is_refused(reply: Option<Value>) -> bool {
    matches!(reply, Some(Value::Error(text)) if text.starts_with(b"OOM"))
}

#[test]
#[ignore = "all: needs root"]
fn a_roomy_primary_refuses_the_long_values_that_its_replicas_cannot_hold() {
    isolated(|| {
        let groups = [512, 128, 128].map(MemoryGroup::new);
        let cluster = start_cluster("long-values", &groups);
        apply_until(cluster.node(0), "replicas: 2", |output| output.good);
        expect_three_copies(&cluster, &groups);

        let mut count = 0;
        for megabytes in [36, 12, 3] {
            let value = "v".repeat(megabytes * 1_000_000);

            expect(&groups, "a write is refused", || {
                count += 1;
                is_refused(try_command(cluster.node(0), &["SET", &format!("key{count}"), &value]))
            });
        }

        expect_three_copies(&cluster, &groups);
        assert!(cluster.node(1).metric("corelane_keys") > 0.0);
    });
}

#[test]
#[ignore = "all: needs root"]
fn small_replicas_give_up_a_resync_of_long_strings() {
    isolated(|| {
        let groups = [256, 128, 128].map(MemoryGroup::new);
        let cluster = start_cluster("long-strings", &groups);

        let value = "v".repeat(24_000_000);
        for key in ["a", "b", "c", "d", "e"] {
            assert_eq!(try_command(cluster.node(0), &["SET", key, &value]), Some(Value::ok()));
        }
        apply_until(cluster.node(0), "replicas: 2", |output| output.good);

        expect(&groups, "both replicas have dropped their copies", || {
            [1, 2].iter().all(|n| cluster.node(*n).output().contains("it drops its copy"))
        });
    });
}

#[test]
#[ignore = "all: needs root"]
fn a_needed_replica_keeps_its_copy_behind_a_long_write_until_flushall() {
    isolated(|| {
        let groups = [512; 3].map(MemoryGroup::new);
        let mut cluster = start_cluster("stuck-write", &groups);
        cluster.replicate("replicas: 2");

        let first = cluster.wait_until_in_sync();
        let needed = (first + 1) % 3;
        cluster.stop((first + 2) % 3, Signal::KILL);

        let primary = cluster.node(first);
        let replica = cluster.node(needed);
        call(primary, "SET kept 1");
        expect(&groups, "the replica has the key", || replica.metric("corelane_keys") > 0.0);

        // The primary must admit the write before it learns that the replica has no room for it.
        let request = resp::request(&["SET", "long", &"v".repeat(70_000_000)]);
        let (head, tail) = request.split_at(request.len() - 2);
        let mut writer = Client::try_connect(primary.resp).expect("a connection");
        writer.stream.write_all(head).expect("the primary reads");

        replica.signal(Signal::STOP);
        writer.stream.write_all(tail).expect("the primary reads");
        expect(&groups, "the primary has the value", || primary.metric("corelane_keys") > 1.0);

        // A node reads its limit once a second.
        groups[needed].lower_limit(128);
        std::thread::sleep(Duration::from_secs(1));
        replica.signal(Signal::CONT);

        expect(&groups, "the replica waits for memory", || {
            format!("{:?}", run_with(replica.admin, &["status"], "")).contains("keeps its copy")
        });
        assert!(replica.metric("corelane_keys") > 0.0);
        assert!(!replica.output().contains("most keys were deleted"));

        // Replies wait for the replica, and the first removal must not hold up the second.
        let mut remover = Client::try_connect(primary.resp).expect("a connection");
        let keys = primary.metric("corelane_keys");
        remover.stream.write_all(&resp::request(&["DEL", "kept"])).expect("the primary reads");
        expect(&groups, "a key is deleted", || primary.metric("corelane_keys") < keys);

        remover.stream.write_all(&resp::request(&["FLUSHALL"])).expect("the primary reads");
        expect(&groups, "the replica resyncs", || {
            replica.output().contains("most keys were deleted")
        });

        expect(&groups, "writes return", || {
            try_call(primary.resp, "SET last 1") == Some(Value::ok())
        });
        assert_eq!(call(primary, "DBSIZE"), Value::Int(1));
    });
}

#[test]
#[ignore = "all: needs root"]
fn equal_nodes_resync_from_a_full_primary_whose_list_keeps_changing() {
    isolated(|| {
        let groups = [128; 3].map(MemoryGroup::new);
        let cluster = start_cluster("full-resync", &groups);
        let primary = cluster.node(0);
        let element = "e".repeat(1_100_000);
        let push = || try_command(primary, &["RPUSH", "list", &element]);
        expect(&groups, "the node is full", || is_refused(push()));

        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    if !matches!(push(), Some(Value::Int(_))) {
                        try_call(primary.resp, "LTRIM list 1 -1");
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
            });

            apply_until(primary, "replicas: 2", |output| output.good);
            expect_three_copies(&cluster, &groups);
        });
    });
}

#[test]
#[ignore = "all: needs root"]
fn a_standby_copies_a_huge_key_under_the_limit_of_its_source() {
    const ELEMENTS: i64 = 1_400;

    isolated(|| {
        let groups = [128; 2].map(MemoryGroup::new);
        let dir = folder_on_disk("huge-standby");
        let [east, west] = start_regions(&dir, &groups);

        let element = "e".repeat(50_000);
        expect(&groups, "the list is complete", || {
            try_command(&east, &["RPUSH", "list", &element]) == Some(Value::Int(ELEMENTS))
        });

        follow(&east, &west);
        expect(&groups, "the standby has the list", || {
            let length = try_call(west.resp, "LLEN list").map_or(0, |reply| reply.int());
            assert!(length == 0 || length == ELEMENTS, "a part of the list is visible");
            length == ELEMENTS
        });
        expect(&groups, "the list has no expiry", || {
            try_call(west.resp, "TTL list") == Some(Value::Int(-1))
        });
    });
}

#[test]
#[ignore = "all: needs root"]
fn a_full_standby_follows_again_once_its_source_has_deleted_keys() {
    isolated(|| {
        let groups = [512, 128].map(MemoryGroup::new);
        let dir = folder_on_disk("full-standby");
        let [east, west] = start_regions(&dir, &groups);
        follow(&east, &west);

        let value = "v".repeat(100_000);
        let set = |key: &str| {
            let is_stored = || try_command(&east, &["SET", key, &value]) == Some(Value::ok());
            expect(&groups, "a key is stored", is_stored);
        };
        let await_copy = |key: &str| {
            let is_copied = || try_command(&west, &["EXISTS", key]) == Some(Value::Int(1));
            expect(&groups, "the standby has a key", is_copied);
        };
        set("first");
        await_copy("first");

        (0..1_400).for_each(|n| set(&format!("key{n}")));
        expect(&groups, "the standby reports its shortage", || {
            west.output().contains("has more keys than fit")
        });

        expect(&groups, "the source is empty", || {
            try_call(east.resp, "FLUSHALL") == Some(Value::ok())
        });
        set("last");
        await_copy("last");
    });
}
