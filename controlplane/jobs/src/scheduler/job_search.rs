//! Filters and sorts jobs by their runs and their schedule. One step of a search takes bounded time,
//! whatever the number of jobs, and returns a cursor for the next step.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::model::Model;
use super::{JobStatus, Scheduler};
use crate::state::RunId;

/// Maximum number of jobs or runs that one step of a search examines.
const MAX_EXAMINED: usize = 20_000;

/// A condition on the state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JobCondition {
    /// Matches jobs whose latest run has failed.
    Failed,
    /// Matches jobs that have a waiting or running run.
    Active,
    /// Matches paused jobs.
    Paused,
}

/// The order of a list of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JobOrder {
    /// All jobs, by name.
    #[default]
    Name,
    /// The jobs that have run, latest run first.
    Last,
    /// The jobs with a schedule, earliest next run first.
    Next,
}

/// Selects a page of jobs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobSearch {
    /// A part of the job's name.
    pub text: String,
    /// Selects only jobs in this condition.
    pub condition: Option<JobCondition>,
    /// The order of the jobs.
    pub order: JobOrder,
    /// The number of matches to skip.
    pub offset: usize,
    /// The maximum number of jobs on the page.
    pub limit: usize,
    /// The position after which to search; `None` from the start.
    pub after: Option<JobCursor>,
}

/// A position in the order of a [`JobSearch`]. Its text is `NUMBER:JOB`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCursor {
    /// The run for [`JobOrder::Last`], the due time in milliseconds for [`JobOrder::Next`], or 0.
    number: u64,
    job: String,
}

impl JobCursor {
    /// Parses `NUMBER:JOB`.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, job) = text.split_once(':')?;
        Some(Self { number: number.parse().ok()?, job: job.into() })
    }
}

impl fmt::Display for JobCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.number, self.job)
    }
}

/// The result of one step of a [`JobSearch`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FoundJobs {
    pub(crate) total: usize,
    /// Whether the search has stopped before the last job.
    pub(crate) is_partial: bool,
    /// The position at which a partial search continues. An older release has none.
    pub(crate) next: Option<JobCursor>,
    pub(crate) jobs: Vec<JobStatus>,
}

fn is_latest_run(model: &Model, job: &str, run: RunId) -> bool {
    let runs = model.state.runs_of(job);
    runs.active.last().max(runs.ended.last()) == Some(&run)
}

fn meets(model: &Model, job: &str, condition: Option<JobCondition>) -> bool {
    match condition {
        None => model.jobs.contains(job),
        Some(JobCondition::Paused) => model.state.job(job).is_some_and(|job| job.paused),
        Some(JobCondition::Active) => !model.state.runs_of(job).active.is_empty(),
        Some(JobCondition::Failed) => {
            let runs =
                model.state.runs_of(job).all().filter_map(|id| Some((id, model.state.run(id)?)));
            let results = runs.filter_map(|(id, run)| Some((run.batch(id), run.ending()?)));
            // Of the items of one start, a failed one counts.
            let latest = results.max_by_key(|(batch, ending)| (*batch, ending.is_failure()));
            let has_failed_step = |first: RunId| {
                model
                    .pipeline(first)
                    .is_some_and(|it| *it.root.job == *job && it.status().state == "Failed")
            };
            latest.is_some_and(|(first, ending)| ending.is_failure() || has_failed_step(first))
                || model.state.tasks().of(job).is_some_and(|tasks| tasks.failed_count() > 0)
        }
    }
}

impl Scheduler {
    pub(crate) fn search_jobs(&self, search: &JobSearch, now: Timestamp) -> FoundJobs {
        self.search_step(search, MAX_EXAMINED, now)
    }

    fn search_step(&self, search: &JobSearch, max_examined: usize, now: Timestamp) -> FoundJobs {
        let JobSearch { text, condition, order, offset, limit, after } = search;
        let mut candidates = self.candidates(*order, after.as_ref(), max_examined + 1);
        let is_partial = candidates.len() > max_examined;
        candidates.truncate(max_examined);
        let last = candidates.last().filter(|_| is_partial);
        let next = last.map(|(number, job)| JobCursor { number: *number, job: job.to_string() });
        let mut seen = HashSet::new();
        candidates.retain(|(number, job)| {
            job.contains(text.as_str())
                && (*order != JobOrder::Last || is_latest_run(&self.model, job, RunId(*number)))
                && meets(&self.model, job, *condition)
                // A timetable can hold a job twice.
                && (*order != JobOrder::Next || seen.insert(job.clone()))
        });
        let page = candidates.iter().skip(*offset).take(*limit);
        let jobs = page.filter_map(|(_, job)| self.job_status(job, now)).collect();
        FoundJobs { total: candidates.len(), is_partial, next, jobs }
    }

    /// Up to `max` positions in `order` that follow `after`, as the fields of a [`JobCursor`].
    fn candidates(
        &self,
        order: JobOrder,
        after: Option<&JobCursor>,
        max: usize,
    ) -> Vec<(u64, Cow<'_, str>)> {
        let (number, job) = after.map_or((0, ""), |cursor| (cursor.number, &cursor.job));
        match order {
            JobOrder::Name => {
                self.model.jobs.names_after(job).take(max).map(|job| (0, job.into())).collect()
            }
            JobOrder::Last => {
                let runs =
                    self.model.state.runs_in(RunId(0)..RunId(after.map_or(u64::MAX, |_| number)));
                runs.rev().take(max).map(|(id, run)| (id.0, run.job.to_string().into())).collect()
            }
            JobOrder::Next => {
                let tables = self.timetables.iter();
                let mut entries: Vec<_> =
                    tables.flat_map(|table| table.entries_after(number, job).take(max)).collect();
                entries.sort();
                entries.into_iter().take(max).map(|(at, job)| (at, job.into())).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::act_once;
    use crate::{JobRequest, State};
    use documents::load_text;
    use documents::schedule::Variables;

    #[test]
    fn cursors_reach_each_match_once_in_order() {
        let job = |n| {
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: j{n}}}\n\
                 spec: {{schedule: '0 0 {} 7 *', http: {{url: 'http://a/'}}}}\n",
                9 - n
            )
        };
        let documents = load_text("a.yaml", &(1..=5).map(job).collect::<String>(), 1).unwrap();
        let now = "2027-01-01T00:00:00Z".parse().unwrap();
        let mut scheduler = Scheduler::new(State::default(), documents.jobs, 1, now);
        let runs = ["j2", "j4", "j1", "j4"]
            .map(|job| JobRequest::Queue { job: job.into(), parameters: Variables::default() });
        for (key, request) in runs.into_iter().chain([JobRequest::Pause("j5".into())]).enumerate() {
            act_once(&mut scheduler, &key.to_string(), request, now).unwrap();
        }
        for (order, condition, expected) in [
            (JobOrder::Name, Some(JobCondition::Paused), "j5"),
            (JobOrder::Name, Some(JobCondition::Active), "j1 j2 j4"),
            (JobOrder::Last, None, "j4 j1 j2"),
            (JobOrder::Next, Some(JobCondition::Active), "j4 j2 j1"),
        ] {
            let mut search =
                JobSearch { text: "j".into(), condition, order, offset: 0, limit: 9, after: None };
            let mut names = Vec::new();
            loop {
                let step = scheduler.search_step(&search, 2, now);
                names.extend(step.jobs.into_iter().map(|job| job.name));
                let Some(next) = step.next else { break };
                search.after = JobCursor::parse(&next.to_string());
            }
            assert_eq!(names.join(" "), expected, "{order:?} {condition:?}");
        }
    }
}
