//! Tests of jobs whose documents are gone without a deletion.

use jobs::Ending::{Cancelled, Failed, Succeeded};
use jobs::{RequestError, RunId};

use super::harness::{Harness, job};
use super::tasks::{counts, empty_tasks, enqueue, running};

const DAY: i64 = 86_400;

/// A paused job `mail` with three tasks.
fn with_tasks() -> Harness {
    let mut harness = Harness::new(&[job("mail", "")]);
    harness.scheduler.pause("mail", true).expect("a job");
    enqueue(&mut harness, "mail", empty_tasks(3)).expect("room");
    harness
}

fn absent_jobs(harness: &Harness) -> Vec<String> {
    harness.scheduler.health().absent.into_keys().collect()
}

fn pass_hours(harness: &mut Harness, hours: i64) {
    (0..hours * 60).for_each(|_| _ = harness.after(60));
}

#[test]
fn only_a_later_revision_deletes_a_job() {
    for (before, after, is_kept) in
        [(0, 0, true), (4, 0, true), (0, 4, true), (4, 1, true), (4, 5, false)]
    {
        let mut harness = with_tasks();
        harness.apply_revision(&[job("mail", "")], before);

        harness.apply_revision(&[job("other", "")], after);
        harness.fail_over();
        assert_eq!(absent_jobs(&harness) == ["mail"], is_kept, "{before} to {after}");

        harness.apply_revision(&[job("mail", "")], 9);
        assert_eq!(harness.after(0), "");
        assert_eq!(counts(&harness), [if is_kept { 3 } else { 0 }, 0, 0]);
        assert_eq!(harness.scheduler.state().job("mail").expect("a job").paused, is_kept);
        assert!(absent_jobs(&harness).is_empty());
    }
}

#[test]
fn later_revisions_do_not_delete_an_absent_job() {
    let mut harness = with_tasks();
    for revision in 1..4 {
        harness.apply_revision(&[job("other", "")], revision);
        harness.fail_over();
    }
    assert_eq!(counts(&harness), [3, 0, 0]);
}

#[test]
#[ignore = "ci: slow"]
fn the_state_lasts_seven_days_whatever_the_clock_does() {
    let mut harness = with_tasks();
    harness.restart_with(&[job("other", "")]);

    harness.after(400 * DAY);
    pass_hours(&mut harness, 100);
    harness.after(-800 * DAY);
    harness.fail_over();
    pass_hours(&mut harness, 68);
    assert_eq!(counts(&harness), [3, 0, 0]);

    pass_hours(&mut harness, 1);
    assert_eq!(counts(&harness), [0; 3]);
    assert!(harness.scheduler.state().job("mail").is_none());
}

#[test]
fn only_an_absent_job_can_be_forgotten() {
    let mut harness = with_tasks();
    assert_eq!(harness.scheduler.forget_job("mail"), Err(RequestError::NotAbsent("mail".into())));

    harness.apply(&[job("other", "")]);
    assert_eq!(enqueue(&mut harness, "mail", empty_tasks(1)), Err(409));
    assert_eq!(harness.scheduler.forget_job("default/mail"), Ok(()));

    harness.fail_over();
    assert_eq!(counts(&harness), [0; 3]);
    assert!(matches!(harness.scheduler.forget_job("mail"), Err(RequestError::UnknownJob(_))));
}

#[test]
fn delivery_decides_about_an_interrupted_task_when_its_job_returns() {
    for (delivery, expected) in [("atLeastOnce", [0, 1, 0]), ("atMostOnce", [0, 0, 1])] {
        for is_crash in [false, true] {
            let documents = [job("mail", &format!("delivery: {delivery}"))];
            let mut harness = Harness::new(&documents);
            enqueue(&mut harness, "mail", empty_tasks(1)).expect("room");
            harness.after(0);

            if is_crash {
                harness.running.clear();
                harness.restart_with(&[job("other", "")]);
            } else {
                harness.apply(&[job("other", "")]);
                harness.end("mail", Cancelled);
            }
            assert_eq!(harness.after(60), "");

            harness.apply(&documents);
            harness.after(0);
            assert_eq!(counts(&harness), expected, "{delivery}");
        }
    }
}

#[test]
fn a_task_that_succeeds_before_it_is_stopped_is_not_repeated() {
    let mut harness = Harness::new(&[job("mail", "")]);
    enqueue(&mut harness, "mail", empty_tasks(1)).expect("room");
    harness.after(0);

    harness.apply(&[job("other", "")]);
    harness.end("mail", Succeeded);
    harness.apply(&[job("mail", "")]);
    assert_eq!(harness.after(0), "");
}

#[test]
fn a_backfill_continues_and_repeats_only_the_stopped_day() {
    let documents = [job("load", "schedule: '@daily', maxActiveRuns: 1")];
    let mut harness = Harness::new(&documents);
    let days = (super::at("2026-01-01T00:00:00Z"), super::at("2026-01-04T00:00:00Z"));
    harness.scheduler.backfill("load", days, None, harness.now).expect("four days");
    harness.after(0);
    harness.end("load", Succeeded);
    harness.end("load", Failed);

    harness.apply(&[job("other", "")]);
    harness.end("load", Cancelled);
    harness.restart_with(&documents);
    harness.after(0);
    assert_eq!(running(&harness), [4]);

    let repeated = harness.scheduler.backfill("load", days, None, harness.now).expect("a day");
    let day = |id| harness.scheduler.state().run(id).expect("a run").scheduled.to_string();
    assert_eq!(Vec::from_iter(repeated.into_iter().map(day)), ["2026-01-03T00:00:00Z"]);
}

#[test]
fn a_cancelled_task_does_not_return_with_its_job() {
    let documents = [job("mail", "delivery: atLeastOnce")];
    let mut harness = Harness::new(&documents);
    enqueue(&mut harness, "mail", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.scheduler.cancel(RunId(1), harness.now).expect("a running task");
    harness.after(0);

    harness.running.clear();
    harness.restart_with(&[job("other", "")]);
    harness.apply(&documents);

    assert_eq!(harness.after(60), "");
    assert_eq!(counts(&harness), [0; 3]);
}

#[test]
fn a_waiting_step_does_not_return_without_its_pipeline() {
    for (first, second) in [("a", "b"), ("b", "a")] {
        let documents = [job(first, ""), job(second, &format!("dependsOn: [{first}]"))];
        let mut harness = Harness::new(&documents);
        harness.scheduler.pause(second, true).expect("a job");
        harness.run(first);
        harness.end(first, Succeeded);

        harness.restart_with(&[job("other", "")]);
        harness.apply(&documents);
        harness.scheduler.pause(second, false).expect("a job");

        assert_eq!(harness.after(0), "", "{first} before {second}");
    }
}
