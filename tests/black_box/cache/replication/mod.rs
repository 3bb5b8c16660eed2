//! The replicated cache on real nodes.
//!
//! A busy machine can delay heartbeats enough for a failover at any time. So these tests look up
//! the primary whenever they need it, and repeat steps that a failover has interrupted.

mod clients;
mod definitions;
mod failover;
mod following;
pub(crate) mod history;
mod loading;
mod lua_filter;
mod memory;
mod placement;
mod planned_changes;
mod readonly;
mod replica_reads;
mod set_up;
mod shared_keys;
mod slow_nodes;
mod standby;
mod switching;
mod transitions;
mod upgrade;
mod verify;

use std::io::Write;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use support::commands::{Message, run_with};
use support::http_node::{Folder, counter};
use support::machines::Machines;
use support::{Client, Node, Options, Value, comes_about, eventually, http, resp};

use crate::control::control_plane::{settled, token};

const SOON: Duration = Duration::from_secs(20);

fn keyspace(cluster: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\nspec: {{cluster: {{{cluster}}}}}\n"
    )
}

/// Retries applying `cluster` as the Keyspace document's `spec.cluster` until `is_expected` accepts
/// the outcome, since a request can time out on a busy node.
#[track_caller]
fn apply_until(node: &Node, cluster: &str, is_expected: impl Fn(&Message) -> bool) {
    eventually(&format!("`{cluster}` has its outcome"), SOON, || {
        let output = run_with(node.admin, &["apply", "-f", "-"], &keyspace(cluster));
        println!("{output:?}");
        is_expected(&output)
    });
}

/// Runs a test in its own network namespace. Nodes keep connecting to the ports of stopped nodes,
/// so no other test may get those ports meanwhile.
fn isolated(test: impl FnOnce() + Send) {
    Machines::new(1).on(0, test);
}

/// Sends one command on a new connection; `None` if its outcome is unknown.
pub(crate) fn try_call(address: SocketAddr, words: &str) -> Option<Value> {
    let mut client = Client::try_connect(address).ok()?;
    client.stream.write_all(&resp::request(&words.split(' ').collect::<Vec<_>>())).ok()?;
    client.try_reply().ok()?.filter(|reply| !reply.is_error())
}

/// Sends an idempotent command, retrying until it gets a reply.
#[track_caller]
pub(crate) fn call(node: &Node, words: &str) -> Value {
    let mut reply = None;
    eventually(words, SOON, || {
        reply = try_call(node.resp, words);
        reply.is_some()
    });
    reply.expect("a reply")
}

fn gauge(node: &Node, name: &str) -> u64 {
    counter(node, &format!("corelane_replication_{name}"), &[])
}

/// A guard that sets the stop flag on drop, so that the test's threads also end if it panics.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs a closure that starts a node, in that node's network namespace if it has its own.
type Place<'a> = &'a dyn Fn(usize, &(dyn Fn() -> Node + Sync)) -> Node;

/// A cluster of three nodes, with one, two and three shards.
struct Cluster {
    nodes: Vec<Option<Node>>,
    options: Vec<Options>,
    dir: Folder,
}

impl Cluster {
    fn start(adjust: impl Fn(usize, Options) -> Options) -> Self {
        Self::start_in(Folder::new(), &|_, start| start(), adjust)
    }

    fn start_in(dir: Folder, place: Place<'_>, adjust: impl Fn(usize, Options) -> Options) -> Self {
        let mut cluster = Self { nodes: Vec::new(), options: Vec::new(), dir };
        for n in 0..3 {
            let directory = cluster.dir.path(&n.to_string()).display().to_string();
            let options = Options::default().arg("--data-dir").arg(directory);
            let mut options = adjust(n, options.arg("--shards").arg((n + 1).to_string()));
            if !options.args.iter().any(|arg| arg == "--peer") {
                options = options.arg("--peer").arg(format!("127.0.0.1:{}", 7901 + n));
            }
            options = options.arg("--resp").arg(format!("127.0.0.1:{}", 6381 + n));
            if n > 0 {
                options = options.arg("--join").arg(token(cluster.node(0)));
            }
            cluster.nodes.push(Some(place(n, &|| Node::start_with(options.clone()))));
            cluster.options.push(options);
        }
        settled(cluster.node(0), 3);
        cluster
    }

    fn node(&self, n: usize) -> &Node {
        self.nodes[n].as_ref().expect("the node runs")
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.nodes.iter().enumerate().filter_map(|(n, node)| Some((n, node.as_ref()?)))
    }

    /// Enables replication by applying `cluster` as the Keyspace document's `spec.cluster`, and
    /// waits until all three nodes are in sync.
    fn replicate(&self, cluster: &str) {
        apply_until(self.node(0), cluster, |output| output.good);
        self.wait_until_in_sync();
    }

    /// Waits until all running nodes are in sync under one primary, and returns the primary's
    /// index.
    #[track_caller]
    fn wait_until_in_sync(&self) -> usize {
        let mut primary = None;
        eventually("all running nodes are in sync", SOON, || {
            let pages = self.running().map(|(n, node)| (n, http::get(node.admin, "/metrics").2));
            let pages: Vec<_> = pages.collect();
            let value = |page: &str, name: &str| -> Option<usize> {
                let (_, rest) = page.split_once(&format!("\ncorelane_replication_{name} "))?;
                rest.lines().next()?.parse().ok()
            };
            let state = |page: &str| {
                ["epoch", "in_sync", "has_primary", "in_sync_copies"].map(|name| value(page, name))
            };
            let found = pages.iter().find(|it| value(&it.1, "role{role=\"primary\"}") == Some(1));
            primary = found.map(|(n, _)| *n);
            found.is_some_and(|(_, page)| {
                let expected = [value(page, "epoch"), Some(1), Some(1), Some(pages.len())];
                pages.iter().all(|(_, page)| state(page) == expected)
            })
        });
        primary.expect("a primary")
    }

    /// Runs `check` with the index of the current primary. Retries if it panics and a failover or
    /// loss of sync has happened meanwhile.
    fn undisturbed<T>(&self, check: impl Fn(usize) -> T) -> T {
        // A node logs each change of its primary, and when it leaves the in-sync set.
        let changes = |node: &Node| {
            let log = node.output();
            ["the cache's primary", "no primary", "no longer in sync"]
                .map(|text| log.matches(text).count())
        };
        let disturbances = || self.running().map(|(_, node)| changes(node)).collect::<Vec<_>>();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let primary = self.wait_until_in_sync();
            let before = disturbances();
            let panic = match catch_unwind(AssertUnwindSafe(|| check(primary))) {
                Ok(value) => return value,
                Err(panic) => panic,
            };
            // Clients are disconnected before the log says why.
            if attempts == 5 || !comes_about(Duration::from_secs(2), || disturbances() != before) {
                resume_unwind(panic);
            }
        }
    }

    fn stop(&mut self, n: usize, signal: Signal) {
        let mut node = self.nodes[n].take().expect("the node runs");
        node.signal(signal);
        let status = node.wait(SOON);
        assert!(signal == Signal::KILL || status.success(), "{status}:\n{}", node.output());
    }

    fn restart(&mut self, n: usize) {
        // The kernel closes a ring's listener some time after its process has ended.
        let port = SocketAddr::from(([127, 0, 0, 1], 6381 + n as u16));
        eventually("the port is free", SOON, || Client::try_connect(port).is_err());
        self.nodes[n] = Some(Node::try_start(self.options[n].clone()).expect("the node starts"));
    }
}
