//! Runs that could not start on time do not pile up: `missedRuns` decides which ones start.

use std::time::Duration;

use documents::schedule::{ConcurrencyPolicy, JobSpec, MissedRuns};
use jiff::SignedDuration;
use jobs::{Ending, Offer, RunId, WorkerHello, WorkerId};

use super::decisions::{Script, minutely};
use super::{at, offer};

/// Returns a job that only a worker with the label `disk=ssd` can run.
fn picky(name: &str, missed: MissedRuns) -> JobSpec {
    let mut spec = minutely(name);
    spec.placement.labels = vec![("disk".into(), "ssd".into())];
    spec.policy.missed = missed;
    spec
}

fn add_worker(script: &mut Script, places: u32) {
    let offer = Offer { labels: [("disk".to_owned(), "ssd".to_owned())].into(), ..offer(places) };
    let hello = WorkerHello { session: 1, offer, ..WorkerHello::default() };
    script.scheduler.join(WorkerId(7), &hello, script.now);
}

fn scheduled(script: &Script, run: u64) -> String {
    script.scheduler.state().run(RunId(run)).expect("a run").scheduled.to_string()
}

#[test]
fn missed_runs_latest_keeps_one_waiting_run() {
    for policy in [ConcurrencyPolicy::Allow, ConcurrencyPolicy::Forbid, ConcurrencyPolicy::Replace]
    {
        let mut spec = picky("a", MissedRuns::Latest);
        spec.policy.concurrency = policy;
        let mut script = Script::new(vec![spec]);
        (0..10).for_each(|_| script.after(60, ""));
        script.runs("a#1:Waiting");
        let reason = "run 1 waits: no worker has the labels disk=ssd (nodeSelector); once there is a place, \
            only the latest due run starts (missedRuns)";
        assert_eq!(script.reason(0), reason);
        add_worker(&mut script, 9);
        script.after(5, "a#2:1");
        script.runs("a#2:Running");
        assert_eq!(scheduled(&script, 2), "2027-01-01T00:10:00Z");
        assert_eq!(script.scheduler.counts().dropped, 9, "all before the last");
        script.report(1, Ending::Succeeded);
        script.after(55, "a#3:2");
    }
}

#[test]
fn missed_runs_all_starts_every_run_in_order() {
    let mut script = Script::new(vec![picky("a", MissedRuns::All)]);
    (0..3).for_each(|_| script.after(3_600, ""));
    assert_eq!(script.scheduler.state().runs().count(), 100, "the others are created later");
    assert!(script.reason(0).ends_with("those due since start after it (missedRuns: all)"));
    add_worker(&mut script, 9);
    let mut seen = Vec::new();
    while seen.len() < 180 {
        script.scheduler.advance(script.now);
        let (changes, _) = script.scheduler.take();
        changes.into_iter().for_each(|change| script.state.apply(change));
        let runs =
            script.state.runs().filter(|(_, run)| run.ending().is_none() && run.token.is_some());
        let runs: Vec<_> =
            runs.map(|(_, run)| (run.scheduled, run.token.expect("one").0)).collect();
        assert!(!runs.is_empty(), "after {}", seen.len());
        for (scheduled, token) in runs {
            seen.push(scheduled);
            script.report(token, Ending::Succeeded);
        }
    }
    let first = at("2027-01-01T00:01:00Z");
    let due: Vec<_> = (0..180).map(|n| first + SignedDuration::from_mins(n)).collect();
    assert_eq!(seen, due);
}

#[test]
fn a_run_that_waited_too_long_never_starts() {
    for policy in [ConcurrencyPolicy::Allow, ConcurrencyPolicy::Forbid, ConcurrencyPolicy::Replace]
    {
        let mut spec = picky("a", MissedRuns::Skip);
        spec.policy.concurrency = policy;
        let mut script = Script::new(vec![spec]);
        script.after(60, "");
        script.after(60, "");
        script.after(40, "");
        add_worker(&mut script, 9);
        script.after(0, "a#2:1");
        assert_eq!(scheduled(&script, 2), "2027-01-01T00:02:00Z");
    }

    let mut spec = picky("b", MissedRuns::Latest);
    spec.schedule = Some("@hourly".into());
    spec.policy.deadline = Some(SignedDuration::from_mins(10));
    let mut script = Script::new(vec![spec]);
    script.after(3_600, "");
    script.after(1_200, "");
    add_worker(&mut script, 9);
    script.after(0, "");
    script.runs("");
    let reason = "runs due before 2027-01-01T01:00:01Z were left out: it was too late for them";
    assert!(script.reason(0).starts_with(reason), "{}", script.reason(0));
    script.after(2_400, "b#2:1");
}

