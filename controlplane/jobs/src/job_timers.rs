//! A set of timers with at most one for each job.

use std::collections::BTreeSet;

use documents::schedule::JobName;
use jiff::Timestamp;

use crate::FastMap;

/// At most one timer for each job.
#[derive(Debug, Default)]
pub(crate) struct JobTimers {
    timers: BTreeSet<(Timestamp, JobName)>,
    by_job: FastMap<JobName, Timestamp>,
}

impl JobTimers {
    /// Sets the timer of a job, unless it has an earlier one.
    pub(crate) fn insert(&mut self, at: Timestamp, job: &JobName) {
        if self.by_job.get(job).is_some_and(|earlier| *earlier <= at) {
            return;
        }
        if let Some(later) = self.by_job.insert(job.clone(), at) {
            self.timers.remove(&(later, job.clone()));
        }
        self.timers.insert((at, job.clone()));
    }

    pub(crate) fn remove(&mut self, job: &str) {
        if let Some((job, at)) = self.by_job.remove_entry(job) {
            self.timers.remove(&(at, job));
        }
    }

    pub(crate) fn contains(&self, job: &str) -> bool {
        self.by_job.contains_key(job)
    }

    pub(crate) fn first(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<JobName> {
        self.timers.first().filter(|(at, _)| *at <= now)?;
        let (_, job) = self.timers.pop_first()?;
        self.by_job.remove(&job);
        Some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_has_only_its_earliest_timer() {
        let (mut expiries, job) = (JobTimers::default(), JobName::from("a"));
        let at = |second| Timestamp::from_second(second).unwrap();
        [5, 6, 3, 4].into_iter().for_each(|second| expiries.insert(at(second), &job));
        assert_eq!([2, 3, 9].map(|second| expiries.pop_due(at(second))), [None, Some(job), None]);
    }
}
