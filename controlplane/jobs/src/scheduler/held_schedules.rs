//! Schedules and tasks that wait because the clock was ahead, and their release.
//!
//! A run starts at most once, so a schedule never goes back by itself. Only a user knows whether
//! the runs under the wrong clock may repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use documents::resources::split_name;
use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::status::SET_BACK;
use super::{Scheduler, UnknownJob};
use crate::finished_spans::Span;
use crate::state::{Cause, Change, JobRecord, RunId};
use crate::tasks::{MAX_RUNS_PER_CHANGE, TaskChange};

/// Maximum number of schedules that one request releases, since they share a log entry.
pub const MAX_RELEASED: usize = 10_000;
/// Number of jobs that one pass of the scheduler searches.
const JOBS_PER_PASS: usize = 5_000;
/// Maximum number of jobs that are examined for `corelane status`. Each needs its document parsed.
const MAX_EXAMINED: usize = 200;

/// Selects what a release continues.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ReleaseRequest {
    /// Only this job.
    pub job: Option<String>,
    /// Only the jobs of this namespace.
    pub namespace: Option<String>,
    /// Also starts the tasks whose `delay` or `at` counts from the future.
    pub tasks: bool,
    /// Only reports what would be released.
    pub dry_run: bool,
}

/// The result of a release.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Released {
    /// Up to 10,000 schedules.
    pub schedules: Vec<ReleasedSchedule>,
    /// The number of held tasks of each job. They were started only if the request has `tasks`.
    pub held_tasks: BTreeMap<String, usize>,
}

/// A schedule that was released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ReleasedSchedule {
    /// The name of the job.
    pub job: String,
    /// The first scheduled time whose run may start a second time.
    pub from: String,
    /// The time up to which runs had been started or skipped.
    pub until: String,
    /// The runs in the history that were scheduled in that period.
    pub runs: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct HeldSchedules {
    /// The jobs that were found with decisions about the future.
    jobs: BTreeSet<JobName>,
    /// The last job that the search has read; `None` once it has read all.
    cursor: Option<JobName>,
}

impl HeldSchedules {
    pub(super) fn restart_search(&mut self) {
        self.cursor = Some("".into());
    }
}

/// Whether the scheduler has decided about runs of a job that are not due yet.
pub(super) fn is_ahead(record: &JobRecord, now: Timestamp) -> bool {
    record.decided.duration_since(now) > SET_BACK
}

impl Scheduler {
    /// Continues the search for held schedules. Returns false if work remains.
    pub(super) fn search_held_schedules(&mut self, now: Timestamp) -> bool {
        let state = &self.model.state;
        let HeldSchedules { jobs, cursor } = &mut self.held_schedules;

        if let Some(after) = cursor.take() {
            for (index, (job, record)) in state.records_after(&after).enumerate() {
                if is_ahead(&record, now) {
                    jobs.insert(job.into());
                }
                if index == JOBS_PER_PASS {
                    *cursor = Some(job.into());
                    break;
                }
            }
        }

        // Edits, deletions and time itself also end a hold.
        let has_ended = |job: &&JobName| state.job(job).is_none_or(|it| !is_ahead(&it, now));
        let ended = jobs.iter().take(MAX_EXAMINED).filter(has_ended);
        for job in Vec::from_iter(ended.cloned()) {
            jobs.remove(&job);
        }
        cursor.is_none()
    }

    /// The scheduled times that a job will skip because of its hold, if there are any.
    fn held_period(&self, job: &str, now: Timestamp) -> Option<RangeInclusive<Timestamp>> {
        let record = self.model.state.job(job).filter(|record| is_ahead(record, now))?;
        let known = self.model.known(job)?;
        let first = known.schedule?.since_before(now).next(&known.spec.zone, now)?;

        (first <= record.decided).then_some(first..=record.decided)
    }

