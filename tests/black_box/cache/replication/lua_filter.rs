//! The commands of Lua filters on replicas, and through a failover.

use rustix::process::Signal;
use support::commands::apply_soon;
use support::{Node, eventually};

use super::{Cluster, SOON, call, isolated};
use crate::proxy::lua::{COMMAND_ROUTE, through_script};

/// Sends an idempotent command through a script, until it gets a reply.
#[track_caller]
fn until_served(node: &Node, words: &str) -> String {
    let mut reply = None;
    eventually(words, SOON, || {
        reply = through_script(node, words);
        reply.is_some()
    });
    reply.expect("a reply")
}

#[test]
fn scripts_reach_the_primary_from_every_node_and_after_a_failover() {
    isolated(|| {
        let mut cluster =
            Cluster::start(|_, options| options.arg("--allow-lua").arg("default:default"));
        cluster.replicate("replicas: 2");
        apply_soon(cluster.node(0).admin, COMMAND_ROUTE);

        for (n, node) in cluster.running() {
            call(cluster.node(0), &format!("SET flag {n}"));
            assert_eq!(until_served(node, "GET flag"), n.to_string());
            assert_eq!(until_served(node, &format!("SET key{n} v")), "OK");
        }

        let primary = cluster.wait_until_in_sync();
        cluster.stop(primary, Signal::KILL);

        let mut attempts = 0;
        for (_, node) in cluster.running() {
            eventually("a write succeeds", SOON, || {
                attempts += 1;
                through_script(node, "INCR n").is_some()
            });
            assert_eq!(until_served(node, "MGET key0 key1 key2"), "v v v");
        }

        let (_, node) = cluster.running().next().expect("a node runs");
        let count: u32 = call(node, "GET n").text().parse().expect("a number");
        assert!((2..=attempts).contains(&count), "{count} increments for {attempts} requests");
    });
}
