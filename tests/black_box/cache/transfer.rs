//! Import from Redis and Valkey servers and their RDB files, and export back to them.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use support::node::{binary, fresh_dir};
use support::peer::{Kind, Peer};
use support::resp::render;
use support::{Client, Node, Options, Value, tools};

const SOON: Duration = Duration::from_secs(60);

/// An expiry time in the year 2100, in Unix milliseconds.
const LATER: &str = "4102444800000";

pub(super) fn corelane(args: &[&str]) -> Output {
    tools::run(Command::new(binary()).args(args), SOON)
}

#[track_caller]
pub(super) fn must(args: &[&str]) -> String {
    let output = corelane(args);
    let (out, err) = (&output.stdout, &output.stderr);
    let message = [&out[..], err].concat();
    let message = String::from_utf8_lossy(&message).into_owned();
    assert!(output.status.success(), "{args:?}: {message}");
    message
}

/// Builds a command from `words` followed by the arguments that `item` returns for each number.
fn many(
    words: &[&str],
    numbers: std::ops::Range<i64>,
    item: impl Fn(i64) -> Vec<String>,
) -> Vec<String> {
    words.iter().map(ToString::to_string).chain(numbers.flat_map(item)).collect()
}

/// Writes every value type in each of its RDB encodings.
pub(super) fn fill(client: &mut Client, fields_expire: bool) {
    let text = |n: i64| vec![format!("item {n}")];
    let pair = |n: i64| vec![format!("field {n}"), format!("value {n}")];
    let score = |n: i64| vec![format!("{}", n as f64 / 4.0), format!("member {n}")];
    let words = |line: &str| line.split(' ').map(String::from).collect::<Vec<_>>();
    let mut commands = vec![
        words("SET short value"),
        words("SET number -123456"),
        words("SET binary \r\n\u{0}\u{e9}"),
        vec!["SET".into(), "repeated".into(), "abcabc".repeat(5_000)],
        vec!["SET".into(), "expiring".into(), "x".into(), "PXAT".into(), LATER.into()],
        words("SET gone x PX 1"),
        words("RPUSH list one 2 -3 40000 -5000000000"),
        many(&["RPUSH", "long list"], 0..3_000, text),
        vec!["RPUSH".into(), "wide list".into(), "w".repeat(70_000), "end".into()],
        words("SADD integers 1 -2 300000"),
        words("SADD set a b 3"),
        many(&["SADD", "large set"], 0..1_000, text),
        words("ZADD sorted 1.5 a -inf b 3 c"),
        many(&["ZADD", "large sorted"], 0..1_000, score),
        words("HSET hash a 1 b two"),
        many(&["HSET", "large hash"], 0..1_000, pair),
        words(&format!("PEXPIREAT hash {LATER}")),
    ];
    if fields_expire {
        commands.push(words("HSET timed a 1 b 2"));
        commands.push(words(&format!("HPEXPIREAT timed {LATER} FIELDS 1 a")));
    }
    commands.extend([words("SELECT 3"), words("SET elsewhere x")]);
    for command in commands {
        let reply = client.command(&command);
        assert!(!reply.is_error(), "{:?}: {reply:?}", &command[..2]);
    }
    client.call("SELECT 0");
}

/// Describes all keys of a server, one sorted line per key.
fn content(client: &mut Client) -> Vec<String> {
    let mut all = Vec::new();
    for db in ["0", "3"] {
        client.command(&["SELECT", db]);
        for key in client.call("KEYS *").items() {
            let Value::Bulk(key) = key else { panic!("a key") };
            let ask = |client: &mut Client, words: &[&[u8]]| client.command(words);
            let kind = ask(client, &[b"TYPE", key]).text();
            let held = match &kind[..] {
                "string" => ask(client, &[b"GET", key]),
                "list" => ask(client, &[b"LRANGE", key, b"0", b"-1"]),
                "set" => ask(client, &[b"SMEMBERS", key]),
                "zset" => ask(client, &[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]),
                "hash" => ask(client, &[b"HGETALL", key]),
                other => panic!("a {other}"),
            };
            let mut lines: Vec<String> = match &held {
                Value::Array(items) if kind == "hash" => {
                    items.chunks(2).map(|pair| format!("{pair:?}")).collect()
                }
                Value::Array(items) => items.iter().map(render).collect(),
                one => vec![render(one)],
            };
            if kind != "list" && kind != "zset" {
                lines.sort_unstable();
            }
            // Compare TTLs coarsely, since the servers are read at different times.
            let expires = match ask(client, &[b"PTTL", key]).int() {
                -1 => "never".into(),
                left => format!("in {} days", left / 86_400_000),
            };
            let key = String::from_utf8_lossy(key);
            all.push(format!("{db} {key:?} {kind} {expires} {}", lines.join(" ")));
        }
    }
    client.call("SELECT 0");
    all.sort_unstable();
    all
}

#[track_caller]
pub(super) fn alike(one: &mut Client, two: &mut Client) {
    let (one, two) = (content(one), content(two));
    for (one, two) in one.iter().zip(&two) {
        let truncate = |line: &str| line.chars().take(300).collect::<String>();
        assert!(one == two, "{}\nis not\n{}", truncate(one), truncate(two));
    }
    assert_eq!(one.len(), two.len());
}

fn field_expires(client: &mut Client) -> bool {
    let left = client.call("HPTTL timed FIELDS 2 a b");
    matches!(left.items(), [Value::Int(1..), Value::Int(-1)])
}