/// With `missedRuns: all`, later runs wait until the earlier ones have started.
#[test]
fn a_deadline_keeps_the_order_of_missed_runs_all() {
    let mut spec = picky("a", MissedRuns::All);
    spec.policy.deadline = Some(SignedDuration::from_mins(100));
    let mut script = Script::new(vec![spec]);
    script.after(6_000, "");
    script.after(600, "");
    add_worker(&mut script, 3);
    script.after(0, "a#10:1 a#11:2 a#12:3");
    assert_eq!(scheduled(&script, 10), "2027-01-01T00:10:00Z");
    script.after(0, "");
    script.report(1, Ending::Succeeded);
    script.after(0, "a#13:4");
}

/// A failed run waits for its retry backoff, even if it has inherited an earlier queue position by
/// superseding a missed run.
#[test]
fn retries_back_off_when_slots_are_scarce() {
    let mut spec = picky("a", MissedRuns::Latest);
    spec.retries.limit = 2;
    let mut script = Script::new(vec![spec]);
    script.after(60, "");
    script.after(60, "");
    add_worker(&mut script, 1);
    script.after(0, "a#2:1");
    script.after(1, "");
    script.report(1, Ending::Failed);
    script.after(0, "");
    script.after(9, "");
    script.after(2, "a#2:2");
}

#[test]
fn retries_of_steps_back_off_when_slots_are_scarce() {
    let mut follower = picky("step", MissedRuns::Latest);
    (follower.schedule, follower.depends_on) = (None, vec!["load".into()]);
    follower.retries.limit = 2;
    let mut script = Script::new(vec![minutely("load"), follower]);
    minutes(&mut script, 4);
    script.now += SignedDuration::from_secs(1);
    add_worker(&mut script, 1);
    script.after(0, "step#8:5");
    script.after(1, "");
    script.report(5, Ending::Failed);
    script.after(0, "");
    script.after(9, "");
    script.after(2, "step#8:6");
}

/// Under overload, a step inherits the queue position of the run it supersedes, so that no job
/// starves.
#[test]
fn steps_keep_the_queue_position_of_superseded_runs() {
    let follower = |name| {
        let mut spec = picky(name, MissedRuns::Latest);
        (spec.schedule, spec.depends_on) = (None, vec!["load".into()]);
        spec
    };
    let mut script = Script::new(vec![minutely("load"), follower("one"), follower("two")]);
    minutes(&mut script, 4);
    add_worker(&mut script, 1);
    script.after(0, "one#11:5");
    minutes(&mut script, 2);
    script.report(5, Ending::Succeeded);
    script.after(0, "two#18:8");
}

/// The retry backoff is measured from the worker's failure report, not from the scheduler's last
/// clock reading, which may be a second old.
#[test]
fn a_short_backoff_is_not_cut() {
    let mut spec = minutely("a");
    spec.retries.limit = 1;
    spec.retries.backoff = Duration::from_secs(1);
    let mut script = Script::new(vec![spec]);
    script.after(60, "a#1:1");
    script.now += SignedDuration::from_millis(900);
    script.report(1, Ending::Failed);
    script.now += SignedDuration::from_millis(900);
    script.after(0, "");
    script.after(1, "a#1:2");
}

