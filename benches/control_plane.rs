//! Control plane benchmarks on three nodes in separate network namespaces: configuration changes,
//! leader failover, jobs and idle cost.
//!
//! `cargo bench --bench control_plane` runs all parts. Add part names to select some, as in `--
//! change failover`. `-- registered --jobs 1000000` sets the number of jobs. Set `CORELANE_BINARY`
//! to measure another build. There are no pass/fail thresholds.

#![forbid(unsafe_code)]

#[path = "control_plane/etcd.rs"]
mod etcd;
#[path = "control_plane/graph.rs"]
mod graph;
#[path = "control_plane/light_workers.rs"]
mod light_workers;
#[path = "control_plane/lost_schedulers.rs"]
mod lost_schedulers;
#[path = "control_plane/tasks.rs"]
mod tasks;

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use controlplane::bench_support::{LogMember, identities};
use etcd::Etcd;
use rustix::process::Signal;
use serde_json::Value;
use support::commands::must;
use support::control_api::ControlApi;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::machines::{Machines, address};
use support::{Node, Options, eventually, quantile};

const NODES: usize = 3;
const SOON: Duration = Duration::from_secs(60);
/// Flag that runs this program as a member of a Raft log.
const LOG_MEMBER: &str = "--log-member";

const PARTS: [(&str, fn()); 11] = [
    ("commits", commits),
    ("change", change),
    ("failover", failover),
    ("idle", idle),
    ("launches", launches),
    ("lost-schedulers", lost_schedulers::measure),
    ("graph", graph::measure),
    ("light-workers", light_workers::measure),
    ("backlog", backlog),
    ("tasks", tasks::measure),
    ("registered", registered),
];

fn main() {
    support::node::set_default_binary(env!("CARGO_BIN_EXE_corelane"));
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|arg| arg == LOG_MEMBER) {
        return log_member(&args[1..]);
    }
    // `cargo test --benches` only checks that this builds.
    if !args.iter().any(|arg| arg == "--bench") {
        return;
    }
    let is_chosen = |name: &str| {
        args.iter().any(|arg| arg == name)
            || !PARTS.iter().any(|(name, _)| args.iter().any(|arg| arg == name))
    };
    PARTS.iter().filter(|(name, _)| is_chosen(name)).for_each(|(_, part)| part());
}

/// Formats the median, p99 and maximum of `times`.
fn format_times(times: &mut [Duration]) -> String {
    let [median, p99, longest] = [0.5, 0.99, 1.0].map(|part| quantile(times, part));
    format!("{median:.1?}, p99 {p99:.1?}, longest {longest:.1?} of {}", times.len())
}

/// A cluster of three voting nodes.
struct Cluster {
    nodes: Vec<Node>,
    dir: Folder,
    machines: Machines,
}

impl Cluster {
    fn new(flags: &[&str]) -> Self {
        let (machines, dir) = (Machines::new(NODES), Folder::new());
        let mut cluster = Self { nodes: Vec::new(), dir, machines };
        let first = cluster.start(0, flags);
        cluster.nodes.push(first);
        let line = cluster.machines.on(0, || must(cluster.nodes[0].admin, &["cluster", "token"]));
        let join = line.trim_end().strip_prefix("corelane serve --join ").expect("a line to paste");
        for n in 1..NODES {
            let node = cluster.start(n, &[flags, &["--join", join]].concat());
            cluster.nodes.push(node);
        }
        cluster.settle();
        cluster
    }

    fn start(&self, n: usize, flags: &[&str]) -> Node {
        let data = self.dir.path(&format!("node{n}")).display().to_string();
        let peer = format!("{}:7900", address(n));
        let options = Options::default().arg("--data-dir").arg(data).arg("--peer").arg(peer);
        let options = options.arg("--durability").arg("none");
        let options = flags.iter().fold(options, |options, flag| options.arg(*flag));
        self.machines.on(n, || Node::start_with(options))
    }

    fn api(&self, n: usize) -> ControlApi {
        ControlApi::new(self.nodes[n].admin, &self.dir.path(&format!("node{n}")))
    }

