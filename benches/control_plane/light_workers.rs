//! Benchmark in which simulated `corelane worker` processes run a million jobs over real
//! connections, and their scheduler is killed.
//!
//! `--workers`, `--jobs`, `--rate` (starts per second) and `--seconds` set other sizes.
//! `--timeline` also prints the starts and their delay over time.

use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use documents::schedule::jitter;
use jiff::{SignedDuration, Timestamp};
use jobs::{Offer, StopHandle, simulate_workers};
use net::light::LightJoin;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use support::eventually;
use support::light_worker::{LightWorker, worker_token};

use super::{Cluster, NODES, SOON, format_times, job};

const BATCH: usize = 50_000;
const WARM_UP: Duration = Duration::from_secs(5);
/// Length of the intervals of `--timeline`.
const INTERVAL: SignedDuration = SignedDuration::from_secs(2);
const LONG: Duration = Duration::from_secs(1_200);
/// Time after the scheduler is killed during which job runs that it had already assigned may still
/// reach workers.
const IN_FLIGHT: SignedDuration = SignedDuration::from_millis(500);

/// Every job run that is due up to this long after the scheduler is killed must reach a worker.
const CHECKED: SignedDuration = SignedDuration::from_secs(20);
/// How long the benchmark keeps running after the last job run that it checks arrived. It exceeds
/// `--worker-timeout`, so that retried runs still arrive.
const MARGIN: SignedDuration = SignedDuration::from_secs(15);
const RETRIED: &str = "corelane_job_retried_total";

/// A job run that a simulated worker was told to start.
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
    // A job's first run is scheduled one period after it was applied.
    sleep(period.unsigned_abs() + WARM_UP);
    println!("measuring for {duration:?}, then killing the scheduler");

    let (began, cpu) = (Timestamp::now(), cluster.cpu());
    sleep(duration);
    let used = cluster.cpu().into_iter().zip(cpu).map(|(after, before)| after - before);
    let cores: Vec<f64> = used.map(|used| used.div_duration_f64(duration)).collect();
    let scheduler = (0..NODES).find(|n| metric(*n, "corelane_jobs") > 0.0).expect("a scheduler");
    let killed = Timestamp::now();
    cluster.nodes[scheduler].signal(Signal::KILL);
    let others = || (0..NODES).filter(|n| *n != scheduler);
    let is_back = |n| metric(n, "corelane_job_workers") >= (workers + NODES - 1) as f64;
    eventually("all workers have returned", LONG, || {
        sleep(Duration::from_millis(500));
        others().any(is_back)
    });
    let returned = Timestamp::now().duration_since(killed).unsigned_abs();
    let starts = collect_until(&received, period, killed + CHECKED);
    let retried = others().map(|n| metric(n, RETRIED)).sum::<f64>();
    stop.stop();
    simulation.join().expect("the simulation").expect("an event loop");

    println!("{workers} simulated workers, {jobs} jobs that are due every {period:#}:");
    report_times(&starts, period, began, killed);
    report_delivery(&starts, jobs, period, killed + CHECKED);
    println!("... scheduler killed, until all workers are back: {returned:.1?}");
    println!("... the next scheduler repeated {retried} attempts that it had given up");
    if std::env::args().any(|arg| arg == "--timeline") {
        print_timeline(&starts, period, killed);
    }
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

/// The time at which a run is due: its scheduled time plus the job's jitter.
fn due_time(job: usize, scheduled: Timestamp, period: SignedDuration) -> Timestamp {
    scheduled + jitter(&format!("j{job}"), period)
}

/// Collects the job starts that workers receive, until only runs that were due after `end` have
/// arrived for [`MARGIN`]. A scheduler that catches up does not start runs in order.
fn collect_until(
    received: &mpsc::Receiver<Start>,
    period: SignedDuration,
    end: Timestamp,
) -> Vec<Start> {
    let mut starts = Vec::<Start>::new();
    eventually("the next scheduler has caught up", LONG, || {
        // Polling once a second leaves the CPU to the nodes.
        sleep(Duration::from_secs(1));
        starts.extend(received.try_iter());
        let checked = starts.iter().rfind(|it| due_time(it.job, it.scheduled, period) < end);
        let quiet_until = checked.map_or(end, |it| it.received.max(end)) + MARGIN;
        starts.last().is_some_and(|last| last.received >= quiet_until)
    });
    starts
}

fn print_timeline(starts: &[Start], period: SignedDuration, killed: Timestamp) {
    let interval = |start: &Start| {
        start.received.duration_since(killed).as_millis().div_euclid(INTERVAL.as_millis())
    };
    for chunk in starts.chunk_by(|a, b| interval(a) == interval(b)) {
        let late = |it: &Start| it.received.duration_since(due_time(it.job, it.scheduled, period));
        println!(
            "{:+} s from the kill: {} starts a second, up to {:.2} s late",
            interval(&chunk[0]) * i128::from(INTERVAL.as_secs()),
            chunk.len() as i64 / INTERVAL.as_secs(),
            chunk.iter().map(late).max().unwrap_or_default().as_secs_f64()
        );
    }
}

fn report_times(starts: &[Start], period: SignedDuration, began: Timestamp, killed: Timestamp) {
    let due = |job: usize, scheduled: Timestamp| due_time(job, scheduled, period);
    let measured = starts.iter().filter(|start| (began..killed).contains(&start.received));
    let late = measured.map(|it| it.received.duration_since(due(it.job, it.scheduled)));
    let mut lateness: Vec<_> = late.map(|it| it.max(SignedDuration::ZERO).unsigned_abs()).collect();
    let rate = lateness.len() as f64 / killed.duration_since(began).as_secs_f64();
    println!(
        "... {rate:.0} starts a second; lateness at the worker: {}",
        format_times(&mut lateness)
    );

    let next = starts.iter().map(|start| start.received).find(|at| *at > killed + IN_FLIGHT);
    let next = next.expect("a start after the kill").duration_since(killed).unsigned_abs();
    println!("... scheduler killed, until a worker gets the next run: {next:.1?}");
}

/// Compares the job starts that workers received with the runs that were due before `end`.
fn report_delivery(starts: &[Start], jobs: usize, period: SignedDuration, end: Timestamp) {
    let mut by_job = vec![Vec::new(); jobs];
    starts.iter().for_each(|start| by_job[start.job].push(start.scheduled));
    let (mut expected, mut missing, mut repeated) = (0, 0, 0);
    for (batch, first_job) in by_job.chunks_mut(BATCH).zip((0..).step_by(BATCH)) {
        // Jobs that were applied together have the same scheduled times.
        let first = batch.iter().flatten().min().copied().expect("a start of each batch");
        for (times, job) in batch.iter_mut().zip(first_job..) {
            times.sort_unstable();
            repeated += times.windows(2).filter(|pair| pair[0] == pair[1]).count();
            let all = std::iter::successors(Some(first), |at| Some(*at + period));
            for at in all.take_while(|at| due_time(job, *at, period) < end) {
                expected += 1;
                missing += usize::from(times.binary_search(&at).is_err());
            }
        }
    }
    println!(
        "... of {expected} runs that were due, {missing} never came and {repeated} came twice"
    );
}
