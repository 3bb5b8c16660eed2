//! Regression tests for imports and exports that silently lost keys.

use std::process::Command;
use std::time::Duration;

use support::certificates::Authority;
use support::node::fresh_dir;

use support::resp::request;
use support::{Node, Options, Value, tools};

use super::transfer::{alike, corelane, fill, must, remove};
use crate::proxy::tls::port;

fn node(shards: &str) -> Node {
    Node::start_with(Options::default().arg("--shards").arg(shards))
}

fn url(node: &Node, path: &str) -> String {
    format!("redis://{}{path}", node.resp)
}

#[track_caller]
fn must_fail(args: &[&str], reason: &str) {
    let output = corelane(args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains(reason), "{args:?}: {stderr}");
}

fn add_strings(node: &Node, count: usize) {
    let (mut client, value) = (node.client(), "v".repeat(1_000));
    client.send(
        &(0..count).flat_map(|n| request(&["SET", &n.to_string(), &value])).collect::<Vec<u8>>(),
    );
    assert!(client.replies(count).iter().all(|reply| *reply == Value::ok()));
}

#[test]
#[ignore = "ci: slow"]
fn an_export_has_the_keys_of_its_first_chunk() {
    let (source, unchanged, copy, dir) = (node("3"), node("1"), node("1"), fresh_dir());
    for node in [&source, &unchanged] {
        fill(&mut node.client(), false);
        add_strings(node, 1_000);
    }
    let (mut exporter, mut writer) = (source.client(), source.client());
    let mut changes = [
        "LMOVE list moved LEFT RIGHT",
        "RENAME sorted renamed",
        "SUNIONSTORE set integers set",
        "MSET short new number new created new",
        "SWAPDB 0 1",
        "FLUSHALL",
    ]
    .into_iter();
    let mut file = Vec::new();
    while let Value::Bulk(chunk) = exporter.call("CL.EXPORT") {
        file.extend(chunk);
        if let Some(change) = changes.next() {
            assert!(!matches!(writer.call(change), Value::Error(_)), "{change}");
        }
    }
    assert_eq!(changes.len(), 0, "all changes were made during the export");
    let path = dir.join("keys.rdb").display().to_string();
    std::fs::write(&path, file).expect("write the file");
    must(&["import", &path, "--to", &url(&copy, "")]);
    alike(&mut unchanged.client(), &mut copy.client());
    remove(&dir);
}

#[test]
#[ignore = "ci: needs redis-cli"]
fn redis_cli_fetches_an_rdb_file() {
    let (source, copy, dir) = (node("2"), node("1"), fresh_dir());
    fill(&mut source.client(), true);
    let path = dir.join("keys.rdb").display().to_string();
    let mut cli = Command::new("redis-cli");
    let output =
        tools::run(cli.args(["-u", &url(&source, ""), "--rdb", &path]), Duration::from_secs(60));
    assert!(output.status.success(), "{output:?}");
    must(&["import", &path, "--to", &url(&copy, "")]);
    alike(&mut source.client(), &mut copy.client());
    remove(&dir);
}

#[test]
#[ignore = "ci: slow"]
fn the_path_of_a_url_selects_a_database() {
    let (source, target) = (node("1"), node("1"));
    let (mut theirs, mut ours) = (source.client(), target.client());
    ["SET k theirs", "SELECT 2", "SET m 1"].into_iter().for_each(|line| drop(theirs.call(line)));
    ours.call("SET k mine");
    must(&["import", &url(&source, "/2"), "--to", &url(&target, "/3"), "--replace"]);
    must_fail(
        &["import", &url(&source, ""), "--to", &url(&target, "/0"), "--replace"],
        "several databases",
    );
    assert_eq!((ours.call("GET k").text(), ours.call("DBSIZE")), ("mine".into(), Value::Int(1)));
    ours.call("SELECT 3");
    assert_eq!((ours.call("GET m").text(), ours.call("DBSIZE")), ("1".into(), Value::Int(1)));
    must_fail(&["import", "redis://127.0.0.1:1/2", "--to", &url(&target, "")], "127.0.0.1:1: ");
}

#[test]
fn a_cluster_is_imported_from_all_primaries() {
    let source = Node::start_with(Options::default().arg("--shards").arg("3"));
    let target = node("1");
    add_strings(&source, 300);
    must(&["import", &format!("redis://{}", source.cluster[1]), "--to", &url(&target, "")]);
    assert_eq!(target.client().call("DBSIZE"), Value::Int(300));
}

#[test]
#[ignore = "ci: slow"]
fn an_incomplete_import_fails_and_says_what_is_missing() {
    let (source, target, dir) = (node("1"), node("1"), fresh_dir());
    add_strings(&source, 1_500);
    let at = |name: &str| dir.join(name).display().to_string();
    let (base, to) = (at("appendonly.aof.1.base.rdb"), url(&target, ""));
    must(&["export", &base, "--from", &url(&source, "")]);

    let commands = request(&["SET", "later", "1"]);
    let with_preamble = [std::fs::read(&base).expect("the export"), commands.clone()].concat();
    std::fs::write(at("appendonly.aof"), with_preamble).expect("write the file");
    must_fail(&["import", &at("appendonly.aof"), "--to", &to], "the commands behind the RDB data");
    std::fs::write(at("appendonly.aof.1.incr.aof"), commands).expect("write the file");
    must_fail(
        &["import", &base, "--to", &to, "--skip"],
        "the commands in appendonly.aof.1.incr.aof",
    );

    target.client().call("CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru");
    must_fail(&["import", &url(&source, ""), "--to", &to, "--replace"], "evict");
    remove(&dir);
}

#[test]
fn a_source_that_requires_tls_is_read() {
    let authority = Authority::new();
    let mut options =
        Options::default().arg("--resp-tls").arg("127.0.0.1:0").arg("--https").arg("off");
    options.args.extend(authority.issue("source", "localhost").flags());
    let (source, target) = (Node::start_with(options), node("1"));
    source.client().call("SET k v");
    let tls_port = port(&source, "resp-tls");
    let import = ["import", &format!("rediss://localhost:{tls_port}"), "--to", &url(&target, "")];
    must_fail(&import, "certificate");
    must(&[&import[..], &["--cacert", &authority.file().display().to_string()]].concat());
    assert_eq!(target.client().call("GET k").text(), "v");
}

#[test]
fn a_stream_above_the_argument_limit_is_imported_in_pieces() {
    let (source, target) = (node("1"), node("2"));
    let (mut client, body) = (source.client(), "x".repeat(100_000));
    (1..=15).for_each(|n| drop(client.command(&["XADD", "s", &format!("{n}-1"), "body", &body])));
    for command in [
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g worker COUNT 3 STREAMS s >",
        "XDEL s 2-1 15-1",
        "EXPIRE s 9000",
    ] {
        assert!(!client.call(command).is_error(), "{command}");
    }
    target.client().call("CONFIG SET proto-max-bulk-len 1mb");
    let import = ["import", &url(&source, ""), "--to", &url(&target, ""), "--replace"];
    must(&import);
    let query = "XINFO STREAM s FULL COUNT 0";
    assert!(target.client().call(query) == client.call(query), "the streams differ");
    assert!(target.client().call("TTL s").int() > 0);

    client.call("SETRANGE wide 2000000 x");
    must_fail(&import, "wide has a part of 2000001 bytes");
}
