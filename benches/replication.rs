//! Benchmarks the replicated cache on three local nodes: failover, handover, CPU, latency, resync
//! and sharding.
//!
//! `cargo bench --bench replication` runs all parts. Add part names to select some, as in `--
//! failover cpu`. Set `CORELANE_BINARY` to measure another build. There are no pass/fail
//! thresholds.

#![forbid(unsafe_code)]

#[path = "replication/sharding.rs"]
mod sharding;

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::commands::{apply, must};
use support::http_node::{Folder, counter};
use support::peer::{Kind, Peer};
use support::{Client, Node, Options, eventually, quantile, resp, tools};

const SOON: Duration = Duration::from_secs(60);

const PARTS: [(&str, fn()); 7] = [
    ("failover", || interruptions("failover", Signal::KILL, 20)),
    ("handover", || interruptions("handover", Signal::TERM, 10)),
    ("cpu", cpu),
    ("latency", latency),
    ("resync", resync),
    ("rebalance", sharding::rebalance),
    ("cluster-cpu", sharding::cluster_cpu),
];

fn main() {
    support::run_benchmarks(env!("CARGO_BIN_EXE_corelane"), &PARTS);
}

/// A cluster of three nodes, of which the first is the cache's initial primary.
struct Cluster {
    nodes: Vec<Node>,
    options: Vec<Options>,
    _folder: Folder,
}

impl Cluster {
    fn start(durability: &str) -> Self {
        let (dir, mut nodes, mut all) = (Folder::new(), Vec::<Node>::new(), Vec::new());
        for name in ["a", "b", "c"] {
            let data = dir.path(name).display().to_string();
            let flags = ["--data-dir", &data, "--durability", durability, "--peer", "127.0.0.1:0"];
            let mut options = flags.iter().fold(Options::default(), |all, flag| all.arg(*flag));
            if let Some(first) = nodes.first() {
                let line = must(first.admin, &["cluster", "token"]);
                options =
                    options.arg("--join").arg(line.split_whitespace().last().expect("a token"));
            }
            nodes.push(Node::start_with(options.clone()));
            all.push(options);
        }
        Self { nodes, options: all, _folder: dir }
    }

    fn replicate(&self, replicas: u64, acknowledge: &str) {
        let spec = format!("{{cluster: {{replicas: {replicas}, acknowledge: {acknowledge}}}}}");
        let head = "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}";
        apply(self.nodes[0].admin, &format!("{head}\nspec: {spec}\n"));
        self.primary(replicas + 1);
    }

    /// Waits until `copies` copies of the cache's data are in sync, and returns the index of the
    /// primary node.
    fn primary(&self, copies: u64) -> usize {
        let gauge = |node, name| counter(node, &format!("corelane_replication_{name}"), &[]);
        eventually("the replicas are in sync", SOON, || {
            self.nodes.iter().map(|node| gauge(node, "in_sync")).sum::<u64>() == copies
                && self.nodes.iter().all(|node| {
                    gauge(node, "in_sync_copies") == copies && gauge(node, "has_primary") == 1
                })
        });
        let is_primary = |node| counter(node, "corelane_replication_role", &["primary"]) == 1;
        self.nodes.iter().position(is_primary).expect("a primary")
    }
}

/// Writes via the node at `through`, sends `signal` to the cache's primary, and returns the longest
/// gap between two acknowledged writes during the failover.
fn longest_pause(through: SocketAddr, primary: &Node, signal: Signal) -> Duration {
    let (mut last, mut longest, mut connections) = (Instant::now(), Duration::ZERO, 0);
    loop {
        let mut stream = TcpStream::connect(through).expect("the other node runs");
        let mut client = Client::over(stream.try_clone().expect("a socket")).expect("a client");
        connections += 1;
        for writes in 0.. {
            if (connections, writes) == (1, 10) {
                primary.signal(signal);
                (last, longest) = (Instant::now(), Duration::ZERO);
            }
            let sent = stream.write_all(&resp::request(&["INCR", "counter"]));
            if !sent.is_ok_and(|()| {
                client.try_reply().is_ok_and(|reply| reply.is_some_and(|it| !it.is_error()))
            }) {
                break;
            }
            longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            if connections > 1 && writes == 100 {
                return longest;
            }
        }
    }
}

fn interruptions(name: &str, signal: Signal, rounds: usize) {
    let mut cluster = Cluster::start("everysec");
    cluster.replicate(2, "replicas");
    let mut pauses = Vec::new();
    for _ in 0..rounds {
        let primary = cluster.primary(3);
        pauses.push(longest_pause(
            cluster.nodes[(primary + 1) % 3].resp,
            &cluster.nodes[primary],
            signal,
        ));
        cluster.nodes[primary].wait(SOON);
        cluster.nodes[primary] = Node::start_with(cluster.options[primary].clone());
    }
    let [median, longest] = [0.5, 1.0].map(|share| quantile(&mut pauses, share));
    println!(
        "{name}: writes paused for {median:.2?} in the median, {longest:.2?} at most, in {rounds} rounds"
    );
}

