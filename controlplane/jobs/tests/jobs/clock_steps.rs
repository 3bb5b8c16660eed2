//! Steps of the wall clock: what ages, which waits are shortened, and which are only reported.

use jiff::SignedDuration;
use jobs::Ending::{Failed, Succeeded, TimedOut};
use jobs::ReleaseRequest;
use serde_json::json;

use super::harness::{Harness, job};
use super::tasks::{counts, empty_tasks, enqueue, running};

const MINUTE: i64 = 60;
const DAY: i64 = 86_400;
const STEPS: [i64; 6] = [10 * MINUTE, -10 * MINUTE, 5 * DAY, -5 * DAY, 400 * DAY, -400 * DAY];

fn fail_task(harness: &mut Harness) {
    enqueue(harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.end("a", Failed);
}

fn restart_after(harness: &mut Harness, seconds: i64) {
    harness.now += SignedDuration::from_secs(seconds);
    harness.fail_over();
    harness.after(0);
}

#[test]
fn a_failed_task_stays_for_seven_days_of_uptime() {
    let jumps: [fn(&mut Harness, i64); 2] =
        [|it, seconds| _ = it.step_clock(seconds), restart_after];

    for (step, jump) in STEPS.into_iter().flat_map(|step| jumps.map(|jump| (step, jump))) {
        let mut harness = Harness::new(&[job("a", "")]);
        harness.after(30 * DAY);
        fail_task(&mut harness);
        harness.after(6 * DAY);

        jump(&mut harness, step);
        fail_task(&mut harness);
        harness.after(MINUTE);
        jump(&mut harness, -step);
        harness.fail_over();

        harness.after(DAY - 2 * MINUTE);
        assert_eq!(counts(&harness), [0, 0, 2], "a step of {step} s");
        harness.after(2 * MINUTE);
        assert_eq!(counts(&harness), [0, 0, 1], "a step of {step} s");
        harness.after(6 * DAY - 2 * MINUTE);
        assert_eq!(counts(&harness), [0, 0, 1], "a step of {step} s");

        // A time that the clock shows once more ages from then.
        harness.after(step.clamp(0, 5 * DAY) + 3 * MINUTE);
        assert_eq!(counts(&harness), [0; 3], "a step of {step} s");
    }
}

#[test]
fn a_step_does_not_age_the_history() {
    for step in [400 * DAY, -400 * DAY] {
        let mut harness =
            Harness::new(&[job("a", "successfulJobsHistoryLimit: 0, keepRunsFor: 1d")]);
        for seconds in [step, -step] {
            harness.run("a");
            harness.end("a", Succeeded);
            harness.step_clock(seconds);
        }

        let kept_after = |harness: &mut Harness, seconds| {
            harness.after(seconds);
            harness.scheduler.state().runs().count()
        };
        assert_eq!([DAY - 1, 1].map(|seconds| kept_after(&mut harness, seconds)), [2, 0]);
    }
}

#[test]
fn downtime_ages_the_id_of_a_task_but_a_step_does_not() {
    for step in [400 * DAY, -400 * DAY] {
        let mut harness = Harness::new(&[job("a", "")]);
        for (id, seconds) in [("x", step), ("y", -step)] {
            enqueue(&mut harness, "a", json!([{"id": id}])).expect("room");
            harness.after(0);
            harness.end("a", Succeeded);
            harness.step_clock(seconds);
        }

        let both = json!([{"id": "x"}, {"id": "y"}]);
        harness.after(DAY / 2);
        assert_eq!(enqueue(&mut harness, "a", both.clone()), Ok(vec![1, 2]));
        restart_after(&mut harness, DAY / 2);
        assert_eq!(enqueue(&mut harness, "a", both), Ok(vec![3, 4]));
    }
}

#[test]
fn a_retry_waits_for_its_backoff_after_the_clock_was_ahead() {
    for step in STEPS.into_iter().filter(|step| *step > 0) {
        let mut harness = Harness::new(&[job("a", "retries: {limit: 1, backoff: 30s}")]);
        harness.step_clock(step);
        fail_task(&mut harness);
        harness.step_clock(-step);

        assert_eq!(harness.after(29), "");
        assert_eq!(harness.after(5), "a");
        harness.end("a", Failed);
        assert_eq!(counts(&harness), [0, 0, 1], "the earlier failure still counts");
    }
}

#[test]
fn only_the_delay_of_a_user_outlasts_a_clock_that_was_ahead() {
    let mut harness = Harness::new(&[job("a", "")]);
    harness.scheduler.pause("a", true).expect("a job");
    enqueue(&mut harness, "a", json!([{"delay": "2d"}])).expect("room");

    harness.step_clock(400 * DAY);
    enqueue(&mut harness, "a", json!([{}, {"id": "late", "delay": "30s"}, {"delay": "1h"}]))
        .expect("room");
    harness.step_clock(-400 * DAY);
    harness.scheduler.pause("a", false).expect("a job");

    harness.after(MINUTE);
    assert_eq!(running(&harness), [2]);
    let problem = &harness.scheduler.health().held_tasks["a"];
    assert!(problem.starts_with("2 in all; 'late' was enqueued at 2028-"), "{problem}");

    harness.scheduler.cancel(jobs::RunId(3), harness.now).expect("a task");
    assert!(harness.scheduler.health().held_tasks["a"].starts_with("1 in all; 4 was"));

    for (tasks, dry_run, expected) in [(false, false, 1), (true, true, 1), (true, false, 2)] {
        let request = ReleaseRequest { tasks, dry_run, ..ReleaseRequest::default() };
        let released = harness.scheduler.release(&request, harness.now).expect("no job is named");
        assert_eq!(released.held_tasks["a"], 1);

        harness.after(1);
        assert_eq!(running(&harness), [2, 4][..expected]);
    }
    assert!(harness.scheduler.health().held_tasks.is_empty());
}

#[test]
fn a_time_that_only_seemed_past_does_not_start_its_task_early() {
    let mut harness = Harness::new(&[job("a", "")]);
    harness.scheduler.pause("a", true).expect("a job");
    let at = harness.now + SignedDuration::from_secs(10 * DAY);

    harness.step_clock(400 * DAY);
    enqueue(&mut harness, "a", json!([{"at": at.to_string()}])).expect("room");
    harness.step_clock(-400 * DAY);
    harness.scheduler.pause("a", false).expect("a job");

    assert_eq!(harness.after(MINUTE), "");
    assert!(harness.scheduler.health().held_tasks.contains_key("a"));
}

#[test]
fn a_held_schedule_is_reported_until_it_is_released() {
    let tick = job("tick", "schedule: '@every 1m'");
    let mut harness =
        Harness::new(&[tick.clone(), job("rare", "schedule: '@at 2040-01-01T00:00:00Z'")]);
    assert_eq!(harness.step_clock(400 * DAY), "tick");
    harness.end("tick", Succeeded);
    harness.apply(&[tick, job("new", "schedule: '@every 1m'"), job("manual", "")]);

    harness.step_clock(-400 * DAY);
    harness.fail_over();
    assert_eq!(harness.after(5 * MINUTE), "");
    assert_eq!(
        Vec::from_iter(harness.scheduler.health().held_schedules.into_keys()),
        ["new", "tick"]
    );

    let elsewhere = ReleaseRequest { namespace: Some("ops".into()), ..ReleaseRequest::default() };
    assert_eq!(harness.scheduler.release(&elsewhere, harness.now).expect("no job").schedules, []);

    let preview =
        ReleaseRequest { job: Some("tick".into()), dry_run: true, ..ReleaseRequest::default() };
    let plan = harness.scheduler.release(&preview, harness.now).expect("a job").schedules;
    assert_eq!(harness.scheduler.health().held_schedules.len(), 2);
    let expected = json!([
        {"job": "tick", "from": "2027-01-01T00:06:00Z", "until": "2028-02-05T00:00:00Z", "runs": [1]},
    ]);
    assert_eq!(json!(plan), expected);

    harness.scheduler.release(&ReleaseRequest::default(), harness.now).expect("no job is named");
    assert!(harness.scheduler.health().held_schedules.is_empty());
    assert_eq!(harness.after(MINUTE), "new tick");
}

#[test]
fn steps_move_neither_the_timeout_of_a_wait_nor_the_alert_about_no_success() {
    let alert = "noSuccessWithin: 1h, notify: [{url: 'http://a/', events: [NoSuccess]}]";
    let waits = job("b", "waitFor: {jobs: [a], timeout: 1h}");

    for step in [400 * DAY, -400 * DAY] {
        let mut harness = Harness::new(&[]);
        harness.step_clock(step);
        harness.apply(&[job("a", &format!("schedule: '@yearly', {alert}")), waits.clone()]);
        harness.run("b");
        harness.step_clock(-step);
        harness.fail_over();

        let outcome_after = |harness: &mut Harness, seconds| {
            harness.after(seconds);
            (harness.scheduler.state().notifications().pending().len(), harness.newest("b").0)
        };
        assert_eq!(outcome_after(&mut harness, 59 * MINUTE), (0, None));
        assert_eq!(outcome_after(&mut harness, MINUTE), (1, Some(TimedOut)));
    }
}
