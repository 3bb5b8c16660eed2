//! Backfills: selects the scheduled times of a past period to run, and gives their runs a lower
//! precedence than regular runs.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use documents::schedule::launch::just_before;
use documents::schedule::{ConcurrencyPolicy, JobName, JobSpec, Schedule};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use super::cancellation::BACKFILL_CANCELLED;
use super::model::Model;
use super::open_failures::is_open_failure;
use super::request_error::{RequestError, UnknownJob};
use super::run_room::RunsSize;
use super::spec_cache::KnownJob;
use crate::state::{Cause, Run, RunId};

/// Maximum number of runs that one backfill may create.
const MAX_BACKFILL_RUNS: usize = 10_000;
/// Maximum number of instants that one backfill looks up in earlier schedules.
const MAX_SKIPPED_INSTANTS: usize = 200_000;

/// The runs that a backfill repeats, besides starting the missing ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Rerun {
    /// The instants whose latest run has failed, in any step or item.
    Failed,
    /// All instants that have no active run.
    All,
}

/// A backfill as the user writes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackfillRange {
    /// The name of the job.
    pub job: String,
    /// The first instant; without an offset, the time of the job's zone.
    pub first: String,
    /// The last instant; a date without a time includes the whole day.
    pub last: String,
    /// The runs to repeat.
    pub rerun: Option<Rerun>,
}

/// Response of `GET /api/v1/jobs/backfill`: the scheduled times of a period that have not
/// succeeded, or that would be repeated. They are in the job's time zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackfillPlan {
    /// The end of the period as an exact instant.
    pub last: String,
    /// The times that a backfill would start.
    pub starts: Vec<String>,
    /// The times whose latest run has failed, and that a backfill would leave out.
    pub failed: Vec<String>,
    /// The number of times with an unfinished run.
    pub active: usize,
}

/// What a backfill has found in its period.
struct Selection {
    known: Arc<KnownJob>,
    /// The result of [`due_instants`].
    due: Vec<(Timestamp, Timestamp)>,
    /// The history, with only those failed instants that are repeated.
    instants: InstantsInHistory,
    /// The failed instants that are not repeated.
    left_failed: Vec<Timestamp>,
}

/// The graph runs of a job that are in the history, by their scheduled times.
#[derive(Default)]
struct InstantsInHistory {
    active: HashSet<Timestamp>,
    ended: HashSet<Timestamp>,
    /// The runs of all steps, for each instant whose latest graph run has a failure.
    failed: BTreeMap<Timestamp, Vec<RunId>>,
}

/// The instants to run, each with the start of the period that it covers ([`Run::after`]).
fn due_instants(
    model: &Model,
    (spec, schedule): (&JobSpec, &Schedule),
    (from, to): (Timestamp, Timestamp),
    instants: &InstantsInHistory,
    (is_all, runs_per_instant): (bool, usize),
) -> Result<Vec<(Timestamp, Timestamp)>, RequestError> {
    let record = model.state.job(&spec.name).filter(|_| !is_all);
    let (done, schedules) = record.map(|job| (job.done, job.schedules)).unwrap_or_default();
    let (has_run_earlier, mut skipped) = (schedules.has_run(&spec.name), 0);
    let max = MAX_BACKFILL_RUNS / runs_per_instant;
    // The next run also covers the skipped instants since `covered_from`, which keeps the spans few.
    let (mut due, mut last, mut covered_from) = (Vec::new(), just_before(from), just_before(from));
    while let Some(at) = schedule.next(&spec.zone, last).filter(|at| *at <= to) {
        let next_failed = instants.failed.range(at..).next().map(|(failed, _)| *failed);
        let has_failed = next_failed == Some(at);
        // Skip the span, which may hold millions of instants, up to its next failure.
        if let Some(span) = done.around(at).filter(|_| !has_failed) {
            last = next_failed.map_or(span.until, |failed| just_before(failed).min(span.until));
            covered_from = last;
            continue;
        }
        let has_run = !is_all && !has_failed && instants.ended.contains(&at);
        if has_run || instants.active.contains(&at) {
            covered_from = at;
        } else if !has_failed && has_run_earlier(at) {
            skipped += 1;
        } else {
            due.push((std::mem::replace(&mut covered_from, at), at));
        }
        if due.len() > max || skipped > MAX_SKIPPED_INSTANTS {
            return Err(RequestError::TooManyRuns(MAX_BACKFILL_RUNS));
        }
        last = at;
    }
    Ok(due)
}

/// Repeats the open failures whose times an edit has removed from the schedule: with a due instant of
/// the same day, or else at their own times.
fn add_rescheduled_failures(
    model: &Model,
    spec: &JobSpec,
    period: RangeInclusive<Timestamp>,
    instants: &mut InstantsInHistory,
    due: &mut Vec<(Timestamp, Timestamp)>,
) {
    let day = |at: Timestamp| spec.zone.to_datetime(at).date();
    let is_left_out = |at: &Timestamp, runs: &mut Vec<RunId>| {
        due.binary_search_by_key(at, |(_, at)| *at).is_err()
            && runs.iter().any(|id| is_open_failure(model, *id))
    };
    let left_out: Vec<_> = instants.failed.extract_if(period, is_left_out).collect();

    for (failed_at, runs) in left_out {
        let position = due.partition_point(|(_, at)| *at < failed_at);
        let neighbours = due.iter().skip(position.saturating_sub(1)).take(2);
        let is_free =
            |at: &Timestamp| day(*at) == day(failed_at) && !instants.failed.contains_key(at);

        let same_day = neighbours.map(|(_, at)| *at).find(is_free);
        if same_day.is_none() {
            due.insert(position, (just_before(failed_at), failed_at));
        }
        instants.failed.insert(same_day.unwrap_or(failed_at), runs);
    }
}

