//! Checks tasks under the faults of [`super::crashes`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use documents::schedule::{ConcurrencyPolicy, Delivery, HistoryLimits, JobSpec};
use fastrand::Rng;
use jiff::Timestamp;
use jobs::{Change, Effect, Ending, NewTask, Scheduler};

use super::crashes::{World, seeds};
use super::job;

const JOBS: [&str; 3] = ["job-0", "job-1", "job-2"];

fn jobs(rng: &mut Rng) -> Vec<Arc<JobSpec>> {
    let spec = |name| {
        let mut spec =
            JobSpec { schedule: None, history: HistoryLimits::default(), ..job(name, "") };
        spec.policy.concurrency =
            [ConcurrencyPolicy::Allow, ConcurrencyPolicy::Forbid][rng.usize(..2)];
        spec.active.max_runs = rng.bool().then_some(2);
        match rng.bool() {
            true => spec.delivery = Delivery::AtMostOnce,
            false => spec.retries.limit = rng.u32(..3),
        }
        Arc::new(spec)
    };
    JOBS.map(spec).into()
}

/// Enqueues tasks whose bodies repeat their IDs, many of them more than once.
fn enqueue(scheduler: &mut Scheduler, rng: &mut Rng, now: Timestamp) {
    let job = JOBS[rng.usize(..3)];
    let task = |_| {
        let id = Some(format!("{job} {}", rng.u32(..150)));
        NewTask {
            body: id.clone(),
            id,
            delay: rng.bool().then(|| "20s".into()),
            ..NewTask::default()
        }
    };
    let tasks: Vec<_> = (0..2).map(task).collect();
    scheduler.enqueue_tasks(job, &tasks, now).expect("room");
}

#[test]
#[ignore = "sampled: seeds"]
fn each_committed_task_succeeds_once_or_stays_as_failed() {
    for seed in seeds(20) {
        let mut world = World::new(seed, jobs);
        world.requests = enqueue;
        world.run();
        let (mut inputs, mut bodies, mut ids) = (HashMap::new(), HashSet::new(), HashSet::new());
        for (_, effect) in &world.effects {
            let Effect::Launch(_, launch) = effect else { continue };
            let task = launch.task.as_ref().expect("a task");
            match inputs.insert(launch.run, task) {
                Some(earlier) => {
                    assert!(earlier == task && launch.spec.delivery == Delivery::AtLeastOnce)
                }
                None => assert!(bodies.insert(&task.body) && ids.insert(&task.id), "{task:?}"),
            }
        }
        let mut active = world.scheduler.run_list(None);
        active.retain(|run| !["Succeeded", "Failed", "Unknown"].contains(&&*run.state));
        assert!(active.is_empty(), "seed {seed}: {:?}", active.last_chunk::<3>());
        let succeeded = world.disk.iter().filter_map(|change| match change {
            Change::End { run, ending: Ending::Succeeded, .. } => Some(run.0),
            _ => None,
        });
        let failed = world.scheduler.run_list(None).into_iter();
        let failed = failed.filter(|run| ["Failed", "Unknown"].contains(&&*run.state));
        let mut ended: Vec<u64> = succeeded.chain(failed.map(|run| run.run)).collect();
        ended.sort_unstable();
        assert_eq!(ended, Vec::from_iter(1..world.scheduler.state().next_run().0));
        assert!(ended.len() > 100, "it is about something");
    }
}
