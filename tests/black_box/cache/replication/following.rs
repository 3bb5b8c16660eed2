//! Cursors and settings of a connection that moves to another node without noticing.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rustix::process::Signal;
use support::commands::run_with;
use support::{Client, Value, eventually};

use super::{Cluster, SOON, call, counter, isolated, try_call};

const MEMBERS: usize = 1_000;

fn proxy(n: usize) -> SocketAddr {
    ([127, 0, 0, 1], 6481 + n as u16).into()
}

/// Creates the keys and the set `members`. The keys share a slot, so their order depends on the node.
fn fill(cluster: &Cluster) {
    let names = (0..MEMBERS).map(|n| format!("{{tag}}{n}"));
    let pairs: Vec<_> = names.clone().map(|name| name + " 1").collect();
    call(cluster.node(0), &format!("MSET {}", pairs.join(" ")));
    call(cluster.node(0), &format!("SADD members {}", names.collect::<Vec<_>>().join(" ")));
}

struct Scan {
    command: &'static str,
    cursor: String,
    seen: BTreeSet<String>,
}

impl Scan {
    fn new(command: &'static str) -> Self {
        Self { command, cursor: "0".into(), seen: BTreeSet::new() }
    }

    /// Fetches one page with `send`, and returns whether the scan has ended.
    fn step(&mut self, send: impl FnOnce(&str) -> Option<Value>) -> bool {
        let request = format!("{} {} MATCH {{tag}}* COUNT 100", self.command, self.cursor);
        let Some(page) = send(&request) else { return false };
        self.seen.extend(page.items()[1].items().iter().map(Value::text));
        self.cursor = page.items()[0].text();
        self.cursor == "0"
    }
}

fn fail_over(cluster: &Cluster) {
    let before = cluster.wait_until_in_sync();
    eventually("another node is the primary", SOON, || {
        run_with(cluster.node(0).admin, &["cluster", "failover"], "");
        cluster.wait_until_in_sync() != before
    });
}

#[test]
#[ignore = "ci: needs root"]
fn scans_and_settings_of_the_proxy_port_follow_a_failover() {
    isolated(|| {
        let mut cluster = Cluster::start(|n, it| it.arg("--resp-proxy").arg(proxy(n).to_string()));
        cluster.replicate("");
        fill(&cluster);
        let send = |request: &str| try_call(proxy(0), request);
        let mut scans = ["SCAN", "SSCAN members"].map(Scan::new);
        for scan in &mut scans {
            eventually("half is seen", SOON, || !scan.step(send) && scan.seen.len() >= MEMBERS / 2);
        }
        cluster.undisturbed(|_| {
            send("CONFIG SET notify-keyspace-events Ex timeout 900").expect("a primary");
            call(cluster.node(0), "CONFIG SET timeout 800");
        });
        for _ in 0..2 {
            fail_over(&cluster);
            let value =
                |name| call(cluster.node(0), &format!("CONFIG GET {name}")).items()[1].text();
            assert_eq!(value("notify-keyspace-events"), "xE");
            assert_ne!(value("timeout"), "900", "the Redis port has overridden it");
            for mut scan in scans.iter_mut().map(|it| std::mem::replace(it, Scan::new(it.command)))
            {
                eventually("the scan ends", SOON, || scan.step(send));
                assert_eq!(scan.seen.len(), MEMBERS, "{}", scan.command);
            }
        }
        // The primary is usually back before the failover, and knows no settings.
        let primary = cluster.wait_until_in_sync();
        cluster.stop(primary, Signal::KILL);
        cluster.restart(primary);
        cluster.wait_until_in_sync();
        let setting = call(cluster.node(0), "CONFIG GET notify-keyspace-events");
        assert_eq!(setting.items()[1].text(), "xE");
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_scan_that_alternates_between_nodes_ends_and_misses_nothing() {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        fill(&cluster);
        cluster.undisturbed(|primary| {
            let nodes = [1, 2, 0].map(|offset| cluster.node((primary + offset) % 3));
            let mut clients = nodes.map(|node| Client::connect(node.resp));
            for (client, node) in clients.iter_mut().zip(nodes).take(2) {
                assert_eq!(client.call("READONLY"), Value::ok());
                let reads = || counter(node, "corelane_replica_reads_total", &[]);
                let before = reads();
                eventually("the replica serves reads", SOON, || {
                    client.call("SCARD members").int() > 0 && reads() > before
                });
            }
            let mut scan = Scan::new("SSCAN members");
            let has_ended =
                (0..60).any(|n| scan.step(|request| Some(clients[n % 3].call(request))));
            assert_eq!((has_ended, scan.seen.len()), (true, MEMBERS));
        });
    });
}
