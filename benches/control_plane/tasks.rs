//! Measures tasks on three nodes: how many are enqueued and finished each second, and what waiting
//! ones cost. `--jobs` sets their number.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::eventually;

use super::{Cluster, IDLE_WORKERS, NODES, job, jobs_wanted};

const BATCH: usize = 100;
const CLIENTS: usize = 4;
const BODY_BYTES: usize = 100;
const LONG: Duration = Duration::from_secs(600);
/// Time allowed for the Raft log to be compacted, which happens once it has stopped growing.
const SETTLED: Duration = Duration::from_secs(60);
const IDLE: Duration = Duration::from_secs(10);

pub(super) fn measure() {
    let tasks = jobs_wanted().unwrap_or(1_000_000).next_multiple_of(BATCH * CLIENTS);
    let cluster = Cluster::new(&IDLE_WORKERS);
    let (api, document) =
        (cluster.api(0), job("mail", "  maxTasks: 1000000\n  maxTaskMebibytes: 128\n"));
    cluster.machines.on(0, || api.apply(&document)).expect("applied");
    cluster.settle();
    let total = |name| {
        (0..NODES).map(|n| cluster.machines.on(n, || cluster.nodes[n].metric(name))).sum::<f64>()
    };
    eventually("the job is known", LONG, || total("corelane_jobs") > 0.0);

    let before = cluster.memory("VmRSS:");
    cluster.machines.on(0, || api.post("/api/v1/jobs", &json!({"pause": "mail"}))).expect("paused");
    enqueue(&cluster, "waiting", tasks);
    std::thread::sleep(SETTLED);
    let memory = cluster.memory("VmRSS:").into_iter().zip(before);
    let each: Vec<_> = memory
        .map(|(after, before)| (after.saturating_sub(before) / tasks).saturating_sub(BODY_BYTES))
        .collect();
    let cpu = cluster.cpu();
    std::thread::sleep(IDLE);
    let used = cluster
        .cpu()
        .into_iter()
        .zip(cpu)
        .map(|(after, before)| (after - before).div_duration_f64(IDLE));
    println!(
        "{tasks} waiting tasks: {each:?} bytes each beside their bodies, {:.3?} cores",
        Vec::from_iter(used)
    );

    let wait_for = |count: usize| {
        eventually("all tasks end", LONG, || {
            cluster.started() >= count as f64 && total("corelane_job_running") == 0.0
        });
    };
    cluster
        .machines
        .on(0, || api.post("/api/v1/jobs", &json!({"resume": "mail"})))
        .expect("resumed");
    wait_for(tasks);
    let began = Instant::now();
    enqueue(&cluster, "timed", tasks);
    wait_for(2 * tasks);
    let rate = tasks as f64 / began.elapsed().as_secs_f64();
    println!("tasks enqueued and finished, in batches of {BATCH}: {rate:.0} a second");
}

fn enqueue(cluster: &Cluster, prefix: &str, tasks: usize) {
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (api, network) =
                (cluster.api(client % NODES), cluster.machines.network(client % NODES));
            scope.spawn(move || {
                network.enter();
                for first in (client * BATCH..tasks).step_by(BATCH * CLIENTS) {
                    let task =
                        |n| json!({"id": format!("{prefix}-{n}"), "body": "x".repeat(BODY_BYTES)});
                    let tasks: Value = (first..first + BATCH).map(task).collect();
                    let request = json!({"enqueue": {"job": "mail", "tasks": tasks}});
                    // The IDs make it safe to repeat a request that has met an election.
                    eventually("the tasks are accepted", LONG, || {
                        api.post("/api/v1/jobs", &request).is_ok()
                    });
                }
            });
        }
    });
}
