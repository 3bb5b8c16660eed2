//! The commands of Lua filters on replicas, and through a failover.

use std::sync::mpsc::{self, TryRecvError};

use rustix::process::Signal;
use support::commands::apply_soon;
use support::http_client::HttpClient;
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
#[ignore = "ci: needs root"]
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
        let replica = cluster.node((primary + 1) % 3).http[0];
        let (running, stopped) = mpsc::channel::<()>();
        let writer = std::thread::spawn(move || {
            for n in (0_u32..).take_while(|_| stopped.try_recv() == Err(TryRecvError::Empty)) {
                HttpClient::connect(replica).get(&format!("/RPUSH/list/{n}"));
            }
        });
        eventually("writes are in flight", SOON, || {
            until_served(cluster.node(primary), "EXISTS list") == "1"
        });
        cluster.stop(primary, Signal::KILL);
        drop(running);
        writer.join().expect("each write gets a response");

        for (_, node) in cluster.running() {
            assert_eq!(until_served(node, "MGET key0 key1 key2"), "v v v");
            assert_eq!(until_served(node, "SET after v"), "OK");

            let list = until_served(node, "LRANGE list 0 -1");
            let written: Vec<u32> = list.split_whitespace().flat_map(str::parse).collect();
            assert!(written.is_sorted_by(|a, b| a < b), "a write was repeated: {list}");
        }
    });
}
