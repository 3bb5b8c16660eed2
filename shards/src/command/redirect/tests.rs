//! In-process tests of Redis Cluster redirects, with a client of one of three shards' cluster
//! ports.

use super::super::tests::Alone;
use super::super::{Flow, NodeInfo, dispatch, lookup};
use super::*;
use crate::command::OwnedArgs;
use crate::ids::ClientId;
use crate::partition::Partition;
use crate::settings::Settings;
use crate::time::{Nanos, Now};

const NOW: Now = Now { mono: Nanos(5_000_000_000), wall_us: 1_700_000_000_000_000 };

struct Client {
    shard: Shard,
    session: Session,
    node: Alone,
    now: Now,
}

impl Client {
    /// Creates a client of shard 1 of 3, which owns slots 5462 to 10922.
    fn new(local: &str) -> Self {
        let shard = Shard::new(Settings::default(), 42, Default::default());
        let shard = shard.in_node(ShardId(1), Partition::new(3).unwrap());
        let mut session = Session::new(ClientId(1), true, NOW);
        (session.mode, session.local) = (ServerMode::Cluster, local.parse().ok());
        let node =
            |port| ClusterNode { id: String::new(), shard_id: String::new(), port, tls_port: None };
        let cluster = [7000, 7001, 7002].map(node).into();
        let node = Alone::default();
        let info = NodeInfo { cluster, ..node.info().clone() };
        Self { shard, session, node: node.with(info), now: NOW }
    }

    fn run_line(&mut self, line: &str) -> String {
        let parts: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let (args, spec) = (OwnedArgs::of(&parts), lookup(parts[0]));
        let mut reply = Reply::new(self.session.protocol);
        let Self { shard, session, node, now } = self;
        let flow = dispatch(shard, session, node, spec, &args.as_args(), *now, &mut reply);
        if let Flow::Pending(mut op) = flow {
            while !op.step(shard, *now, 7, &mut reply) {}
        }
        String::from_utf8_lossy(&reply.bytes).replace("\r\n", " ").trim_end().to_string()
    }
}

const CROSSED: &str = "-CROSSSLOT Keys in request don't hash to the same slot";

fn check(lines: &[(&str, &str)]) {
    let mut client = Client::new("127.0.0.1:7001");
    for (line, expected) in lines {
        assert_eq!(client.run_line(line), *expected, "{line}");
    }
}

#[test]
fn foreign_slots_are_moved_and_mixed_slots_rejected() {
    // a: 15495, b: 3300, c: 7365, {c}2: 7365, h: 11694, d: 11298, g: 7233.
    check(&[
        ("SET c 1", "+OK"),
        ("GET b", "-MOVED 3300 127.0.0.1:7000"),
        ("GET a", "-MOVED 15495 127.0.0.1:7002"),
        ("MGET c {c}2", "*2 $1 1 $-1"),
        ("MGET c b", CROSSED),
        ("MGET c g", CROSSED),
        ("MGET b {b}2", "-MOVED 3300 127.0.0.1:7000"),
        ("MGET a b", CROSSED),
        ("OBJECT ENCODING a", "-MOVED 15495 127.0.0.1:7002"),
        ("OBJECT ENCODING c", "$3 int"),
        ("PING", "+PONG"),
    ]);
}

#[test]
fn command_errors_precede_redirects() {
    check(&[
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("GETT a", "-ERR unknown command 'GETT', with args beginning with: 'a'"),
        ("OBJECT X a", "-ERR unknown subcommand 'X'. Try OBJECT HELP."),
        ("MULTI", "+OK"),
        ("WATCH a", "-ERR Command 'watch' not allowed inside a transaction"),
    ]);
}

#[test]
fn transactions() {
    let aborted = "-EXECABORT Transaction discarded because of previous errors.";
    check(&[
        ("MULTI", "+OK"),
        ("SET c 1", "+QUEUED"),
        ("SET a 1", "-MOVED 15495 127.0.0.1:7002"),
        ("EXEC", aborted),
        ("MULTI", "+OK"),
        ("SET c 1", "+QUEUED"),
        ("PING", "+QUEUED"),
        ("SET g 1", "+QUEUED"),
        ("EXEC", CROSSED),
        ("EXEC", "-ERR EXEC without MULTI"),
        ("MULTI", "+OK"),
        ("SET c 1", "+QUEUED"),
        ("SET {c}2 1", "+QUEUED"),
        ("EXEC", "*2 +OK +OK"),
    ]);
}

#[test]
fn moved_names_the_address_that_the_client_used() {
    for (local, expected) in [
        ("192.0.2.7:7001", "-MOVED 3300 192.0.2.7:7000"),
        ("[::1]:7001", "-MOVED 3300 ::1:7000"),
        ("[::ffff:127.0.0.1]:7001", "-MOVED 3300 127.0.0.1:7000"),
        ("nowhere", "-MOVED 3300 :7000"),
    ] {
        assert_eq!(Client::new(local).run_line("GET b"), expected, "{local}");
    }
}

#[test]
fn redirects_are_counted() {
    let mut client = Client::new("127.0.0.1:7001");
    client.run_line("GET a");
    client.run_line("MGET c g");
    client.run_line("MGET c g");
    let stats = &client.shard.stats;
    let counts = [&stats.redirected, &stats.refused_cross_slot, &stats.errors, &stats.commands];
    assert_eq!(counts.map(|count| count.get()), [1, 2, 3, 0]);
    let info = client.run_line("INFO errorstats");
    assert!(info.contains("errorstat_CROSSSLOT:count=2 errorstat_MOVED:count=1"), "{info}");
}

#[test]
fn the_standalone_port_never_redirects() {
    let mut client = Client::new("127.0.0.1:6379");
    client.session.mode = ServerMode::Standalone;
    assert_eq!(client.run_line("GET b"), "$-1");
    assert_eq!(client.run_line("MGET a b c"), "*3 $-1 $-1 $-1");
    assert_eq!(client.run_line("ASKING"), "-ERR This instance has cluster support disabled");
}

/// As in Redis, expired keys are counted and listed until an access removes them.
#[test]
fn expired_keys_of_a_slot() {
    let mut client = Client::new("127.0.0.1:7001");
    client.run_line("SET c 1 PX 10");
    client.run_line("SET {c}2 1");
    client.now.wall_us += 20_000;
    assert_eq!(client.run_line("CLUSTER COUNTKEYSINSLOT 7365"), ":2");
    let listed = client.run_line("CLUSTER GETKEYSINSLOT 7365 10");
    assert!(listed.starts_with("*2 ") && listed.contains("$1 c"), "{listed}");
    assert_eq!(client.run_line("KEYS *"), "*1 $4 {c}2");
    assert_eq!(client.run_line("GET c"), "$-1");
    assert_eq!(client.run_line("CLUSTER GETKEYSINSLOT 7365 10"), "*1 $4 {c}2");
    assert_eq!(client.run_line("CLUSTER COUNTKEYSINSLOT 7365"), ":1");
}
