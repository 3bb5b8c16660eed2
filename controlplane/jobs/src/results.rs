//! The last success and the failures of each job, for metrics and `corelane status`. The number of
//! jobs is bounded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::JobService;
use super::job_state::{RETRY_DELAY, lock};
use super::scheduler::{QueueMetrics, Scheduler};
use super::state::{Ending, Phase, RunId};

/// Maximum number of jobs that have their own time series.
const MAX_JOBS: usize = 1_000;
/// How long a health report waits for a new scheduler to restore the results.
const RESTORE_TIMEOUT: Duration = Duration::from_millis(300);

/// The results of one job's runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobResult {
    /// The time of the job's last success.
    pub last_success: Option<Timestamp>,
    /// The number of failed runs.
    pub failures: u64,
    /// The job's latest failed run, unless the job has succeeded since. A success of another
    /// `withItems` item created together with that run does not count.
    failure: Option<Failure>,
    /// The first run of the latest start of which a run has succeeded or failed.
    latest_batch: Option<RunId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    /// The failed run; 0 if it has left the history.
    run: RunId,
    /// The first of the runs that `withItems` or `everyNode` created together with the failed run;
    /// otherwise the failed run itself.
    batch: RunId,
    cause: String,
    /// Whether the job is paused or suspended, which hides the failure.
    is_stopped: bool,
}

/// The outcome of a job run that has just ended, as input for the per-job metrics.
pub(super) struct RunEnd<'a> {
    pub(super) run: RunId,
    pub(super) batch: RunId,
    pub(super) ending: Ending,
    pub(super) detail: &'a str,
    /// The scheduler itself reports a failed task or backfill, since the next success does not close it.
    pub(super) stays_open: bool,
}

/// The jobs that need attention, by name, each with the cause. Only the scheduler's node has any.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobHealth {
    /// The jobs whose latest run has failed, or that have failed tasks or failed runs of backfills.
    pub failed: BTreeMap<String, String>,
    /// The jobs whose unfinished tasks keep failing, or losing their workers.
    pub failing_tasks: BTreeMap<String, String>,
    /// The jobs whose tasks are limited, since they have overloaded their handler.
    pub overloaded: BTreeMap<String, String>,
    /// The jobs whose tasks fill the workers' slots, and do not end.
    pub stuck: BTreeMap<String, String>,
    /// The jobs that have dropped a scheduled run for lack of capacity.
    pub dropped: BTreeMap<String, String>,
    /// The dropped runs of all jobs, while they continue or concern many jobs.
    pub dropped_total: Option<String>,
    /// The jobs that no worker can run.
    pub blocked: BTreeMap<String, String>,
    /// The jobs whose tasks are near a limit, as `Job NAME`, or `The scheduler` for all together.
    pub task_limits: BTreeMap<String, String>,
    /// The jobs that keep their state although the configuration lacks them.
    pub absent: BTreeMap<String, String>,
    /// The jobs whose schedule waits, because the clock was ahead.
    pub held_schedules: BTreeMap<String, String>,
    /// The jobs with a task whose delay counts from a time at which the clock was ahead.
    pub held_tasks: BTreeMap<String, String>,
    /// The number of workers that have fallen silent together, and keep their runs for now.
    pub silent_workers: usize,
    /// Whether the node has not loaded its jobs yet, so that both lists may be incomplete. It loads
    /// them after its keys.
    pub loading: bool,
}

impl JobService {
    /// Up to `max` failed jobs and `max` blocked ones.
    pub fn health(&self, max: usize) -> JobHealth {
        let is_restoring = || self.shared.is_scheduler() && !lock(&self.shared.results).is_restored;
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        while is_restoring() && Instant::now() < deadline {
            std::thread::sleep(RETRY_DELAY);
        }
        let loading = !self.shared.has_started() || is_restoring();
        let published = lock(&self.shared.health).clone();
        let failed = lock(&self.shared.results)
            .by_job
            .iter()
            .filter_map(|(job, result)| {
                let failure = result.failure.as_ref().filter(|failure| !failure.is_stopped)?;
                Some((job.to_string(), failure.cause.clone()))
            })
            .chain(published.failed)
            .take(max)
            .collect();
        let blocked = lock(&self.shared.blocked);
        let blocked = blocked.iter().take(max).map(|(job, cause)| (job.to_string(), cause.clone()));
        JobHealth { failed, blocked: blocked.collect(), loading, ..published }
    }

    /// The tasks of each queue. Only the scheduler's node has them.
    pub fn queue_metrics(&self) -> Vec<QueueMetrics> {
        lock(&self.shared.queues).clone()
    }

    /// The run results of each job, including jobs that have never run. Only the scheduler's node has
    /// them.
    pub fn results(&self) -> BTreeMap<JobName, JobResult> {
        let mut results = lock(&self.shared.results).by_job.clone();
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
pub(super) struct JobResults {
    pub(super) by_job: BTreeMap<JobName, JobResult>,
    is_restored: bool,
}

impl Ending {
    /// Whether the run counts as failed. A cancelled run was ended on purpose.
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::TimedOut | Self::Unknown)
    }
}

