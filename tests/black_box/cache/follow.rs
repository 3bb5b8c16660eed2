//! `corelane import --follow` from real servers.

use std::io::{self, BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::node::binary;
use support::peer::{Kind, Peer};
use support::{Client, Node, Options, Value, eventually};

use super::transfer::{alike, corelane, fill};

const SOON: Duration = Duration::from_secs(60);
const NO_DELAY: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

/// A running `import --follow`.
pub(super) struct Follower {
    child: Child,
    output: Box<dyn BufRead + Send>,
}

impl Follower {
    /// Starts `import --follow`, and returns once the keys have been copied.
    pub(super) fn start(from: SocketAddr, to: SocketAddr) -> Self {
        Self::start_with_hangup("--default-signal=HUP", from, to)
    }

    /// Starts the import through `env`, whose `option` sets the disposition of SIGHUP.
    fn start_with_hangup(option: &str, from: SocketAddr, to: SocketAddr) -> Self {
        let mut command = Command::new("env");
        command.arg(option).arg(binary());
        command.args(["import", "--follow", &format!("redis://{from}"), "--to", &to.to_string()]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the import starts");
        let output = Box::new(BufReader::new(child.stdout.take().expect("a pipe")));
        let mut follower = Self { child, output };
        follower.wait_for("lag: ");
        follower
    }

    #[track_caller]
    fn wait_for(&mut self, text: &str) {
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(text)), "the import has ended without `{text}`");
    }

    /// Sends Ctrl-C, and waits until all writes are applied.
    #[track_caller]
    pub(super) fn finish(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the import runs");
        self.wait_for("are applied");
        assert!(self.child.wait().expect("a status").success());
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn writes_during_and_after_the_copy_arrive_once() {
    for (kind, is_diskless) in [(Kind::Valkey, "yes"), (Kind::Redis, "no")] {
        let dir = support::http_node::Folder::new();
        let directory = dir.0.display().to_string();
        let flags = [
            "--dir",
            &directory,
            "--repl-diskless-sync",
            is_diskless,
            "--repl-diskless-sync-delay",
            "0",
        ];
        let (source, node) = (Peer::start_with(kind, &flags), Node::start_with(Options::default()));
        let mut client = Client::connect(source.addr);
        fill(&mut client, is_diskless == "yes");
        let follower = std::thread::scope(|scope| {
            let follower = scope.spawn(|| Follower::start(source.addr, node.resp));
            while !follower.is_finished() {
                client.call("INCR counter");
            }
            follower.join().expect("the import runs")
        });
        for command in [
            "MULTI",
            "LPOP list",
            "SELECT 3",
            "APPEND elsewhere y",
            "EXEC",
            "SET third 3 EX 4000000",
            "SELECT 0",
            "SPOP set",
            "INCRBYFLOAT float 0.1",
            "PERSIST expiring",
            "RENAME short renamed",
            "DEL number binary",
        ] {
            assert!(!client.call(command).is_error(), "{command}");
        }
        client.command(&["EVAL", "redis.call('INCR', 'a') redis.call('INCR', 'b')", "0"]);
        follower.finish();
        alike(&mut client, &mut node.client());
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_source_that_forbids_replication_is_named() {
    let (source, node) = (Peer::start(Kind::Valkey), Node::start_with(Options::default()));
    Client::connect(source.addr).call("ACL SETUSER default -psync");
    let output = corelane(&[
        "import",
        "--follow",
        &format!("redis://{}", source.addr),
        "--to",
        &node.resp.to_string(),
    ]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("rejects PSYNC: NOPERM"), "{error}");
}

#[test]
fn a_corelane_source_is_pointed_to_a_standby() {
    let node = Node::start_with(Options::default());
    let (source, target) = (format!("redis://{}", node.resp), Node::start_with(Options::default()));
    let output = corelane(&["import", "--follow", &source, "--to", &target.resp.to_string()]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("standbyOf"), "{error}");
}

#[track_caller]
fn run_all(client: &mut Client, commands: &[&str]) {
    for command in commands {
        let reply = client.call(command);
        assert!(!reply.is_error(), "{command}: {reply:?}");
    }
}

#[track_caller]
fn assert_same_replies(source: &mut Client, node: &Node, queries: &[&str]) {
    let mut target = node.client();
    for query in queries {
        assert_eq!(target.call(query), source.call(query), "{query}");
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn keys_and_fields_that_are_renewed_late_do_not_expire() {
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let mut client = Client::connect(source.addr);
    // In import mode this client can renew what has expired, as if the follower lagged behind.
    run_all(&mut client, &["CONFIG SET import-mode yes", "CLIENT IMPORT-SOURCE ON"]);
    let create = |client: &mut Client, key: &str| {
        client.command(&["HSET", key, "user", "ada", "views", "1"]);
        client.command(&["HPEXPIREAT", key, "1000", "FIELDS", "1", "user"]);
        client.command(&["PEXPIREAT", key, "1000"]);
    };
    create(&mut client, "copied");
    run_all(&mut client, &["SET stale x PXAT 1000"]);
    let follower = Follower::start(source.addr, node.resp);
    create(&mut client, "streamed");
    run_all(&mut client, &["SET counter 41 PXAT 1000", "INCR counter", "RENAME counter renamed"]);
    run_all(&mut client, &["EXPIRE renamed 9000", "SET short x EX 9000"]);
    for key in ["copied", "streamed"] {
        client.command(&["HINCRBY", key, "views", "1"]);
        client.command(&["HEXPIRE", key, "8000", "FIELDS", "1", "user"]);
        client.command(&["EXPIRE", key, "9000"]);
    }
    follower.finish();
    for key in ["copied", "streamed"] {
        assert_eq!(node.client().command(&["HGET", key, "user"]).text(), "ada", "{key}");
        let queries = ["HMGET K user views", "HPEXPIRETIME K FIELDS 2 user views", "PEXPIRETIME K"];
        for query in queries {
            assert_same_replies(&mut client, &node, &[&query.replace(" K", &format!(" {key}"))]);
        }
    }
    assert_same_replies(&mut client, &node, &["PEXPIRETIME renamed", "PEXPIRETIME short"]);
    assert_eq!(node.client().call("GET renamed").text(), "42");
    assert_eq!(node.client().call("EXISTS stale").int(), 0);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_flush_is_replayed_only_onto_the_keys_of_its_own_import() {
    let sources = [(); 2].map(|()| Peer::start_with(Kind::Valkey, &NO_DELAY));
    let mut client = Client::connect(sources[0].addr);
    let node = Node::start_with(Options::default());
    let expect_refusal = |mut follower: Follower, client: &mut Client| {
        client.call("FLUSHDB");
        assert_eq!(follower.child.wait().expect("a status").code(), Some(1));
        assert_eq!(node.client().call("EXISTS kept"), Value::Int(1));
    };

    let follower = Follower::start(sources[0].addr, node.resp);
    run_all(&mut node.client(), &["CLIENT GETNAME", "CONFIG RESETSTAT"]);
    run_all(&mut client, &["SET flushed 1", "FLUSHALL", "SET kept 1"]);
    eventually("the writes arrive", SOON, || node.client().call("EXISTS kept") == Value::Int(1));
    assert_eq!(node.client().call("DBSIZE"), Value::Int(1));

    // Another import has come and gone.
    Follower::start(sources[1].addr, node.resp).finish();
    expect_refusal(follower, &mut client);

    // The target has begun with a key.
    expect_refusal(Follower::start(sources[0].addr, node.resp), &mut client);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_failed_import_leaves_the_real_expiry_times() {
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let mut client = Client::connect(source.addr);
    client.call("SET k v EX 9000");
    let mut follower = Follower::start(source.addr, node.resp);
    client.call("CLIENT KILL TYPE replica");
    assert_eq!(follower.child.wait().expect("a status").code(), Some(1));
    assert_same_replies(&mut client, &node, &["GET k", "PEXPIRETIME k"]);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn an_import_restores_only_the_expiry_times_that_it_has_changed() {
    let node = Node::start_with(Options::default());
    let sources = [(); 2].map(|()| Peer::start_with(Kind::Valkey, &NO_DELAY));
    let [mut one, mut two] = sources.each_ref().map(|source| Client::connect(source.addr));
    run_all(&mut one, &["SET near v EX 9000", "SET far v EX 50000000000"]);
    run_all(&mut two, &["SET other v EX 9000"]);
    let [first, second] = sources.each_ref().map(|source| Follower::start(source.addr, node.resp));
    first.finish();
    assert_same_replies(&mut one, &node, &["PEXPIRETIME near", "PEXPIRETIME far"]);
    assert!(node.client().call("TTL other").int() > 9_000, "the second import still holds its key");
    second.finish();
    assert_same_replies(&mut two, &node, &["PEXPIRETIME other"]);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_closed_terminal_ends_the_import_with_the_real_expiry_times() {
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let mut client = Client::connect(source.addr);
    client.call("SET copied v EX 9000");
    let mut follower = Follower::start(source.addr, node.resp);
    follower.output = Box::new(io::empty()); // closes the pipe
    client.call("SET streamed v EX 9000");
    kill_process(Pid::from_child(&follower.child), Signal::HUP).expect("the import runs");
    let status = follower.child.wait().expect("a status");
    assert!(status.success(), "{status}");
    assert_same_replies(&mut client, &node, &["PEXPIRETIME copied", "PEXPIRETIME streamed"]);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn an_import_under_nohup_keeps_ignoring_sighup() {
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let follower = Follower::start_with_hangup("--ignore-signal=HUP", source.addr, node.resp);
    let status = std::fs::read_to_string(format!("/proc/{}/status", follower.child.id()));
    let status = status.expect("the import runs");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:\t")).expect("a mask");
    assert_eq!(u64::from_str_radix(ignored, 16).expect("a number") & 1, 1, "SIGHUP is bit 0");
    follower.finish();
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_replica_is_followed_in_the_database_of_its_stream() {
    let (primary, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let dir = support::http_node::Folder::new();
    let (directory, port) = (dir.0.display().to_string(), primary.addr.port().to_string());
    let flags = ["--dir", &directory, "--replicaof", "127.0.0.1", &port];
    let replica = Peer::start_with(Kind::Valkey, &[&flags[..], &NO_DELAY].concat());
    let (mut writer, mut reader) = (Client::connect(primary.addr), Client::connect(replica.addr));
    eventually("the replica is in sync", SOON, || {
        reader.call("INFO replication").text().contains("master_link_status:up")
    });
    run_all(&mut writer, &["SET k zero", "SELECT 3", "SET k old", "WAIT 1 0"]);
    let follower = Follower::start(replica.addr, node.resp);
    run_all(&mut writer, &["SET k new", "WAIT 1 0"]);
    follower.finish();
    alike(&mut writer, &mut node.client());
}

#[test]
#[ignore = "ci: needs Valkey"]
fn commands_in_replica_only_forms_are_applied() {
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &NO_DELAY), Node::start_with(Options::default()));
    let mut client = Client::connect(source.addr);
    let follower = Follower::start(source.addr, node.resp);
    for _ in 0..350 {
        run_all(&mut client, &["XADD events MAXLEN ~ 200 LIMIT 100 * limit 1"]);
    }
    run_all(&mut client, &["XTRIM events MAXLEN ~ 10 LIMIT 100", "HSETEX h EX 9000 FIELDS 1 a 1"]);
    let Value::Bulk(payload) = client.call("DUMP h") else { panic!("a payload") };
    assert_eq!(client.command(&[&b"RESTORE"[..], b"copy", b"9000000", &payload]), Value::ok());
    follower.finish();
    let queries = ["XRANGE events - +", "HPEXPIRETIME copy FIELDS 1 a", "PEXPIRETIME copy"];
    assert_same_replies(&mut client, &node, &queries);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn connections_outlast_the_idle_timeouts_of_both_servers() {
    let flags = ["--timeout", "3", "--repl-diskless-sync-delay", "6"];
    let (source, node) =
        (Peer::start_with(Kind::Valkey, &flags), Node::start_with(Options::default()));
    node.client().call("CONFIG SET timeout 3");
    let follower = Follower::start(source.addr, node.resp);
    // The connection for INFO is opened again if the source closes it anyway.
    run_all(&mut Client::connect(source.addr), &["CLIENT KILL TYPE normal", "SET k v"]);
    follower.finish();
    assert_eq!(node.client().call("GET k").text(), "v");
}
