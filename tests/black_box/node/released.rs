//! Data stored by released versions opens in the current version: keys, documents, job runs and
//! cluster membership.
//!
//! `tests/released/COMMIT` has data directories as the binary of that commit left them when it was
//! killed or stopped. Its clock was set back by 400 days, so the certificates of the nodes have
//! expired. To add a release:
//!
//! ```sh
//! cat > old <<'END'
//! #!/bin/sh
//! LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1 FAKETIME=-400d \
//!     FAKETIME_DONT_FAKE_MONOTONIC=1 exec /path/to/released/corelane "$@"
//! END
//! chmod +x old
//! CORELANE_BINARY=$PWD/old CORELANE_RELEASE=COMMIT \
//!     ./test quick released::write_files --ignored --exact
//! ```

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use support::commands::{apply, apply_soon, must, run_with};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::resp::displayed;
use support::{Client, Node, Options, eventually, root, tools};

const SOON: Duration = Duration::from_secs(20);

/// The Git commits of the earlier releases whose data directories are archived as test fixtures.
const RELEASES: [&str; 1] = ["65b804b"];

/// The commands that produced the keys in the archived data directories: some before the snapshot,
/// some after it. Keys with a five-minute TTL have expired by the time the files are read.
const WRITES: &[&str] = &[
    "MSET string one overwritten old removed x number 41",
    "SET expiring x PXAT 4102444800000",
    "SET persisted x PXAT 4102444800000",
    "SET expired x PX 300000",
    "HSET hash a 1 b 2 c 3",
    "HSET fields f 1 g 2 h 3",
    "HPEXPIREAT fields 4102444800000 FIELDS 1 f",
    "HPEXPIRE fields 300000 FIELDS 1 g",
    "RPUSH list a b c d e",
    "SADD set a b c",
    "SADD numbers 1 2 3",
    "ZADD ranking 1 a 2.5 b -inf c",
    "SAVE",
    "SET overwritten new",
    "DEL removed",
    "PERSIST persisted",
    "INCR number",
    "APPEND string !",
    "SETRANGE gap 2 end",
    "SETEX later 1000000000 x",
    "PEXPIREAT later 4102444800001",
    "HSET hash d 4",
    "HDEL hash a",
    "HINCRBY hash b 5",
    "HPEXPIREAT hash 4102444800002 FIELDS 1 c",
    "LPUSH list z",
    "LINSERT list BEFORE b i",
    "LSET list 1 A",
    "LREM list 1 d",
    "SADD set d",
    "SREM set a",
    "ZINCRBY ranking 2 a",
    "ZREM ranking c",
    "PEXPIREAT set 4102444800003",
    "RENAME numbers renamed",
    "COPY ranking copied",
    "SMOVE set renamed d",
    // Keys of several slots, which belong to several shards, change together.
    "MULTI",
    "SET {1}transaction x",
    "SET {2}transaction y",
    "RPUSH {3}transaction z",
    "EXEC",
    "EVAL redis.call('set',KEYS[1],1)redis.call('sadd',KEYS[2],2)return(KEYS[3]) 3 {4}s {5}s {6}s",
    "SELECT 3",
    "SET swapped x",
    "SWAPDB 3 4",
    "SELECT 5",
    "SET emptied x",
    "FLUSHDB",
    "SELECT 15",
    "RPUSH last x",
];

