//! Tests of reading, retrying and deleting tasks, and of their outcomes.

use documents::load_text;
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::TaskAction::{Delete, Read, Retry};
use super::*;
use crate::api::{JobRequest, submit};
use crate::scheduler::{Effect, Offer, RunFilter, WorkerHello};
use crate::state::{Ending, FencingToken, WorkerId};

/// A scheduler with the job `mail`, which runs one task at a time and keeps no history.
struct Mail {
    scheduler: Scheduler,
    now: Timestamp,
    running: Option<FencingToken>,
}

impl Mail {
    fn new() -> Self {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: mail}\n\
            spec: {http: {url: 'http://a/'}, maxActiveRuns: 1, successfulJobsHistoryLimit: 0, \
            failedJobsHistoryLimit: 0}\n";
        let now = Timestamp::UNIX_EPOCH;
        let jobs = load_text("a.yaml", text, 1).unwrap().jobs;

        let mut scheduler = Scheduler::new(State::default(), jobs, 1, now);
        let offer = Offer { requests: 9, tasks: true, ..Offer::default() };
        scheduler.join(WorkerId(0), &WorkerHello { offer, ..WorkerHello::default() }, now);
        Self { scheduler, now, running: None }
    }

    /// Starts the due tasks, and checks that a snapshot rebuilds the state.
    fn advance(&mut self) {
        self.scheduler.advance(self.now);
        for effect in self.scheduler.take().1 {
            if let Effect::Launch(_, launch) = effect {
                self.running = Some(launch.token);
            }
        }

        let mut restored = State::default();
        self.scheduler.state().snapshot().for_each(|change| restored.apply(change));
        assert_eq!(&restored, self.scheduler.state());
    }

    /// Returns the duplicates.
    fn enqueue(&mut self, key: Option<&str>, tasks: Value) -> Vec<RunId> {
        let request = json!({"enqueue": {"job": "mail", "tasks": tasks}});
        let request: JobRequest = serde_json::from_value(request).unwrap();
        let submitted = submit(&mut self.scheduler, key, request, self.now).unwrap();
        self.advance();
        submitted.duplicates
    }

    fn end(&mut self, ending: Ending) {
        self.scheduler.report(self.running.take().unwrap(), ending, String::new(), self.now);
        self.advance();
    }

    /// Returns the state of the task, or the status of the error.
    fn request(&mut self, action: TaskAction, name: &str) -> String {
        let request =
            TaskRequest { job: "mail".into(), name: name.into(), action, with_body: true };
        let result = apply(&mut self.scheduler, &request, self.now);
        self.advance();
        result.map_or_else(|error| error.status.to_string(), |task| task.state)
    }
}

#[test]
fn an_outcome_is_kept_for_a_day_by_id_and_by_run() {
    let mut mail = Mail::new();
    mail.enqueue(None, json!([{"id": "order"}, {}]));
    mail.end(Ending::Succeeded);
    mail.end(Ending::Succeeded);

    let filter = RunFilter { run: Some(1), limit: 1, ..RunFilter::default() };
    let runs = mail.scheduler.run_page(&filter).unwrap().runs;
    assert_eq!((&*runs[0].state, runs[0].tries), ("Succeeded", 1));
    assert_eq!(mail.request(Read, "order"), "Succeeded");
    assert_eq!(mail.request(Read, "2"), "Succeeded");
    assert_eq!(mail.request(Read, "1"), "404", "that task has an ID");
    assert_eq!(mail.request(Retry, "order"), "409");

    mail.now += SignedDuration::from_hours(25);
    mail.advance();
    assert_eq!(mail.request(Read, "order"), "404");
    assert_eq!(mail.request(Read, "2"), "404");
    assert!(mail.scheduler.run_page(&filter).unwrap().runs.is_empty());
}

#[test]
fn a_deletion_frees_the_id_in_every_state() {
    let mut mail = Mail::new();
    let ids = ["done", "failed", "running", "head", "waiting"];
    let tasks = Value::from_iter(ids.map(|id| json!({"id": id, "body": "x"})));
    mail.enqueue(None, tasks.clone());
    mail.end(Ending::Succeeded);
    mail.end(Ending::Failed);
    assert_eq!(mail.enqueue(None, tasks.clone()).len(), 5);

    let states = ids.map(|id| mail.request(Delete, id));
    assert_eq!(states, ["Succeeded", "Failed", "Ending", "Cancelled", "Cancelled"]);
    assert_eq!(ids.map(|id| mail.request(Read, id)), ["404"; 5]);
    assert_eq!(mail.enqueue(None, tasks.clone()), []);

    // The end of the deleted attempt must not take the ID from the new task.
    mail.end(Ending::Cancelled);
    assert_eq!(mail.enqueue(None, tasks), [6, 7, 8, 9, 10].map(RunId));
    assert_eq!(mail.scheduler.task_metrics().bytes, ids.concat().len() + 5);
}

#[test]
fn a_retry_starts_a_delayed_or_failed_task_now() {
    let mut mail = Mail::new();
    mail.enqueue(None, json!([{"id": "later", "delay": "1h"}]));

    for _ in 0..2 {
        assert_eq!(mail.request(Retry, "later"), "Waiting");
        assert_eq!(mail.request(Retry, "later"), "409");
        mail.end(Ending::Failed);
    }
}

#[test]
fn a_repeated_key_names_the_same_duplicates() {
    let mut mail = Mail::new();
    for _ in 0..2 {
        assert_eq!(mail.enqueue(Some("first"), json!([{"id": "a"}])), []);
        assert_eq!(mail.enqueue(Some("second"), json!([{"id": "b"}, {"id": "a"}])), [RunId(1)]);
    }
}

#[test]
fn pages_follow_the_state_and_end_at_their_size() {
    let mut mail = Mail::new();
    mail.enqueue(None, json!(vec![json!({"body": "x".repeat(256 << 10)}); 8]));
    mail.end(Ending::Failed);

    let page = |group, from, with_bodies| {
        let filter = TaskFilter { job: "mail".into(), group, from, limit: 5, with_bodies };
        let page = list(&mail.scheduler, &filter).unwrap();
        assert_eq!(page.counts, TaskCounts { waiting: 6, running: 1, failed: 1 });
        assert!(page.tasks.iter().all(|task| task.body.is_some() == with_bodies));
        (page.tasks.iter().map(|task| task.run).collect::<Vec<_>>(), page.next)
    };
    assert_eq!(page(Some(TaskGroup::Failed), 0, true), (vec![1], None));
    assert_eq!(page(Some(TaskGroup::Running), 0, true), (vec![2], None));
    assert_eq!(page(Some(TaskGroup::Waiting), 0, true), (vec![3, 4, 5, 6], Some(7)));
    assert_eq!(page(None, 2, false), (vec![2, 3, 4, 5, 6], Some(7)));
}
