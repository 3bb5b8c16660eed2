//! `waitFor`: repeats a check until it succeeds, and holds a run until jobs with other schedules
//! have run.
//!
//! In both cases the run is `Waiting`, so it occupies no worker and no concurrency slot. The state
//! stores only the start of the wait. A new scheduler derives everything else when it queues the
//! waiting runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use documents::schedule::awaited::AwaitedPeriod;
use documents::schedule::{Action, JobName, JobSpec, WaitFor};
use jiff::Timestamp;

use super::missed::REPLACED;
use super::model::Model;
use super::{Effect, Scheduler};
use crate::protocol::HTTP_TIMEOUT;
use crate::state::{Cause, Change, Ending, KEPT_CHECKS, Run, RunId, Wait, WorkerId};

/// Minimum timeout of a `waitFor` check, even if the check starts just before `waitFor` times out.
const MIN_CHECK_TIME: Duration = Duration::from_secs(10);

/// The runs that `waitFor.jobs` holds until other jobs have succeeded.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// The waiting runs, indexed by the first job that each run still waits for.
    by_job: HashMap<JobName, BTreeSet<RunId>>,
    timeouts: BTreeSet<(Timestamp, RunId, JobName)>,
    /// Runs to re-evaluate, because a job in their `waitFor.jobs` has finished a run since the last
    /// evaluation.
    woken: Vec<RunId>,
}

impl Waiters {
    pub(super) fn wake(&mut self, job: &JobName) {
        self.woken.extend(self.by_job.remove(job).into_iter().flatten());
    }
}

/// The end of a wait that began at `since`, which no step of the clock moves.
fn deadline(model: &Model, since: Timestamp, wait_for: &WaitFor) -> Timestamp {
    let since = model.uptime.correct(since).unwrap_or(since);
    since.saturating_add(wait_for.timeout).unwrap_or(Timestamp::MAX)
}

/// Shortens the timeout of a `waitFor` check, so that a check that hangs ends when `waitFor`
/// times out.
pub(super) fn limit_check(
    model: &Model,
    id: RunId,
    spec: Arc<JobSpec>,
    now: Timestamp,
) -> Arc<JobSpec> {
    let wait_for = spec.pipeline.wait_for.as_ref().filter(|it| it.interval.is_some());
    let Some((wait_for, run)) = wait_for.zip(model.state.run(id)) else { return spec };
    let deadline = deadline(model, run.wait.map_or(now, |wait| wait.since), wait_for);
    let left = Duration::try_from(deadline.duration_since(now)).unwrap_or_default();
    let left = left.max(MIN_CHECK_TIME.min(wait_for.timeout));
    let own = spec.timeout.or(matches!(spec.action, Action::Http(_)).then_some(HTTP_TIMEOUT));
    match own {
        Some(own) if own <= left => spec,
        _ => Arc::new(JobSpec { timeout: Some(left), ..JobSpec::clone(&spec) }),
    }
}

/// Describes the run of a job in `waitFor.jobs` that this run is waiting for.
pub(super) fn missing_run_reason(model: &Model, run: &Run, spec: &JobSpec) -> Option<String> {
    Some(match missing_run(model, run, spec)? {
        (job, AwaitedPeriod { instant: Some(at), .. }) => {
            format!("the run of {job} for {at} has not succeeded (waitFor)")
        }
        (job, period) => {
            format!("no run of {job} since {} has succeeded (waitFor)", period.from)
        }
    })
}

/// The first job in the run's `waitFor.jobs` that has not succeeded yet, with the period of
/// scheduled times in which it must. `None` if all have, or if the run has already had an
/// attempt.
fn missing_run(model: &Model, run: &Run, spec: &JobSpec) -> Option<(JobName, AwaitedPeriod)> {
    let jobs = &spec.pipeline.wait_for.as_ref().filter(|_| run.tries.is_none())?.jobs;
    jobs.iter().find_map(|job| {
        let root = model.first_job_of(job);
        let schedule = root.as_ref().and_then(|it| Some((it.schedule.as_ref()?, &it.spec.zone)));
        let mut period = AwaitedPeriod::new(schedule, &spec.zone, run.scheduled);
        let root = root.as_ref().map_or(job, |root| &root.spec.name);
        // An instant from before the schedule was applied never runs, so any later run counts.
        let since = model.state.job(root).map(|record| record.since);
        if period.instant <= since && since <= Some(run.scheduled) {
            period.until = Timestamp::MAX;
        }
        (!has_succeeded(model, job, root, period)).then(|| (job.clone(), period))
    })
}

/// Whether the job of `run` has a successful run with a later scheduled time.
fn has_later_success(model: &Model, run: &Run) -> bool {
    let mut ended =
        model.state.runs_of(&run.job).ended.iter().filter_map(|id| model.state.run(*id));
    ended.any(|later| later.scheduled > run.scheduled && later.ending() == Some(Ending::Succeeded))
}

