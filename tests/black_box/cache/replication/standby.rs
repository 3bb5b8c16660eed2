//! A standby cluster on real nodes. The simulation in `shards` covers the faults of the protocol.

use std::io::Write;
use std::time::Instant;

use rustix::process::Signal;
use support::commands::{apply_soon, must_soon, run_with};
use support::http_node::Folder;
use support::{Client, Node, Options, Value, eventually, resp};

use super::{Cluster, SOON, apply_until, call, isolated, try_call};
use crate::cache::memcached::ask;
use crate::control::control_plane;

pub(super) const ALONE: &str = "replicas: 0, acknowledge: primary";
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

pub(super) fn start_east(dir: &Folder) -> Node {
    let directory = dir.path("east").display().to_string();
    Node::start_with(
        Options::default().arg("--data-dir").arg(directory).arg("--peer=127.0.0.1:7911"),
    )
}

pub(super) fn link(from: &Node, name: &str, to: &Node, flags: &[&str]) {
    apply_soon(to.admin, &must_soon(from.admin, &[&["cluster", "export", name], flags].concat()));
}

#[track_caller]
pub(super) fn await_status(node: &Node, text: &str) {
    eventually(text, SOON, || run_with(node.admin, &["status"], "").out.contains(text));
}

#[track_caller]
pub(super) fn await_value(node: &Node, key: &str, value: &str) {
    let expected = Some(Value::Bulk(value.into()));
    eventually(key, SOON, || try_call(node.resp, &format!("GET {key}")) == expected);
}

#[track_caller]
fn await_read_only(node: &Node) {
    eventually("writes get READONLY", SOON, || {
        let Ok(mut client) = Client::try_connect(node.resp) else { return false };
        let sent = client.stream.write_all(&resp::request(&["DEL", "none"]));
        sent.is_ok()
            && matches!(client.try_reply(), Ok(Some(Value::Error(text))) if text.starts_with(b"READONLY"))
    });
}

