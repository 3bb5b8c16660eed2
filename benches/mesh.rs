//! Mesh benchmarks: the overhead of two sidecars per request, and the cost of thousands of sidecars
//! for three nodes.
//!
//! Run `cargo bench --bench mesh`. Add `-- proxy` or `-- members` to run one part.
//! `CORELANE_MEMBERS` sets the number of members.

#[path = "mesh/envoy.rs"]
mod envoy;

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use controlplane::bench_support::SimulatedMembers;
use rustix::process::Signal;
use support::commands::{apply, must};
use support::http_client::HttpClient;
use support::http_node::{Folder, allow_files};
use support::http_server::Upstream;
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{Node, Options, eventually, notify, quantile};

const RATE: u32 = 2_000;
const ROUNDS: u32 = 5;
const ROUND: Duration = Duration::from_secs(3);
/// Number of Services across which the simulated sidecars are spread.
const SERVICES: usize = 100;

fn main() {
    support::run_benchmarks(
        env!("CARGO_BIN_EXE_corelane"),
        &[("proxy", proxy), ("members", members)],
    );
}

fn node(dir: &Folder, name: &str, flags: &[&str]) -> Node {
    let mut options =
        Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
    options.args.extend(["--peer", "127.0.0.1:0"].iter().chain(flags).map(ToString::to_string));
    Node::start_with(options)
}

/// The CPU time of all threads of these processes.
fn cpu_time(pids: &[u32]) -> Duration {
    let tasks = pids
        .iter()
        .flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads"));
    let nanos = |task: std::fs::DirEntry| {
        std::fs::read_to_string(task.path().join("schedstat"))
            .ok()?
            .split(' ')
            .next()?
            .parse::<u64>()
            .ok()
    };
    Duration::from_nanos(tasks.flatten().filter_map(nanos).sum())
}

/// Returns the private resident memory of a process, in MB.
fn private_memory(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("its status");
    let kb = |line: &str| line.split_whitespace().nth(1)?.parse::<f64>().ok();
    let own =
        status.lines().filter(|line| line.starts_with("RssAnon:") || line.starts_with("RssShmem:"));
    own.filter_map(kb).sum::<f64>() * 1.024 / 1_000.0
}

/// One way of reaching the backend, such as directly or through two sidecars, with the latencies
/// and CPU time measured for it.
struct Path {
    name: &'static str,
    address: SocketAddr,
    pids: Vec<u32>,
    times: Vec<Duration>,
    cpu: Duration,
}

impl Path {
    fn new(name: &'static str, address: SocketAddr, pids: Vec<u32>) -> Self {
        eventually(name, LIMIT, || {
            let response =
                HttpClient::try_connect(address).and_then(|mut it| it.try_get("/bytes/100"));
            response.is_ok_and(|response| response.status == 200)
        });
        Self { name, address, pids, times: Vec::new(), cpu: Duration::ZERO }
    }

    /// Sends requests at a fixed rate. If a request is delayed by its predecessor, its latency
    /// counts from when it was due.
    fn measure(&mut self) {
        let mut client = HttpClient::connect(self.address);
        client.get("/bytes/100");
        let (start, cpu) = (Instant::now(), cpu_time(&self.pids));
        for n in 0..RATE * ROUND.as_secs() as u32 {
            let mut due = start + Duration::from_secs(1) * n / RATE;
            if let Some(pause) = due.checked_duration_since(Instant::now()) {
                std::thread::sleep(pause);
                due = Instant::now();
            }
            assert_eq!(client.get("/bytes/100").status, 200);
            self.times.push(due.elapsed());
        }
        self.cpu += cpu_time(&self.pids) - cpu;
    }
}

