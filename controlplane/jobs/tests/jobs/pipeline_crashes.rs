//! Checks `withItemsFrom`, `waitFor` and workspaces under the faults of [`super::crashes`].

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use documents::schedule::{Delivery, HistoryLimits, ItemSource, JobSpec, MissedRuns, WaitFor};
use fastrand::Rng;
use jobs::{Cause, Change, Effect, Ending, FencingToken, Launch, RunId};
use serde_json::{Value, json};

use super::crashes::{Seen, World, check, seeds};
use super::job;

type Runs = BTreeMap<RunId, Seen>;

/// Returns the job chain `list`, `each`, `sum`; a job with a repeated `waitFor` check; and
/// `report`, which waits for `sum`.
fn jobs(rng: &mut Rng) -> Vec<Arc<JobSpec>> {
    let step = |name: &str, upstream: &str| JobSpec {
        schedule: None,
        depends_on: vec![upstream.into()],
        ..job(name, "")
    };
    let timeout = Duration::from_secs(120);
    let (mut list, mut each) = (job("list", "* * * * *"), step("each", "list"));
    list.pipeline.has_workspace = rng.bool();
    each.pipeline.items_from = Some(ItemSource { job: "list".into(), value: "FILES".into() });
    if rng.bool() {
        each.delivery = Delivery::AtMostOnce;
    } else {
        each.retries.limit = 2;
    }
    let (mut sensor, mut report) = (job("sensor", "* * * * *"), job("report", "* * * * *"));
    let interval = Some(Duration::from_secs(5));
    sensor.pipeline.wait_for = Some(WaitFor { jobs: Vec::new(), interval, timeout });
    report.pipeline.wait_for = Some(WaitFor { jobs: vec!["sum".into()], interval: None, timeout });
    let mut jobs = [list, each, step("sum", "each"), sensor, report];
    for job in &mut jobs {
        job.history = HistoryLimits { succeeded: 5, failed: 5 };
        job.policy.missed = MissedRuns::Latest;
    }
    jobs.map(Arc::new).into()
}

/// The `withItemsFrom` list that a simulated attempt outputs. It differs for each attempt, and may
/// be empty.
fn files(token: FencingToken) -> Vec<String> {
    (0..token.0 % 4).map(|index| format!("{}-{index}", token.0)).collect()
}

fn launches(world: &World) -> impl Iterator<Item = (usize, &Launch)> {
    world.effects.iter().filter_map(|(position, effect)| match effect {
        Effect::Launch(_, launch) => Some((*position, launch)),
        _ => None,
    })
}

fn steps<'a>(runs: &'a Runs, job: &'a str, first: RunId) -> impl Iterator<Item = &'a Seen> {
    let later = runs.range(first..).map(|(_, run)| run);
    later.filter(move |run| *run.job == *job && run.cause == Cause::After(first))
}

/// Checks that the fanned-out items all come from a single attempt of the job `list`, and that the
/// final job `sum` gets exactly those items.
fn check_items(world: &World, runs: &Runs) {
    let items =
        |first| steps(runs, "each", first).filter_map(|run| run.item.clone()).collect::<Vec<_>>();
    for (first, run) in runs.iter().filter(|(_, run)| *run.job == *"list") {
        if run.ending == Some(Ending::Succeeded) {
            let mut attempts = launches(world).filter(|(_, launch)| launch.run == *first);
            assert!(attempts.any(|(_, launch)| files(launch.token) == items(*first)), "{first:?}");
        }
        assert!(steps(runs, "sum", *first).count() <= 1, "{first:?} is collected once");
    }
    let mut collected = 0;
    for (_, launch) in launches(world).filter(|(_, launch)| *launch.spec.name == *"sum") {
        let Cause::After(first) = runs[&launch.run].cause else { panic!("a step") };
        let inputs: Vec<Value> =
            serde_json::from_str(launch.step.inputs.as_ref().expect("inputs")).expect("JSON");
        assert_eq!(inputs.iter().map(|it| it["item"].clone()).collect::<Vec<_>>(), items(first));
        assert!(
            inputs.iter().all(|it| it["state"] == "Succeeded" && it["values"]["FILES"].is_string())
        );
        collected += 1;
    }
    assert!(collected > 2, "the simulation reaches the last step");
}

/// Checks that a failed `waitFor` check never fails its run, and that `report` starts only after
/// the `sum` of the same scheduled time.
fn check_waits(world: &World, runs: &Runs) {
    assert!(runs.values().all(|run| *run.job != *"sensor" || run.ending != Some(Ending::Failed)));
    for (position, launch) in launches(world).filter(|(_, launch)| *launch.spec.name == *"report") {
        let is_replaced = runs.values().any(|it| {
            *it.job == *"sum"
                && it.scheduled == launch.scheduled
                && it.detail.contains("stands for it")
        });
        let is_awaited = |sum: &Seen| match is_replaced {
            true => sum.scheduled > launch.scheduled,
            false => sum.scheduled == launch.scheduled,
        };
        let mut awaited = runs.values().filter(|it| *it.job == *"sum" && is_awaited(it));
        let has_succeeded = |sum: &Seen| {
            sum.ended_at < position
                && matches!(sum.ending, Some(Ending::Succeeded | Ending::Skipped))
        };
        assert!(awaited.any(has_succeeded), "{:?} has started too early", launch.run);
    }
}

/// Checks that a workspace stays on one worker, and is released once, after its last attempt has
/// started.
fn check_workspaces(world: &World, runs: &Runs) {
    let (mut workers, mut removed) = (HashMap::new(), HashSet::new());
    for (_, effect) in &world.effects {
        match effect {
            Effect::Launch(worker, launch) => {
                let Some(workspace) = launch.step.workspace else { continue };
                assert_eq!(workers.entry(workspace.run).or_insert(worker), &worker);
                assert!(!removed.contains(&workspace.run), "{:?} has no workspace", launch.run);
            }
            Effect::RemoveWorkspace(_, first) => assert!(removed.insert(*first)),
            Effect::Stop(..) | Effect::Discard(..) => {}
        }
    }
    let released = world.disk.iter().filter_map(|change| match change {
        Change::Workspace(first, None) => Some(*first),
        _ => None,
    });
    let released: HashSet<RunId> = released.collect();
    for first in workers.into_keys() {
        let has_ended = steps(runs, "sum", first).any(|sum| sum.ending.is_some());
        assert_eq!(released.contains(&first), has_ended, "{first:?}");
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn pipelines_keep_their_guarantees_through_crashes() {
    for seed in seeds(40) {
        let mut world = World::new(seed, jobs);
        world.outputs = |token| [("FILES".into(), json!(files(token)).to_string())].into();
        world.run();
        let runs = check(&world);
        check_items(&world, &runs);
        check_waits(&world, &runs);
        check_workspaces(&world, &runs);
    }
}
