//! Kills the scheduler repeatedly while 10,000 runs are due per second.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{Cluster, IDLE_WORKERS, NODES, SOON, format_times, job};
use support::eventually;

const JOBS: usize = 10_000;
/// Number of jobs that keep their full run history for the final check.
const CHECKED: usize = 200;
const KILLS: usize = 20;
/// How long each elected job scheduler runs before the benchmark kills its node.
const AT_WORK: Duration = Duration::from_secs(4);

/// Repeatedly kills the node that schedules jobs. Measures the time until another node starts a job
/// run, and counts lost and duplicated runs.
pub(super) fn measure() {
    let mut cluster = Cluster::new(&IDLE_WORKERS);
    let spec = "  schedule: '@every 1s'\n  missedRuns: all\n";
    let text = (0..JOBS).map(|n| {
        let text = job(&format!("j{n}"), spec);
        if n < CHECKED { text.replace("Limit: 0", "Limit: 1000") } else { text }
    });
    let (api, text) = (cluster.api(0), text.collect::<String>());
    cluster.machines.on(0, || api.apply(&text)).expect("applied");
    let mut times = Vec::new();
    for _ in 0..KILLS {
        let started = |cluster: &Cluster, n: usize| {
            cluster.machines.on(n, || cluster.nodes[n].metric("corelane_job_started_total"))
        };
        let mut scheduler = None;
        eventually("a node schedules", SOON, || {
            scheduler = (0..NODES).find(|n| started(&cluster, *n) > JOBS as f64);
            scheduler.is_some()
        });
        sleep(AT_WORK);
        let scheduler = scheduler.expect("one schedules");
        let began = Instant::now();
        cluster.nodes[scheduler].signal(Signal::KILL);
        eventually("another node schedules", SOON, || {
            (0..NODES).any(|n| n != scheduler && started(&cluster, n) > 0.0)
        });
        times.push(began.elapsed());
        cluster.nodes[scheduler].wait(SOON);
        cluster.nodes[scheduler] = cluster.start(scheduler, &IDLE_WORKERS);
        cluster.settle();
    }
    println!("scheduler killed, until another node starts a run: {}", format_times(&mut times));
    sleep(AT_WORK);
    let runs = (0..CHECKED).map(|n| Runs::of(&cluster, &format!("j{n}")));
    let all = runs.fold(Runs::default(), Runs::with);
    println!(
        "... of {} runs of {CHECKED} jobs, {} were lost, {} came twice, {} were started again",
        all.runs, all.lost, all.twice, all.started_again
    );
}

/// The numbers of total, lost and duplicated runs of a job that is due every second.
#[derive(Default)]
struct Runs {
    runs: usize,
    lost: usize,
    twice: usize,
    /// Runs that were retried under `atLeastOnce` because their worker was killed.
    started_again: usize,
}

impl Runs {
    fn of(cluster: &Cluster, job: &str) -> Self {
        let api = cluster.api(0);
        let path = format!("/api/v1/jobs/runs?job={job}");
        let response = cluster.machines.on(0, || api.get(&path)).expect("runs");
        let mut tries: BTreeMap<i64, Vec<u64>> = BTreeMap::new();
        for run in response["runs"].as_array().expect("runs") {
            let scheduled = run["scheduled"].as_str().expect("an instant");
            let scheduled: jiff::Timestamp = scheduled.parse().expect("an instant");
            let its = tries.entry(scheduled.as_second()).or_default();
            its.push(run["tries"].as_u64().expect("a number"));
        }
        let (first, last) = (tries.keys().next(), tries.keys().last());
        let due = last.zip(first).map_or(0, |(last, first)| last - first + 1) as usize;
        Self {
            runs: tries.len(),
            lost: due - tries.len(),
            twice: tries.values().filter(|runs| runs.len() > 1).count(),
            started_again: tries.values().flatten().filter(|tries| **tries > 1).count(),
        }
    }

    fn with(self, other: Self) -> Self {
        Self {
            runs: self.runs + other.runs,
            lost: self.lost + other.lost,
            twice: self.twice + other.twice,
            started_again: self.started_again + other.started_again,
        }
    }
}