#[test]
fn a_requested_rerun_is_not_dropped_as_missed() {
    let mut script = Script::new(vec![picky("a", MissedRuns::Latest)]);
    script.after(60, "");
    assert_eq!(script.scheduler.cancel(RunId(1), script.now), Ok(()));
    script.after(60, "");
    assert_eq!(script.scheduler.run_again(RunId(1), script.now), Ok(RunId(1)));
    script.after(60, "");
    let reason = "run 1 waits: no worker has the labels disk=ssd (nodeSelector)";
    assert_eq!(script.reason(0), reason);
    add_worker(&mut script, 9);
    script.after(0, "a#1:1 a#3:2");

    // The other items of the same instant are not dropped either.
    let mut spec = picky("b", MissedRuns::Latest);
    spec.items = ["x", "y"].map(str::to_owned).into();
    let mut script = Script::new(vec![spec]);
    script.after(60, "");
    assert_eq!(script.scheduler.cancel(RunId(2), script.now), Ok(()));
    assert_eq!(script.scheduler.run_again(RunId(2), script.now), Ok(RunId(2)));
    script.after(60, "");
    add_worker(&mut script, 9);
    script.after(0, "b#1:1 b#2:2");
    script.after(0, "b#3:3 b#4:4");
}

/// The `withItems` runs of one scheduled time are either all dropped or all run.
#[test]
fn items_are_missed_together_or_not_at_all() {
    let mut spec = picky("a", MissedRuns::Latest);
    spec.items = ["x", "y"].map(str::to_owned).into();
    let mut script = Script::new(vec![spec]);
    script.after(60, "");
    script.after(60, "");
    script.runs("a#1:Waiting a#2:Waiting");
    add_worker(&mut script, 9);
    script.after(0, "a#3:1");
    script.after(0, "a#4:2");
    script.runs("a#3:Running a#4:Running");
}

fn step(missed: MissedRuns) -> JobSpec {
    let mut spec = JobSpec { schedule: None, depends_on: vec!["load".into()], ..minutely("step") };
    spec.policy.missed = missed;
    spec
}

/// Runs the job `load` successfully once a minute, `count` times.
fn minutes(script: &mut Script, count: u64) {
    for _ in 0..count {
        let token = script.scheduler.state().next_token().0;
        script.after(60, &format!("load#{}:{token}", script.scheduler.state().next_run().0));
        script.report(token, Ending::Succeeded);
        script.after(0, "");
    }
}

#[test]
fn a_paused_job_that_follows_others_runs_once_later() {
    let mut script = Script::new(vec![minutely("load"), step(MissedRuns::Latest)]);
    assert_eq!(script.scheduler.pause("step", true), Ok(()));
    minutes(&mut script, 3);
    let waiting = |script: &Script| {
        let runs = script.scheduler.run_list(Some("step"));
        runs.iter().map(|run| run.state.clone()).collect::<Vec<_>>()
    };
    assert_eq!(waiting(&script), ["Waiting", "Skipped", "Skipped"]);
    let reason = "run 6 stands for it (missedRuns)";
    assert_eq!(script.scheduler.run_list(Some("step"))[1].detail, reason);
    // Steps of a manually requested run are never dropped as missed.
    assert_eq!(script.scheduler.run("load", script.now), Ok(RunId(7)));
    script.after(0, "load#7:4");
    script.report(4, Ending::Succeeded);
    script.after(0, "");
    assert_eq!(script.scheduler.pause("step", false), Ok(()));
    script.after(0, "step#6:5 step#8:6");

    let mut script = Script::new(vec![minutely("load"), step(MissedRuns::All)]);
    assert_eq!(script.scheduler.pause("step", true), Ok(()));
    minutes(&mut script, 3);
    assert_eq!(script.scheduler.pause("step", false), Ok(()));
    script.after(0, "step#2:4 step#4:5 step#6:6");

    let mut script = Script::new(vec![minutely("load"), step(MissedRuns::Skip)]);
    assert_eq!(script.scheduler.pause("step", true), Ok(()));
    minutes(&mut script, 2);
    script.now += SignedDuration::from_secs(59);
    assert_eq!(script.scheduler.pause("load", true), Ok(()));
    assert_eq!(script.scheduler.pause("step", false), Ok(()));
    script.after(0, "step#4:3");
}

