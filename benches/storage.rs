//! Benchmarks the cost of durability, and snapshots and restarts with four million keys.
//!
//! `cargo bench --bench storage` runs all parts. Add part names to select some, as in `-- snapshot
//! restart`. Set `CORELANE_BINARY` to measure another build. There are no pass/fail thresholds.

#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::http_node::Folder;
use support::peer::{Kind, Peer};
use support::{Client, Node, Options, eventually, tools};

const KEYS: usize = 4_000_000;
/// Keys per MSET when filling a node.
const FILL: usize = 1_000;
const ROUNDS: usize = 5;
/// Timeout for any step of the benchmark.
const SOON: Duration = Duration::from_secs(120);

const PARTS: [(&str, fn()); 4] =
    [("always", always), ("everysec", everysec), ("snapshot", snapshot), ("restart", restart)];

fn main() {
    support::node::set_default_binary(env!("CARGO_BIN_EXE_corelane"));
    let args: Vec<String> = std::env::args().skip(1).collect();
    // `cargo test --benches` only checks that this builds.
    if !args.iter().any(|arg| arg == "--bench") {
        return;
    }
    let is_chosen = |name: &str| args.iter().any(|arg| arg == name) || args.len() == 1;
    PARTS.iter().filter(|(name, _)| is_chosen(name)).for_each(|(_, part)| part());
}

fn node(dir: &Folder, durability: &str) -> Node {
    let data = dir.path("data").display().to_string();
    let flags = ["--data-dir", &data, "--durability", durability];
    Node::start_with(flags.iter().fold(Options::default(), |options, flag| options.arg(*flag)))
}

/// Returns the SET rate that redis-benchmark measures for `server`.
fn sets_per_second(server: SocketAddr, clients: usize, pipeline: usize, requests: usize) -> f64 {
    let mut load = Command::new("redis-benchmark");
    load.args(["-h", &server.ip().to_string(), "-p", &server.port().to_string()]);
    load.args(["-t", "set", "-r", "100000", "-d", "64", "--csv", "-c", &clients.to_string()]);
    load.args(["-P", &pipeline.to_string(), "-n", &requests.to_string()]);
    let output = tools::must(&mut load, SOON);
    let line = output.lines().find(|line| line.starts_with("\"SET\"")).expect("a line for SET");
    let rate = line.split(',').nth(1).expect("a rate").trim_matches('"');
    rate.parse().expect("a number")
}

/// Formats the median and range of `ratios`.
fn format_ratios(mut ratios: Vec<f64>) -> String {
    ratios.sort_by(f64::total_cmp);
    let (least, max) = (ratios[0], ratios[ratios.len() - 1]);
    format!("{:.2} ({least:.2} to {max:.2})", ratios[ratios.len() / 2])
}

/// Compares the SET rate with Valkey's when each write is synced before its reply.
fn always() {
    let dir = Folder::new();
    let theirs = dir.path("valkey").display().to_string();
    std::fs::create_dir(&theirs).expect("a folder for the peer");
    let node = node(&dir, "always");
    let flags = ["--dir", &theirs, "--appendonly", "yes", "--appendfsync", "always"];
    let peer = Peer::start_with(Kind::Valkey, &flags);
    let round = |_| {
        let [ours, theirs] = [node.resp, peer.addr].map(|it| sets_per_second(it, 64, 1, 200_000));
        println!("always: {ours:.0} SETs a second, {} {theirs:.0}", peer.version);
        ours / theirs
    };
    println!("always: {} times the peer's rate", format_ratios((0..ROUNDS).map(round).collect()));
}

/// Compares the CPU time per SET under `everysec` durability with that under `none`.
fn everysec() {
    let dirs = [Folder::new(), Folder::new()];
    let nodes = [node(&dirs[0], "everysec"), node(&dirs[1], "none")];
    let cost = |node: &Node| {
        const REQUESTS: usize = 4_000_000;
        let before = node.cpu_time();
        sets_per_second(node.resp, 50, 32, REQUESTS);
        (node.cpu_time() - before).as_secs_f64() / REQUESTS as f64
    };
    let round = |_| {
        let [with, without] = [cost(&nodes[0]), cost(&nodes[1])].map(|cost| 1e6 * cost);
        println!("everysec: {with:.3} us of processor time a SET, none: {without:.3} us");
        with / without
    };
    println!(
        "everysec: {} times the cost of none",
        format_ratios((0..ROUNDS).map(round).collect())
    );
}

