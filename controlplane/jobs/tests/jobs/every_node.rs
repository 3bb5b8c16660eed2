//! Tests of `everyNode`: limits, parameters, and per-worker runs whose worker is lost.

use documents::schedule::Action;
use jobs::{Ending, Run, RunId, WorkerHello, WorkerId};

use super::harness::{Harness, WORKER, job};
use super::{at, offer};

/// A scheduler with two workers and the job `all`.
fn two_workers(fields: &str) -> Harness {
    let mut harness = Harness::new(&[job("all", &format!("everyNode: true, {fields}"))]);
    let hello = WorkerHello { offer: offer(9), ..WorkerHello::default() };
    harness.scheduler.join(WorkerId(2), &hello, harness.now);
    harness
}

/// Returns the `everyNode` run that was assigned to [`WORKER`].
fn first_part(harness: &Harness) -> Run {
    harness.scheduler.state().run(RunId(1)).expect("the run").into_owned()
}

#[test]
fn the_limit_of_a_backfill_counts_the_runs_of_all_workers() {
    let mut harness = two_workers("schedule: '* * * * *'");
    let four_days = (at("2026-12-01T00:00:00Z"), at("2026-12-05T00:00:00Z"));
    let result = harness.scheduler.backfill("all", four_days, None, harness.now);
    assert!(result.is_err_and(|error| error.to_string().contains("more than 10000 runs")));
}

#[test]
fn all_parts_get_the_parameters_that_only_the_first_stores() {
    let mut harness = two_workers("parameters: {DAY: today}");
    let parameters = [("DAY".into(), "monday".into())].into();
    harness.scheduler.run_with("all", &parameters, harness.now).expect("a run");
    assert_eq!(harness.after(0), "all all");
    for launch in &harness.running {
        let Action::Command(command) = &launch.spec.action else { panic!("a command") };
        assert_eq!(command.env, [("DAY".into(), "monday".into())]);
    }
    let stored = harness.scheduler.state().runs().map(|(_, run)| run.parameters.len());
    assert_eq!(stored.collect::<Vec<_>>(), [1, 0]);
}

#[test]
fn a_part_says_why_it_is_not_repeated() {
    let mut harness = two_workers("");
    harness.run("all");
    harness.scheduler.lose(WORKER, "gone", harness.now);
    harness.after(0);
    let part = first_part(&harness);
    assert_eq!(part.ending(), Some(Ending::Unknown));
    assert_eq!(part.detail, "node 1 is not available to repeat the run");
}

#[test]
fn the_result_of_a_part_counts_when_its_silent_worker_returns() {
    let mut harness = two_workers("");
    harness.run("all");
    harness.scheduler.give_up(WORKER, harness.now);
    harness.after(0);
    assert_eq!(first_part(&harness).ending(), Some(Ending::Unknown));
    let tries = first_part(&harness).token.into_iter().collect();
    let hello = WorkerHello { offer: offer(9), attempts: tries, ..WorkerHello::default() };
    harness.scheduler.join(WORKER, &hello, harness.now);
    harness.end("all", Ending::Succeeded);
    assert_eq!(first_part(&harness).ending(), Some(Ending::Succeeded));
}
