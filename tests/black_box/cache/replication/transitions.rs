//! Nodes that go silent, restart or join, and changes that would end replication.

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

use support::commands::apply_soon;
use support::http;
use support::node::binary;

use super::*;
use crate::control::control_plane::start;

const PLAIN_KEYSPACE: &str = "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}\nspec: {maxmemory: 1gb}\n";

#[test]
#[ignore = "ci: needs root"]
fn a_blocked_client_of_a_silent_relay_takes_no_element() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        let primary = cluster.wait_until_in_sync();
        let (primary, relay) = (cluster.node(primary), cluster.node((primary + 1) % 3));
        let has_blocked = |count: usize| {
            let info = try_call(primary.resp, "INFO clients");
            info.is_some_and(|it| it.text().contains(&format!("\nblocked_clients:{count}\r")))
        };
        let mut worker = None;
        eventually("the worker is blocked", SOON, || {
            let client = worker.insert(Client::connect(relay.resp));
            client.send(&resp::request(&["BLPOP", "jobs", "0"]));
            comes_about(Duration::from_secs(3), || has_blocked(1))
        });
        relay.signal(Signal::STOP);
        eventually("the primary closes the worker's connection", SOON, || has_blocked(0));
        call(primary, "LPUSH jobs job");
        assert!(call(primary, "LLEN jobs").int() > 0);
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_rolling_restart_that_waits_for_the_sync_probe_loses_no_key() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options.arg("--durability").arg("none"));
        for n in 0..16 {
            call(cluster.node(0), &format!("SETRANGE key:{n} 200000 x"));
        }
        cluster.replicate("");
        let is_strictly_ready =
            |node: &Node| run_with(node.admin, &["status", "--strict"], "").good;
        for n in (0..3).rev() {
            cluster.stop(n, Signal::TERM);
            assert!(!is_strictly_ready(cluster.node((n + 1) % 3)), "a copy is missing");
            cluster.restart(n);
            let admin = cluster.node(n).admin;
            eventually("the node is in sync", SOON, || http::get(admin, "/readyz/sync").0 == 200);
        }
        assert_eq!(call(cluster.node(0), "DBSIZE").int(), 16);
        eventually("`status --strict` succeeds", SOON, || is_strictly_ready(cluster.node(0)));
    });
}

#[test]
#[ignore = "ci: needs root"]
fn replication_does_not_end_by_accident() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options);
        for n in 0..3 {
            let ca_key = cluster.dir.path(&format!("{n}/cluster/authorities"));
            assert!(ca_key.exists(), "a node has the CA key before it votes");
        }
        apply_soon(cluster.node(0).admin, PLAIN_KEYSPACE);
        cluster.replicate("");
        let run = |args: &[&str]| run_with(cluster.node(0).admin, args, PLAIN_KEYSPACE);
        for args in [&["rollback", "1"][..], &["rollback", "1", "--dry-run"]] {
            let output = run(args);
            assert!(!output.good && output.err.contains("would end replication"), "{output:?}");
        }
        for args in
            [["apply", "-f", "-", "--dry-run"], ["delete", "Keyspace", "default", "--dry-run"]]
        {
            let output = run(&args);
            assert!(output.good && output.err.contains("no longer replicated"), "{output:?}");
        }

        cluster.stop(2, Signal::TERM);
        let directory = cluster.dir.path("2").display().to_string();
        let options = Options::default().arg("--data-dir").arg(directory);
        let error = Node::try_start(options.arg("--proxy").arg("http://127.0.0.1:9")).err();
        assert!(error.is_some_and(|error| error.contains("belongs to a replicated cache")));
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_restarted_member_is_not_ready_before_it_has_reached_its_cluster() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        (0..3).for_each(|n| cluster.stop(n, Signal::KILL));
        cluster.restart(2);
        let admin = cluster.node(2).admin;
        let probes = || ["/readyz/cache", "/readyz/sync"].map(|path| http::get(admin, path).0);
        assert_eq!(probes(), [503, 503]);
        (0..2).for_each(|n| cluster.restart(n));
        eventually("the member is ready", SOON, || probes() == [200, 200]);
    });
}

/// A node that never prints `ready`. It is killed on drop.
struct JoiningNode(Child);

impl JoiningNode {
    const ADMIN: &str = "127.0.0.1:9911";

    fn start(dir: &Folder, join: &str) -> Self {
        let mut command = Command::new(binary());
        command.args(["serve", "--shards", "1", "--resp", "127.0.0.1:0", "--peer", "127.0.0.1:0"]);
        command.args(["--http", "off", "--cluster", "off", "--admin", Self::ADMIN, "--join", join]);
        command.arg("--data-dir").arg(dir.path("joining"));
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a process"))
    }

    fn get(path: &str) -> std::io::Result<String> {
        let (mut stream, mut response) = (TcpStream::connect(Self::ADMIN)?, String::new());
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut response).map(|_| response)
    }
}

impl Drop for JoiningNode {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "ci: needs root"]
fn a_node_is_not_ready_before_it_has_joined() {
    isolated(|| {
        let dir = Folder::new();
        let first = start(&dir, "first", &[]);
        let join = token(&first);
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (secret, _) = join.split_once('@').expect("a token and an address");
        let unreachable = format!("{secret}@{}", silent.local_addr().expect("an address"));
        let mut node = JoiningNode::start(&dir, &unreachable);
        for path in ["/readyz", "/readyz/cache", "/readyz/sync"] {
            eventually(&format!("{path} says what the node waits for"), SOON, || {
                // The join times out.
                if node.0.try_wait().expect("a status").is_some() {
                    node = JoiningNode::start(&dir, &unreachable);
                }
                let response = JoiningNode::get(path).unwrap_or_default();
                assert!(!response.starts_with("HTTP/1.1 200"), "{path}: {response}");
                response.ends_with("cluster\n")
            });
        }
        drop(node);

        let joined = start(&dir, "second", &["--join", &join]);
        eventually("a node that has joined is ready", SOON, || {
            http::get(joined.admin, "/readyz/sync").0 == 200
        });
    });
}
