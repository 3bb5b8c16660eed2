//! Filters and sorts jobs by their runs and their schedule. One search takes bounded time, whatever
//! the number of jobs.

use std::collections::HashSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{JobStatus, Scheduler};

/// Maximum number of jobs or runs that one search examines.
const MAX_EXAMINED: usize = 50_000;

/// A condition on the state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum JobCondition {
    /// The latest run has failed.
    Failed,
    /// A run has not ended.
    Active,
    Paused,
}

/// The order of a list of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum JobOrder {
    #[default]
    Name,
    /// The jobs that have run, latest run first.
    Last,
    /// The jobs with a schedule, earliest next run first.
    Next,
}

/// Selects a page of jobs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JobSearch {
    /// A part of the job's name.
    pub(crate) text: String,
    pub(crate) condition: Option<JobCondition>,
    pub(crate) order: JobOrder,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
}

/// The result of a [`JobSearch`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FoundJobs {
    pub(crate) total: usize,
    /// Whether the search has stopped before the last job.
    pub(crate) is_partial: bool,
    pub(crate) jobs: Vec<JobStatus>,
}

impl Scheduler {
    pub(in crate::jobs) fn search_jobs(&self, search: &JobSearch, now: Timestamp) -> FoundJobs {
        let JobSearch { text, condition, order, offset, limit } = search;
        let needs_run = matches!(condition, Some(JobCondition::Failed | JobCondition::Active));
        let mut names: Vec<&str> = match order {
            JobOrder::Next => {
                let entries = self.timetables.iter().flat_map(|it| it.entries().take(MAX_EXAMINED));
                let mut entries: Vec<_> = entries.collect();
                entries.sort();
                entries.into_iter().map(|(_, name)| name).collect()
            }
            JobOrder::Name if !needs_run => self.jobs.names_after("").take(MAX_EXAMINED).collect(),
            _ => self.state.runs().rev().take(MAX_EXAMINED).map(|(_, run)| &*run.job).collect(),
        };
        let (is_partial, mut seen) = (names.len() >= MAX_EXAMINED, HashSet::new());
        names.retain(|name| {
            name.contains(text.as_str()) && seen.insert(*name) && self.meets(name, *condition)
        });
        if *order == JobOrder::Name {
            names.sort_unstable();
        }
        let page = names.iter().skip(*offset).take(*limit);
        let jobs = page.filter_map(|name| self.job_status(name, now)).collect();
        FoundJobs { total: names.len(), is_partial, jobs }
    }

    fn meets(&self, job: &str, condition: Option<JobCondition>) -> bool {
        match condition {
            None => self.jobs.contains(job),
            Some(JobCondition::Paused) => self.state.job(job).is_some_and(|job| job.paused),
            Some(JobCondition::Active) => !self.state.runs_of(job).active.is_empty(),
            Some(JobCondition::Failed) => {
                let runs =
                    self.state.runs_of(job).all().filter_map(|id| Some((id, self.state.run(id)?)));
                let results = runs.filter_map(|(id, run)| Some((run.batch(id), run.ending()?)));
                // Of the items of one start, a failed one counts.
                let latest = results.max_by_key(|(batch, ending)| (*batch, ending.is_failure()));
                latest.is_some_and(|(_, ending)| ending.is_failure())
            }
        }
    }
}
