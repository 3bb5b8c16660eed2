//! The sharded cache: rebalancing under load, and the cost of checking a key's owner.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::slot::slot_of;
use support::cluster_client::{ClusterClient, slot_owners};
use support::commands::apply;
use support::http_node::counter;
use support::peer_cluster::PeerCluster;
use support::{Client, Node, Options, eventually, resp, tools};

use super::{Cluster, SOON};

const KEYS: usize = 1_000_000;
const CLIENTS: u32 = 10;
/// Interval between requests across all clients, for 20,000 per second.
const INTERVAL: Duration = Duration::from_micros(50);

fn owners(node: SocketAddr) -> HashMap<u16, SocketAddr> {
    slot_owners(&Client::connect(node).call("CLUSTER SLOTS"))
}

/// Sets the number of primaries and waits until the slots are balanced.
fn set_primaries(cluster: &Cluster, primaries: usize) {
    let head = "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}";
    let spec =
        format!("{{cluster: {{primaries: {primaries}, replicas: 0, acknowledge: primary}}}}");
    apply(cluster.nodes[0].admin, &format!("{head}\nspec: {spec}\n"));
    eventually("the slots are balanced", SOON, || {
        counter(&cluster.nodes[0], "corelane_replication_unbalanced_slots", &[]) == 0
    });
}

fn fill(node: SocketAddr) {
    let (owners, value) = (owners(node), "v".repeat(64));
    let mut requests = HashMap::<SocketAddr, Vec<Vec<u8>>>::new();
    for key in (0..KEYS).map(|n| format!("key:{n:012}")) {
        let owner = owners[&slot_of(key.as_bytes()).get()];
        requests.entry(owner).or_default().push(resp::request(&["SET", &key, &value]));
    }
    for (owner, requests) in requests {
        let mut client = Client::connect(owner);
        for requests in requests.chunks(1_000) {
            client.send(&requests.concat());
            assert!(!client.replies(requests.len()).iter().any(support::Value::is_error));
        }
    }
}

/// Runs `work` under a load of GET and SET, and prints its duration and what the clients saw.
fn under_load(name: &str, node: SocketAddr, work: impl FnOnce()) {
    let (is_done, start, value) = (AtomicBool::new(false), Instant::now(), "w".repeat(64));
    let run = |first: u32| {
        let (mut client, mut slowest, mut errors, mut requests) =
            (ClusterClient::new(vec![node]), Duration::ZERO, 0, 0);
        client.learn_slots();
        for n in
            (first..).step_by(CLIENTS as usize).take_while(|_| !is_done.load(Ordering::Relaxed))
        {
            std::thread::sleep((start + INTERVAL * n).saturating_duration_since(Instant::now()));
            let (key, began) = (format!("key:{:012}", n as usize * 7_919 % KEYS), Instant::now());
            let words: &[&str] = if (n / CLIENTS).is_multiple_of(2) {
                &["GET", &key]
            } else {
                &["SET", &key, &value]
            };
            errors += u32::from(!client.send(&key, &[words]).is_ok_and(|reply| !reply.is_error()));
            (slowest, requests) = (slowest.max(began.elapsed()), requests + 1);
        }
        (slowest, errors, requests)
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|first| scope.spawn(move || run(first))).collect();
        std::thread::sleep(Duration::from_secs(1));
        let began = Instant::now();
        work();
        let took = began.elapsed();
        std::thread::sleep(Duration::from_millis(500));
        is_done.store(true, Ordering::Relaxed);
        let seen = clients.into_iter().map(|client| client.join().expect("a client"));
        let (slowest, errors, requests) =
            seen.fold((Duration::ZERO, 0, 0), |a, b| (a.0.max(b.0), a.1 + b.1, a.2 + b.2));
        let rate = f64::from(requests) / start.elapsed().as_secs_f64();
        println!(
            "rebalance, {name}: {took:.2?}; slowest command {slowest:.1?}, {errors} errors, {rate:.0} requests a second"
        );
    });
}

/// Runs Valkey's atomic slot migration for all `moves` concurrently, and waits for it. Each move
/// has the source and target index in `nodes`, and a slot range.
fn migrate(nodes: &[SocketAddr], moves: [(usize, usize, [u16; 2]); 2]) {
    for (from, to, [first, last]) in moves {
        let id = Client::connect(nodes[to]).call("CLUSTER MYID").text();
        let reply = Client::connect(nodes[from])
            .call(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {first} {last} NODE {id}"));
        assert!(!reply.is_error(), "{reply:?}");
    }
    for (from, to, [first, _]) in moves {
        eventually("Valkey has migrated the slots", SOON, || {
            owners(nodes[from]).get(&first) == Some(&nodes[to])
        });
    }
}

/// Measures rebalancing a million keys from two primaries to three, without replicas or
/// persistence.
pub(super) fn rebalance() {
    for _ in 0..3 {
        let cluster = Cluster::start("none");
        set_primaries(&cluster, 2);
        fill(cluster.nodes[0].resp);
        under_load("Corelane", cluster.nodes[0].resp, || set_primaries(&cluster, 3));
        drop(cluster);

        // The third node keeps its last slot, because it would become a replica without any.
        let (valkey, [lower, upper]) =
            (PeerCluster::start(3), [[10_923, 13_652], [13_653, 16_382]]);
        let nodes = valkey.addresses();
        migrate(&nodes, [(2, 0, lower), (2, 1, upper)]);
        eventually("Valkey's nodes agree", SOON, || {
            nodes.iter().all(|node| owners(*node) == owners(nodes[2]))
        });
        fill(nodes[0]);
        under_load("Valkey", nodes[0], || migrate(&nodes, [(0, 2, lower), (1, 2, upper)]));
    }
}

/// Returns a node's CPU time per pipelined GET on its first cluster port, in microseconds.
fn cpu_per_get(node: &Node, key: &str) -> f64 {
    const REQUESTS: usize = 4_000_000;
    let benchmark = |requests: usize, command: &[&str]| {
        let mut load = Command::new("redis-benchmark");
        load.args([
            "-p",
            &node.cluster[0].port().to_string(),
            "-r",
            "100000",
            "-q",
            "-c",
            "50",
            "-P",
            "32",
        ]);
        tools::must(load.args(["-n", &requests.to_string()]).args(command), SOON);
    };
    benchmark(300_000, &["SET", key, &"v".repeat(64)]);
    let before = node.cpu_time();
    benchmark(REQUESTS, &["GET", key]);
    1e6 * (node.cpu_time() - before).as_secs_f64() / REQUESTS as f64
}

/// Compares the CPU cost of a sharded primary with that of a standalone node.
pub(super) fn cluster_cpu() {
    let (cluster, alone) = (Cluster::start("none"), Node::start_with(Options::default()));
    set_primaries(&cluster, 2);
    let mut keys = (0..).map(|n| format!("{{{n}}}:__rand_int__"));
    let key = keys
        .find(|key| !cluster.nodes[0].cluster_client(0).command(&["GET", key]).is_error())
        .expect("a key");
    let pair = |_| {
        let [sharded, single] = [&cluster.nodes[0], &alone].map(|node| cpu_per_get(node, &key));
        println!("cluster-cpu: {sharded:.3} us a GET, alone {single:.3} us");
        sharded / single
    };
    let mut ratios: Vec<f64> = (0..7).map(pair).collect();
    ratios.sort_by(f64::total_cmp);
    println!(
        "cluster-cpu: {:.2} times a single node's ({:.2} to {:.2})",
        ratios[3], ratios[0], ratios[6]
    );
}
