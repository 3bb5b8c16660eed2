//! Absent jobs: their documents are gone, but nobody has deleted them.
//!
//! A job is absent after a start with other files, or a reload that has seen an empty file. It
//! starts nothing, and keeps its state until it returns, is forgotten, or its retention ends.

use std::collections::BTreeMap;

use documents::schedule::{Delivery, JobName};
use jiff::{SignedDuration, Timestamp};

use super::model::Model;
use crate::finished_spans::Span;
use crate::state::{Cause, Change, Ending, JobRecord, Phase, Run, RunId, State};

/// How long an absent job keeps its state, in hours in which a scheduler runs.
const RETENTION_HOURS: u32 = 7 * 24;
/// Maximum time that one pass of the scheduler counts for. Passes are at most a second apart, so a
/// longer gap is a step of the clock.
const MAX_STEP: SignedDuration = SignedDuration::from_mins(1);
const HOUR: SignedDuration = SignedDuration::from_hours(1);
/// Maximum number of absent jobs that `corelane status` names.
const MAX_REPORTED: usize = 100;

/// The status message of a task whose attempt was stopped because its job became absent. This
/// stored text identifies the tasks to which `delivery` applies when the job returns.
pub(super) const INTERRUPTED: &str = "its job left the configuration during the run";

/// Measures the hours of absence in a way that steps of the wall clock cannot shorten.
#[derive(Debug)]
pub(super) struct AbsenceClock {
    last_pass: Timestamp,
    since_last_hour: SignedDuration,
}

impl AbsenceClock {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { last_pass: now, since_last_hour: SignedDuration::ZERO }
    }

    /// Counts the time since the last pass, and returns whether it completes an hour.
    pub(super) fn tick(&mut self, now: Timestamp) -> bool {
        let before = std::mem::replace(&mut self.last_pass, now);
        self.since_last_hour += now.duration_since(before).clamp(SignedDuration::ZERO, MAX_STEP);

        let is_complete = self.since_last_hour >= HOUR;
        if is_complete {
            self.since_last_hour -= HOUR;
        }
        is_complete
    }
}

/// Whether the jobs that `revision` lacks were deleted on purpose. That is so only if it continues
/// the applied configuration that the state has followed. Files have revision 0.
pub(super) fn is_deliberate(state: &State, revision: u64) -> bool {
    (1..=revision).contains(&state.documents())
}

/// The change that makes a job absent. `None` if it is absent already, or has nothing to keep.
pub(super) fn begin(state: &State, job: &JobName) -> Option<Change> {
    let record = state.job(job).filter(|record| record.absent_hours.is_none())?;
    let has_state = record.paused
        || !record.done.is_empty()
        || !record.schedules.earlier.is_empty()
        || state.tasks().of(job).is_some()
        || state.runs_of(job).all().next().is_some();

    has_state.then(|| Change::Job(job.clone(), JobRecord { absent_hours: Some(0), ..record }))
}

/// The change that ends the absence of a job.
pub(super) fn end(state: &State, job: &JobName) -> Option<Change> {
    let record = state.job(job)?;
    Some(Change::Job(job.clone(), JobRecord { absent_hours: None, ..record }))
}

/// The change that counts a further hour of absence. `None` if the retention has ended.
pub(super) fn add_hour(state: &State, job: &JobName) -> Option<Change> {
    let record = state.job(job)?;
    // The first hour is incomplete, since all jobs share one clock.
    let hours = record.absent_hours.filter(|hours| *hours < RETENTION_HOURS)?;
    Some(Change::Job(job.clone(), JobRecord { absent_hours: Some(hours + 1), ..record }))
}

/// Whether a run stays while its job is absent. Only tasks outlast their attempts, and an
/// unfinished pipeline continues without the job.
pub(super) fn keeps_run(state: &State, id: RunId, run: &Run) -> bool {
    // The first step may have become absent just before, which has dropped its run.
    let is_unfinished_step = matches!(run.cause, Cause::After(_)) && run.ending().is_none();
    let is_in_open_graph = state.run(run.graph(id)).map_or(is_unfinished_step, |root| root.open);

    run.task.is_some() || run.phase != Phase::Running && !is_in_open_graph
}

/// The change that lets a backfill repeat an unfinished pipeline whose first step has succeeded.
pub(super) fn reopen_period(state: &State, id: RunId) -> Option<Change> {
    let run = state.run(id).filter(|run| run.open && run.ending() == Some(Ending::Succeeded))?;
    let mut record = state.job(&run.job)?;

    record.mark_missing(Span { after: run.after?, until: run.scheduled });
    Some(Change::Job(run.job.clone(), record))
}

/// The change that makes a task with a stopped attempt wait for the return of its job. A task
/// that was being cancelled ends instead.
pub(super) fn interrupt_task(id: RunId, run: &Run, now: Timestamp) -> Change {
    if run.cancelled {
        let detail = run.detail.clone();
        return Change::End { run: id, ending: Ending::Cancelled, at: now, detail, result: None };
    }

    Change::Retry { run: id, at: now, failures: run.failures, detail: INTERRUPTED.into() }
}

/// The interrupted tasks of a returned job that `delivery: atMostOnce` forbids to start again.
pub(super) fn unrepeatable_tasks(model: &Model, job: &JobName) -> Vec<RunId> {
    let is_interrupted = |id: &RunId| {
        model.waits(*id) && model.state.run(*id).is_some_and(|it| it.detail == INTERRUPTED)
    };
    // Last, since it parses the document, and a restore returns all jobs.
    let runs_once = || model.known(job).is_some_and(|it| it.spec.delivery == Delivery::AtMostOnce);

    let active = model.state.runs_of(job).active.iter().copied();
    active.filter(|id| is_interrupted(id) && runs_once()).collect()
}

/// Describes what each of these jobs keeps, for `corelane status`.
pub(crate) fn describe<'a>(
    state: &State,
    jobs: impl Iterator<Item = &'a str>,
) -> BTreeMap<String, String> {
    let describe_job = |job: &str| {
        let hours = state.job(job)?.absent_hours.unwrap_or(0);
        let days = RETENTION_HOURS.saturating_sub(hours).div_ceil(24).max(1);
        let tasks = state.tasks().of(job).map_or(0, |tasks| tasks.usage().tasks);

        Some((job.to_owned(), format!("its state is kept (tasks: {tasks}, days left: {days})")))
    };
    jobs.filter_map(describe_job).take(MAX_REPORTED).collect()
}

/// Describes the jobs in the log of a node that has no job documents, and so runs no scheduler.
pub(crate) fn describe_stored(state: &State) -> BTreeMap<String, String> {
    let is_kept = |job: &&str| state.is_absent(job) || begin(state, &(*job).into()).is_some();
    describe(state, state.jobs().filter(is_kept))
}