    fn status(&self, n: usize) -> Value {
        let api = self.api(n);
        self.machines.on(n, || api.get("/api/v1/status")).unwrap_or_default()
    }

    /// Waits until all nodes are Raft voters and serve the latest configuration revision.
    fn settle(&self) {
        eventually("all vote and serve the newest revision", SOON, || {
            let status = self.status(0);
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            nodes.len() == NODES
                && nodes
                    .iter()
                    .all(|it| it["role"] != "member" && it["serves"] == status["revision"])
        });
    }

    fn leader(&self) -> Option<usize> {
        let status = self.status(0);
        let leader = status["nodes"].as_array()?.iter().find(|node| node["role"] == "leader")?;
        let leader = leader["address"].as_str()?.to_owned();
        (0..NODES).find(|n| leader.starts_with(&format!("{}:", address(*n))))
    }

    /// Returns each node's memory in bytes, from the field `line` of `/proc/PID/status`.
    fn memory(&self, line: &str) -> Vec<usize> {
        let of = |node: &Node| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid()));
            let status = status.expect("it runs");
            let size = status.lines().find_map(|it| it.strip_prefix(line));
            let size = size.expect("a size").trim().trim_end_matches(" kB");
            size.parse::<usize>().expect("a number") * 1_024
        };
        self.nodes.iter().map(of).collect()
    }

    /// Returns each node's CPU time so far.
    fn cpu(&self) -> Vec<Duration> {
        self.nodes.iter().map(Node::cpu_time).collect()
    }
}

/// Returns the manifest of route `n`. With `to`, the route redirects to that host, so that a change
/// is observable without a backend.
fn route(n: usize, to: Option<&str>) -> String {
    let rule = match to {
        None => "backendRefs: [{name: one, port: 80}]".into(),
        Some(to) => {
            format!("filters: [{{type: RequestRedirect, requestRedirect: {{hostname: {to}}}}}]")
        }
    };
    format!(
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r{n}}}\n\
         spec:\n  hostnames: [h{n}.test]\n  rules: [{{{rule}}}]\n"
    )
}

/// Measures how long a change to one of 10,000 routes takes to reach three nodes, and 47 clients
/// that long-poll the admin API for changes.
fn change() {
    const ROUTES: usize = 10_000;
    const WATCHERS: usize = 47;
    const CHANGES: usize = 100;
    let cluster = Cluster::new(&[]);
    let mut text =
        "apiVersion: v1\nkind: Service\nmetadata: {name: one}\nspec: {ports: [{port: 80}]}\n"
            .to_owned();
    text.extend((0..ROUTES).map(|n| route(n, None)));
    let api = cluster.api(0);
    cluster.machines.on(0, || api.apply(&text)).expect("applied");
    cluster.settle();
    let before = cluster.cpu();
    let is_over = AtomicBool::new(false);
    let seen: Vec<AtomicU64> = (0..WATCHERS).map(|_| AtomicU64::new(0)).collect();
    let (mut acted, mut watched) = (Vec::new(), Vec::new());
    std::thread::scope(|scope| {
        for (n, seen) in seen.iter().enumerate() {
            let (api, network) = (cluster.api(n % NODES), cluster.machines.network(n % NODES));
            let is_over = &is_over;
            scope.spawn(move || {
                network.enter();
                let mut after = 1;
                while !is_over.load(Ordering::Relaxed) {
                    let path = format!("/api/v1/changes?after={after}");
                    after = api.get(&path).expect("changes")["revision"].as_u64().expect("one");
                    seen.store(after, Ordering::Release);
                }
            });
        }
        for count in 0..CHANGES {
            // Let the previous change's background work finish.
            std::thread::sleep(Duration::from_millis(300));
            let (at, n) = (count % NODES, count * 97 % ROUTES);
            let to = format!("to{count}.test");
            let (api, text) = (cluster.api(at), route(n, Some(&to)));
            let began = Instant::now();
            let nodes: Vec<_> = (0..NODES)
                .map(|at| {
                    let (network, node) = (cluster.machines.network(at), cluster.nodes[at].http[0]);
                    let to = to.clone();
                    scope.spawn(move || {
                        network.enter();
                        acts(node, n, &to);
                        began.elapsed()
                    })
                })
                .collect();
            let revision = cluster.machines.on(at, || api.apply(&text)).expect("applied");
            while seen.iter().any(|seen| seen.load(Ordering::Acquire) < revision) {
                std::thread::sleep(Duration::from_micros(500));
            }
            watched.push(began.elapsed());
            acted.extend(nodes.into_iter().map(|node| node.join().expect("it acts")).max());
        }
        is_over.store(true, Ordering::Relaxed);
        let api = cluster.api(0);
        cluster.machines.on(0, || api.apply(&route(0, Some("last.test")))).expect("applied");
    });
    println!(
        "one change among {ROUTES} routes, until three nodes act on it: {}",
        format_times(&mut acted)
    );
    println!("... until {WATCHERS} watchers have it: {}", format_times(&mut watched));
    for (n, (before, after)) in before.into_iter().zip(cluster.cpu()).enumerate() {
        let each = (after - before) / CHANGES as u32;
        println!("... processor time of node {}: {each:.1?} for each change", n + 1);
    }
}