/// Repeats a switchover, which fails without harm on a busy machine, until `node` is the source.
#[track_caller]
pub(super) fn switch_over(node: &Node) {
    eventually("the switchover succeeds", 3 * SOON, || {
        let output = run_with(node.admin, &["cluster", "switchover"], "");
        output.out.contains("no write was lost") || output.err.contains("is the source;")
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_standby_follows_through_a_failover_and_takes_over_without_a_loss() {
    isolated(|| {
        let dir = Folder::new();
        let (east, mut west) = (start_east(&dir), Cluster::start(|_, options| options));
        link(&east, "east", west.node(0), &["--share", "keys"]);
        link(west.node(0), "west", &east, &["--share", "keys"]);
        apply_until(&east, ALONE, |output| output.good);
        let library = "#!lua name=lib\nredis.register_function{function_name='one', \
                       callback=function() return 1 end, flags={'no-writes'}}";
        call(&east, "MSET a 1 b 2 c 3");
        call(&east, "ACL SETUSER ann on >secret ~* +@read");
        assert!(!east.client().command(&["FUNCTION", "LOAD", library]).is_error());
        call(west.node(0), "SET own 1");
        west.replicate("standbyOf: east");

        await_status(west.node(1), "standby of east: generation 1, lag");
        await_value(west.node(1), "c", "3");
        await_read_only(west.node(2));
        assert_eq!(call(west.node(0), "EXISTS a b own").int(), 2);
        assert_eq!(call(west.node(0), "FCALL_RO one 0").int(), 1);
        call(west.node(0), "AUTH ann secret");
        assert_eq!(call(west.node(0), "ROLE").items()[0], Value::Bulk("slave".into()));

        let primary = west.wait_until_in_sync();
        west.stop(primary, Signal::KILL);
        call(&east, "SET after failover");
        west.restart(primary);
        await_value(west.node(primary), "after", "failover");
        west.wait_until_in_sync();

        eventually("a dry run succeeds", SOON, || {
            let output = run_with(west.node(1).admin, &["cluster", "switchover", "--dry-run"], "");
            output.out.contains("would become the source, and east its standby")
        });
        call(&east, "SET last write");
        switch_over(west.node(1));
        assert_eq!(call(west.node(2), "GET last"), Value::Bulk("write".into()));
        await_read_only(&east);
        apply_until(west.node(0), "standbyOf: east, slowNodes: report", |output| output.good);
        call(west.node(2), "SET from west");
        await_value(&east, "from", "west");

        let linked = control_plane::status(west.node(0))["revision"].to_string();
        apply_until(west.node(0), "slowNodes: report", |output| output.good);
        call(&east, "SET unlinked 1");
        assert_eq!(call(&east, "EXISTS a after from").int(), 3);
        eventually("a rollback cannot link the clusters", SOON, || {
            let output = run_with(west.node(0).admin, &["rollback", &linked], "");
            output.err.contains("would replace this cluster's keys with those of east")
        });
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_standby_needs_the_right_and_resumes_with_a_new_token() {
    isolated(|| {
        let dir = Folder::new();
        let (east, west) = (start_east(&dir), control_plane::start(&dir, "west", &[]));
        let standby = format!("{ALONE}, standbyOf: east");
        link(&east, "east", &west, &["--share", "keys"]);
        apply_until(&west, &standby, |output| output.err.contains("--share keys` here"));
        link(&east, "east", &west, &[]);
        link(&west, "west", &east, &["--share", "keys"]);
        apply_until(&east, ALONE, |output| output.good);
        let sharded = "primaries: 2, standbyOf: east";
        apply_until(&west, sharded, |output| {
            output.err.contains("a sharded cache cannot be a standby")
        });
        apply_until(&west, &standby, |output| !output.good && output.err.contains("--share keys"));

        link(&east, "east", &west, &["--share", "keys"]);
        apply_until(&west, &standby, |output| output.good);
        call(&east, "SET mark 1");
        await_value(&west, "mark", "1");

        must_soon(east.admin, &["cluster", "revoke", "cluster/east", "--share", "keys"]);
        call(&east, "SET mark 2");
        await_status(&west, "lacks the right to share keys");
        await_value(&west, "mark", "1");
        link(&east, "east", &west, &["--share", "keys"]);
        await_value(&west, "mark", "2");
        drop(east);
        await_status(&west, "RemoteCluster east");

        let backup = dir.path("backup").display().to_string();
        let succeeds = |node: &Node, args: &[&str]| {
            eventually(args[1], SOON, || run_with(node.admin, args, "").good);
        };
        succeeds(&west, &["cluster", "backup", "--all", &backup]);
        let new = control_plane::start(&dir, "new", &[]);
        control_plane::token(&new);
        apply_until(&new, ALONE, |output| output.good);
        succeeds(&new, &["cluster", "restore", "--all", "--replace", &backup]);
        await_value(&new, "mark", "2");
        call(&new, "SET mark 3");
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_standby_finds_the_nodes_that_have_joined_since_the_export() {
    isolated(|| {
        let dir = Folder::new();
        let west = control_plane::start(&dir, "west", &[]);
        let link_first = |index: usize, start: &(dyn Fn() -> Node + Sync)| {
            let node = start();
            if index == 0 {
                link(&node, "east", &west, &["--share", "keys"]);
                link(&west, "west", &node, &["--share", "keys"]);
                apply_until(&node, ALONE, |output| output.good);
                apply_until(&west, &format!("{ALONE}, standbyOf: east"), |output| output.good);
                call(&node, "SET mark 1");
                await_value(&west, "mark", "1");
            }
            node
        };
        let mut east = Cluster::start_in(Folder::new(), &link_first, |_, options| options);
        east.replicate("");
        eventually("west knows all nodes", SOON, || {
            west.output().lines().any(|line| line.contains("nodes") && line.contains(":7903"))
        });
        east.stop(0, Signal::TERM);
        call(east.node(1), "SET mark 2");
        await_value(&west, "mark", "2");
    });
}

/// Pipelines reads of all `KEYS`, and returns the value that each has seen for all of them. Returns
/// `None` if a read fails.
fn read_together(client: &mut Client) -> Option<Vec<String>> {
    const SCRIPT: &str = "return redis.call('MGET', unpack(KEYS))";
    let mget = resp::request(&[&["MGET"], &KEYS[..]].concat());
    let script = resp::request(&[&["EVAL_RO", SCRIPT, "8"], &KEYS[..]].concat());
    let gets = KEYS.map(|key| resp::request(&["GET", key])).concat();
    let transaction = [resp::request(&["MULTI"]), gets, resp::request(&["EXEC"])].concat();
    let mut values = Vec::new();
    for (request, replies) in [(mget, 1), (script, 1), (transaction, KEYS.len() + 2)] {
        client.stream.write_all(&request.repeat(20)).ok()?;
        for _ in 0..20 * replies {
            if let Value::Array(items) = client.try_reply().ok()?? {
                assert!(items.iter().all(|it| *it == items[0]), "a part of an MSET: {items:?}");
                values.push(items[0].text());
            }
        }
    }
    (values.len() == 3 * 20).then_some(values)
}

#[test]
#[ignore = "ci: needs root"]
fn reads_at_a_standby_see_whole_transactions_and_need_no_write() {
    isolated(|| {
        let (dir, memcached) = (Folder::new(), "127.0.0.1:11211");
        let flags = ["--shards", "4", "--key-shards=4", "--memcached", memcached];
        let (east, west) = (start_east(&dir), control_plane::start(&dir, "west", &flags));
        link(&east, "east", &west, &["--share", "keys"]);
        link(&west, "west", &east, &["--share", "keys"]);
        apply_until(&east, ALONE, |output| output.good);
        apply_until(&west, &format!("{ALONE}, standbyOf: east"), |output| output.good);
        let mset =
            |value: u32| format!("MSET {}", KEYS.map(|key| format!("{key} {value}")).join(" "));
        call(&east, &mset(0));
        await_value(&west, "a", "0");

        let mut reader = west.client();
        for value in 1..=30 {
            call(&east, &mset(value));
            // Without a pause, so that reads are in progress when the write arrives.
            let deadline = Instant::now() + 3 * SOON;
            loop {
                match read_together(&mut reader) {
                    Some(seen) if seen.contains(&value.to_string()) => break,
                    Some(_) => {}
                    None => reader = west.client(),
                }
                assert!(Instant::now() < deadline, "the standby does not serve write {value}");
            }
        }

        let expected = format!("VALUE a 0 2 {0}\r\n30\r\nEND\r\nVA 2 c{0}\r\n30\r\n", i64::MAX);
        eventually("memcached clients read tokens", SOON, || {
            ask(memcached.parse().unwrap(), "gets a\r\nmg a v c\r\n") == expected
        });
    });
}