/// Whether a run of `job` scheduled within `period` has ended without a failure, for all its
/// `withItems` items. A run does not count once a rerun of its scheduled time was requested,
/// even if that is cancelled. `root` is the root job of `job`'s dependency graph.
pub(super) fn has_succeeded(
    model: &Model,
    job: &JobName,
    root: &JobName,
    period: AwaitedPeriod,
) -> bool {
    let runs_of = |job: &str| {
        let runs = model.state.runs_of(job).all().filter_map(|id| Some((id, model.state.run(id)?)));
        runs.filter(|(_, run)| period.contains(run.scheduled))
    };
    let done = model.state.job(root).map(|record| record.done).unwrap_or_default();
    let mut batches = BTreeMap::new();
    for (id, run) in runs_of(job) {
        // The history may have dropped a failed item, which marks the instant as missing.
        let is_whole =
            run.part.is_none() || run.after.is_none() || done.around(run.scheduled).is_some();
        let is_success = match run.ending() {
            Some(Ending::Skipped) if run.detail.ends_with(REPLACED) => {
                has_later_success(model, &run)
            }
            ending => matches!(ending, Some(Ending::Succeeded | Ending::Skipped)),
        };
        *batches.entry((run.scheduled, run.batch(id))).or_insert(true) &= is_whole && is_success;
    }
    let is_rerun = |(at, batch): (Timestamp, RunId)| {
        runs_of(root).any(|(id, run)| {
            let is_same_time = run.scheduled == at || Some(run.scheduled) == period.instant;
            is_same_time && run.cause == Cause::Backfill && run.batch(id) > batch
        })
    };
    // A graph run stays in the history if it has a failure or was cancelled before `job` ran.
    let has_left_history = |at: Timestamp| {
        let is_complete = |run: &Run| !run.open && run.ending().is_some() && !run.has_failed();
        let mut graph_runs = model.graphs.steps_of(root).iter().flat_map(|step| runs_of(step));
        done.around(at).is_some()
            && runs_of(job).all(|(_, run)| run.scheduled != at)
            && graph_runs.all(|(_, run)| run.scheduled != at || is_complete(&run))
    };
    batches.into_iter().any(|(batch, is_success)| is_success && !is_rerun(batch))
        || period.instant.is_some_and(has_left_history)
}

impl Scheduler {
    /// Schedules the next `waitFor` check after a failed one, or ends the run once `waitFor` has
    /// timed out.
    pub(super) fn check_again(
        &mut self,
        id: RunId,
        wait_for: &WaitFor,
        detail: String,
        now: Timestamp,
    ) {
        let Some(run) = self.model.state.run(id) else { return };
        let started = run.tries.map_or(now, |tries| tries.latest);
        let Wait { since, checks } = run.wait.unwrap_or(Wait { since: started, checks: 0 });
        let since = if self.model.uptime.correct(since).is_some() { since } else { now };
        let (deadline, failures) = (deadline(&self.model, since, wait_for), run.failures);
        if now >= deadline {
            let timeout = wait_for.timeout;
            let detail = format!("no check has succeeded within {timeout:?} (waitFor): {detail}");
            return self.end(id, Ending::TimedOut, detail, now);
        }
        let (older, kept) =
            run.workers.split_at(run.workers.len().saturating_sub(KEPT_CHECKS as usize));
        let forgotten: Vec<WorkerId> =
            older.iter().filter(|it| !kept.contains(it)).copied().collect();
        self.effects.extend(forgotten.into_iter().map(|worker| Effect::Discard(worker, id)));
        let next = now.saturating_add(wait_for.interval.unwrap_or_default()).unwrap_or(deadline);
        self.record(Change::Wait(id, Wait { since, checks: checks + 1 }));
        self.record(Change::Retry { run: id, at: next.min(deadline), failures, detail });
        if !self.park_task(id) {
            self.enqueue(id);
        }
    }

    /// Registers a run as waiting if a job in its `waitFor.jobs` has not succeeded yet. Returns
    /// whether the run must wait.
    pub(super) fn hold_for_other_schedules(&mut self, id: RunId, spec: &JobSpec) -> bool {
        let Some((wait_for, run)) = spec.pipeline.wait_for.as_ref().zip(self.model.state.run(id))
        else {
            return false;
        };
        let Some((job, _)) = missing_run(&self.model, &run, spec) else { return false };

        // A start in the future would extend the timeout.
        let stored = run.wait.map(|wait| wait.since);
        let since =
            stored.filter(|it| self.model.uptime.correct(*it).is_some()).unwrap_or(self.clock);
        if stored != Some(since) {
            self.record(Change::Wait(id, Wait { since, checks: 0 }));
            self.has_changed(&spec.name);
        }
        self.waiters.timeouts.insert((deadline(&self.model, since, wait_for), id, job.clone()));
        self.waiters.by_job.entry(job).or_default().insert(id);
        true
    }

    /// Re-evaluates the runs whose awaited jobs have finished a run, and queues those whose
    /// `waitFor.jobs` conditions are now all met.
    pub(super) fn release_waiters(&mut self) {
        std::mem::take(&mut self.waiters.woken).into_iter().for_each(|id| self.enqueue(id));
    }

    /// Ends the runs whose wait for the jobs in `waitFor.jobs` has timed out.
    pub(super) fn expire_waiters(&mut self, now: Timestamp) {
        while self.waiters.timeouts.first().is_some_and(|(at, ..)| *at <= now) {
            let Some((at, id, job)) = self.waiters.timeouts.pop_first() else { break };
            let Some(run) = self.model.state.run(id).filter(|_| self.model.waits(id)) else {
                self.waiters.by_job.entry(job).and_modify(|runs| _ = runs.remove(&id));
                continue;
            };
            let Some(known) = self.model.known(&run.job) else { continue };
            // A repeated run has a later timeout.
            let wait = known.spec.pipeline.wait_for.as_ref().zip(run.wait);
            let wait =
                wait.filter(|(wait_for, wait)| deadline(&self.model, wait.since, wait_for) == at);
            if let Some((wait_for, _)) = wait
                && let Some(reason) = missing_run_reason(&self.model, &run, &known.spec)
            {
                let detail = format!("after {:?}, {reason}", wait_for.timeout);
                self.waiters.by_job.entry(job).and_modify(|runs| _ = runs.remove(&id));
                self.end(id, Ending::TimedOut, detail, now);
            }
        }
    }
}