fn proxy() {
    let (dir, backend) = (Folder::new(), Upstream::start());
    let node = node(&dir, "node", &[]);
    let api = Sidecar::start(&node, "api", &format!("--port 80:{}/http", backend.addr.port()));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let envoys = envoy::Pair::start(&node, &dir, backend.addr);
    let mut paths = [
        Path::new("direct", backend.addr, Vec::new()),
        Path::new("two sidecars", web.upstream("api"), vec![web.pid(), api.pid()]),
        Path::new("two Envoys", envoys.address, envoys.pids()),
    ];
    for _ in 0..ROUNDS {
        paths.iter_mut().for_each(Path::measure);
    }
    let direct = [0.5, 0.99].map(|share| quantile(&mut paths[0].times, share));
    notify(&format!("direct at {RATE} requests/s: p50 {:.0?}, p99 {:.0?}", direct[0], direct[1]));
    for path in &mut paths[1..] {
        let [p50, p99] = [0.5, 0.99].map(|share| quantile(&mut path.times, share));
        let memory = path.pids.iter().map(|pid| private_memory(*pid)).fold(0.0, f64::max);
        notify(&format!(
            "{} add p50 {:.0?}, p99 {:.0?}; CPU {:.1?} a request; private memory of one {memory:.1} MB",
            path.name,
            p50.saturating_sub(direct[0]),
            p99.saturating_sub(direct[1]),
            path.cpu / path.times.len() as u32,
        ));
    }
}

fn members() {
    let count = std::env::var("CORELANE_MEMBERS").map_or(5_000, |it| it.parse().expect("a number"));
    allow_files((2 * count as u64 + 1_000).max(20_000));
    let dir = Folder::new();
    let first = node(&dir, "a", &[]);
    let join = must(first.admin, &["cluster", "token", "-q"]);
    let [second, third] = ["b", "c"].map(|name| node(&dir, name, &["--join", join.trim()]));
    let nodes = [first, second, third];
    eventually("three nodes vote", LIMIT, || {
        roles(&nodes[0]).iter().filter(|it| *it == "voter").count() == 2
    });
    let change = |n: u32| {
        let service = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: db}}\nspec: {{ports: [{{port: {n}}}]}}\n"
        );
        apply(nodes[0].admin, &service);
    };
    change(1);
    let token =
        |n: usize| service_token(&nodes[n % 3], &format!("service-{n}")).parse().expect("a token");
    let tokens: Vec<_> = (0..SERVICES).map(token).collect();

    let (before, began) = (leader(&nodes[0]), Instant::now());
    let members =
        SimulatedMembers::start(&tokens, count, &"db".parse().expect("a name")).expect("a thread");
    let counts = &members.counts;
    eventually("all are registered", 4 * LIMIT, || counts.registered.load(Relaxed) == count);
    let (took, failures) = (began.elapsed(), counts.failures.load(Relaxed));
    let outcome = if leader(&nodes[0]) == before { "stayed" } else { "changed" };
    notify(&format!(
        "{count} members start at once: registered in {took:.1?}, {failures} retries; the leader {outcome}"
    ));

    std::thread::sleep(Duration::from_secs(5));
    let pids = nodes.each_ref().map(Node::pid);
    let (began, cpu) = (Instant::now(), cpu_time(&pids));
    std::thread::sleep(Duration::from_secs(15));
    let share = (cpu_time(&pids) - cpu).as_secs_f64() / began.elapsed().as_secs_f64();
    let memory = pids.map(private_memory);
    notify(&format!(
        "idle: the three nodes take {:.1} % of a core, and {memory:.0?} MB",
        100.0 * share
    ));

    let reach = |n| {
        let (goal, began) = (counts.changes.load(Relaxed) + count, Instant::now());
        change(n);
        eventually("the change reaches all", LIMIT, || counts.changes.load(Relaxed) >= goal);
        let took = began.elapsed();
        std::thread::sleep(Duration::from_secs(1));
        took
    };
    let mut times: Vec<_> = (2..12).map(reach).collect();
    let [median, max] = [0.5, 1.0].map(|share| quantile(&mut times, share));
    notify(&format!("from `apply` to the last member: median {median:.0?}, at most {max:.0?}"));

    // The members of a killed node all connect to the other nodes at once.
    let before = leader(&nodes[0]);
    nodes[2].signal(Signal::KILL);
    let took = reach(12);
    let outcome = if leader(&nodes[0]) == before { "stayed" } else { "changed" };
    notify(&format!(
        "a node killed: the next change reaches all in {took:.1?}; the leader {outcome}"
    ));
}

/// The Raft role of each cluster member, as reported by `node`.
fn roles(node: &Node) -> Vec<String> {
    let status = must(node.admin, &["status", "-o", "json"]);
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    let all = status["nodes"].as_array().into_iter().flatten();
    all.map(|node| node["role"].as_str().unwrap_or_default().to_owned()).collect()
}

/// Returns the leader's index in [`roles`].
fn leader(node: &Node) -> Option<usize> {
    roles(node).iter().position(|role| role == "leader")
}