impl JobResults {
    /// Rebuilds each job's last success and failure from the scheduler's state, so that they
    /// survive a restart or a leader change.
    pub(super) fn restore(&mut self, scheduler: &Scheduler) {
        let state = scheduler.state();
        for (id, run) in state.runs() {
            if let Phase::Ended(ending, at) = run.phase {
                let end = RunEnd {
                    run: id,
                    batch: run.batch(id),
                    ending,
                    detail: &run.detail,
                    stays_open: run.task.is_some() || state.belongs_to_backfill(id, &run),
                };
                self.record(&run.job, &end, at.min(scheduler.clock()));
            }
        }
        let has_failed =
            |id: RunId| state.run(id).and_then(|run| run.ending()).is_some_and(Ending::is_failure);
        let failed =
            state.notifications().failed_jobs().filter(|job| state.tasks().of(job).is_none());
        for job in failed.filter(|job| !state.runs_of(job).all().any(has_failed)).take(MAX_JOBS) {
            let (run, cause) = (RunId(0), "its failed run has left the history".into());
            if let Some(result) = self.entry(job, true) {
                result.failure = Some(Failure { run, batch: run, cause, is_stopped: false });
            }
        }
        self.by_job.values_mut().for_each(|result| result.failures = 0);
        self.hide_stopped(|job| scheduler.is_stopped(job));
        self.is_restored = true;
    }

    /// Hides the last failure of each job for as long as `is_stopped` is true for it.
    pub(super) fn hide_stopped(&mut self, is_stopped: impl Fn(&str) -> bool) {
        for (job, result) in &mut self.by_job {
            result.failure.iter_mut().for_each(|failure| failure.is_stopped = is_stopped(job));
        }
    }

    /// The result of a job. If the limit of tracked jobs is reached, a failing job replaces one that
    /// has never failed.
    fn entry(&mut self, job: &JobName, is_failing: bool) -> Option<&mut JobResult> {
        if self.by_job.len() >= MAX_JOBS && !self.by_job.contains_key(job) {
            if !is_failing {
                return None;
            }
            let healthy = self
                .by_job
                .iter()
                .find(|(_, result)| result.failures == 0 && result.failure.is_none());
            let healthy = healthy?.0.clone();
            self.by_job.remove(&healthy);
        }
        Some(self.by_job.entry(job.clone()).or_default())
    }

    /// Counts an ended run for the per-job metrics.
    pub(super) fn record(&mut self, job: &JobName, end: &RunEnd<'_>, at: Timestamp) {
        let RunEnd { run, batch, ending, detail, stays_open } = *end;
        let is_restored = self.is_restored;
        let Some(result) = self.entry(job, ending.is_failure()) else { return };
        result.failures += u64::from(ending.is_failure());
        if ending == Ending::Succeeded {
            // A new success is the latest one, even if the clock was set back.
            result.last_success = result.last_success.filter(|_| !is_restored).max(Some(at));
        }
        // Overlapping runs can end in any order, and the latest start decides.
        if result.latest_batch > Some(batch) {
            return;
        }
        if ending == Ending::Succeeded {
            result.latest_batch = Some(batch);
            // The success of another item does not make up for a failed one.
            result.failure.take_if(|failure| failure.batch != batch || failure.run == run);
        } else if ending.is_failure() && !stays_open {
            result.latest_batch = Some(batch);
            let cause = format!("run {} ended as {ending:?}: {detail}", run.0);
            result.failure = Some(Failure { run, batch, cause, is_stopped: false });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(run: u64, batch: u64, ending: Ending) -> RunEnd<'static> {
        RunEnd { run: RunId(run), batch: RunId(batch), ending, detail: "", stays_open: false }
    }

    #[test]
    fn a_failure_lasts_until_its_retry_or_another_start_succeeds() {
        for (run, batch, is_failed) in [(3, 1, true), (2, 1, false), (4, 4, false)] {
            let (mut results, at) = (JobResults::default(), Timestamp::UNIX_EPOCH);
            results.record(&"a".into(), &end(2, 1, Ending::Failed), at);
            results.record(&"a".into(), &end(run, batch, Ending::Succeeded), at);
            assert_eq!(results.by_job["a"].failure.is_some(), is_failed, "run {run}");
        }
    }

    #[test]
    fn an_older_run_that_ends_later_changes_nothing() {
        for (newer, older) in
            [(Ending::Failed, Ending::Succeeded), (Ending::Succeeded, Ending::Failed)]
        {
            let (mut results, at) = (JobResults::default(), Timestamp::UNIX_EPOCH);
            results.record(&"a".into(), &end(2, 2, newer), at);
            results.record(&"a".into(), &end(1, 1, older), at);
            let result = &results.by_job["a"];
            assert_eq!(result.failure.is_some(), newer.is_failure());
            assert_eq!((result.last_success, result.failures), (Some(at), 1));
        }
    }

    #[test]
    fn failing_jobs_come_first_at_the_limit() {
        let (mut results, at) = (JobResults::default(), Timestamp::UNIX_EPOCH);
        for n in 0..2 * MAX_JOBS {
            results.record(&n.to_string().into(), &end(1, 1, Ending::Succeeded), at);
        }
        for ending in Ending::ALL.into_iter().rev() {
            results.record(&"late".into(), &end(2, 2, ending), at);
        }
        assert_eq!(results.by_job.len(), MAX_JOBS);
        let late = &results.by_job["late"];
        assert_eq!((late.last_success, late.failures, &late.failure), (Some(at), 3, &None));
    }
}
