//! Finds runs that have not started or ended in time, for jobs with a webhook for `Overdue`.
//!
//! The deadlines are not stored. A new scheduler derives them from the active runs.

use std::collections::{BTreeSet, HashSet};

use documents::schedule::{Dropped, JobEvent, JobName, JobSpec};
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use super::model::Model;
use super::successes::success_deadline;
use super::timetable::Cursor;
use crate::state::{Cause, DroppedRun, Phase, Run, RunId};

/// The start delay after which a run is overdue, if its job sets no `overdueAfter`.
const MAX_START_DELAY: SignedDuration = SignedDuration::from_mins(1);
/// How long workers have to reconnect to a new scheduler before their absence makes a job overdue.
const WORKER_GRACE: SignedDuration = SignedDuration::from_secs(5);
/// Maximum number of due jobs that one scan reads when it sets the `Overdue` deadlines of jobs that
/// no worker can run.
const MAX_SCANNED: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Run(RunId),
    /// The `Overdue` deadline of a job that is due, but whose run cannot be created yet.
    Job(JobName),
    /// The `noSuccessWithin` deadline of this job.
    Success(JobName),
}

#[derive(Debug, Default)]
pub(super) struct Deadlines {
    timers: BTreeSet<(Timestamp, Subject)>,
    /// The number of deadline timers that remained after those of ended runs were last purged.
    live: usize,
    /// The scan position in each queue of due jobs (commands and HTTP), for finding jobs that are
    /// overdue because no worker can run them.
    scanned: [Cursor; 2],
    late: LateJobs,
}

/// The jobs that were recently late or skipped a run. Decides whether a job's next success clears
/// its `Overdue` alert.
#[derive(Debug, Default)]
struct LateJobs {
    /// Jobs whose `Overdue` alert was cleared by a late success, and that have had no on-time
    /// success since.
    recovered: HashSet<JobName>,
    /// Jobs that have skipped a run since their last success.
    left_out: HashSet<JobName>,
}

/// The time at which a run for `scheduled` becomes overdue.
pub(super) fn deadline(spec: &JobSpec, scheduled: Timestamp) -> Timestamp {
    let limit = spec.alerts.overdue_after.and_then(|limit| SignedDuration::try_from(limit).ok());
    let allowed = spec.policy.delay.saturating_add(limit.unwrap_or(MAX_START_DELAY));
    scheduled.saturating_add(allowed).unwrap_or(Timestamp::MAX)
}

impl Deadlines {
    /// Starts the timer after which a run is reported as overdue.
    pub(super) fn watch_deadline(&mut self, model: &Model, id: RunId) {
        if let Some(at) = run_deadline(model, id) {
            self.timers.insert((at, Subject::Run(id)));
        }
    }

    /// Whether a job's `Overdue` alert was cleared by a late success, with no on-time success
    /// since.
    pub(super) fn has_recovered_late(&self, job: &JobName) -> bool {
        self.late.recovered.contains(job)
    }

    /// Records a successful run, and returns whether its job is still overdue.
    ///
    /// A late success clears the `Overdue` alert only if no other late success has done so since
    /// the last on-time run. Otherwise a job that is always slow would alternate between `Overdue`
    /// and `Recovered`. The first success after a skipped run counts as late.
    pub(super) fn is_overdue_after_success(
        &mut self,
        model: &Model,
        id: RunId,
        now: Timestamp,
    ) -> bool {
        let Some(run) = model.state.run(id) else { return false };
        let has_left_out_run = self.late.left_out.remove(&run.job);
        if !has_left_out_run && !was_late(model, id, &run, now) {
            self.late.recovered.remove(&run.job);
            return false;
        }
        model.state.notifications().alert(&run.job).overdue
            && !self.late.recovered.insert(run.job.clone())
    }

    /// Starts the `Overdue` timer of a job that is due, but whose run cannot be created yet. The
    /// timer fires no sooner than `earliest`.
    pub(super) fn watch_due_job(&mut self, model: &Model, job: &JobName, earliest: Timestamp) {
        if let Some((_, at)) = job_deadline(model, job) {
            self.timers.insert((at.max(earliest), Subject::Job(job.clone())));
        }
    }

    /// Sets the timer that reports a job which has not succeeded within its `noSuccessWithin`.
    pub(super) fn watch_success(&mut self, model: &Model, job: &JobName) {
        if let Some(at) = success_deadline(model, job) {
            self.timers.insert((at, Subject::Success(job.clone())));
        }
    }

    /// Recomputes all `Overdue` deadlines after a scheduler failover or a change of the job
    /// documents.
    pub(super) fn reset_deadlines(
        &mut self,
        model: &Model,
        held: &HashSet<JobName>,
        now: Timestamp,
    ) {
        let mut late = std::mem::take(&mut self.late);
        late.recovered.retain(|job| model.jobs.contains(job));
        late.left_out.retain(|job| model.jobs.contains(job));
        *self = Self { late, ..Self::default() };
        let active =
            model.state.unpacked_runs().filter(|(_, run)| run.ending().is_none() || run.open);
        let active: Vec<RunId> = active.map(|(id, _)| id).collect();
        active.into_iter().for_each(|id| self.watch_deadline(model, id));
        held.iter().for_each(|job| self.watch_due_job(model, job, now));
        let watched = Vec::from_iter(model.state.notifications().success_watches().keys().cloned());
        watched.iter().for_each(|job| self.watch_success(model, job));
    }
}

