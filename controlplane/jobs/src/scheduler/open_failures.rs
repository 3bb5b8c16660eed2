//! The failures that a job's next success does not simply close: failed runs of backfills, failed
//! tasks, and dropped runs. `corelane status` reports them.

use documents::schedule::JobName;

use super::model::Model;
use super::{RequestError, Scheduler, absent};
use crate::notifications::{Alert, NotificationChange};
use crate::results::JobHealth;
use crate::state::{Cause, Change, Ending, Run, RunId};
use crate::tasks::Usage;

/// Maximum number of jobs that are reported with problems of one kind.
const MAX_REPORTED: usize = 100;
/// Number of problems of one kind that `corelane status` lists.
const MAX_LISTED: usize = 20;

/// Whether the success of run `id` is no recovery yet: one of `jobs` has a failed run of a backfill,
/// or the run's backfill has further instants, which may be repetitions of failed ones.
pub(super) fn delays_recovery(model: &Model, id: RunId, jobs: &[JobName]) -> bool {
    let root = model.state.run(id).and_then(|run| model.state.run(run.graph(id)));
    let backfill = root.filter(|root| root.cause == Cause::Backfill);
    let continues = |job: &JobName| model.index.backfills(job).is_some();

    jobs.iter().any(|job| model.index.open_failures(job).is_some())
        || backfill.is_some_and(|root| continues(&root.job) || jobs.iter().any(continues))
}

/// Whether a run is the failed run of a backfill, and was not dismissed.
pub(super) fn is_open_failure(model: &Model, id: RunId) -> bool {
    let run = model.state.run(id);
    run.is_some_and(|run| run.needs_attention() && model.state.belongs_to_backfill(id, &run))
}

/// Whether a run belongs to the repetition of an open failure.
pub(super) fn repeats_failure(model: &Model, id: RunId) -> bool {
    let root = model.state.run(id).and_then(|run| model.state.run(run.graph(id)));
    root.is_some_and(|root| root.repeats_failure)
}

/// Whether a job has a failed run of a backfill, or another failure since its latest success.
fn has_failure(model: &Model, job: &JobName) -> bool {
    let newest = model.state.runs_of(job).ended.iter().rev().filter_map(|id| model.state.run(*id));
    let mut since_success = newest.take_while(|run| run.ending() != Some(Ending::Succeeded));

    model.index.open_failures(job).is_some() || since_success.any(|run| run.needs_attention())
}

pub(super) fn describe_backfill(model: &Model, job: &JobName) -> Option<String> {
    let open = model.index.open_failures(job)?;
    let (first, id) = open.first()?;
    let (last, _) = open.last()?;
    let detail = &model.state.run(*id)?.detail;

    let known = model.first_job_of(job)?;
    let root = &known.spec.name;
    let zone = &known.spec.zone;
    let [from, to] = [first, last].map(|at| zone.to_datetime(*at).date());

    Some(format!(
        "{} runs of backfills, the first is run {} for {}: {detail}; `corelane job backfill {root} \
         --from {from} --to {to} --rerun failed` repeats them, and `corelane job dismiss {root}` \
         accepts them",
        open.len(),
        id.0,
        first.display_with_offset(zone.to_offset(*first)),
    ))
}

impl Scheduler {
    /// Closes the failures that the success of a run makes up for.
    pub(super) fn close_failures_before(&mut self, id: RunId) {
        self.close_dropped_runs(id);

        let Some(run) = self.model.state.run(id).filter(|run| run.task.is_none()) else { return };
        let Some(open) = self.model.index.open_failures(&run.job) else { return };
        if !self.model.index.tally(&self.model.state, &run.job, run.graph(id)).has_succeeded() {
            return;
        }

        let same_instant = open.range((run.scheduled, RunId(0))..(run.scheduled, id));
        let earlier: Vec<RunId> = same_instant.map(|(_, id)| *id).collect();
        self.mark_dismissed(&earlier);
    }

    /// Stops reporting the dropped runs of a job whose scheduled or manual run has succeeded.
    fn close_dropped_runs(&mut self, id: RunId) {
        let state = &self.model.state;
        let is_regular = |run: &Run| run.task.is_none() && run.cause != Cause::Backfill;
        let Some(run) = state.run(id).filter(|run| is_regular(run)) else { return };
        let Some(job) = state.starved_jobs().get(&run.job).cloned() else { return };
        let Some(mut record) = state.job(&job) else { return };

        if let Some(dropped) = &mut record.dropped {
            dropped.starved = None;
        }
        self.record(Change::Job(job, record));
    }

    /// Keeps an open failure open if this run, which repeats it, is cancelled.
    pub(super) fn mark_repetition(&mut self, id: RunId) {
        if let Some(run) = self.model.state.run(id).filter(|run| !run.repeats_failure) {
            let repetition = Run { repeats_failure: true, ..run.into_owned() };
            self.record(Change::Run(id, repetition.into()));
        }
    }

    fn mark_dismissed(&mut self, runs: &[RunId]) {
        for &id in runs {
            let Some(run) = self.model.state.run(id) else { continue };
            let dismissed = Run { is_dismissed: true, ..run.into_owned() };

            self.ended_jobs.insert(dismissed.job.clone());
            self.record(Change::Run(id, dismissed.into()));
        }
    }

    /// Accepts the failures of the backfilled instant to which a run belongs, and returns the failed
    /// runs. From then on the history limits apply to them.
    ///
    /// # Errors
    /// When the run is unknown, or its instant has no open failure.
    pub fn dismiss(&mut self, id: RunId) -> Result<Vec<RunId>, RequestError> {
        let run = self.model.state.run(id).ok_or(RequestError::UnknownRun(id))?;
        let first = run.graph(id);
        let steps = match self.model.pipeline(id) {
            Some(pipeline) => pipeline.graph.jobs.clone(),
            None => vec![run.job.clone()],
        };

        let runs = self.dismiss_matching(&steps, |id, run| run.graph(id) == first);
        if runs.is_empty() { Err(RequestError::NothingToDismiss(id)) } else { Ok(runs) }
    }