/// Returns a server's CPU time per pipelined SET, in microseconds.
fn cpu_per_set(server: SocketAddr) -> f64 {
    const REQUESTS: usize = 1_500_000;
    let seconds = || -> f64 {
        let info = Client::connect(server).call("INFO cpu").text();
        let lines = info.lines().filter_map(|line| line.split_once(':'));
        let own = lines.filter(|(name, _)| matches!(*name, "used_cpu_sys" | "used_cpu_user"));
        own.map(|(_, value)| value.trim().parse::<f64>().expect("seconds")).sum()
    };
    let before = seconds();
    let mut load = Command::new("redis-benchmark");
    load.args(["-p", &server.port().to_string(), "-t", "set", "-r", "100000", "-d", "64", "-q"]);
    tools::must(load.args(["-c", "50", "-P", "32", "-n", &REQUESTS.to_string()]), SOON);
    1e6 * (seconds() - before) / REQUESTS as f64
}

/// Compares the CPU time of Corelane's cache primary with Valkey's, with one replica and no
/// persistence.
fn cpu() {
    let dir = Folder::new();
    let flags = ["--dir", &dir.0.display().to_string(), "--repl-diskless-sync-delay", "0"]
        .map(str::to_owned);
    let [theirs, replica] =
        [(); 2].map(|()| Peer::start_with(Kind::Valkey, &flags.each_ref().map(String::as_str)));
    Client::connect(replica.addr).call(&format!("REPLICAOF 127.0.0.1 {}", theirs.addr.port()));
    eventually("Valkey's replica is online", SOON, || {
        Client::connect(theirs.addr).call("INFO replication").text().contains("state=online")
    });
    let cluster = Cluster::start("none");
    for acknowledge in ["primary", "replicas"] {
        cluster.replicate(1, acknowledge);
        let ours = cluster.nodes[cluster.primary(2)].resp;
        let round = |_| {
            let [ours, valkey] = [ours, theirs.addr].map(cpu_per_set);
            println!(
                "cpu, acknowledge {acknowledge}: {ours:.3} us a SET, {} {valkey:.3} us",
                theirs.version
            );
            ours / valkey
        };
        let mut ratios: Vec<f64> = (0..3).map(round).collect();
        ratios.sort_by(f64::total_cmp);
        println!(
            "cpu, acknowledge {acknowledge}: {:.2} times Valkey's ({:.2} to {:.2})",
            ratios[1], ratios[0], ratios[2]
        );
    }
}

/// Latencies of SET at 5,000 requests a second. A request that waits for an earlier one counts from its planned time.
fn set_latencies(server: SocketAddr) -> Vec<Duration> {
    const CLIENTS: u32 = 10;
    const INTERVAL: Duration = Duration::from_micros(200);
    let start = Instant::now() + Duration::from_millis(100);
    let run = |first: u32| {
        let mut client = Client::connect(server);
        let measure = |n: u32| {
            let mut began = start + INTERVAL * n;
            if let Some(early) = began.checked_duration_since(Instant::now()) {
                std::thread::sleep(early);
                began = Instant::now();
            }
            assert_eq!(client.call(&format!("SET key:{n} {n:064}")).text(), "OK");
            began.elapsed()
        };
        (first..40_000).step_by(CLIENTS as usize).map(measure).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|first| scope.spawn(move || run(first))).collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client")).collect()
    })
}

fn latency() {
    let cluster = Cluster::start("everysec");
    let show = |what: &str, node: usize| {
        let mut times = set_latencies(cluster.nodes[node].resp);
        let [median, tail] = [0.5, 0.99].map(|share| quantile(&mut times, share));
        println!("latency, {what}: p50 {median:.2?}, p99 {tail:.2?}");
    };
    show("not replicated", 0);
    cluster.replicate(2, "replicas");
    show("two replicas", cluster.primary(3));
    show("two replicas, through a relay", (cluster.primary(3) + 1) % 3);
}

/// Time and the primary's extra memory for a full resync of four million keys.
fn resync() {
    const KEYS: usize = 4_000_000;
    const KEYS_PER_REQUEST: usize = 1_000;
    let cluster = Cluster::start("everysec");
    let (primary, value) = (&cluster.nodes[0], "v".repeat(64));
    let mut client = primary.client();
    for first in (0..KEYS).step_by(KEYS_PER_REQUEST) {
        let keys: Vec<String> =
            (first..first + KEYS_PER_REQUEST).map(|n| format!("key:{n:012}")).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), &value]);
        assert_eq!(
            client.command(&["MSET"].into_iter().chain(pairs).collect::<Vec<_>>()).text(),
            "OK"
        );
    }
    eventually("no snapshot is being taken", SOON, || {
        primary.info("rdb_bgsave_in_progress") == "0"
    });
    let (before, began) = (primary.resident_bytes(), Instant::now());
    let mut peak = before;
    std::thread::scope(|scope| {
        let sync = scope.spawn(|| cluster.replicate(1, "primary"));
        while !sync.is_finished() {
            peak = peak.max(primary.resident_bytes());
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    let (extra, took) = (peak - before, began.elapsed());
    let percent = 100.0 * extra as f64 / before as f64;
    println!(
        "resync: {took:.1?}; the primary grew by {} MiB ({percent:.1} %) from {} MiB",
        extra >> 20,
        before >> 20
    );
}
