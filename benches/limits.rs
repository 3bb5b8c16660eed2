//! Benchmarks cluster-wide rate limits on local nodes: accuracy, and the cost of hot and cold keys.
//!
//! `cargo bench --bench limits` runs all parts. Add part names to select some, as in `-- hot cold`.
//! Set `CORELANE_BINARY` to measure another build. There are no pass/fail thresholds.

#![forbid(unsafe_code)]

use std::process::Command;
use std::time::{Duration, Instant};

use support::commands::{apply, must};
use support::http_client::HttpClient;
use support::http_node::{Folder, counter, manifests};
use support::http_server::Upstream;
use support::{Node, Options, eventually, quantile, resp, tools};

const SOON: Duration = Duration::from_secs(60);

const PARTS: [(&str, fn()); 4] =
    [("accuracy", accuracy), ("hot", hot_key), ("cold", cold_keys), ("quotas", quotas)];

fn main() {
    support::run_benchmarks(env!("CARGO_BIN_EXE_corelane"), &PARTS);
}

fn start_cluster(size: usize, dir: &Folder) -> Vec<Node> {
    let options = |n: usize| {
        let data = dir.path(&n.to_string()).display().to_string();
        Options::default().arg("--peer").arg("127.0.0.1:0").arg("--data-dir").arg(data)
    };
    let mut nodes = vec![Node::start_with(options(0))];
    let line = must(nodes[0].admin, &["cluster", "token"]);
    let token = line.split_whitespace().last().expect("a token");
    nodes.extend((1..size).map(|n| Node::start_with(options(n).arg("--join").arg(token))));
    nodes
}

/// Applies a rate limit named `bench`, with the given YAML `fields`, to the test route, and waits
/// until it is enforced cluster-wide.
fn set_limit(nodes: &[Node], backend: &Upstream, fields: &str) {
    let policy = format!(
        "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: bench}}\n\
         spec: {{targetRefs: [{{name: test}}], limits: [{{name: bench, {fields}}}]}}\n"
    );
    apply(nodes[0].admin, &manifests(&[backend.addr], "", &policy));
    for node in nodes {
        let is_served = || HttpClient::connect(node.http[0]).get("/bytes/1").status != 404;
        eventually("the route is served", SOON, is_served);
    }
    std::thread::sleep(Duration::from_secs(2));
}

/// Measures the accuracy of a limit when ten nodes are offered ten times its rate for one key.
fn accuracy() {
    const RATE: u32 = 1_000;
    const BURST: u32 = 200;
    const BATCH: usize = 5;
    const INTERVAL: Duration = Duration::from_millis(5);
    const BATCHES: u32 = 3_000;
    let (dir, backend) = (Folder::new(), Upstream::start());
    let nodes = start_cluster(10, &dir);
    for consistency in ["strict", "eventual"] {
        let scope = format!("scope: cluster, consistency: {consistency}");
        set_limit(&nodes, &backend, &format!("rate: {RATE}, burst: {BURST}, {scope}"));
        let batch = resp::request(&["CL.THROTTLE", "bench", "0", "1", "1"]).repeat(BATCH);
        let start = Instant::now();
        let offer = |node: &Node| {
            let mut client = node.client();
            let admitted = |n| {
                std::thread::sleep(
                    (start + INTERVAL * n).saturating_duration_since(Instant::now()),
                );
                client.send(&batch);
                client.replies(BATCH).iter().filter(|reply| reply.items()[0].int() == 0).count()
            };
            (0..BATCHES).map(admitted).sum::<usize>()
        };
        let admitted: usize = std::thread::scope(|scope| {
            let clients: Vec<_> = nodes.iter().map(|node| scope.spawn(|| offer(node))).collect();
            clients.into_iter().map(|client| client.join().expect("a client")).sum()
        });
        let seconds = start.elapsed().as_secs_f64();
        let exact = f64::from(BURST) + f64::from(RATE) * seconds;
        println!(
            "accuracy, {consistency}: {admitted} admitted in {seconds:.2} s, {:.1} % of burst + rate x T",
            100.0 * admitted as f64 / exact
        );
    }
}