fn there_and_back(kind: Kind, shards: &str) {
    let (dir, valkey) = (fresh_dir(), kind == Kind::Valkey);
    let at = |name: &str| dir.join(name).display().to_string();
    let peer = Peer::start_with(kind, &["--dir", &dir.display().to_string()]);
    let mut theirs = Client::connect(peer.addr);
    fill(&mut theirs, valkey);
    std::thread::sleep(Duration::from_millis(2)); // let the key `gone` expire
    assert_eq!(theirs.call("SAVE"), Value::ok());

    let node = || Node::start_with(Options::default().arg("--shards").arg(shards));
    let (from_file, from_server) = (node(), node());
    let (first, second) = (from_file.resp.to_string(), from_server.resp.to_string());
    must(&["import", &at("dump.rdb"), "--to", &first]);
    must(&["import", &format!("redis://{}", peer.addr), "--to", &second]);
    for node in [&from_file, &from_server] {
        alike(&mut theirs, &mut node.client());
        assert!(!valkey || field_expires(&mut node.client()), "fields expire as before");
    }

    must(&["export", &at("ours.rdb"), "--from", &first]);
    let version = std::fs::read(dir.join("ours.rdb")).expect("the file");
    assert_eq!(&version[..9], if valkey { b"VALKEY080" } else { b"REDIS0010" });
    let flags = ["--dir", &dir.display().to_string(), "--dbfilename", "ours.rdb"];
    let again = Peer::start_with(kind, &flags);
    let mut again = Client::connect(again.addr);
    alike(&mut theirs, &mut again);
    assert!(!valkey || field_expires(&mut again));
    drop(peer);
    remove(&dir);
}

pub(super) fn remove(dir: &Path) {
    std::fs::remove_dir_all(dir).expect("remove it");
}

#[test]
#[ignore = "ci: needs Redis"]
fn keys_round_trip_through_redis() {
    there_and_back(Kind::Redis, "1");
}

#[test]
#[ignore = "ci: needs Valkey"]
fn keys_round_trip_through_valkey() {
    there_and_back(Kind::Valkey, "2");
}

#[test]
#[ignore = "ci: needs Redis"]
fn streams_are_imported_with_their_groups() {
    let dir = fresh_dir();
    let peer = Peer::start_with(Kind::Redis, &["--dir", &dir.display().to_string()]);
    let mut theirs = Client::connect(peer.addr);
    theirs.call("XADD stream 1-1 field value");
    theirs.call("XGROUP CREATE stream group 0");
    theirs.call("XREADGROUP GROUP group me COUNT 1 STREAMS stream >");
    theirs.call("SET string x");
    assert_eq!(theirs.call("SAVE"), Value::ok());
    let file = dir.join("dump.rdb").display().to_string();
    for from in [file, format!("redis://{}", peer.addr)] {
        let node = Node::start_with(Options::default());
        let output = corelane(&["import", &from, "--to", &node.resp.to_string()]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        for query in ["XRANGE stream - +", "XPENDING stream group"] {
            assert_eq!(node.client().call(query), theirs.call(query));
        }
        assert_eq!(node.client().call("GET string").text(), "x");
    }
    remove(&dir);
}

/// An export can be piped into an import, and writes nothing but the RDB data to stdout.
#[test]
#[ignore = "ci: slow"]
fn export_pipes_into_import() {
    let [one, two] = [(); 2].map(|()| Node::start_with(Options::default()));
    fill(&mut one.client(), true);
    let script = "\"$0\" export - --from $1 | \"$0\" import - --to $2; test ! -e ./-";
    let dir = fresh_dir();
    let mut shell = Command::new("bash");
    shell.args(["-o", "pipefail", "-ec", script]).arg(binary()).current_dir(&dir);
    let output = tools::run(shell.args([&one.resp, &two.resp].map(ToString::to_string)), SOON);
    assert!(output.status.success(), "{output:?}");
    alike(&mut one.client(), &mut two.client());
    assert!(field_expires(&mut two.client()), "which only the first bytes of the file tell");
    let none = corelane(&["import", "-", "--to", &two.resp.to_string()]);
    let stderr = String::from_utf8_lossy(&none.stderr).into_owned();
    assert!(stderr.starts_with("corelane: standard input: this is no RDB file"), "{stderr}");
    remove(&dir);
}

#[test]
fn a_key_that_exists_ends_an_import() {
    let dir = fresh_dir();
    let file = dir.join("keys.rdb").display().to_string();
    let node = Node::start_with(Options { password: Some("secret".into()), ..Options::default() });
    let mut client = node.client();
    client.call("MSET a old b old");
    let password = dir.join("password");
    std::fs::write(&password, "secret\r\nnotes\n").expect("a password");
    let password = password.display().to_string();
    let (address, url) = (node.resp.to_string(), format!("redis://:secret@{}", node.resp));
    must(&["export", &file, "--from", &address, "--password-file", &password]);
    client.call("DEL b");
    client.call("SET a new");

    let import = ["import", &file[..], "--to", &url];
    let refused = corelane(&import);
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("a exists in database 0") && stderr.contains("--replace"), "{stderr}");
    assert!(stderr.contains("imported before this error"), "{stderr}");

    must(&[&import[..], &["--skip"]].concat());
    assert_eq!(client.call("MGET a b"), Value::Array(["new", "old"].map(bulk).into()));
    must(&[&import[..], &["--replace"]].concat());
    assert_eq!(client.call("GET a").text(), "old");
    std::fs::write(dir.join("letter.txt"), "dear reader").expect("no RDB file");
    let letter = dir.join("letter.txt").display().to_string();
    for (from, reason) in [("nowhere.rdb", "No such file"), (&letter, "this is no RDB file")] {
        let output = corelane(&["import", from, "--to", &url]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(1) && stderr.contains(reason), "{stderr}");
    }
    remove(&dir);
}

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}
