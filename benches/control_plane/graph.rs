//! Measures the delay from the end of a job to the start of its dependent job, in a dependency
//! graph of 10,000 jobs (or `--jobs`).
//!
//! Each job is an HTTP request to this program, so the delay includes both workers and the Raft
//! commit.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use support::eventually;
use support::machines::address;

use super::{Cluster, SOON, format_times, jobs_wanted};

/// Number of parallel chains of dependent jobs. They fork at the graph's first job and join at its
/// last.
const CHAINS: usize = 10;

pub(super) fn measure() {
    let steps = jobs_wanted().unwrap_or(10_000).max(CHAINS + 2);
    let cluster = Cluster::new(&[]);
    let listener = cluster.machines.on(0, || TcpListener::bind(format!("{}:0", address(0))));
    let listener = listener.expect("a port");
    let server = listener.local_addr().expect("an address");
    let document = |step: usize| {
        let names: Vec<_> = dependencies(step, steps).map(|step| format!("s{step}")).collect();
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: s{step}}}\n\
             spec: {{dependsOn: [{}], http: {{url: 'http://{server}/{step}'}}}}\n",
            names.join(", ")
        )
    };
    let (api, text) = (cluster.api(0), (0..steps).map(document).collect::<String>());
    cluster.machines.on(0, || api.apply(&text)).expect("applied");
    cluster.settle();
    let (sender, requests) = std::sync::mpsc::channel();
    // The thread ends with the program.
    std::thread::spawn(move || {
        listener.incoming().flatten().filter_map(respond).try_for_each(|it| sender.send(it))
    });
    eventually("the graph starts", SOON, || {
        cluster.machines.on(0, || api.post("/api/v1/jobs", &json!({"run": "s0"}))).is_ok()
    });
    let mut seen = vec![None; steps];
    while seen[steps - 1].is_none() {
        let (step, at) = requests.recv_timeout(SOON).expect("the next step");
        seen[step].get_or_insert(at);
    }
    let seen: Vec<Instant> = seen.into_iter().map(|at| at.expect("all steps have run")).collect();
    let delay =
        |step: usize| Some(seen[step] - dependencies(step, steps).map(|it| seen[it]).max()?);
    let mut delays: Vec<Duration> = (0..steps).filter_map(delay).collect();
    println!(
        "graph of {steps} steps, from a step's end to its dependent's start: {}",
        format_times(&mut delays)
    );
    println!("... the whole graph: {:.1?}", seen[steps - 1] - seen[0]);
}

fn dependencies(step: usize, steps: usize) -> std::ops::Range<usize> {
    let first = step.saturating_sub(CHAINS);
    if step == steps - 1 { first..step } else { first..step.min(first + 1) }
}

/// Responds at once to a job's HTTP request, and returns the job's number and the time.
fn respond(stream: TcpStream) -> Option<(usize, Instant)> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let at = Instant::now();
    (&stream).write_all(b"HTTP/1.1 204 No Content\r\n\r\n").ok()?;
    Some((head.first()?.split(' ').nth(1)?.strip_prefix('/')?.parse().ok()?, at))
}
