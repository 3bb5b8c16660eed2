//! Latency of the HTTP proxy at 10,000 requests/s, with and without an upgrade.
//!
//! `cargo bench --bench upgrade` runs it. A request's latency counts from the time at which it was due.

#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use support::commands::must;
use support::http_client::HttpClient;
use support::http_node::{Folder, flags};
use support::http_server::Upstream;
use support::upgrade::Installation;
use support::{Node, Options, quantile, resp};

const RATE: u32 = 10_000;
const CONNECTIONS: u32 = 20;
const KEYS: usize = 100_000;
const ROUNDS: usize = 7;
/// Length of a run. An upgrade begins after [`LEAD_TIME`].
const RUN_TIME: Duration = Duration::from_secs(5);
const LEAD_TIME: Duration = Duration::from_secs(1);

fn main() {
    let parts: [(&str, fn()); 2] = [("uring", || measure("uring")), ("epoll", || measure("epoll"))];
    support::run_benchmarks(env!("CARGO_BIN_EXE_corelane"), &parts);
}

/// When a request was due, and its latency; `None` if it failed.
type Sample = (Instant, Option<Duration>);

fn send_requests(address: SocketAddr, first: Instant) -> Vec<Sample> {
    let interval = Duration::from_secs(1) * CONNECTIONS / RATE;
    let mut open = None;
    let request = |due: Instant| {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let client = open.take().or_else(|| HttpClient::try_connect(address).ok());
        let latency = client.and_then(|mut client| {
            let response = client.try_get("/bytes/100").ok().filter(|it| it.status == 200)?;
            open = (!response.closes()).then_some(client);
            Some(due.elapsed())
        });
        (due, latency)
    };
    let times = (0..).map(|n| first + interval * n);
    times.take_while(|due| *due < first + RUN_TIME).map(request).collect()
}

/// Calls `action` under load. Returns the samples, and the time range during which the action ran.
fn run(node: &Node, action: impl FnOnce()) -> (Vec<Sample>, std::ops::Range<Instant>) {
    let (address, start) = (node.http[0], Instant::now());
    std::thread::scope(|scope| {
        let first = |n| start + Duration::from_secs(1) * n / RATE;
        let spawn = |first| scope.spawn(move || send_requests(address, first));
        let clients: Vec<_> = (0..CONNECTIONS).map(first).map(spawn).collect();
        std::thread::sleep(LEAD_TIME);
        let began = Instant::now();
        action();
        let period = began..Instant::now();
        (clients.into_iter().flat_map(|it| it.join().expect("a client")).collect(), period)
    })
}

fn p99(samples: &[Sample], counts: impl Fn(&Instant) -> bool) -> Duration {
    let latencies = samples.iter().filter(|(due, _)| counts(due)).filter_map(|(_, it)| *it);
    quantile(&mut latencies.collect::<Vec<_>>(), 0.99)
}

fn measure(driver: &str) {
    let (installation, dir, backend) = (Installation::new(), Folder::new(), Upstream::start());
    let options = Options::driver(driver).arg("--data-dir").arg(dir.0.display().to_string());
    let node = Node::start_with(installation.options(flags(options, &[backend.addr])));
    let mut client = node.client();
    for first in (0..KEYS).step_by(1_000) {
        let set = |n| resp::request(&["SET", &format!("key{n}"), "value"]);
        client.send(&(first..first + 1_000).flat_map(set).collect::<Vec<u8>>());
        client.replies(1_000);
    }
    drop(client);
    println!("{driver}: {RATE} requests/s on {CONNECTIONS} connections, {KEYS} keys");
    let (mut whole_ratios, mut command_ratios) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let normal = p99(&run(&node, || ()).0, |_| true);
        let (samples, command) = run(&node, || drop(must(node.admin, &["upgrade"])));
        let (whole, during) = (p99(&samples, |_| true), p99(&samples, |it| command.contains(it)));
        let failed = samples.iter().filter(|(_, latency)| latency.is_none()).count();
        println!(
            "  p99 normal {normal:.0?}; {RUN_TIME:?} with an upgrade {whole:.0?}; in the {:.0?} of the \
             command {during:.0?}; {failed} failed",
            command.end - command.start
        );
        whole_ratios.push(whole.div_duration_f64(normal));
        command_ratios.push(during.div_duration_f64(normal));
    }
    for (name, mut ratios) in [("whole run", whole_ratios), ("during the command", command_ratios)]
    {
        ratios.sort_by(f64::total_cmp);
        let (least, median, max) = (ratios[0], ratios[ROUNDS / 2], ratios[ROUNDS - 1]);
        println!("  {name}: p99 is {median:.2} times normal ({least:.2} to {max:.2})");
    }
}
