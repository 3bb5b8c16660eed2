//! Simulated light workers on real connections run a million jobs, and their scheduler is killed.
//!
//! `--workers`, `--jobs`, `--rate` (starts a second) and `--seconds` set other sizes.

use std::collections::HashMap;
use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use controlplane::jobs::{Offer, StopHandle, simulate_workers};
use controlplane::light::LightJoin;
use controlplane::schedule::jitter;
use jiff::{SignedDuration, Timestamp};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use support::eventually;
use support::light_worker::{LightWorker, worker_token};

use super::{Cluster, NODES, SOON, job, shown};

const BATCH: usize = 50_000;
const LONG: Duration = Duration::from_secs(1_200);
/// Time after the kill in which assignments of the old scheduler may still arrive.
const IN_FLIGHT: SignedDuration = SignedDuration::from_millis(500);

/// An assignment as a worker has received it.
struct Start {
    job: usize,
    scheduled: Timestamp,
    received: Timestamp,
}

fn flag(name: &str, default: usize) -> usize {
    let number = std::env::args().skip_while(|arg| arg != name).nth(1);
    number.map_or(default, |number| number.replace('_', "").parse().expect("a number"))
}

pub(super) fn measure() {
    let (workers, jobs) = (flag("--workers", 5_000), flag("--jobs", 1_000_000));
    let period = SignedDuration::from_secs((jobs / flag("--rate", 10_000)).max(1) as i64);
    let duration = Duration::from_secs(flag("--seconds", 60) as u64);
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).expect("more files");
    let cluster = Cluster::new(&[]);
    let token = |n| cluster.machines.on(n, || worker_token(&cluster.nodes[n], &[]));
    let tokens: Vec<String> = (0..NODES).map(token).collect();
    idle_memory(&cluster, &tokens[0]);

    let (stop, (sender, received)) = (StopHandle::default(), mpsc::channel());
    let (network, stopped) = (cluster.machines.network(0), stop.clone());
    let simulation = std::thread::spawn(move || {
        network.enter();
        let joins = tokens.iter().map(|token| token.parse::<LightJoin>().expect("a token"));
        let offer = Offer { commands: 256, ..Offer::default() };
        simulate_workers(joins.cycle().take(workers), &offer, &stopped, move |job, scheduled| {
            let job = job[1..].parse().expect("a number");
            let _ = sender.send(Start { job, scheduled, received: Timestamp::now() });
        })
    });
    let metric = |n: usize, name| cluster.machines.on(n, || cluster.nodes[n].metric(name));
    let has_all = |n: &usize| metric(*n, "corelane_job_workers") >= (workers + NODES) as f64;
    eventually("all workers are connected", LONG, || (0..NODES).any(|n| has_all(&n)));
    apply_jobs(&cluster, jobs, period);
    // A job is first due after one period, and its jitter is up to another one.
    sleep(2 * period.unsigned_abs());

    let (began, cpu) = (Timestamp::now(), cluster.cpu());
    sleep(duration);
    let used = cluster.cpu().into_iter().zip(cpu).map(|(after, before)| after - before);
    let cores: Vec<f64> = used.map(|used| used.div_duration_f64(duration)).collect();
    let scheduler = (0..NODES).find(|n| metric(*n, "corelane_jobs") > 0.0).expect("a scheduler");
    let killed = Timestamp::now();
    cluster.nodes[scheduler].signal(Signal::KILL);
    sleep(duration.max(Duration::from_secs(30)));
    stop.stop();
    simulation.join().expect("the simulation").expect("an event loop");

    let starts: Vec<Start> = received.try_iter().collect();
    println!("{workers} simulated workers, {jobs} jobs that are due every {period:#}:");
    report(&starts, period, began, killed);
    println!("... cores that the nodes used: {cores:.2?}; node {} scheduled", scheduler + 1);
}

fn idle_memory(cluster: &Cluster, token: &str) {
    let mut worker = cluster.machines.on(0, || LightWorker::start(token, &[]));
    sleep(Duration::from_secs(5));
    let path = format!("/proc/{}/status", worker.pid());
    let status = std::fs::read_to_string(path).expect("it runs");
    let private = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a size");
    println!("private memory of an idle worker: {}", private.trim());
    worker.signal(Signal::TERM);
    worker.wait();
}

fn apply_jobs(cluster: &Cluster, jobs: usize, period: SignedDuration) {
    let seconds = period.as_secs();
    let spec =
        format!("  schedule: '@every {seconds}s'\n  jitter: {seconds}s\n  missedRuns: all\n");
    let (api, began) = (cluster.api(0), Instant::now());
    for first in (0..jobs).step_by(BATCH) {
        let batch = (first..jobs.min(first + BATCH)).map(|n| job(&format!("j{n}"), &spec));
        let text: String = batch.collect();
        cluster.machines.on(0, || api.apply(&text)).expect("applied");
    }
    let known = |n| cluster.machines.on(n, || cluster.nodes[n].metric("corelane_jobs"));
    eventually("all jobs are known", SOON, || (0..NODES).any(|n| known(n) >= jobs as f64));
    println!("{jobs} jobs were applied in {:.1?}", began.elapsed());
}

fn report(starts: &[Start], period: SignedDuration, began: Timestamp, killed: Timestamp) {
    let due = |job: usize, scheduled: Timestamp| scheduled + jitter(&format!("j{job}"), period);
    let measured = starts.iter().filter(|start| (began..killed).contains(&start.received));
    let late = measured.map(|it| it.received.duration_since(due(it.job, it.scheduled)));
    let mut lateness: Vec<_> = late.map(|it| it.max(SignedDuration::ZERO).unsigned_abs()).collect();
    let rate = lateness.len() as f64 / killed.duration_since(began).as_secs_f64();
    println!("... {rate:.0} starts a second; lateness at the worker: {}", shown(&mut lateness));

    let next = starts.iter().map(|start| start.received).find(|at| *at > killed + IN_FLIGHT);
    let next = next.expect("a start after the kill").duration_since(killed).unsigned_abs();
    println!("... scheduler killed, until a worker gets the next run: {next:.1?}");

    let mut by_job: HashMap<usize, Vec<Timestamp>> = HashMap::new();
    starts.iter().for_each(|start| by_job.entry(start.job).or_default().push(start.scheduled));
    // Runs that were due later may still have been on their way at the end.
    let checked_until = killed + SignedDuration::from_secs(15);
    let (mut missing, mut repeated) = (0, 0);
    for (job, times) in &mut by_job {
        times.sort_unstable();
        repeated += times.windows(2).filter(|pair| pair[0] == pair[1]).count();
        let all = std::iter::successors(times.first().copied(), |at| Some(*at + period));
        let expected = all.take_while(|at| due(*job, *at) < checked_until);
        missing += expected.filter(|at| times.binary_search(at).is_err()).count();
    }
    println!(
        "... of {} runs of {} jobs, {missing} were missing at the end and {repeated} came twice",
        starts.len(),
        by_job.len()
    );
}