    /// Like [`Self::dismiss`], for all backfills of a job and of the jobs that depend on it.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn dismiss_all(&mut self, job: &str) -> Result<Vec<RunId>, RequestError> {
        let job = self.model.name(job)?;
        let steps = self.model.graphs.steps_of(&job).to_vec();
        Ok(self.dismiss_matching(&steps, |_, _| true))
    }

    fn dismiss_matching(
        &mut self,
        steps: &[JobName],
        is_selected: impl Fn(RunId, &Run) -> bool,
    ) -> Vec<RunId> {
        let open = steps.iter().filter_map(|job| self.model.index.open_failures(job));
        let selected =
            |id: &RunId| self.model.state.run(*id).is_some_and(|it| is_selected(*id, &it));
        let runs: Vec<RunId> = open.flatten().map(|(_, id)| *id).filter(selected).collect();
        self.mark_dismissed(&runs);

        // A stored alert would be reported as a failure once the runs have left the history.
        if !runs.is_empty() && !steps.iter().any(|job| has_failure(&self.model, job)) {
            steps.iter().for_each(|job| self.clear_failure_alert(job));
        }
        runs
    }

    fn clear_failure_alert(&mut self, job: &JobName) {
        let alert = self.model.state.notifications().alert(job);
        if alert.failed {
            let change = NotificationChange::Alert(job.clone(), Alert { failed: false, ..alert });
            self.record(Change::Notification(change));
        }
    }

    /// The jobs that are absent, have open failures, or are near a limit of their tasks.
    #[must_use]
    pub fn health(&self) -> JobHealth {
        let state = &self.model.state;
        let is_active = |job: &&JobName| !self.is_stopped(job);
        let is_restoring = self.pending_restore.expects_documents(self.clock);
        let absent = state.absent_jobs().take_while(|_| !is_restoring);
        let mut health = JobHealth {
            absent: absent::describe(state, absent.map(|job| &**job)),
            held_schedules: self.describe_held_schedules(),
            held_tasks: self.describe_delayed_tasks(),
            ..JobHealth::default()
        };

        let backfills = self.model.index.jobs_with_open_failures().filter(is_active);
        for job in backfills.take(MAX_REPORTED) {
            health
                .failed
                .extend(describe_backfill(&self.model, job).map(|it| (job.to_string(), it)));
        }

        let starved = state.starved_jobs().iter().filter(|job| !state.is_absent(job));
        for job in starved.filter(is_active).take(MAX_REPORTED) {
            let Some(scheduled) = state.job(job).and_then(|it| it.starved()) else { continue };
            let cause = format!("the one due at {scheduled} found no free worker or slot in time");
            health.dropped.insert(job.to_string(), cause);
        }

        health.dropped_total = self.describe_all_dropped(health.dropped.len());

        self.add_task_problems(&mut health);
        health
    }

    /// The dropped runs of all jobs together, where the list of the `reported_jobs` hides them.
    fn describe_all_dropped(&self, reported_jobs: usize) -> Option<String> {
        let unlisted = || match reported_jobs {
            ..=MAX_LISTED => None,
            MAX_REPORTED.. => Some(format!("runs of at least {reported_jobs} jobs")),
            _ => Some(format!("runs of {reported_jobs} jobs")),
        };

        self.drop_streak.describe(self.clock).or_else(unlisted)
    }

    fn add_task_problems(&self, health: &mut JobHealth) {
        let state = &self.model.state;
        let table = state.tasks();

        let failed =
            table.jobs().filter(|(job, it)| it.failed_count() > 0 && !state.is_absent(job));
        for (job, tasks) in failed.take(MAX_REPORTED) {
            let count = tasks.failed_count();
            let cause = format!("{count} of its tasks; `corelane job retry {job}` repeats them");
            health.failed.insert(job.to_string(), cause);
        }

        let unfinished = table.jobs().filter(|(_, tasks)| tasks.has_unfinished());
        let failing = unfinished.filter_map(|(job, _)| {
            let cause = self.queues.problem(job, state)?;
            (!self.is_stopped(job)).then(|| (job.to_string(), cause))
        });
        health.failing_tasks.extend(failing.take(MAX_REPORTED));

        let unfinished = table.jobs().filter(|(_, tasks)| tasks.has_unfinished());
        let overloaded = unfinished.filter_map(|(job, _)| {
            let running = self.model.index.running_count(job);
            let cause = self.queues.overload_problem(job, running, self.clock)?;
            self.queues.overload_limit(&self.model.known(job)?.spec)?;
            Some((job.to_string(), cause))
        });
        health.overloaded.extend(overloaded.take(MAX_REPORTED));
        health.stuck.extend(self.stuck_queues().take(MAX_REPORTED));

        let describe = |used: Usage, max: Usage| {
            used.is_near(max).then(|| format!("{used}, of at most {max}"))
        };
        let near_limit = table.jobs().filter_map(|(job, tasks)| {
            let max = Usage::max_of(&self.model.known(job)?.spec);
            Some((format!("Job {job}"), describe(tasks.usage(), max)?))
        });
        health.task_limits.extend(near_limit.take(MAX_REPORTED));
        if let Some(usage) = describe(table.usage(), Usage::default_max()) {
            health.task_limits.insert("The scheduler".into(), usage);
        }
    }
}
