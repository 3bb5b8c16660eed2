//! Tests that a scheduler whose node is shutting down keeps scheduling for the other workers.

use jobs::{WorkerHello, WorkerId};

use super::harness::{Harness, WORKER, job};
use super::offer;

#[test]
fn a_draining_node_misses_no_part_and_keeps_its_run() {
    let every_minute = |name, fields| job(name, &format!("schedule: '* * * * *', {fields}"));
    let replacing = every_minute("replacing", "concurrencyPolicy: Replace");
    let mut harness = Harness::new(std::slice::from_ref(&replacing));
    assert_eq!(harness.after(60), "replacing");
    let all = every_minute("all", "everyNode: true");
    harness.apply(&[replacing, all, every_minute("plain", "")]);
    let hello = WorkerHello { offer: offer(9), ..WorkerHello::default() };
    harness.scheduler.join(WorkerId(2), &hello, harness.now);

    harness.scheduler.drain_own_worker(WORKER);
    assert_eq!(harness.after(60), "replacing plain");
    assert_eq!(harness.run("all"), "replacing plain");
    let runs = harness.scheduler.state().runs().filter(|(_, run)| run.token.is_some());
    let runs: Vec<_> = runs.collect();
    let runs: Vec<_> =
        runs.iter().map(|(_, run)| (&*run.job, run.worker(), run.cancelled)).collect();
    assert_eq!(runs, [("replacing", WORKER, false), ("plain", WorkerId(2), false)]);
    let mut jobs = harness.scheduler.job_list(None, 3, harness.now).into_iter();
    let reason = jobs.find(|job| job.name == "replacing").and_then(|job| job.reason);
    assert!(reason.as_ref().is_some_and(|cause| cause.contains("draining")), "{reason:?}");

    harness.fail_over();
    harness.after(0); // splits the runs into parts
    assert!(harness.after(0).contains("all"), "the next scheduler starts the waiting runs");
}