/// Commands, and the replies that every later release must give for the keys in the archived data
/// directories.
const ANSWERS: &[(&str, &str)] = &[
    ("MGET string overwritten persisted number", r#"["one!" "new" "x" "42"]"#),
    ("EXISTS removed expired numbers", ":0"),
    ("DBSIZE", ":21"),
    ("PEXPIRETIME expiring", ":4102444800000"),
    ("PEXPIRETIME persisted", ":-1"),
    ("PEXPIRETIME later", ":4102444800001"),
    ("GET gap", r#""\x00\x00end""#),
    ("HMGET hash a b c d", r#"[$-1 "7" "3" "4"]"#),
    ("HPEXPIRETIME hash FIELDS 2 b c", "[:-1 :4102444800002]"),
    ("HMGET fields f g h", r#"["1" $-1 "3"]"#),
    ("HPEXPIRETIME fields FIELDS 2 f h", "[:4102444800000 :-1]"),
    ("LRANGE list 0 -1", r#"["z" "A" "i" "b" "c" "e"]"#),
    ("SMISMEMBER set a b c d", "[:0 :1 :1 :0]"),
    ("PEXPIRETIME set", ":4102444800003"),
    ("SMISMEMBER renamed 1 2 3 d", "[:1 :1 :1 :1]"),
    ("ZRANGE ranking 0 -1 WITHSCORES", r#"["b" "2.5" "a" "3"]"#),
    ("ZRANGE copied 0 -1 WITHSCORES", r#"["b" "2.5" "a" "3"]"#),
    ("MGET {1}transaction {2}transaction {4}s", r#"["x" "y" "1"]"#),
    ("LRANGE {3}transaction 0 -1", r#"["z"]"#),
    ("SISMEMBER {5}s 2", ":1"),
    ("HLEN many", ":300"),
    ("HGET many field299", r#""value299""#),
    ("STRLEN long", ":300000"),
    ("SELECT 3", "+OK"),
    ("DBSIZE", ":0"),
    ("SELECT 4", "+OK"),
    ("GET swapped", r#""x""#),
    ("SELECT 5", "+OK"),
    ("DBSIZE", ":0"),
    ("SELECT 15", "+OK"),
    ("LRANGE last 0 -1", r#"["x"]"#),
];

fn fill(client: &mut Client) {
    for words in WRITES {
        let reply = client.call(words);
        assert!(!reply.is_error(), "{words}: {reply:?}");
    }
    client.call("SELECT 0");
    let fields = (0..300).flat_map(|n| [format!("field{n}"), format!("value{n}")]);
    let many: Vec<String> = ["HSET", "many"].map(String::from).into_iter().chain(fields).collect();
    assert_eq!(client.command(&many).int(), 300);
    assert!(!client.command(&["SET", "long", &"long ".repeat(60_000)]).is_error());
}

#[track_caller]
fn expect_keys(node: &Node) {
    let mut client = node.client();
    for (words, expected) in ANSWERS {
        assert_eq!(displayed(client.call(words), false), *expected, "{words}");
    }
}

/// The configuration documents in the archived data directories, including a route that needs no
/// backend.
const DOCUMENTS: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: moved}
spec:
  rules:
  - matches: [{path: {value: /old}}]
    filters:
    - type: RequestRedirect
      requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /new}, statusCode: 302}
---
apiVersion: v1
kind: Secret
metadata: {name: secret}
stringData: {key: hidden}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: per-client}
spec:
  targetRefs: [{name: moved}]
  limits: [{name: per-client, rate: 100, period: 1h, key: [client.address]}]
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: 123mb}
";

/// Returns the job documents of the archived data directories. All jobs except `missed` are started
/// manually.
fn jobs() -> String {
    let job = |name: &str, more: &str, script: &str| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
             spec:\n  {more}\n  command: {{argv: [sh, -c, '{script}']}}\n"
        )
    };
    let by_hand = "schedule: \"@yearly\"\n  missedRuns: skip";
    // The first attempt is still running when the node is killed.
    let long = "echo attempt $CORELANE_ATTEMPT; [ $CORELANE_ATTEMPT = 2 ] || sleep 60";
    [
        job("good", by_hand, "echo hello"),
        job("bad", by_hand, "echo sorry; exit 3"),
        job("once", &format!("{by_hand}\n  delivery: atMostOnce"), long),
        job("again", by_hand, long),
        job("missed", "schedule: \"@monthly\"", "echo late"),
    ]
    .concat()
}

fn run_jobs(node: &Node) {
    must(node.admin, &["job", "pause", "good"]);
    for (run, name, state) in [
        (1, "good", "Succeeded"),
        (2, "bad", "Failed"),
        (3, "once", "Running"),
        (4, "again", "Running"),
    ] {
        assert_eq!(must(node.admin, &["job", "run", name]), format!("run {run}\n"));
        eventually(name, SOON, || run_state(node, run) == state);
    }
}

/// Returns the state of a run, or an empty string if the run is unknown or there is no scheduler
/// yet.
pub(super) fn run_state(node: &Node, run: u64) -> String {
    let output = run_with(node.admin, &["job", "runs", "-o", "json"], "");
    let runs: Vec<Value> = serde_json::from_str(&output.out).unwrap_or_default();
    let run = runs.into_iter().find(|known| known["run"] == run);
    run.map_or_else(String::new, |run| run["state"].as_str().expect("a state").to_owned())
}

#[track_caller]
fn expect_documents(node: &Node) {
    let response = HttpClient::connect(node.http[0]).get("/old");
    assert_eq!(response.status, 302);
    assert!(response.field("location").expect("a place").ends_with("/new"), "{response:?}");
    assert_eq!(node.info("maxmemory"), (123 << 20).to_string());
    // Ignore stderr: without a majority, these commands warn about stale data.
    let read = |args: &[&str]| run_with(node.admin, args, "").out;
    let secret = read(&["get", "secret", "secret", "-o", "yaml"]);
    assert!(secret.contains("key: '***'") || secret.contains("key: \"***\""), "{secret}");
    let history = read(&["history"]);
    assert!(history.contains("HTTPRoute moved created"), "{history}");
}

#[track_caller]
fn expect_jobs(node: &Node) {
    for (run, state) in [(1, "Succeeded"), (2, "Failed"), (3, "Unknown"), (4, "Succeeded")] {
        eventually(&format!("run {run}: {state}"), SOON, || run_state(node, run) == state);
    }
    // A run that was missed while the node was down.
    eventually("a late run", SOON, || run_state(node, 5) == "Succeeded");
    let jobs = must(node.admin, &["job", "ls", "-o", "json"]);
    let jobs: Vec<Value> = serde_json::from_str(&jobs).expect("JSON");
    let good = jobs.iter().find(|job| job["name"] == "good").expect("the job");
    assert!(good.to_string().contains("aused"), "it is still paused: {good}");
    assert_eq!(must(node.admin, &["job", "run", "good"]), "run 6\n");
}

/// Returns the directory with the archives of a release.
fn folder_of(release: &str) -> PathBuf {
    root().join("tests/released").join(release)
}

/// Unpacks the archive `file`, with data directories written by an earlier release, into a
/// temporary directory.
pub(crate) fn unpack(release: &str, file: &str) -> Folder {
    let dir = Folder::new();
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(folder_of(release).join(file)).arg("-C").arg(&dir.0);
    tools::must(&mut tar, SOON);
    dir
}

/// Writes the data directory `data` in `dir` to a new archive of a release.
pub(crate) fn archive(dir: &Folder, release: &str, file: &str) {
    let archive = folder_of(release).join(file);
    assert!(!archive.exists(), "released files never change");
    fs::create_dir_all(folder_of(release)).expect("a folder");
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--exclude=lock", "-I", "gzip -9", "-cf"]);
    tools::must(tar.arg(archive).arg("-C").arg(&dir.0).arg("data"), SOON);
}

pub(super) fn start(dir: &Folder, name: &str, flags: &[&str]) -> Node {
    let data = dir.path(name).display().to_string();
    let options = Options::default().arg("--data-dir").arg(data).arg("--worker");
    Node::start_with(flags.iter().fold(options, |options, flag| options.arg(*flag)))
}

pub(super) fn end(mut node: Node, signal: Signal) {
    node.signal(signal);
    node.wait(SOON);
}

#[test]
#[ignore = "ci: slow"]
fn a_standalone_data_directory_opens() {
    for release in RELEASES {
        for (number, shards) in ["1", "3"].into_iter().enumerate() {
            let dir = unpack(release, "alone.tar.gz");
            let node = start(&dir, "data", &["--shards", shards]);
            expect_keys(&node);
            expect_documents(&node);
            expect_jobs(&node);
            // The node keeps writing to these files, and can open them again.
            apply(node.admin, "apiVersion: v1\nkind: Secret\nmetadata: {name: new}\n");
            node.client().call("SELECT 15");
            assert!(node.client().call("BGSAVE").text().contains("start"));
            end(node, if number == 0 { Signal::KILL } else { Signal::TERM });
            let node = start(&dir, "data", &["--shards", "2"]);
            expect_keys(&node);
            expect_documents(&node);
            eventually("the newest run", SOON, || run_state(&node, 6) == "Succeeded");
        }
    }
}

/// Opens data that three shards wrote before a clean shutdown, without any documents.
#[test]
#[ignore = "ci: slow"]
fn data_of_several_shards_opens() {
    for release in RELEASES {
        for shards in ["1", "2", "3"] {
            let dir = unpack(release, "shards.tar.gz");
            let node = start(&dir, "data", &["--shards", shards]);
            expect_keys(&node);
        }
    }
}

/// Starts the clusters whose data directories earlier releases wrote. Their members reuse stored
/// peer ports, so this runs in a private network namespace.
#[test]
#[ignore = "ci: needs root"]
fn clusters() {
    tools::alone(module_path!(), "clusters");
}

mod in_a_network_of_its_own {
    #[test]
    #[ignore = "inner: another test runs it in a network of its own"]
    fn clusters() {
        for release in super::RELEASES {
            super::a_cluster_of_one(release);
            super::a_cluster_of_three(release);
        }
    }
}

/// Opens a one-node cluster whose log starts with a snapshot and whose certificate has expired.
fn a_cluster_of_one(release: &str) {
    let dir = unpack(release, "one.tar.gz");
    let node = start(&dir, "data", &[]);
    expect_documents(&node);
    expect_jobs(&node);
    eventually("it has a new certificate", SOON, || {
        node.output().contains("certificate for other nodes is renewed")
    });
    let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: new}\n";
    eventually("it decides", SOON, || run_with(node.admin, &["apply", "-f", "-"], secret).good);
    // Ignore stderr, which has a note if there is no default route.
    let line = run_with(node.admin, &["cluster", "token"], "").out;
    let join = line.trim_end().strip_prefix("corelane serve --join ").expect("a line to paste");
    let second = start(&dir, "second", &["--join", join, "--peer", "127.0.0.1:0"]);
    eventually("it has the configuration", SOON, || {
        HttpClient::connect(second.http[0]).get("/old").status == 302
    });
}

/// Opens a three-node cluster with expired certificates. Each node serves alone, and together they
/// regain a quorum.
fn a_cluster_of_three(release: &str) {
    let dir = unpack(release, "three.tar.gz");
    let third = start(&dir, "c", &[]);
    expect_documents(&third);
    assert_eq!(third.client().call("GET name").text(), "c");
    let others = ["a", "b"].map(|name| start(&dir, name, &[]));
    crate::control::control_plane::settled(&third, 3);
    apply_soon(others[0].admin, "apiVersion: v1\nkind: Secret\nmetadata: {name: new}\n");
    crate::control::control_plane::settled(&third, 3);
    for (node, name) in others.iter().zip(["a", "b"]) {
        expect_documents(node);
        assert_eq!(node.client().call("GET name").text(), name);
    }
    for (run, state) in [(1, "Succeeded"), (2, "Failed")] {
        eventually("a run that was known", SOON, || run_state(&others[1], run) == state);
    }
}

/// An archive's file name, its data directories, and the function that writes them.
type Archive = (&'static str, &'static [&'static str], fn(&Folder));

/// Writes the archived data directories of a release, using that release's binary. The module
/// documentation has the steps.
#[test]
#[ignore = "by hand: once for each release"]
fn write_files() {
    let release = std::env::var("CORELANE_RELEASE").expect("CORELANE_RELEASE=COMMIT");
    fs::create_dir_all(folder_of(&release)).expect("a folder");
    let archives: [Archive; 4] = [
        ("alone.tar.gz", &["data"], write_alone),
        ("shards.tar.gz", &["data"], write_shards),
        ("one.tar.gz", &["data"], write_cluster_of_one),
        ("three.tar.gz", &["a", "b", "c"], write_cluster_of_three),
    ];
    for (file, names, write) in archives {
        let (file, dir) = (folder_of(&release).join(file), Folder::new());
        // Existing archives must never change.
        if !file.exists() {
            write(&dir);
            let mut tar = Command::new("tar");
            tar.args(["--owner=0", "--group=0", "--exclude=lock", "-I", "gzip -9", "-cf"]);
            tools::must(tar.arg(file).arg("-C").arg(&dir.0).args(names), SOON);
        }
    }
}

fn write_alone(dir: &Folder) {
    let node = start(dir, "data", &["--shards", "1", "--durability", "always"]);
    fill(&mut node.client());
    apply(node.admin, DOCUMENTS);
    apply(node.admin, &jobs());
    run_jobs(&node);
    end(node, Signal::KILL);
}

fn write_shards(dir: &Folder) {
    let node = start(dir, "data", &["--shards", "3"]);
    fill(&mut node.client());
    end(node, Signal::TERM);
}

/// Writes the data directory of a one-node cluster, with enough Raft entries that the log is
/// compacted and starts with a snapshot.
fn write_cluster_of_one(dir: &Folder) {
    let node = start(dir, "data", &["--peer", "127.0.0.1:21010"]);
    apply(node.admin, DOCUMENTS);
    must(node.admin, &["cluster", "token"]);
    apply(node.admin, &jobs());
    for _ in 0..2_600 {
        must(node.admin, &["cluster", "token"]);
        must(node.admin, &["cluster", "token"]);
        must(node.admin, &["job", "pause", "bad"]);
        must(node.admin, &["job", "resume", "bad"]);
    }
    run_jobs(&node);
    end(node, Signal::KILL);
}

fn write_cluster_of_three(dir: &Folder) {
    let node = start(dir, "a", &["--peer", "127.0.0.1:21011"]);
    apply(node.admin, DOCUMENTS);
    let line = must(node.admin, &["cluster", "token"]);
    let join = line.trim_end().strip_prefix("corelane serve --join ").expect("a line to paste");
    let others = [("b", "127.0.0.1:21012"), ("c", "127.0.0.1:21013")]
        .map(|(name, peer)| start(dir, name, &["--join", join, "--peer", peer]));
    crate::control::control_plane::settled(&node, 3);
    apply(node.admin, &jobs());
    run_jobs(&node);
    let nodes = [node].into_iter().chain(others);
    for (node, name) in nodes.zip(["a", "b", "c"]) {
        node.client().command(&["SET", "name", name]);
        end(node, Signal::TERM);
    }
}