fn instants_in_history(model: &Model, job: &JobName) -> InstantsInHistory {
    let mut graph_runs: BTreeMap<RunId, Vec<(RunId, Cow<'_, Run>)>> = BTreeMap::new();
    for id in model.graphs.steps_of(job).iter().flat_map(|step| model.state.runs_of(step).all()) {
        let run = model
            .state
            .run(id)
            .filter(|run| run.job == *job || matches!(run.cause, Cause::After(_)));
        run.into_iter()
            .for_each(|run| graph_runs.entry(run.graph(id)).or_default().push((id, run)));
    }
    let mut instants = InstantsInHistory::default();
    for runs in graph_runs.values().filter(|runs| runs.iter().any(|(_, run)| run.job == *job)) {
        let at = runs[0].1.scheduled;
        instants.failed.remove(&at);
        if runs.iter().any(|(_, run)| run.open || run.ending().is_none()) {
            instants.active.insert(at);
            continue;
        }
        instants.ended.insert(at);
        let is_dismissed = runs.iter().any(|(_, run)| run.is_dismissed)
            && !runs.iter().any(|(_, run)| run.needs_attention());
        if !is_dismissed && runs.iter().any(|(_, run)| run.has_failed()) {
            instants.failed.insert(at, runs.iter().map(|(id, _)| *id).collect());
        }
    }
    instants
}

impl Scheduler {
    /// Starts the missing and cancelled backfill runs between `from` and `to`, inclusive, and
    /// repeats those that `rerun` selects. The new runs replace failed ones in the history.
    ///
    /// # Errors
    /// When the job cannot be backfilled, or the range is invalid or too long.
    pub fn backfill(
        &mut self,
        job: &str,
        (from, to): (Timestamp, Timestamp),
        rerun: Option<Rerun>,
        now: Timestamp,
    ) -> Result<Vec<RunId>, RequestError> {
        let name = self.model.name(job)?;
        self.ensure_place(&name)?;
        let Selection { due, mut instants, .. } =
            self.select_instants(&name, from..=to, rerun, now)?;
        self.admit_runs(&name, RunsSize::of_starts(&self.model, &name, due.len()))?;

        let first = self.model.state.next_run();
        for (after, at) in due {
            let failed = instants.failed.remove(&at).unwrap_or_default();
            // The new run covers the whole period of the failed one, or the finished span would split.
            let periods = failed.iter().filter_map(|id| self.model.state.run(*id)?.after);
            let after = periods.fold(after, Timestamp::min);
            // Dropping a failed run later would mark the instant as missing again.
            let is_open = failed.iter().any(|id| is_open_failure(&self.model, *id));
            failed.into_iter().for_each(|id| self.forget(id));

            let run = self.create(&name, at, Some(after), Cause::Backfill, now);
            if is_open {
                self.mark_repetition(run);
            }
        }
        Ok(self.runs_since(first))
    }

    /// Describes what a backfill would do, and changes nothing.
    ///
    /// # Errors
    /// As for [`Self::backfill`].
    pub fn plan_backfill(
        &self,
        range: &BackfillRange,
        now: Timestamp,
    ) -> Result<BackfillPlan, RequestError> {
        let name = self.model.name(&range.job)?;
        let last = self.last_instant(&name, &range.last, now)?;
        let period = self.instant(&name, &range.first)?..=last;
        let selection = self.select_instants(&name, period.clone(), range.rerun, now)?;

        let zone = &selection.known.spec.zone;
        let local = |at: &Timestamp| at.display_with_offset(zone.to_offset(*at)).to_string();
        let failed = selection.left_failed.iter().filter(|at| period.contains(at));
        Ok(BackfillPlan {
            last: last.to_string(),
            starts: selection.due.iter().map(|(_, at)| local(at)).collect(),
            failed: failed.map(local).collect(),
            active: selection.instants.active.iter().filter(|at| period.contains(at)).count(),
        })
    }

    fn select_instants(
        &self,
        name: &JobName,
        period: RangeInclusive<Timestamp>,
        rerun: Option<Rerun>,
        now: Timestamp,
    ) -> Result<Selection, RequestError> {
        let (from, to) = period.into_inner();
        let known = self
            .model
            .known(name)
            .ok_or_else(|| UnknownJob { name: name.to_string(), hint: String::new() })?;
        let (spec, schedule) = (&known.spec, known.schedule);
        let schedule = schedule.ok_or_else(|| match spec.depends_on.is_empty() {
            true => RequestError::NoSchedule(name.clone()),
            false => RequestError::DependentJob(name.clone()),
        })?;
        if spec.policy.concurrency == ConcurrencyPolicy::Replace {
            return Err(RequestError::ReplacePolicy(name.clone()));
        }
        if to > now {
            return Err(RequestError::FutureRange(to));
        }
        if from > to {
            return Err(RequestError::ReversedRange { from, to });
        }
        let mut instants = instants_in_history(&self.model, name);
        let mut left_failed = Vec::new();
        if rerun.is_none() {
            let is_cancelled = |id: &RunId| {
                self.model.state.run(*id).is_some_and(|run| run.detail == BACKFILL_CANCELLED)
            };
            let left = instants.failed.extract_if(.., |_, runs| !runs.iter().any(is_cancelled));
            left_failed.extend(left.map(|(at, _)| at));
        }
        // The range may predate the job.
        let schedule = schedule.since_before(from);
        let is_all = rerun == Some(Rerun::All);
        let mut due = due_instants(
            &self.model,
            (spec, &schedule),
            (from, to),
            &instants,
            (is_all, self.runs_per_instant(spec)),
        )?;
        add_rescheduled_failures(&self.model, spec, from..=to, &mut instants, &mut due);
        Ok(Selection { known, due, instants, left_failed })
    }
}
