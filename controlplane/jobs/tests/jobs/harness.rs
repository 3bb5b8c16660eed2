//! A test harness: a scheduler with YAML documents, one worker, and a replica of the state that
//! goes through the stored encoding.

use documents::job_index::Jobs;
use documents::load_text;
use jiff::{SignedDuration, Timestamp};
use jobs::{
    AttemptResult, Change, Effect, Ending, Launch, Offer, RunId, Scheduler, State, TaskChange,
    WorkerHello, WorkerId,
};

use super::{at, offer};

pub(super) const WORKER: WorkerId = WorkerId(1);

pub(super) struct Harness {
    pub(super) scheduler: Scheduler,
    pub(super) now: Timestamp,
    pub(super) running: Vec<Launch>,
    pub(super) offer: Offer,
    /// The root runs of the dependency graph runs whose workspace directories were removed.
    pub(super) removed_workspaces: Vec<RunId>,
    jobs: Jobs,
    revision: u64,
    stored: State,
}

pub(super) fn document(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

/// A job with a command and further fields.
pub(super) fn job(name: &str, fields: &str) -> String {
    document("ScheduledJob", name, &format!("command: {{argv: [a]}}, {fields}"))
}

impl Harness {
    pub(super) fn new(documents: &[String]) -> Self {
        let (now, jobs) = (at("2027-01-01T00:00:00Z"), Jobs::default());
        let scheduler = Scheduler::new(State::default(), jobs.clone(), 0, now);
        let (running, stored) = (Vec::new(), State::default());
        let (offer, removed_workspaces) = (offer(100), Vec::new());
        let mut harness =
            Self { scheduler, now, running, offer, removed_workspaces, jobs, revision: 0, stored };
        harness.apply(documents);
        harness.fail_over();
        harness
    }

    /// Replaces the documents, as a reload of files does.
    pub(super) fn apply(&mut self, documents: &[String]) {
        self.apply_revision(documents, 0);
    }

    /// Replaces the documents with a revision of the applied configuration.
    pub(super) fn apply_revision(&mut self, documents: &[String], revision: u64) {
        self.jobs = load_text("a.yaml", &documents.concat(), 0).expect("valid documents").jobs;
        self.revision = revision;
        self.scheduler.set_jobs(self.jobs.clone(), revision, self.now);
    }

    /// Edits the documents while no scheduler runs.
    pub(super) fn restart_with(&mut self, documents: &[String]) {
        self.jobs = load_text("a.yaml", &documents.concat(), 0).expect("valid documents").jobs;
        self.revision += u64::from(self.revision > 0);
        self.fail_over();
    }

    /// Replaces the scheduler with one that starts from a snapshot.
    pub(super) fn fail_over(&mut self) {
        self.commit();
        let mut state = State::default();
        self.stored.snapshot().for_each(|change| state.apply(through_json(&change)));
        assert_eq!(state, self.stored);
        self.scheduler = Scheduler::new(state, self.jobs.clone(), self.revision, self.now);
        let tries = self.running.iter().map(|launch| launch.token).collect();
        let hello =
            WorkerHello { offer: self.offer.clone(), attempts: tries, ..WorkerHello::default() };
        self.scheduler.join(WORKER, &hello, self.now);
    }

    fn commit(&mut self) {
        let (changes, effects) = self.scheduler.take();
        changes.iter().for_each(|change| self.stored.apply(through_json(change)));
        assert_eq!(&self.stored, self.scheduler.state());
        for effect in effects {
            match effect {
                Effect::Launch(_, launch) => self.running.push(launch),
                Effect::RemoveWorkspace(_, first) => self.removed_workspaces.push(first),
                Effect::Stop(..) | Effect::Discard(..) => {}
            }
        }
    }

    /// Advances the clock, and returns the jobs of the running attempts in start order.
    pub(super) fn after(&mut self, seconds: i64) -> String {
        self.now += SignedDuration::from_secs(seconds);
        self.scheduler.advance(self.now);
        self.commit();
        self.running.iter().map(|launch| &*launch.spec.name).collect::<Vec<_>>().join(" ")
    }

    /// Steps the clock without any time passing.
    pub(super) fn step_clock(&mut self, seconds: i64) -> String {
        let before = self.now;
        self.now += SignedDuration::from_secs(seconds);
        self.scheduler.note_clock_step(before, self.now);
        self.after(0)
    }

    /// The outcome and the status message of a job's newest run. For an active run, the message
    /// says why it waits.
    pub(super) fn newest(&self, job: &str) -> (Option<Ending>, String) {
        let status = self.scheduler.run_list(Some(job)).remove(0);
        let run = self.scheduler.state().run(RunId(status.run)).expect("a run");
        (run.ending(), status.detail)
    }

    pub(super) fn run(&mut self, job: &str) -> String {
        self.scheduler.run(job, self.now).expect("a run");
        self.after(0)
    }

    /// Ends the oldest running attempt of `job` with the outcome `ending`.
    pub(super) fn end(&mut self, job: &str, ending: Ending) -> String {
        self.end_with(job, ending, &[])
    }

    pub(super) fn end_with(
        &mut self,
        job: &str,
        ending: Ending,
        values: &[(&str, &str)],
    ) -> String {
        let index = self.running.iter().position(|launch| *launch.spec.name == *job);
        let token = self.running.remove(index.expect("it runs")).token;
        let result = AttemptResult {
            outputs: values.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            output_tail: format!("output of {job}"),
            ..AttemptResult::new(token, ending, "exit")
        };
        self.scheduler.report_result(WORKER, result, self.now);
        self.after(0)
    }
}

fn through_json(change: &Change) -> Change {
    if let Change::Task(TaskChange::Add { .. }) = change {
        return change.clone(); // its rows are stored outside the JSON
    }
    serde_json::from_value(serde_json::to_value(change).expect("JSON")).expect("a change")
}