/// Polls `node` until route `n` redirects to `to`.
fn acts(node: SocketAddr, n: usize, to: &str) {
    let mut client = HttpClient::connect(node);
    loop {
        client.send(format!("GET / HTTP/1.1\r\nHost: h{n}.test\r\n\r\n"));
        let response = client.response();
        if response.field("location").is_some_and(|location| location.contains(to)) {
            return;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Measures the time from killing the leader until another node acknowledges a change.
fn failover() {
    let mut cluster = Cluster::new(&[]);
    let mut times = Vec::new();
    for round in 0..20 {
        let mut leader = None;
        eventually("one leads", SOON, || {
            leader = cluster.leader();
            leader.is_some()
        });
        let leader = leader.expect("one leads");
        let (other, began) = ((leader + 1) % NODES, Instant::now());
        cluster.nodes[leader].signal(Signal::KILL);
        let api = cluster.api(other);
        let text = route(0, Some(&format!("to{round}.test")));
        cluster.machines.on(other, || while api.apply(&text).is_err() {});
        times.push(began.elapsed());
        cluster.nodes[leader].wait(SOON);
        cluster.nodes[leader] = cluster.start(leader, &[]);
        cluster.settle();
    }
    println!("leader killed, until the next acknowledged change: {}", format_times(&mut times));
}

/// Measures the CPU usage of idle nodes.
fn idle() {
    const DURATION: Duration = Duration::from_secs(30);
    let cluster = Cluster::new(&[]);
    std::thread::sleep(Duration::from_secs(5));
    let before = cluster.cpu();
    std::thread::sleep(DURATION);
    let share = |(before, after): (Duration, Duration)| {
        format!("{:.2} %", (after - before).as_secs_f64() / DURATION.as_secs_f64() * 100.0)
    };
    let shares: Vec<_> = before.into_iter().zip(cluster.cpu()).map(share).collect();
    println!("idle nodes, of a core each: {}", shares.join(", "));
}

/// Measures commits of 256-byte entries from [`WRITERS`] writers to three disks. Also measures etcd
/// if it is in `PATH`.
fn commits() {
    let (machines, dir) = (Machines::new(NODES), Folder::new());
    let identities = identities(NODES as u64).expect("keys");
    let program = std::env::current_exe().expect("this program");
    let members = identities.iter().enumerate().map(|(n, identity)| {
        let data = dir.path(&format!("log{n}"));
        let mut command = Command::new(&program);
        command.arg(LOG_MEMBER).arg(data).arg(identity).arg(format!("{}:7900", address(n)));
        command.args((0..NODES).map(|n| format!("{}:7900", address(n))).filter(|_| n == 0));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        machines.on(n, || command.spawn().expect("a member"))
    });
    // The first member only starts writing once the others are up.
    let mut members: Vec<_> = members.collect();
    members.reverse();
    let mut own = 0.0;
    for member in &mut members {
        let mut lines = BufReader::new(member.stdout.take().expect("its output")).lines();
        let line = lines.next().expect("a line").expect("text");
        if let Some((each_second, line)) = line.split_once(' ').filter(|_| line != "ready") {
            println!("{line}");
            own = each_second.parse().expect("a number");
        }
    }
    for mut member in members {
        drop(member.stdin.take());
        member.wait().expect("its end");
    }
    let Some(version) = etcd::version() else {
        println!("... etcd is not in PATH, so there is no comparison");
        return;
    };
    let etcd = Etcd::start(&machines, &dir, NODES);
    let leader = etcd.leader(&machines);
    let mut times = etcd::write(&machines, leader, (WRITERS, BYTES), COMMITS);
    let its = times.len() as f64 / COMMITS.as_secs_f64();
    println!(
        "... etcd {version}: {its:.0} a second, {}; ratio {:.1}",
        format_times(&mut times),
        own / its
    );
}

const WRITERS: usize = 64;
const BYTES: usize = 256;
const COMMITS: Duration = Duration::from_secs(20);

/// Runs this process as one member of the Raft log benchmark ([`commits`]) until stdin closes.
/// `args` holds its data directory, TLS identity and listen address. The first member also gets the
/// addresses of all members.
fn log_member(args: &[String]) {
    let [dir, identity, listen, all @ ..] = args else { panic!("expected three words") };
    let listen = listen.parse().expect("an address");
    let member = LogMember::start(dir.as_ref(), identity, listen).expect("a member");
    if !all.is_empty() {
        member.found(all).expect("a log");
        let mut times = member.write(WRITERS, BYTES, COMMITS).expect("written");
        let each_second = times.len() as f64 / COMMITS.as_secs_f64();
        println!(
            "{each_second} entries of 256 bytes from {WRITERS} writers: {each_second:.0} a second, {}",
            format_times(&mut times)
        );
    } else {
        println!("ready");
    }
    std::io::stdout().flush().expect("written");
    let _ = std::io::stdin().read_line(&mut String::new());
}

/// Flags for workers that accept job runs without executing them.
const IDLE_WORKERS: [&str; 2] = ["--worker", "--worker-dry-run"];

fn job(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec:\n  \
         command: {{argv: ['true']}}\n  successfulJobsHistoryLimit: 0\n{spec}"
    )
}

impl Cluster {
    /// Returns the number of job runs that the scheduler has started so far.
    fn started(&self) -> f64 {
        let of = |n| self.machines.on(n, || self.nodes[n].metric("corelane_job_started_total"));
        (0..NODES).map(of).fold(0.0, f64::max)
    }
}

/// Measures how many job runs per second the scheduler can start: first with 10,000 runs due per
/// second for a minute, then under overload.
fn launches() {
    let cluster = Cluster::new(&IDLE_WORKERS);
    let api = cluster.api(0);
    for (from, to, duration) in [(0, 10_000, 60), (10_000, 60_000, 20)] {
        let jobs = (from..to).map(|n| job(&format!("j{n}"), "  schedule: '@every 1s'\n"));
        let text = jobs.collect::<String>();
        let target = cluster.started() + f64::from(to);
        cluster.machines.on(0, || api.apply(&text)).expect("applied");
        eventually("jobs run", SOON, || cluster.started() > target);
        let (before, began) = (cluster.started(), Instant::now());
        std::thread::sleep(Duration::from_secs(duration));
        let each_second = (cluster.started() - before) / began.elapsed().as_secs_f64();
        println!(
            "runs committed and taken by workers, of {to} that are due each second: {each_second:.0} a second"
        );
    }
}

/// Returns the value of `--jobs`.
fn jobs_wanted() -> Option<usize> {
    let number = std::env::args().skip_while(|arg| arg != "--jobs").nth(1)?;
    Some(number.replace('_', "").parse().expect("a number after --jobs"))
}

/// Measures the memory per registered job and the scheduler failover time. Uses 100,000 jobs unless
/// `--jobs` is set.
fn registered() {
    const BATCH: usize = 50_000;
    /// Time allowed for the Raft log to be compacted, which happens once it has stopped growing.
    const SETTLED: Duration = Duration::from_secs(60);
    const LONG: Duration = Duration::from_secs(1_200);
    let wanted = jobs_wanted().unwrap_or(100_000);
    let mut cluster = Cluster::new(&IDLE_WORKERS);
    let api = cluster.api(0);
    let apply = |text: &str| cluster.machines.on(0, || api.apply(text)).expect("applied");
    apply(&job("tick", "  schedule: '@every 1s'\n"));
    eventually("a job runs", SOON, || cluster.started() > 0.0);
    let (before, began) = (cluster.memory("VmRSS:"), Instant::now());
    for first in (0..wanted).step_by(BATCH) {
        let jobs = first..(first + BATCH).min(wanted);
        let jobs = jobs.map(|n| job(&format!("j{n}"), "  schedule: 'H H * * *'\n"));
        apply(&jobs.collect::<String>());
    }
    let of = |n: usize, name: &str| cluster.machines.on(n, || cluster.nodes[n].metric(name));
    let schedules = |n: &usize| of(*n, "corelane_jobs") > wanted as f64;
    eventually("all are known", LONG, || (0..NODES).any(|n| schedules(&n)));
    cluster.settle();
    println!("{wanted} jobs: applied in {:.1?}, {BATCH} at a time", began.elapsed());
    std::thread::sleep(SETTLED);
    let scheduler = (0..NODES).find(schedules).expect("one schedules");
    let each = |n: usize| (cluster.memory("VmRSS:")[n] - before[n]) / wanted;
    println!(
        "... {} bytes of memory each in the node that schedules, {:?} in all, {} MiB at most",
        each(scheduler),
        (0..NODES).map(each).collect::<Vec<_>>(),
        cluster.memory("VmHWM:")[scheduler] >> 20
    );
    let began = Instant::now();
    cluster.nodes[scheduler].signal(Signal::KILL);
    let others = || (0..NODES).filter(|n| *n != scheduler);
    eventually("another node schedules", SOON, || {
        others().any(|n| of(n, "corelane_job_started_total") > 0.0)
    });
    println!("... until another node starts a run after its loss: {:.1?}", began.elapsed());
    let began = Instant::now();
    cluster.nodes[scheduler] = cluster.start(scheduler, &IDLE_WORKERS);
    println!("... until the lost node serves again: {:.1?}", began.elapsed());
}

/// Measures how the scheduler handles 100,000 job runs of ten priorities that are all due at the
/// same instant.
fn backlog() {
    const PRIORITIES: usize = 10;
    const ITEMS: usize = 10_000;
    let cluster = Cluster::new(&IDLE_WORKERS);
    let due = jiff::Timestamp::now().as_second() + 30;
    let due = jiff::Timestamp::from_second(due).expect("a time");
    let items: Vec<String> = (0..ITEMS).map(|n| n.to_string()).collect();
    let jobs = (0..PRIORITIES).map(|priority| {
        let items = items.join("', '");
        let spec =
            format!("  schedule: '@at {due}'\n  priority: {priority}\n  withItems: ['{items}']\n");
        job(&format!("p{priority}"), &spec).replace("Limit: 0", "Limit: 1")
    });
    let (api, text) = (cluster.api(0), jobs.collect::<String>());
    cluster.machines.on(0, || api.apply(&text)).expect("applied");
    let all = (PRIORITIES * ITEMS) as f64;
    eventually("all were started", SOON, || cluster.started() >= all);
    let took = jiff::Timestamp::now().duration_since(due);
    let tokens = |priority: usize| {
        let path = format!("/api/v1/jobs/runs?job=p{priority}");
        let runs = cluster.machines.on(0, || api.get(&path)).expect("runs");
        let runs = runs["runs"].as_array().expect("runs").clone();
        let tokens = runs.iter().filter_map(|run| run["fencingToken"].as_u64());
        (tokens.clone().min(), tokens.max())
    };
    // Fencing tokens are issued in launch order.
    let tokens: Vec<_> = (0..PRIORITIES).map(tokens).collect();
    let in_order = tokens.windows(2).filter(|pair| pair[0].0 > pair[1].1).count();
    println!(
        "{all} runs that are due at once were committed within {:.1} s, and {in_order} of {} pairs of \
         priorities were in order",
        took.as_secs_f64(),
        PRIORITIES - 1
    );
}
