//! Applies changes to the state. Reads no clock and no configuration, so all nodes get the same result.

use std::sync::Arc;

use documents::schedule::JobName;
use jiff::Timestamp;

use super::run::{
    AttemptHistory, Cause, Destination, Ending, FencingToken, KEPT_CHECKS, Part, Phase, Run, RunId,
};
use super::uptime::{self, Uptime};
use super::{Change, DroppedRun, GraphRef, JobRecord, JobRuns, State};
use crate::disk_budget::DiskLimits;
use crate::finished_spans::Span;
use crate::run_result::RunResult;
use crate::tasks::{Rows, TaskChange, Tasks};

/// Maximum length of a job's lists of runs that two states share. The next change copies them.
const MAX_SHARED_RUNS: usize = 32;

impl State {
    /// Applies one change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Schedule { job, since, expression } => self.schedule(&job, since, expression),
            Change::Remove(job) => self.remove(&job),
            Change::Pause(job) => self.with_job(&job, |job| job.paused = true),
            Change::Resume(job) => self.with_job(&job, |job| job.paused = false),
            Change::Drop(job, dropped) => self.with_job(&job, |job| {
                job.decided = job.decided.max(dropped.at);
                job.dropped =
                    Some(DroppedRun { starved: dropped.starved.or(job.starved()), ..dropped });
            }),
            Change::Create { run, job, scheduled, cause, open, part, after } => {
                let after = self.count_instant(&job, scheduled, cause, part.as_ref(), after);
                self.add(run, Run { open, part, after, ..Run::new(job, scheduled, cause) });
            }
            Change::Launch { run, token, at, to } => self.launch(run, token, at, to),
            Change::Retry { run, at, failures, detail } => {
                self.with_run(run, |run| {
                    (run.failures, run.detail, run.cancelled) = (failures, detail, false);
                    run.is_dismissed = false;
                    // An ended run that is repeated gets the whole timeout of `waitFor` again.
                    run.wait = run.wait.filter(|_| run.ending().is_none());
                });
                self.set_result(run, None);
                self.enter(run, Phase::Waiting(at));
            }
            Change::Cancel(uptime::CARRIER, text) => self.uptime = Uptime::parse(&text),
            Change::Cancel(DiskLimits::CARRIER, text) => {
                self.disk_limits = DiskLimits::parse(&text)
            }
            Change::Cancel(run, detail) => {
                self.with_run(run, |run| (run.cancelled, run.detail) = (true, detail));
            }
            Change::End { run, ending, at, detail, result } => {
                self.with_run(run, |run| run.detail = detail);
                self.set_result(run, result);
                self.enter(run, Phase::Ended(ending, at));
                if let Some(task) = self
                    .runs
                    .get_unpacked(run)
                    .filter(|it| it.task.is_some() && !ending.is_failure())
                {
                    self.tasks.finish(run, task, at);
                }
            }
            Change::Parameters(run, values) => self.with_run(run, |run| run.parameters = values),
            Change::Notification(change) => self.notifications.apply(change),
            Change::Submission(submission) => self.submissions.insert(submission, &self.uptime),
            Change::Open(run, open) => {
                self.with_run(run, |run| {
                    run.open = open;
                    if let Some(pipeline) = run.pipeline.as_mut().filter(|_| open) {
                        (pipeline.is_cancelled, pipeline.end) = (false, None);
                    }
                });
                self.evict_lists();
            }
            Change::Wait(run, wait) => self.with_run(run, |run| {
                run.wait = Some(wait);
                run.workers.drain(..run.workers.len().saturating_sub(KEPT_CHECKS as usize));
            }),
            Change::Workspace(run, worker) => self.with_run(run, |run| run.workspace = worker),
            Change::Forget(run) => self.forget(run),
            Change::Documents(revision) => self.documents = revision,
            Change::Drain(worker, is_drained) => {
                self.cordoned.remove(&worker);
                _ = if is_drained {
                    self.drained.insert(worker)
                } else {
                    self.drained.remove(&worker)
                };
            }
            Change::Cordon(worker) => {
                _ = (self.drained.insert(worker), self.cordoned.insert(worker))
            }
            Change::Counters(run, token) => (self.last_run, self.last_token) = (run, token),
            Change::Job(name, record) => self.store_job(&name, &record),
            Change::Run(id, run) => self.store_run(id, *run),
            Change::Task(change) => self.change_tasks(change),
        }
    }

    /// Applies [`TaskChange::Add`]. A task that `original` has shares its data with that.
    pub(crate) fn add_tasks(&mut self, rows: &Rows, original: Option<&Tasks>) {
        if let Some(highest) = self.tasks.add(rows, original) {
            self.last_run = self.last_run.max(highest);
        }
    }

    fn change_tasks(&mut self, change: TaskChange) {
        match change {
            TaskChange::Add { rows } => self.add_tasks(&rows, None),
            TaskChange::Start(job, id) => {
                self.tasks.start(&job, id).into_iter().for_each(|run| self.add(id, run))
            }
            TaskChange::Park(id) => {
                if let Some(run) = self.runs.get_unpacked(id).filter(|run| run.task.is_some()) {
                    self.tasks.park(id, run);
                    self.forget(id);
                }
            }
            TaskChange::Repeat(job, runs, at) => {
                runs.into_iter().for_each(|run| self.tasks.repeat(&job, run, at))
            }
            TaskChange::Delete(job, runs, at) => {
                runs.into_iter().for_each(|run| self.tasks.delete(&job, run, at))
            }
            TaskChange::Restored(progress) => self.tasks.restored = Some(progress),
            TaskChange::ExpireIds(now) => self.tasks.expire_ids(now),
            TaskChange::FreeId(job, id) => {
                if let Some(run) = self.tasks.free_id(&job, &id) {
                    self.with_run(run, |run| run.task = Some("".into()));
                }
            }
        }
    }

    fn store_run(&mut self, id: RunId, mut run: Run) {
        if let Some(pipeline) = &mut run.pipeline
            && let Some(GraphRef::SameAs(other)) = pipeline.graph
        {
            pipeline.graph =
                self.unpacked_run(other).and_then(Run::shape).cloned().map(GraphRef::Shape);
        }
        let result = run.result.take();
        let is_new = !self.runs.contains(id);
        self.add(id, run);

        // Most runs of a snapshot have no result, and need not be packed twice.
        if result.is_some() || !is_new {
            self.set_result(id, result);
        }
    }

    /// Stores the result of a run, and drops the oldest output if there is too much.
    fn set_result(&mut self, id: RunId, result: Option<Box<RunResult>>) {
        if !self.runs.contains(id) {
            return;
        }
        self.outputs.set(id, result.as_ref().map_or(0, |result| result.output.len()));
        self.lists.set(id, result.as_ref().map_or(0, |result| result.list_bytes()));
        self.with_run(id, |run| run.result = result);
        self.evict_lists();
        while let Some(oldest) = self.outputs.evict(|_| true) {
            self.with_run(oldest, |run| {
                let values =
                    run.result.take().map(|result| result.values).filter(|it| !it.is_empty());
                run.result =
                    values.map(|values| RunResult { values, ..RunResult::default() }.into());
            });
        }
    }

    /// Drops the oldest lists while there are too many, except those of unfinished graph runs.
    fn evict_lists(&mut self) {
        while let Some(oldest) = self.lists.evict(|id| {
            let root = self.runs.get(id).and_then(|run| self.runs.get(run.graph(id)));
            root.is_none_or(|root| !root.open)
        }) {
            self.with_run(oldest, |run| run.result.iter_mut().for_each(|it| it.drop_lists()));
        }
    }

    fn schedule(&mut self, job: &str, since: Timestamp, expression: u32) {
        let (paused, dropped) =
            self.job(job).map_or((false, None), |job| (job.paused, job.dropped));
        let record = JobRecord { paused, dropped, ..JobRecord::new(since, expression) };
        self.store_job(job, &record);
    }

    fn store_job(&mut self, job: &str, record: &JobRecord) {
        self.jobs.insert(job, &record.pack());
        if record.starved().is_some() {
            self.starved.insert(job.into());
        } else {
            self.starved.remove(job);
        }
        if record.absent_hours.is_some() {
            self.absent.insert(job.into());
        } else {
            self.absent.remove(job);
        }
    }

    fn remove(&mut self, job: &str) {
        self.jobs.remove(job);
        self.absent.remove(job);
        self.starved.remove(job);
        let runs = self.job_runs.remove(job);
        for run in runs.iter().flat_map(|runs| runs.all()) {
            self.runs.remove(run);
            self.outputs.set(run, 0);
            self.lists.set(run, 0);
        }
        self.notifications.remove(job);
        self.tasks.remove_job(job);
    }

    fn forget(&mut self, id: RunId) {
        let Some(run) = self.runs.get(id) else { return };
        let job = run.job.clone();
        let after = run.after.filter(|_| run.ending() != Some(Ending::Succeeded));
        let missing = after.map(|after| Span { after, until: run.scheduled });

        self.runs.remove(id);
        self.outputs.set(id, 0);
        self.lists.set(id, 0);
        if let Some(missing) = missing {
            self.with_job(&job, |job| job.mark_missing(missing));
        }
        self.with_runs_of(&job, |runs| runs.remove(id));
    }

    /// Records that a run covers a scheduled time of its job, so that backfills skip that time.
    /// Returns the exclusive start of the covered period, for [`Run::after`].
    fn count_instant(
        &mut self,
        job: &str,
        scheduled: Timestamp,
        cause: Cause,
        part: Option<&Part>,
        after: Option<Timestamp>,
    ) -> Option<Timestamp> {
        let first = part.and_then(|part| self.runs.get(part.first));
        let mut after = after.or_else(|| first?.after);
        if cause == Cause::Schedule || after.is_some() {
            self.with_job(job, |job| {
                if cause == Cause::Schedule {
                    after = after.or(Some(job.decided).filter(|decided| *decided < scheduled));
                    job.decided = job.decided.max(scheduled);
                }
                after.into_iter().for_each(|after| job.done.add(Span { after, until: scheduled }));
            });
        }
        after
    }

    fn add(&mut self, id: RunId, run: Run) {
        let is_over = run.ending().is_some();
        self.with_runs_of(&run.job, |runs| runs.insert(id, is_over));
        self.runs.insert(id, run);
        self.last_run = self.last_run.max(id);
    }

    fn launch(&mut self, run: RunId, token: FencingToken, at: Timestamp, to: Destination) {
        self.last_token = self.last_token.max(token);
        self.with_run(run, |run| {
            let before = run.tries.unwrap_or(AttemptHistory { count: 0, first: at, latest: at });
            run.tries = Some(AttemptHistory { count: before.count + 1, latest: at, ..before });
            run.token = Some(token);
            run.workers.push(to.worker);
            run.session = to.session;
        });
        self.enter(run, Phase::Running);
    }

    /// Sets the phase of a run, and moves the run between its job's active and ended lists.
    fn enter(&mut self, id: RunId, phase: Phase) {
        let is_over = matches!(phase, Phase::Ended(..));
        let moved = self.runs.update(id, |run| {
            let was_over = run.ending().is_some();
            run.phase = phase;
            (was_over != is_over).then(|| run.job.clone())
        });

        if let Some(job) = moved.flatten() {
            self.with_runs_of(&job, |runs| {
                runs.remove(id);
                runs.insert(id, is_over);
            });
        }
    }

    fn with_job(&mut self, job: &str, change: impl FnOnce(&mut JobRecord)) {
        let Some(mut record) = self.job(job) else { return };
        change(&mut record);
        self.store_job(job, &record);
    }

    fn with_runs_of(&mut self, job: &JobName, change: impl FnOnce(&mut JobRuns)) {
        if !self.job_runs.contains_key(job) && self.jobs.get(job).is_none() {
            return;
        }
        let runs = self.job_runs.entry(job.clone()).or_default();
        change(Arc::make_mut(runs));
        if **runs == *JobRuns::NONE {
            self.job_runs.remove(job);
        }
    }

    fn with_run(&mut self, run: RunId, change: impl FnOnce(&mut Run)) {
        self.runs.update(run, change);
    }

    /// Replaces this state's job table with a shared reference to the one in `equal`, which has the
    /// same contents, to save memory.
    pub(crate) fn share_jobs(&mut self, equal: &Self) {
        self.jobs.share(&equal.jobs);
    }

    /// Like [`Self::share_jobs`], for the table of tasks.
    pub(crate) fn share_tasks(&mut self, equal: &Self) {
        self.tasks = equal.tasks.clone();
    }

    /// Replaces the runs that `changes` ended with shared references to those in `equal`, a state
    /// with the same contents, to save memory. Active runs are not shared, since their next change
    /// would copy them.
    pub(crate) fn share_ended_runs(&mut self, equal: &Self, changes: &[Change]) {
        for change in changes {
            if let Change::End { run, .. } = change {
                self.share_run(equal, *run);
            }
        }
    }

    fn share_run(&mut self, equal: &Self, id: RunId) {
        self.runs.share(&equal.runs, id);

        let Some(run) = equal.run(id) else { return };
        let job = &run.job;
        if let Some((own, theirs)) = self.job_runs.get_mut(job).zip(equal.job_runs.get(job))
            && theirs.active.len() + theirs.ended.len() <= MAX_SHARED_RUNS
        {
            own.clone_from(theirs);
        }
    }
}
