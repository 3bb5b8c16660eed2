//! The sharded cache on real nodes.
//!
//! A busy machine can cause a failover at any time, so these tests assume no node's role.

mod clients;
mod data;
mod ledger;
mod lua_filter;
mod operations;
mod proxy;
mod rebalancing;
mod recovery;
mod replica_reads;
mod spares;
mod verify;

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use support::cluster_client::ClusterClient;
use support::commands::{Message, run_with};
use support::http_node::{Folder, counter};
use support::machines::Machines;
use support::{Client, Node, Options, comes_about, eventually, http};

use crate::control::control_plane::{settled, token};

const SOON: Duration = Duration::from_secs(20);
/// Interval of waits that poll every node.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a test in its own network namespace, because nodes keep connecting to the ports of stopped
/// nodes.
fn isolated(test: impl FnOnce() + Send) {
    Machines::new(1).on(0, test);
}

fn gauge(node: &Node, name: &str) -> u64 {
    counter(node, &format!("corelane_replication_{name}"), &[])
}

fn has_role(node: &Node, role: &str) -> bool {
    counter(node, "corelane_replication_role", &[role]) == 1
}

/// Returns a Keyspace document with `spec` as its spec.
fn keyspace(spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\nspec: {{{spec}}}\n"
    )
}

/// Returns a Keyspace document's `spec.cluster` with `primaries` primaries and no replicas, so that
/// no failover can occur.
fn unreplicated(primaries: usize) -> String {
    format!("cluster: {{primaries: {primaries}, replicas: 0, acknowledge: primary}}")
}

/// A cluster of nodes with one or two shards each. The node at index `n` has the ID `n + 1`.
struct Cluster {
    nodes: Vec<Option<Node>>,
    options: Vec<Options>,
    dir: Folder,
}

impl Cluster {
    /// Starts `count` joined nodes, whose Redis ports begin at `first_port`.
    fn start(count: usize, first_port: usize) -> Self {
        Self::start_with(count, first_port, |_, options| options)
    }

    fn start_with(
        count: usize,
        first_port: usize,
        adjust: impl Fn(usize, Options) -> Options,
    ) -> Self {
        let mut cluster = Self { nodes: Vec::new(), options: Vec::new(), dir: Folder::new() };
        for n in 0..count {
            let directory = cluster.dir.path(&n.to_string()).display().to_string();
            let mut options = adjust(n, Options::default()).arg("--data-dir").arg(directory);
            options = options.arg("--shards").arg((2 - n % 2).to_string());
            options = options.arg("--peer").arg(format!("127.0.0.1:{}", first_port + 1_500 + n));
            options = options.arg("--resp").arg(format!("127.0.0.1:{}", first_port + n));
            if n > 0 {
                options = options.arg("--join").arg(token(cluster.node(0)));
            }
            cluster.nodes.push(Some(Node::start_with(options.clone())));
            cluster.options.push(options);
            if n == 2 {
                settled(cluster.node(0), 3);
            }
        }
        settled(cluster.node(0), count);
        cluster
    }

    fn node(&self, n: usize) -> &Node {
        self.nodes[n].as_ref().expect("the node runs")
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    fn any(&self) -> &Node {
        self.running().next().expect("a node runs")
    }

    fn seeds(&self) -> Vec<SocketAddr> {
        self.running().map(|node| node.resp).collect()
    }

    fn client(&self) -> ClusterClient {
        ClusterClient::new(self.seeds())
    }

    /// Retries `corelane apply` until `is_expected` accepts its outcome, since a request can time
    /// out on a busy node.
    #[track_caller]
    fn apply_until(&self, flags: &[&str], spec: &str, is_expected: impl Fn(&Message) -> bool) {
        eventually(&format!("`{spec}` has its outcome"), SOON, || {
            let output = run_with(
                self.any().admin,
                &[&["apply", "-f", "-"], flags].concat(),
                &keyspace(spec),
            );
            println!("{output:?}");
            is_expected(&output)
        });
    }

    #[track_caller]
    fn apply(&self, spec: &str) {
        self.apply_until(&[], spec, |output| output.good);
    }

    /// Waits until all nodes agree on balanced slots, and every replica set has its replicas in
    /// sync. The time limit is for each move: a move needs two Raft commits and several round trips,
    /// which take seconds on nodes that get little CPU time.
    #[track_caller]
    fn wait_until_balanced(&self, primaries: usize, replicas: u64) {
        let is_balanced = || {
            std::thread::sleep(POLL_INTERVAL);
            let mut shares = Vec::new();
            let is_settled = self.running().all(|node| {
                let page = http::get(node.admin, "/metrics").2;
                let has = |name: &str, value: u64| {
                    page.contains(&format!("\ncorelane_replication_{name} {value}\n"))
                };
                if has("role{role=\"primary\"}", 1) {
                    shares.push(gauge(node, "slots"));
                }
                has("unbalanced_slots", 0)
                    && has("has_primary", 1)
                    && has("in_sync_copies", 1 + replicas)
            });
            let is_even = |share: &u64| share.abs_diff(16_384 / primaries as u64) <= 64;
            let slots = |node: &Node| super::replication::try_call(node.resp, "CLUSTER SLOTS");
            is_settled
                && shares.len() == primaries
                && shares.iter().all(is_even)
                && slots(self.any()).is_some_and(|first| {
                    self.running().all(|node| slots(node).as_ref() == Some(&first))
                })
        };
        let moves = || self.running().map(|node| gauge(node, "moves_total")).sum::<u64>();
        let mut earlier_moves = moves();
        while !comes_about(SOON, is_balanced) {
            let has_moved = std::mem::replace(&mut earlier_moves, moves()) < earlier_moves;
            assert!(has_moved, "{primaries} primaries do not share the slots, and none moves");
        }
    }

    fn primaries(&self) -> impl Iterator<Item = &Node> {
        self.running().filter(|node| has_role(node, "primary"))
    }

    fn index_of(&self, address: SocketAddr) -> usize {
        let is_it = |node: &Option<Node>| node.as_ref().is_some_and(|node| node.resp == address);
        self.nodes.iter().position(is_it).expect("a running node")
    }

    fn kill(&mut self, n: usize) {
        self.end(n, Signal::KILL);
    }

    fn stop(&mut self, n: usize) {
        self.end(n, Signal::TERM);
    }

    fn end(&mut self, n: usize, signal: Signal) {
        let mut node = self.nodes[n].take().expect("the node runs");
        node.signal(signal);
        node.wait(SOON);
        // The kernel closes a ring's listener some time after its process has ended.
        eventually("the port is free", SOON, || Client::try_connect(node.resp).is_err());
    }

    fn restart(&mut self, n: usize) {
        self.nodes[n] = Some(Node::try_start(self.options[n].clone()).expect("the node starts"));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.running().filter(|_| std::thread::panicking()) {
            println!("node at {}:\n{}", node.resp, node.output());
        }
    }
}