/// When an older run of a dependency graph is repeated, its steps are created last, but must not
/// supersede the steps of a later scheduled time.
#[test]
fn an_older_graph_does_not_supersede_the_latest_run() {
    let mut script = Script::new(vec![minutely("load"), step(MissedRuns::Latest)]);
    assert_eq!(script.scheduler.pause("step", true), Ok(()));
    script.after(60, "load#1:1");
    script.report(1, Ending::Failed);
    script.after(0, "");
    minutes(&mut script, 1);
    assert_eq!(script.scheduler.run_again(RunId(1), script.now), Ok(RunId(1)));
    script.after(0, "load#1:3");
    script.report(3, Ending::Succeeded);
    script.after(0, "");
    script.runs("load#1:Succeeded load#3:Succeeded step#4:Waiting step#5:Waiting");
}

/// Time that a dependent job's run spends waiting for an earlier run of the same job does not count
/// toward its start deadline, and does not make it a missed run.
#[test]
fn a_step_that_waits_for_its_last_run_is_not_late() {
    let mut follower = step(MissedRuns::Latest);
    follower.policy.concurrency = ConcurrencyPolicy::Forbid;
    follower.policy.deadline = Some(SignedDuration::from_secs(30));
    let mut script = Script::new(vec![minutely("load"), follower]);
    script.after(60, "load#1:1");
    script.report(1, Ending::Succeeded);
    script.after(0, "step#2:2");
    minutes(&mut script, 3);
    script.after(60, "load#9:6");
    // Both end at once, so the step's next run is created before the waiting one starts.
    script.report(6, Ending::Succeeded);
    script.report(2, Ending::Succeeded);
    script.after(0, "step#4:7");
    script.report(7, Ending::Succeeded);
    script.after(0, "step#6:8");
}

/// Skipped runs do not evict successful runs from the history.
#[test]
fn skipped_runs_do_not_evict_other_history() {
    let mut follower = step(MissedRuns::Latest);
    (follower.history.succeeded, follower.history.failed) = (2, 1);
    let mut script = Script::new(vec![minutely("load"), follower]);
    script.after(60, "load#1:1");
    script.report(1, Ending::Succeeded);
    script.after(0, "step#2:2");
    script.report(2, Ending::Succeeded);
    assert_eq!(script.scheduler.pause("step", true), Ok(()));
    minutes(&mut script, 6);
    let runs = script.scheduler.run_list(Some("step"));
    let states: Vec<_> = runs.iter().map(|run| (run.run, &*run.state)).collect();
    assert_eq!(states, [(14, "Waiting"), (12, "Skipped"), (10, "Skipped"), (2, "Succeeded")]);
}

#[test]
fn a_clock_that_was_set_back_is_reported() {
    let mut script = Script::new(vec![minutely("a")]);
    script.after(7_200, "a#1:1");
    script.report(1, Ending::Succeeded);
    script.after(-3_600, "");
    let reason =
        "the clock was set back: what was due until 2027-01-01T02:00:00Z has had its turn already";
    assert_eq!(script.reason(0), reason);
    script.after(3_660, "a#2:2");
    assert_eq!(script.reason(0), "");

    let mut script = Script::new(vec![minutely("load"), step(MissedRuns::Latest)]);
    script.after(-3_600, "");
    assert!(script.reason(0).starts_with("the clock was set back"), "{}", script.reason(0));
    assert_eq!(script.reason(1), "", "it has no schedule");
}

#[test]
fn a_retry_comes_soon_though_the_clock_was_set_back() {
    let mut spec = minutely("a");
    spec.schedule = Some("@at 2027-01-01T02:00:00Z".into());
    spec.retries.limit = 1;
    let mut script = Script::new(vec![spec]);
    script.after(7_200, "a#1:1");
    script.report(1, Ending::Failed);
    script.after(-3_600, "");
    script.after(9, "");
    script.after(2, "a#1:2");
}

#[test]
fn an_edit_keeps_a_run_that_waits_for_its_jitter() {
    use super::harness::{Harness, job};

    let documents = |minutes| [job("a", &format!("schedule: '{minutes} * * * *', jitter: 30m"))];
    let mut harness = Harness::new(&documents("1"));
    assert_eq!(harness.after(61), "");

    harness.apply(&documents("1,59"));
    assert_eq!(harness.after(30 * 60), "a");
    assert_eq!(harness.running[0].scheduled, super::at("2027-01-01T00:01:00Z"));
}
