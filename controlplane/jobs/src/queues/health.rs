//! Notices a queue whose tasks do not get through, before they run out of retries.

use crate::state::{RunId, State};

/// Number of consecutive failed attempts from which a queue is reported.
const MIN_FAILURES: u64 = 10;
/// Number of lost attempts from which a task is reported.
const MIN_LOSSES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct QueueHealth {
    /// The number of failed attempts since the last success.
    failures: u64,
    latest_cause: String,
    /// The latest task that keeps losing its worker, and its number of lost attempts.
    suspect: Option<(RunId, u32)>,
    /// The latest task that is throttled while others succeed, and its number of attempts.
    throttled: Option<(RunId, u32)>,
}

impl QueueHealth {
    pub(super) fn count_success(&mut self) {
        self.failures = 0;
    }

    pub(super) fn count_failure(&mut self, job: &str, cause: &str) {
        self.failures += 1;
        cause.clone_into(&mut self.latest_cause);

        if self.failures == MIN_FAILURES {
            tracing::warn!(
                "the last {MIN_FAILURES} attempts of tasks of job {job} have failed: {cause}"
            );
        }
    }

    /// Continues the count of an earlier scheduler.
    pub(super) fn restore(&mut self, failures: u64, latest_cause: String) {
        self.failures = failures;
        self.latest_cause = latest_cause;
    }

    pub(super) fn count_throttled(&mut self, run: RunId, attempts: u32) {
        self.throttled = Some((run, attempts));
    }

    pub(super) fn count_loss(&mut self, run: RunId, losses: u32) {
        if losses >= MIN_LOSSES {
            self.suspect = Some((run, losses));
        }
    }

    pub(super) fn problem(&self, state: &State) -> Option<String> {
        if self.failures >= MIN_FAILURES {
            return Some(format!(
                "the last {} attempts have failed: {}",
                self.failures, self.latest_cause
            ));
        }

        let is_unfinished = |run| state.run_or_task(run).is_some_and(|it| it.ending().is_none());
        if let Some((run, attempts)) = self.throttled.filter(|(run, _)| is_unfinished(*run)) {
            return Some(format!(
                "run {} was throttled {attempts} times, while other tasks succeed",
                run.0
            ));
        }

        let (run, losses) = self.suspect?;
        let is_active = state.run(run)?.ending().is_none();
        is_active.then(|| format!("run {} has lost its worker {losses} times", run.0))
    }
}