pub(super) fn wants_overdue(model: &Model, job: &str, run: Option<RunId>) -> bool {
    model.webhooks(job, run).iter().any(|webhook| webhook.events.contains(&JobEvent::Overdue))
}

/// The `Overdue` deadline of a run, or `None` if the run can no longer become overdue.
pub(super) fn run_deadline(model: &Model, id: RunId) -> Option<Timestamp> {
    let run = model.state.run(id)?;
    let spec = &model.known(&run.job)?.spec;
    let can_miss = match spec.alerts.overdue_after {
        Some(_) => run.ending().is_none() || run.open,
        None => {
            run.ending().is_none()
                && run.tries.is_none()
                && run.wait.is_none()
                && !matches!(run.cause, Cause::After(_))
        }
    };
    (can_miss
        && !model.state.belongs_to_backfill(id, &run)
        && wants_overdue(model, &run.job, Some(id)))
    .then(|| deadline(spec, run.scheduled))
}

/// Whether a run that ends at `now` has missed its deadline.
fn was_late(model: &Model, id: RunId, run: &Run, now: Timestamp) -> bool {
    let Some(known) = model.known(&run.job) else { return false };
    let reached = match known.spec.alerts.overdue_after {
        Some(_) => Some(now),
        None if matches!(run.cause, Cause::After(_)) || run.wait.is_some() => None,
        None => run.tries.map(|tries| tries.first),
    };
    reached.is_some_and(|at| at >= deadline(&known.spec, run.scheduled))
        && !model.state.belongs_to_backfill(id, run)
}

/// The scheduled time and the deadline of a job's next run.
fn job_deadline(model: &Model, name: &str) -> Option<(Timestamp, Timestamp)> {
    let (known, job) = model.known(name).zip(model.state.job(name))?;
    if job.paused || known.spec.suspended || !wants_overdue(model, name, None) {
        return None;
    }
    let scheduled = known.schedule?.next(&known.spec.zone, job.decided)?;
    Some((scheduled, deadline(&known.spec, scheduled)))
}

impl Scheduler {
    /// Reports runs that were dropped because their start deadline had passed.
    pub(super) fn alert_dropped(&mut self, job: &JobName, dropped: DroppedRun) {
        if dropped.reason == Dropped::TooLate && wants_overdue(&self.model, job, None) {
            self.deadlines.late.left_out.insert(job.clone());
            let cause =
                "a run was left out: it was too late for it (missedRuns, startingDeadlineSeconds)";
            self.alert_overdue(job.clone(), None, dropped.at, cause.into());
        }
    }

    /// Reports the runs and jobs whose deadline has passed.
    pub(super) fn check_deadlines(&mut self, now: Timestamp) {
        self.watch_jobs_without_worker(now);
        while self.deadlines.timers.first().is_some_and(|(at, _)| *at <= now) {
            match self.deadlines.timers.pop_first() {
                Some((_, Subject::Run(id))) => self.check_run(id, now),
                Some((_, Subject::Job(job))) => self.check_job(job, now),
                Some((_, Subject::Success(job))) => self.check_success(job, now),
                None => {}
            }
        }
        let Deadlines { timers, live, .. } = &mut self.deadlines;
        if timers.len() > 2 * *live + MAX_SCANNED {
            timers.retain(|(_, subject)| match subject {
                Subject::Run(id) => {
                    self.model.state.run(*id).is_some_and(|run| run.ending().is_none() || run.open)
                }
                Subject::Job(_) | Subject::Success(_) => true,
            });
            *live = timers.len();
        }
    }

    /// Sets the `Overdue` deadlines of due jobs that get no run because no worker can run them.
    fn watch_jobs_without_worker(&mut self, now: Timestamp) {
        let earliest = now.saturating_add(WORKER_GRACE).unwrap_or(now);
        for kind in 0..self.timetables.len() {
            let cursor = &mut self.deadlines.scanned[kind];
            if self.workers.can(kind) {
                *cursor = Cursor::default();
            } else {
                let due = self.timetables[kind].peek(cursor, now, MAX_SCANNED);
                due.iter().for_each(|job| self.deadlines.watch_due_job(&self.model, job, earliest));
            }
        }
    }

    fn check_run(&mut self, id: RunId, now: Timestamp) {
        let is_overdue = run_deadline(&self.model, id).is_some_and(|at| at <= now);
        let Some(run) = self.model.state.run(id).filter(|_| is_overdue) else { return };
        let cause = match run.phase {
            Phase::Waiting(_) => format!("the run waits: {}", self.waiting_reason(id, &run)),
            Phase::Running => "the run has not ended in time (overdueAfter)".into(),
            Phase::Ended(..) => "dependent jobs have not ended in time (overdueAfter)".into(),
        };
        self.alert_overdue(run.job.clone(), Some(id), run.scheduled, cause);
    }

    fn check_job(&mut self, name: JobName, now: Timestamp) {
        let Some((scheduled, at)) = job_deadline(&self.model, &name) else { return };
        if at <= now {
            let job = self.model.known(&name).zip(self.model.state.job(&name));
            let cause = job.and_then(|(known, job)| self.reason(&known.spec, &job));
            let cause = cause.unwrap_or_else(|| "the run has not started".into());
            self.alert_overdue(name, None, scheduled, cause);
        }
    }
}