fn fill(node: &Node) {
    let (mut client, value) = (node.client(), "v".repeat(64));
    for first in (0..KEYS).step_by(FILL) {
        let keys: Vec<String> = (first..first + FILL).map(|n| format!("key:{n:012}")).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), &value]);
        let request: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
        assert_eq!(client.command(&request).text(), "OK");
    }
}

/// Waits until no snapshot is being taken.
fn stored(node: &Node) {
    eventually("the snapshot is stored", SOON, || node.info("rdb_bgsave_in_progress") == "0");
}

/// Overwrites keys one at a time until `ended` is set.
fn write_until(mut client: Client, ended: &AtomicBool) {
    for n in 0.. {
        if ended.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("key:{:012}", n * 7_919 % KEYS);
        assert_eq!(client.command(&["SET", &key, "another value"]).text(), "OK");
    }
}

/// Measures a snapshot's pauses and extra memory while clients write.
fn snapshot() {
    let dir = Folder::new();
    let mut before = node(&dir, "everysec");
    fill(&before);
    stored(&before);
    before.signal(Signal::TERM);
    before.wait(SOON);
    // Restart first, so that allocating the snapshot buffers counts as extra memory.
    let (node, ended) = (node(&dir, "everysec"), AtomicBool::new(false));
    loaded(&node);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| write_until(node.client(), &ended));
        }
        std::thread::sleep(Duration::from_secs(2));
        for round in 1..=ROUNDS {
            let (resident, mut max) = (node.resident_bytes(), 0);
            node.client().call("BGSAVE");
            while node.info("rdb_bgsave_in_progress") != "0" {
                max = max.max(node.resident_bytes());
            }
            let extra = 100.0 * max.saturating_sub(resident) as f64 / resident as f64;
            let [step, turn] = ["corelane_snapshot_step_ns", "corelane_snapshot_turn_ns"]
                .map(|name| node.metric(name) / 1e6);
            println!(
                "snapshot {round} of {KEYS} keys: longest step {step:.2} ms, longest turn \
                 {turn:.2} ms, {extra:.1} % more memory"
            );
        }
        let (longest, long) = cpu_clock_gaps(Duration::from_secs(10));
        println!(
            "a thread that only reads its clock of processor time, for 10 s of it beside the same \
             clients: longest gap {longest:.2} ms, {long} gaps over 1 ms"
        );
        ended.store(true, Ordering::Relaxed);
    });
}

/// Measures jumps in the thread's CPU clock, which in a VM keeps running while the host deschedules
/// the vCPU. Returns the longest jump in milliseconds and the number of jumps over 1 ms.
fn cpu_clock_gaps(duration: Duration) -> (f64, usize) {
    let now = || {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    let (end, mut last) = (now() + duration, now());
    let (mut longest, mut long) = (Duration::ZERO, 0);
    while last < end {
        let next = now();
        let gap = next - std::mem::replace(&mut last, next);
        longest = longest.max(gap);
        long += usize::from(gap > Duration::from_millis(1));
    }
    (longest.as_secs_f64() * 1e3, long)
}

/// Waits until a restarted node has loaded all keys.
fn loaded(node: &Node) {
    let mut client = node.client();
    eventually("all keys are there", SOON, || client.call("PING").text() == "PONG");
    assert_eq!(client.call("DBSIZE").int(), KEYS as i64);
}

/// Measures how long a killed node takes to serve its keys again.
fn restart() {
    let dir = Folder::new();
    let first = node(&dir, "everysec");
    fill(&first);
    stored(&first);
    // Wait until the last second of writes is synced.
    std::thread::sleep(Duration::from_secs(2));
    drop(first);
    for source in ["a snapshot and the journal after it", "a snapshot"] {
        let start = Instant::now();
        let node = node(&dir, "everysec");
        loaded(&node);
        println!("restart: {KEYS} keys from {source} in {:.2?}", start.elapsed());
        node.client().call("SAVE");
    }
}
