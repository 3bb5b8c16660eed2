//! Tests of tasks: their order, IDs, failures and limits.

use std::time::Duration;

use jobs::Ending::{Cancelled, Failed, Succeeded};
use jobs::{AttemptResult, NewTask, RequestError, RunId, TaskCounts, WorkerHello};
use serde_json::{Value, json};

use super::harness::{Harness, WORKER, document, job};

const DAY: i64 = 86_400;

/// Returns the numbers of the tasks, or the status of the error.
pub(super) fn enqueue(harness: &mut Harness, job: &str, tasks: Value) -> Result<Vec<u64>, u16> {
    let tasks: Vec<NewTask> = serde_json::from_value(tasks).expect("tasks");
    let runs = harness.scheduler.enqueue_tasks(job, &tasks, harness.now);
    runs.map(|runs| runs.iter().map(|run| run.0).collect())
        .map_err(|it| jobs::JobError::from(it).status)
}

pub(super) fn empty_tasks(count: usize) -> Value {
    json!(vec![json!({}); count])
}

pub(super) fn running(harness: &Harness) -> Vec<u64> {
    harness.running.iter().map(|launch| launch.run.0).collect()
}

pub(super) fn counts(harness: &Harness) -> [usize; 3] {
    let TaskCounts { waiting, running, failed } = harness.scheduler.task_metrics().counts;
    [waiting, running, failed]
}

