//! Tests that this release reads what an earlier release has left for a restart or a recovery: the
//! file `eviction`, a snapshot with a JSON document in parts, and a cluster's identity.
//!
//! The archive was written once, by `./test quick released_recovery::write_files --ignored`. Its CA
//! expires in 2036. A recovery also keeps an expired CA, and the tests request no certificate from it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Map, Value, json};
use support::commands::{must, run_with};
use support::http_node::Folder;
use support::node::binary;
use support::{Node, eventually, http, tools};

use super::released::{archive, end, start, unpack};

/// The Git commit that wrote the archived files.
const RELEASE: &str = "5d9cea6a";
const ARCHIVE: &str = "recovery.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The data directory of a single node after a clean stop.
const CACHE: &str = "data/cache";
/// The data directory of a node after `cluster leave --keep-configuration`.
const SURVIVOR: &str = "data/survivor";
const BACKUP: &str = "data/backup";
/// The CA certificates of the lost cluster, in PEM.
const AUTHORITIES: &str = "data/authorities.pem";

const ANY_PEER_PORT: [&str; 2] = ["--peer", "127.0.0.1:0"];

/// The LFU counter of a new key. The key `keyN` was read N times.
const NEW_KEY_COUNTER: i64 = 5;
const KEYS: i64 = 10;

fn start_cache(dir: &Folder, shards: &str) -> Node {
    let node = start(dir, CACHE, &["--shards", shards, "--maxmemory-policy", "allkeys-lfu"]);
    assert_eq!(node.client().call("CONFIG SET lfu-log-factor 0 lfu-decay-time 0").text(), "OK");
    node
}

/// Returns a document whose array, object and string are each too large for one part of a snapshot.
fn large_document() -> Value {
    let array: Vec<Value> = (0..30_000).map(|n| json!(format!("element {}", n % 97))).collect();
    let object: Map<String, Value> =
        (0..3_000).map(|n| (format!("member {n:04}"), json!("value ".repeat(20)))).collect();

    json!({"array": array, "nested": {"object": object, "string": "Grüße ".repeat(50_000)}, "z": 1})
}

/// The CA certificates. `None` while the node cannot respond yet.
fn authorities(node: &Node) -> Option<String> {
    let (_, _, body) = http::get(node.admin, "/api/v1/certificates/authorities");
    let response: Value = serde_json::from_str(&body).ok()?;
    response["authorities"].as_str().map(String::from)
}

/// Returns the columns of a service's row in `cluster tokens`.
#[track_caller]
fn token_row(node: &Node, service: &str) -> Vec<String> {
    let table = must(node.admin, &["cluster", "tokens"]);
    let row = table.lines().find(|row| row.split_whitespace().any(|column| column == service));
    row.expect("a token").split_whitespace().map(String::from).collect()
}

/// Runs `cluster token`, whose note about a missing default route is ignored.
#[track_caller]
fn create_token(node: &Node, flags: &[&str]) {
    let output = run_with(node.admin, &[&["cluster", "token"], flags].concat(), "");
    assert!(output.good, "{output:?}");
}

#[track_caller]
fn expect_identity(node: &Node, dir: &Folder) {
    let expected = fs::read_to_string(dir.path(AUTHORITIES)).expect("certificates");
    eventually("the former CA", TIMEOUT, || authorities(node).as_ref() == Some(&expected));

    assert_eq!(token_row(node, "api").last().expect("a state"), "valid");
    assert_eq!(token_row(node, "old").last().expect("a state"), "revoked");
}

#[test]
#[ignore = "ci: slow"]
fn eviction_counters_and_a_document_in_parts_open() {
    for shards in ["1", "3"] {
        let dir = unpack(RELEASE, ARCHIVE);
        let node = start_cache(&dir, shards);
        let mut client = node.client();

        for n in 0..KEYS {
            let command = format!("OBJECT FREQ key{n}");
            eventually(&command, TIMEOUT, || client.call(&command).int() == NEW_KEY_COUNTER + n);
        }

        let text = client.call("JSON.GET document").text();
        let expected = large_document().to_string();
        assert!(text == expected, "the document differs, and has {} bytes", text.len());
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_identity_in_a_backup_opens() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, "restored", &ANY_PEER_PORT);

    must(node.admin, &["cluster", "restore", &dir.path(BACKUP).display().to_string()]);
    expect_identity(&node, &dir);
}

#[test]
#[ignore = "ci: slow"]
fn the_identity_of_a_survivor_opens() {
    let dir = unpack(RELEASE, ARCHIVE);
    let node = start(&dir, SURVIVOR, &ANY_PEER_PORT);

    create_token(&node, &[]);
    expect_identity(&node, &dir);
}

fn write_cache(dir: &Folder) {
    let node = start_cache(dir, "2");
    let mut client = node.client();

    for n in 0..KEYS {
        client.call(&format!("SET key{n} value"));
        for _ in 0..n {
            client.call(&format!("GET key{n}"));
        }
    }

    let document = large_document().to_string();
    assert_eq!(client.command(&["JSON.SET", "document", "$", &document]).text(), "OK");
    assert_eq!(client.call("SAVE").text(), "OK");

    end(node, Signal::TERM);
    assert!(dir.path(CACHE).join("eviction").exists());
}

fn write_identity(dir: &Folder) {
    let node = start(dir, SURVIVOR, &["--shards", "1", "--peer", "127.0.0.1:0"]);
    for service in ["api", "old"] {
        create_token(&node, &["--service", service, "--valid", "73000d"]);
    }
    must(node.admin, &["cluster", "revoke", "--id", &token_row(&node, "old")[0]]);

    must(node.admin, &["cluster", "backup", &dir.path(BACKUP).display().to_string()]);
    fs::write(dir.path(AUTHORITIES), authorities(&node).expect("certificates")).expect("a file");
    end(node, Signal::TERM);

    let mut leave = Command::new(binary());
    leave.args(["cluster", "leave", "--keep-configuration"]).arg(dir.path(SURVIVOR));
    tools::must(&mut leave, TIMEOUT);
    assert!(dir.path(SURVIVOR).join("identity").exists());
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    fs::create_dir(dir.path("data")).expect("a folder");

    write_cache(&dir);
    write_identity(&dir);
    archive(&dir, RELEASE, ARCHIVE);
}
