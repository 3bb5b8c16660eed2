//! The last success and the failures of each job, for metrics and `corelane status`. The number of
//! jobs is bounded.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::JobService;
use super::job_state::lock;
use super::state::{Ending, Phase, RunId, State};
use crate::schedule::JobName;

/// Maximum number of jobs that have their own time series.
const MAX_JOBS: usize = 1_000;

/// The results of one job's runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobResult {
    pub(crate) last_success: Option<Timestamp>,
    pub(crate) failures: u64,
    /// The number and the cause of the latest failed run, unless a later run has succeeded.
    pub(crate) failure: Option<(RunId, String)>,
}

/// The jobs that need attention, by name, each with the cause. Only the scheduler's node has any.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobHealth {
    /// The jobs whose latest run has failed.
    pub failed: BTreeMap<String, String>,
    /// The jobs that no worker can run.
    pub blocked: BTreeMap<String, String>,
}

impl JobService {
    /// Up to `max` failed jobs and `max` blocked ones.
    pub fn health(&self, max: usize) -> JobHealth {
        let failed = lock(&self.shared.results)
            .0
            .iter()
            .filter_map(|(job, result)| {
                let (run, cause) = result.failure.as_ref()?;
                Some((job.to_string(), format!("run {} {cause}", run.0)))
            })
            .take(max)
            .collect();
        let blocked = lock(&self.shared.blocked);
        let blocked = blocked.iter().take(max).map(|(job, cause)| (job.to_string(), cause.clone()));
        JobHealth { failed, blocked: blocked.collect() }
    }

    /// The run results of each job, including jobs that have never run. Only the scheduler's node has
    /// them.
    pub(crate) fn results(&self) -> BTreeMap<JobName, JobResult> {
        let mut results = lock(&self.shared.results).0.clone();
        if self.shared.is_scheduler() {
            let (jobs, blocked) =
                (self.shared.documents().jobs, lock(&self.shared.blocked).clone());
            for job in blocked.into_keys().chain(jobs.names_after("").map(JobName::from)) {
                if results.len() >= MAX_JOBS {
                    break;
                }
                results.entry(job).or_default();
            }
        }
        results
    }
}

#[derive(Debug, Default)]
pub(super) struct JobResults(pub(super) BTreeMap<JobName, JobResult>);

impl Ending {
    /// Whether the run counts as failed. A cancelled run was ended on purpose.
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::TimedOut | Self::Unknown)
    }
}

impl JobResults {
    /// Restores the last successes and failures, which outlive a restart and a change of the leader.
    pub(super) fn restore(&mut self, state: &State) {
        for (id, run) in state.runs() {
            if let Phase::Ended(ending, at) = run.phase {
                self.record(&run.job, (id, ending, &run.detail), at);
            }
        }
        self.0.values_mut().for_each(|result| result.failures = 0);
    }

    /// Counts an ended run. At the limit, a failing job replaces one that has never failed.
    pub(super) fn record(
        &mut self,
        job: &JobName,
        (run, ending, detail): (RunId, Ending, &str),
        at: Timestamp,
    ) {
        if self.0.len() >= MAX_JOBS && !self.0.contains_key(job) {
            if !ending.is_failure() {
                return;
            }
            let healthy =
                self.0.iter().find(|(_, result)| result.failures == 0 && result.failure.is_none());
            let Some(healthy) = healthy.map(|(name, _)| name.clone()) else { return };
            self.0.remove(&healthy);
        }
        let result = self.0.entry(job.clone()).or_default();
        result.failures += u64::from(ending.is_failure());
        if ending == Ending::Succeeded {
            result.last_success = result.last_success.max(Some(at));
            result.failure = None;
        } else if ending.is_failure() {
            result.failure = Some((run, format!("ended as {ending:?}: {detail}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_jobs_come_first_at_the_limit() {
        let (mut results, at) = (JobResults::default(), Timestamp::UNIX_EPOCH);
        for n in 0..2 * MAX_JOBS {
            results.record(&n.to_string().into(), (RunId(1), Ending::Succeeded, ""), at);
        }
        for ending in Ending::ALL.into_iter().rev() {
            results.record(&"late".into(), (RunId(2), ending, ""), at);
        }
        assert_eq!(results.0.len(), MAX_JOBS);
        assert_eq!(
            results.0["late"],
            JobResult { last_success: Some(at), failures: 3, failure: None }
        );
    }
}
