//! Schedules that wait because the clock was ahead, and their release.
//!
//! A run starts at most once, so a schedule never goes back by itself. Only a user knows whether
//! the runs under the wrong clock may repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::status::SET_BACK;
use super::{Scheduler, UnknownJob};
use crate::finished_spans::Span;
use crate::state::{Cause, Change, JobRecord};

/// Maximum number of schedules that one request releases, since they share a log entry.
pub const MAX_RELEASED: usize = 10_000;
/// Number of jobs that one pass of the scheduler searches.
const JOBS_PER_PASS: usize = 5_000;
/// Maximum number of jobs that are examined for `corelane status`. Each needs its document parsed.
const MAX_EXAMINED: usize = 200;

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

    /// The schedules that [`Self::release_schedules`] would release now.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn plan_release(
        &self,
        job: Option<&str>,
        now: Timestamp,
    ) -> Result<Vec<ReleasedSchedule>, UnknownJob> {
        let state = &self.model.state;
        let describe = |job: &str| {
            let period = self.held_period(job, now)?;
            let is_in_period = |id: &_| {
                state.run(*id).is_some_and(|run| {
                    run.cause == Cause::Schedule && period.contains(&run.scheduled)
                })
            };

            Some(ReleasedSchedule {
                job: job.into(),
                from: format!("{:.0}", period.start()),
                until: format!("{:.0}", period.end()),
                runs: state.runs_of(job).all().filter(is_in_period).map(|id| id.0).collect(),
            })
        };

        if let Some(job) = job {
            return Ok(describe(&self.model.name(job)?).into_iter().collect());
        }
        let ahead = state.records_after("").filter(|(_, record)| is_ahead(record, now));
        Ok(ahead.filter_map(|(job, _)| describe(job)).take(MAX_RELEASED).collect())
    }

    /// Lets the held schedule of one job, or of up to [`MAX_RELEASED`] jobs, continue from `now`.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn release_schedules(
        &mut self,
        job: Option<&str>,
        now: Timestamp,
    ) -> Result<(), UnknownJob> {
        // Finer times make the record larger.
        let now = Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now);

        for ReleasedSchedule { job, .. } in self.plan_release(job, now)? {
            let Some(mut record) = self.model.state.job(&job) else { continue };

            // Otherwise a backfill would skip these times, even if their real runs are missed.
            record.done.remove(Span { after: now, until: Timestamp::MAX });
            record.dropped.take_if(|dropped| dropped.at > now);
            record.since = record.since.min(now);
            record.decided = now;

            self.record(Change::Job(job.as_str().into(), record));
            self.model.known.get_mut().forget(&job);
            self.held_schedules.jobs.remove(job.as_str());
            self.recheck(&job);
        }
        Ok(())
    }
}