/// Measures the total CPU time of three nodes per proxied request, when all requests go to one node
/// and use the same rate limit key.
fn hot_key() {
    let (dir, backend) = (Folder::new(), Upstream::start());
    let nodes = start_cluster(3, &dir);
    let measure = |scope| {
        set_limit(&nodes, &backend, &format!("rate: 1000000, burst: 1000000, scope: {scope}"));
        let read = || {
            let count = |name| counter(&nodes[0], name, &[]) as f64;
            let cpu = nodes.iter().map(Node::cpu_time).sum::<Duration>().as_secs_f64();
            [
                cpu,
                count("corelane_limit_admitted_total"),
                count("corelane_limit_service_requests_total"),
            ]
        };
        let (before, url) = (read(), format!("http://{}/bytes/128", nodes[0].http[0]));
        tools::must(Command::new("wrk").args(["-t1", "-c32", "-d3s", &url]), SOON);
        let after = read();
        let [cpu, requests, messages] = [0, 1, 2].map(|n| after[n] - before[n]);
        let (micros, messages) = (1e6 * cpu / requests, 100.0 * messages / requests);
        println!("hot, scope {scope}: {micros:.2} us a request, {messages:.2} messages in 100");
        micros
    };
    let mut ratios: Vec<f64> = (0..5).map(|_| measure("cluster") / measure("node")).collect();
    ratios.sort_by(f64::total_cmp);
    println!("hot: {:.2} times scope node ({:.2} to {:.2})", ratios[2], ratios[0], ratios[4]);
}

/// Measures the latency of rate limit decisions for keys that are used only once, at about 1,000
/// requests per second.
fn cold_keys() {
    let (dir, backend) = (Folder::new(), Upstream::start());
    let nodes = start_cluster(3, &dir);
    for scope in ["node", "cluster", "node", "cluster"] {
        set_limit(&nodes, &backend, &format!("rate: 10, scope: {scope}"));
        let mut client = nodes[0].client();
        let measure = |n| {
            std::thread::sleep(Duration::from_millis(1));
            let began = Instant::now();
            assert_eq!(client.call(&format!("CL.THROTTLE bench:{n} 0 1 1")).items()[0].int(), 0);
            began.elapsed()
        };
        let mut times: Vec<Duration> = (0..4_000).map(measure).collect();
        let [median, tail] = [0.5, 0.99].map(|share| quantile(&mut times, share));
        println!("cold, scope {scope}: p50 {median:.2?}, p99 {tail:.2?}");
    }
}

/// Measures rate limit decisions per second for 100,000 keys with monthly quotas. All requests go
/// to one node of a three-node cluster.
fn quotas() {
    const KEYS: usize = 100_000;
    const BATCH: usize = 500;
    const CLIENTS: usize = 16;
    let (dir, backend) = (Folder::new(), Upstream::start());
    let nodes = start_cluster(3, &dir);
    let limit = "rate: 10000000, period: month, algorithm: fixedWindow, scope: cluster";
    set_limit(&nodes, &backend, limit);
    let request = |key| resp::request(&["CL.THROTTLE", &format!("bench:{key}"), "0", "1", "1"]);
    let batch = |n: usize| (n * BATCH..(n + 1) * BATCH).flat_map(request).collect();
    let batches: Vec<Vec<u8>> = (0..KEYS / BATCH).map(batch).collect();
    let offer = |first: usize| {
        let mut client = nodes[0].client();
        for batch in batches.iter().cycle().skip(first).take(batches.len()) {
            client.send(batch);
            client.replies(BATCH);
        }
    };
    let submitted = || counter(&nodes[0], "corelane_limit_service_requests_total", &[]) as f64;
    for round in 1..=4 {
        let (before, start) = (submitted(), Instant::now());
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                scope.spawn(move || offer(client * (KEYS / BATCH / CLIENTS)));
            }
        });
        let decisions = (KEYS * CLIENTS) as f64;
        let (rate, messages) =
            (decisions / start.elapsed().as_secs_f64(), 100.0 * (submitted() - before) / decisions);
        println!(
            "quotas, round {round}: {rate:.0} decisions a second, {messages:.2} messages in 100"
        );
    }
}