    /// Describes the held schedules, for `corelane status`.
    pub(super) fn describe_held_schedules(&self) -> BTreeMap<String, String> {
        let has_schedule =
            |job: &&JobName| self.model.jobs.outline(job).is_some_and(|it| it.schedule.is_some());
        let jobs = self.held_schedules.jobs.iter().filter(has_schedule);

        let active = jobs.filter(|job| !self.is_stopped(job)).take(MAX_EXAMINED);
        let described = active.filter_map(|job| {
            let until = *self.held_period(job, self.clock)?.end();
            let now = self.clock.strftime("%F %H:%M UTC");
            Some((
                job.to_string(),
                format!("no run is due until {until:.0}; the clock shows {now}"),
            ))
        });
        described.collect()
    }

    /// Lets up to [`MAX_RELEASED`] held schedules continue from `now`, and starts held tasks if the
    /// request asks for that.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn release(
        &mut self,
        request: &ReleaseRequest,
        now: Timestamp,
    ) -> Result<Released, UnknownJob> {
        // Finer times make the record larger.
        let now = Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now);
        let only = request.job.as_deref().map(|job| self.model.name(job)).transpose()?;
        let is_selected = |job: &str| {
            only.as_deref().is_none_or(|only| only == job)
                && request.namespace.as_deref().is_none_or(|it| it == split_name(job).0)
        };

        let records = self.model.state.records_after("");
        let ahead = records.filter(|(job, record)| is_ahead(record, now) && is_selected(job));
        let schedules = ahead.filter_map(|(job, _)| self.plan_release(job, now));
        let schedules: Vec<_> = schedules.take(MAX_RELEASED).collect();

        let tasks = self.held_tasks(is_selected, now);
        let held_tasks = tasks.iter().map(|(job, runs)| (job.to_string(), runs.len())).collect();

        if !request.dry_run {
            schedules.iter().for_each(|schedule| self.release_schedule(&schedule.job, now));
            if request.tasks {
                self.start_held_tasks(tasks, now);
            }
        }
        Ok(Released { schedules, held_tasks })
    }

    fn plan_release(&self, job: &str, now: Timestamp) -> Option<ReleasedSchedule> {
        let state = &self.model.state;
        let period = self.held_period(job, now)?;
        let is_in_period = |id: &_| {
            state
                .run(*id)
                .is_some_and(|run| run.cause == Cause::Schedule && period.contains(&run.scheduled))
        };

        Some(ReleasedSchedule {
            job: job.into(),
            from: format!("{:.0}", period.start()),
            until: format!("{:.0}", period.end()),
            runs: state.runs_of(job).all().filter(is_in_period).map(|id| id.0).collect(),
        })
    }

    fn release_schedule(&mut self, job: &str, now: Timestamp) {
        let Some(mut record) = self.model.state.job(job) else { return };

        // Otherwise a backfill would skip these times, even if their real runs are missed.
        record.done.remove(Span { after: now, until: Timestamp::MAX });
        record.dropped.take_if(|dropped| dropped.at > now);
        record.since = record.since.min(now);
        record.decided = now;

        self.record(Change::Job(job.into(), record));
        self.model.known.get_mut().forget(job);
        self.held_schedules.jobs.remove(job);
        self.recheck(job);
    }

    /// The tasks of each selected job whose delay counts from the future.
    fn held_tasks(
        &self,
        is_selected: impl Fn(&str) -> bool,
        now: Timestamp,
    ) -> BTreeMap<JobName, Vec<RunId>> {
        let mut held = BTreeMap::<_, Vec<_>>::new();

        for (job, tasks) in self.model.state.tasks().jobs().filter(|(job, _)| is_selected(job)) {
            for (id, times) in tasks.times_from(RunId(0)) {
                if times.is_some_and(|times| times.is_delayed_from_future(now)) {
                    held.entry(job.clone()).or_default().push(id);
                }
            }
        }
        held
    }

    fn start_held_tasks(&mut self, tasks: BTreeMap<JobName, Vec<RunId>>, now: Timestamp) {
        for (job, runs) in tasks {
            for runs in runs.chunks(MAX_RUNS_PER_CHANGE) {
                self.record(Change::Task(TaskChange::Repeat(job.clone(), runs.into(), now)));
            }
            self.queues.resume(&job, now);
        }
        self.begin_review();
    }
}
