//! Restores the tasks of a backup into a scheduler that also gets new ones.

use jobs::Ending::Succeeded;
use jobs::{
    Collisions, ExportedTasks, RestoredTasks, RunId, TaskCursor, TaskRestoreError, TaskRestoreStep,
};
use serde_json::json;

use super::harness::{Harness, job};
use super::tasks::{enqueue, running};

/// A backup with the finished task `done`, and the waiting tasks `a` and `b`.
fn backup() -> ExportedTasks {
    let mut old = Harness::new(&[job("mail", "")]);
    enqueue(&mut old, "mail", json!([{"id": "done"}])).expect("room");
    old.after(0);
    old.end("mail", Succeeded);
    enqueue(&mut old, "mail", json!([{"id": "a"}, {"id": "b"}])).expect("room");

    old.scheduler.export_tasks(&TaskCursor::Start, old.now)
}

fn step(harness: &mut Harness, step: TaskRestoreStep) -> RestoredTasks {
    harness.scheduler.restore_tasks(step, harness.now).expect("a valid step")
}

fn import(harness: &mut Harness) {
    let ExportedTasks { rows, last_run, .. } = backup();

    step(harness, TaskRestoreStep::Begin { backup: "b".into(), last_run });
    step(harness, TaskRestoreStep::Import { backup: "b".into(), page: 0, rows });
}

fn finish(harness: &mut Harness) -> RestoredTasks {
    step(harness, TaskRestoreStep::Finish { backup: "b".into() })
}

#[test]
fn ids_precede_the_documents_and_tasks_wait_for_the_last_step() {
    let mut harness = Harness::new(&[]);
    import(&mut harness);
    harness.apply_revision(&[job("mail", "")], 1);

    let repeated = enqueue(&mut harness, "mail", json!([{"id": "done"}, {"id": "b"}]));
    assert_eq!(repeated, Ok(vec![1, 3]));

    harness.fail_over();
    assert_eq!(harness.after(1), "");

    let expected = RestoredTasks { released_jobs: 1, ..RestoredTasks::default() };
    assert_eq!(finish(&mut harness), expected);
    harness.after(0);
    assert_eq!(running(&harness), [2, 3]);
}

#[test]
fn held_tasks_outlast_their_document_and_start_with_a_retry() {
    let mut harness = Harness::new(&[]);
    harness.apply_revision(&[job("mail", "")], 1);
    import(&mut harness);

    harness.apply_revision(&[], 2);
    harness.apply_revision(&[job("mail", "")], 3);
    assert_eq!(harness.after(1), "");

    harness.scheduler.retry_tasks("mail", harness.now).expect("a job");
    harness.after(0);
    assert_eq!(running(&harness), [2, 3]);
}

#[test]
fn ids_that_were_enqueued_again_are_counted() {
    let mut harness = Harness::new(&[job("mail", "")]);
    step(&mut harness, TaskRestoreStep::Reserve { last_run: 3 });
    enqueue(&mut harness, "mail", json!([{"id": "done"}, {"id": "a"}])).expect("room");

    import(&mut harness);
    assert_eq!(finish(&mut harness).collisions, Collisions { dropped: 1, repeated: 1 });
}

#[test]
fn a_run_gives_its_number_to_a_task_once_it_has_ended() {
    let mut harness = Harness::new(&[job("mail", ""), job("tick", "")]);
    harness.run("tick");
    harness.end("tick", Succeeded);
    harness.run("tick");

    let ExportedTasks { rows, last_run, .. } = backup();
    step(&mut harness, TaskRestoreStep::Begin { backup: "b".into(), last_run });
    let page = TaskRestoreStep::Import { backup: "b".into(), page: 0, rows };
    let early = harness.scheduler.restore_tasks(page.clone(), harness.now);
    assert_eq!(early, Err(TaskRestoreError::RunActive(RunId(2))));

    harness.end("tick", Succeeded);
    assert_eq!(step(&mut harness, page).tasks, 2);
    finish(&mut harness);
    assert_eq!(harness.after(0), "mail mail");
    assert_eq!(running(&harness), [2, 3]);
    assert_eq!(harness.scheduler.run_list(Some("tick")).len(), 1);
}