#[test]
fn a_task_starts_at_its_time_with_its_body_and_parameters() {
    let mut harness = Harness::new(&[job("mail", "parameters: {TO: nobody}")]);
    let tasks = json!([
        {"at": "2027-01-02T01:00:00+01:00", "body": ""},
        {"delay": "30s", "body": "$(a)\u{0}", "parameters": {"TO": "ann"}},
        {"at": "2001-01-01T00:00:00Z"},
    ]);
    assert_eq!(enqueue(&mut harness, "mail", tasks), Ok(vec![1, 2, 3]));
    for (seconds, expected) in [(29, &[3][..]), (1, &[3, 2]), (DAY - 31, &[3, 2]), (1, &[3, 2, 1])]
    {
        harness.fail_over();
        harness.after(seconds);
        assert_eq!(running(&harness), expected);
    }
    let bodies = harness.running.iter().map(|it| it.task.as_ref().expect("a task").body.as_deref());
    assert_eq!(bodies.collect::<Vec<_>>(), [None, Some("$(a)\0"), Some("")]);
    assert!(format!("{:?}", harness.running[1].spec.action).contains(r#"("TO", "ann")"#));
}

#[test]
fn limits_and_pauses_make_tasks_wait_in_order() {
    for limit in ["maxActiveRuns: 1", "pool: db", "concurrencyPolicy: Forbid"] {
        let fields = format!("{limit}, missedRuns: skip, startingDeadlineSeconds: 1");
        let mut harness = Harness::new(&[document("JobPool", "db", "slots: 1"), job("a", &fields)]);
        enqueue(&mut harness, "a", empty_tasks(40)).expect("room");
        harness.after(0);
        harness.scheduler.pause("a", true).expect("a job");
        assert_eq!(harness.end("a", Succeeded) + &harness.after(DAY), "");
        assert_eq!(counts(&harness), [39, 0, 0]);
        assert_eq!(harness.scheduler.task_metrics().oldest_age.as_secs(), DAY as u64);
        harness.scheduler.pause("a", false).expect("a job");
        harness.after(0);
        for run in 2..=40 {
            assert_eq!(running(&harness), [run], "{limit}");
            harness.end("a", Succeeded);
        }
        assert_eq!((counts(&harness), harness.scheduler.next_wakeup()), ([0; 3], None));
    }
}

#[test]
fn tasks_of_a_higher_priority_leave_only_spare_slots() {
    let mut harness = Harness::new(&[job("low", ""), job("high", "priority: 1")]);
    ["low", "high"].into_iter().for_each(|job| _ = enqueue(&mut harness, job, empty_tasks(200)));
    assert_eq!(harness.after(0), [&["high"; 100][..], &["low"; 20]].concat().join(" "));
}

#[test]
fn an_id_is_known_while_its_task_exists_and_for_a_day() {
    let mut harness = Harness::new(&[job("a", ""), job("b", "")]);
    let once = json!([{"id": "x"}]);
    let twice = json!([{"id": "x"}, {}, {"id": "x", "delay": "1h"}]);
    assert_eq!(enqueue(&mut harness, "a", twice), Ok(vec![1, 2, 1]));
    assert_eq!(enqueue(&mut harness, "b", once.clone()), Ok(vec![3]));
    harness.after(0);
    harness.after(9 * DAY);
    assert_eq!(enqueue(&mut harness, "a", once.clone()), Ok(vec![1]));
    harness.end("a", Succeeded);
    for (seconds, run) in [(DAY - 1, 1), (1, 4)] {
        harness.fail_over();
        harness.after(seconds);
        assert_eq!(enqueue(&mut harness, "a", once.clone()), Ok(vec![run]));
    }
}

#[test]
fn retry_after_lengthens_the_backoff_up_to_an_hour() {
    let mut harness =
        Harness::new(&[job("a", "retries: {limit: 3, backoff: 10s, maxBackoff: 10s}")]);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    let task = harness.running[0].task.clone();
    for (attempt, (requested, wait)) in (2..).zip([(1, 10), (100, 100), (9_999, 3_600)]) {
        let result = AttemptResult::new(harness.running.remove(0).token, Failed, "busy");
        let retry_after = Some(Duration::from_secs(requested));
        harness.scheduler.report_result(
            WORKER,
            AttemptResult { retry_after, ..result },
            harness.now,
        );
        harness.fail_over();
        assert_eq!(harness.after(wait - 1), "");
        assert_eq!(harness.after(2), "a");
        assert_eq!((harness.running[0].attempt, &harness.running[0].task), (attempt, &task));
    }
    harness.end("a", Failed);
    assert_eq!(counts(&harness), [0, 0, 1]);
}

#[test]
fn failed_tasks_stay_for_a_week_or_until_they_are_repeated_or_deleted() {
    let mut harness = Harness::new(&[job("a", "notify: [{url: 'http://a/'}]")]);
    enqueue(&mut harness, "a", json!(vec![json!({"body": "b"}); 21])).expect("room");
    harness.after(0);
    (0..21).for_each(|task| _ = harness.end("a", if task < 20 { Failed } else { Succeeded }));
    assert_eq!(harness.scheduler.state().notifications().pending().len(), 10, "without a recovery");
    harness.fail_over();
    harness.after(7 * DAY - 1);
    assert_eq!(harness.scheduler.run_list(Some("a")).len(), 21);
    assert!(harness.scheduler.health().failed["a"].starts_with("20 of its tasks"));
    harness.scheduler.cancel(RunId(1), harness.now).expect("a failed task");
    assert_eq!(
        harness.scheduler.run_again(RunId(1), harness.now),
        Err(RequestError::UnknownRun(RunId(1)))
    );
    harness.scheduler.run_again(RunId(2), harness.now).expect("a failed task");
    assert_eq!(harness.after(0), "a");
    assert_eq!(harness.scheduler.retry_tasks("a", harness.now).map(|runs| runs.len()), Ok(18));
    harness.after(0);
    assert!(
        harness.running.iter().all(|it| it.task.as_ref().expect("a task").body == Some("b".into()))
    );
    (0..19).for_each(|_| _ = harness.end("a", Failed));
    harness.after(7 * DAY - 1);
    assert_eq!(counts(&harness), [0, 0, 19]);
    harness.after(1);
    assert_eq!((counts(&harness), harness.scheduler.task_metrics().bytes), ([0; 3], 0));
}

#[test]
fn cancel_all_deletes_waiting_and_running_tasks() {
    let mut harness = Harness::new(&[job("a", "maxActiveRuns: 1")]);
    enqueue(&mut harness, "a", empty_tasks(50)).expect("room");
    harness.after(0);
    assert_eq!(
        harness.scheduler.cancel_all("a", false, harness.now).map(|runs| runs.len()),
        Ok(50)
    );
    assert_eq!(harness.end("a", Cancelled), "");
    assert_eq!(counts(&harness), [0; 3]);
}

#[test]
fn a_lost_task_counts_if_its_worker_returns() {
    let mut harness = Harness::new(&[job("a", "delivery: atMostOnce")]);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.scheduler.give_up(WORKER, harness.now);
    assert_eq!(counts(&harness), [0, 0, 1]);
    let hello = WorkerHello { attempts: [harness.running[0].token].into(), ..Default::default() };
    harness.scheduler.join(WORKER, &hello, harness.now);
    harness.end("a", Succeeded);
    assert_eq!((harness.newest("a").0, counts(&harness)), (Some(Succeeded), [0; 3]));
}

#[test]
fn a_worker_of_an_earlier_release_gets_no_task() {
    let mut harness = Harness::new(&[job("a", "")]);
    harness.offer.tasks = false;
    harness.fail_over();
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    assert_eq!(harness.after(0), "");
    assert_eq!(harness.newest("a").1, "no suitable worker has a release with tasks");
}

#[test]
fn a_request_is_accepted_whole_or_not_at_all() {
    let mut harness = Harness::new(&[
        job("a", "maxTasks: 4, maxTaskMebibytes: 1"),
        job("replace", "concurrencyPolicy: Replace"),
        job("items", "withItems: [x]"),
        job("every", "everyNode: true"),
        job("first", ""),
        job("step", "dependsOn: [first]"),
    ]);
    for job in ["replace", "items", "every", "first", "step", "none"] {
        assert_eq!(enqueue(&mut harness, job, empty_tasks(1)), Err(409), "{job}");
    }
    let invalid = [
        (json!({"id": "x".repeat(256)}), 400),
        (json!({"id": ""}), 400),
        (json!({"delay": "-1s"}), 400),
        (json!({"delay": "30"}), 400),
        (json!({"at": "2027-01-01"}), 400),
        (json!({"at": "2027-01-01T00:00:00Z", "delay": "1s"}), 400),
        (json!({"parameters": {"TO": "ann"}}), 409),
        (json!({"body": "x".repeat((256 << 10) + 1)}), 413),
    ];
    for (task, status) in invalid {
        assert_eq!(enqueue(&mut harness, "a", json!([{}, task])), Err(status));
    }
    assert_eq!(enqueue(&mut harness, "a", empty_tasks(5)), Err(429));
    let large = json!({"body": "x".repeat(256 << 10)});
    assert_eq!(enqueue(&mut harness, "a", json!([large, large, large])), Ok(vec![1, 2, 3]));
    assert!(harness.scheduler.health().task_limits.contains_key("Job a"));
    assert_eq!(enqueue(&mut harness, "a", json!([{"id": "x", "body": large["body"]}])), Err(429));
    assert_eq!(enqueue(&mut harness, "a", json!([{"id": "x"}])), Ok(vec![4]));
    assert_eq!(
        enqueue(&mut harness, "a", json!([{"id": "x"}])),
        Ok(vec![4]),
        "a repetition needs no room"
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_job_may_use_half_of_the_bytes() {
    let mut harness = Harness::new(&[job("a", ""), job("b", "maxTaskMebibytes: 128")]);
    let task = [NewTask { body: Some("x".repeat(256 << 10)), ..NewTask::default() }];

    // The second job would be allowed 512, but gets the other half and a share of the spare room.
    for (job, expected) in [("a", 256), ("b", 256 + 51)] {
        let accepted =
            (0..600).map_while(|_| harness.scheduler.enqueue_tasks(job, &task, harness.now).ok());
        assert_eq!(accepted.count(), expected, "{job}");
    }
}

#[test]
fn a_new_scheduler_accepts_the_result_of_a_lost_task() {
    let mut harness = Harness::new(&[job("a", "delivery: atMostOnce")]);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.scheduler.give_up(WORKER, harness.now);
    assert_eq!(counts(&harness), [0, 0, 1]);
    harness.fail_over(); // the worker returns with its attempt
    harness.end("a", Succeeded);
    assert_eq!(counts(&harness), [0; 3]);
}

#[test]
fn a_task_keeps_a_parameter_that_its_job_has_dropped() {
    let mut harness = Harness::new(&[job("a", "parameters: {TO: nobody}")]);
    enqueue(&mut harness, "a", json!([{"parameters": {"TO": "ann"}}])).expect("room");
    harness.apply(&[job("a", "")]);
    harness.after(0);
    assert!(format!("{:?}", harness.running[0].spec.action).contains(r#"("TO", "ann")"#));
}

#[test]
fn lost_attempts_in_their_backoff_hold_up_no_other_task() {
    let mut harness = Harness::new(&[job("a", "")]);
    enqueue(&mut harness, "a", empty_tasks(20)).expect("room");
    for _ in 0..3 {
        harness.after(0);
        harness.running.clear();
        harness.scheduler.give_up(WORKER, harness.now);
        let hello = WorkerHello { offer: harness.offer.clone(), ..WorkerHello::default() };
        harness.scheduler.join(WORKER, &hello, harness.now);
    }
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    assert_eq!(running(&harness), [21]);
    harness.after(60);
    assert_eq!(counts(&harness), [0, 21, 0]);
}

#[test]
fn the_tasks_of_a_deleted_job_are_counted_before_and_after() {
    let mut harness = Harness::new(&[job("a", ""), job("b", "")]);
    enqueue(&mut harness, "a", json!(vec![json!({"delay": "1h"}); 3])).expect("room");
    for (revision, documents) in (1..).zip([&[job("a", ""), job("b", "")][..], &[]]) {
        harness.apply_revision(documents, revision);
        let lost = harness.scheduler.tasks_to_lose(vec!["a".into(), "b".into()]);
        assert_eq!(lost, [("a".into(), 3)]);
    }
}
