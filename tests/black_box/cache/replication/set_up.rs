//! Enabling replication: invalid topologies, nodes that already hold keys, passwords, and
//! unauthenticated peers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use rustix::process::Signal;
use support::commands::{must, run_with};
use support::http_node::Folder;
use support::node::binary;
use support::{Client, Node, Options, eventually, tools};

use super::replica_reads::direct;
use super::{Cluster, SOON, apply_until, call, gauge, isolated, keyspace, try_call};
use crate::control::control_plane::{start, status, token};

#[track_caller]
fn assert_refused(node: &Node, cluster: &str, reason: &str) {
    apply_until(node, cluster, |output| !output.good && output.err.contains(reason));
}

#[test]
#[ignore = "ci: needs root"]
fn an_impossible_topology_is_refused_with_the_reason() {
    isolated(|| {
        let dir = Folder::new();
        assert_refused(&start(&dir, "alone", &[]), "", "this node is alone");
        let file = dir.write("keyspace.yaml", &keyspace(""));
        let from_file =
            Node::try_start(Options::default().arg("--config").arg(file.display().to_string()));
        assert!(
            from_file.err().is_some_and(|output| output.contains("does not work with --config"))
        );

        let cluster = Cluster::start(|_, options| options);
        let node = cluster.node(0);
        assert_refused(node, "primaries: 2", "needs 6 nodes");
        assert_refused(node, "replicas: 0", "needs `acknowledge: primary`");
        assert_refused(node, "replicas: 3", "needs 4 nodes");
        for n in [0, 2] {
            call(cluster.node(n), "SET own 1");
        }
        assert_refused(node, "", "nodes 1, 3 hold keys");
        call(node, "FLUSHALL");
        apply_until(node, "replicas: 0, acknowledge: primary", |output| output.good);
        eventually("the other nodes relay to the one with keys", SOON, || {
            try_call(node.resp, "EXISTS own").is_some_and(|reply| reply.int() == 1)
        });
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_node_that_brings_keys_saves_them_first() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        call(cluster.node(0), "SET shared 1");
        let mut newcomer = start(&cluster.dir, "newcomer", &[]);
        for words in [
            "SET own 1",
            "HSET hash a 1",
            "HEXPIRE hash 100000 FIELDS 1 a",
            "ZADD zset 1.5 a",
            "RPUSH list a b",
        ] {
            call(&newcomer, words);
        }
        // Values of several chunks, on all shards.
        let large: Vec<String> = (0..8).map(|n| format!("large{n}")).collect();
        for key in &large {
            call(&newcomer, &format!("SETRANGE {key} 400000 end"));
        }
        newcomer.signal(Signal::TERM);
        newcomer.wait(SOON);
        let newcomer = start(&cluster.dir, "newcomer", &["--join", &token(cluster.node(0))]);
        assert_eq!(call(&newcomer, "EXISTS shared own").int(), 1, "it never serves its own keys");
        assert_eq!(call(&newcomer, "GET shared").text(), "1");
        let mut file = None;
        eventually("status names the file", SOON, || {
            file = status(cluster.node(0))["nodes"][3]["cache"]["savedKeys"]
                .as_str()
                .map(str::to_owned);
            file.is_some()
        });
        let other = Node::start_with(Options::default());
        let mut import = Command::new(binary());
        tools::must(
            import.args(["import", &file.expect("a file"), "--to", &other.resp.to_string()]),
            SOON,
        );
        assert_eq!(call(&other, "EXISTS own hash zset list").int(), 4);
        for key in &large {
            assert_eq!(call(&other, &format!("GETRANGE {key} 400000 -1")).text(), "end");
        }
        assert_eq!(call(&other, "ZSCORE zset a").text(), "1.5");
        assert!(call(&other, "HTTL hash FIELDS 1 a").items()[0].int() > 0);

        // The spare takes the place of a replica that is removed.
        let mut leaving = String::new();
        eventually("a replica is removed", SOON, || {
            let nodes = status(&newcomer)["nodes"].as_array().expect("nodes").clone();
            let is_replica = |node: &&serde_json::Value| {
                node["role"] == "voter" && node["cache"]["role"] == "replica"
            };
            // A removal that an election has interrupted is finished for the same node.
            if leaving.is_empty() {
                let name = nodes.iter().find(is_replica).and_then(|node| node["name"].as_str());
                let Some(name) = name else { return false };
                leaving.push_str(name);
            }
            let output = run_with(newcomer.admin, &["cluster", "remove", &leaving], "");
            if output.err.contains("is the leader") {
                leaving.clear();
            }
            output.good || output.err.contains("there is no node")
        });
        eventually("the spare is in sync", SOON, || gauge(&newcomer, "in_sync") == 1);
        let removed = cluster.node(leaving.parse::<usize>().expect("a number") - 1);
        eventually("the removed node has lost its links", SOON, || {
            gauge(removed, "has_primary") == 0
        });
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_different_password_or_an_unauthenticated_peer_gets_no_keys() {
    isolated(|| {
        let cluster = Cluster::start(|n, options| Options {
            password: (n == 2).then(|| "secret".into()),
            ..options
        });
        call(cluster.node(0), "SET kept 1");
        apply_until(cluster.node(0), "replicas: 1, acknowledge: primary", |output| output.good);
        eventually("status names the password", SOON, || {
            must(cluster.node(0).admin, &["status"])
                .contains("its Redis password differs from that of node 3")
        });
        assert_eq!(gauge(cluster.node(2), "has_primary"), 0);

        // A relay link whose TLS client has no certificate.
        let peer =
            status(cluster.node(0))["nodes"][0]["address"].as_str().expect("an address").to_owned();
        let script = "import socket, ssl, sys
host, port = sys.argv[1].split(':')
plain = socket.create_connection((host, int(port)))
plain.sendall(b'CL\\x02\\x01')
try:
    link = ssl._create_unverified_context().wrap_socket(plain)
    link.sendall(b'127.0.0.1:1\\n')
    print(len(link.recv(100)))
except OSError:
    print(0)";
        assert_eq!(
            tools::must(Command::new(tools::python()).args(["-c", script, &peer]), SOON),
            "0\n"
        );
        let mut unknown = TcpStream::connect(&peer).expect("the peer port");
        unknown.write_all(b"CL\xff\x01").expect("a preface");
        assert_eq!(unknown.read(&mut [0]).unwrap_or(0), 0, "a link of an unknown kind is closed");
    });
}

#[test]
#[ignore = "ci: needs root"]
fn replicas_adopt_a_new_password_of_the_primary() {
    isolated(|| {
        let cluster = Cluster::start(|n, it| it.arg("--resp-direct").arg(direct(n).to_string()));
        cluster.replicate("");

        // These ports relay nothing, so each node checks the password by itself.
        let needs_password = |n| {
            let mut client = Client::connect(direct(n));
            let _ = client.stream.write_all(b"GET a\r\n");
            let reply = client.try_reply().ok().flatten();

            reply.is_some_and(|reply| reply.is_error() && reply.text().starts_with("NOAUTH"))
                && try_call(direct(n), "AUTH changed").is_some()
        };
        assert!(!(0..3).any(needs_password));

        // Only the primary accepts the command.
        eventually("all nodes need the password", SOON, || {
            (0..3).for_each(|n| _ = try_call(direct(n), "CONFIG SET requirepass changed"));
            (0..3).all(needs_password)
        });
    });
}
