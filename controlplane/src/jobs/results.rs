//! The last success and the failures of each job, for metrics. The number of jobs is bounded.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::state::Ending;
use crate::schedule::JobName;

/// Maximum number of jobs that have their own time series.
const MAX_JOBS: usize = 1_000;

/// The results of one job's runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobResult {
    pub(crate) last_success: Option<Timestamp>,
    pub(crate) failures: u64,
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
    /// Counts an ended run. At the limit, a failing job replaces one that has never failed.
    pub(super) fn record(&mut self, job: &JobName, ending: Ending, at: Timestamp) {
        if self.0.len() >= MAX_JOBS && !self.0.contains_key(job) {
            if !ending.is_failure() {
                return;
            }
            let healthy = self.0.iter().find(|(_, result)| result.failures == 0);
            let Some(healthy) = healthy.map(|(name, _)| name.clone()) else { return };
            self.0.remove(&healthy);
        }
        let result = self.0.entry(job.clone()).or_default();
        result.failures += u64::from(ending.is_failure());
        if ending == Ending::Succeeded {
            result.last_success = Some(at);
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
            results.record(&n.to_string().into(), Ending::Succeeded, at);
        }
        for ending in Ending::ALL.into_iter().rev() {
            results.record(&"late".into(), ending, at);
        }
        assert_eq!(results.0.len(), MAX_JOBS);
        assert_eq!(results.0["late"], JobResult { last_success: Some(at), failures: 3 });
    }
}
