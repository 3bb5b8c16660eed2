//! Job state in `cluster backup` and `cluster restore`. These calls block.

use std::collections::BTreeSet;

use base::room::{self, Need, STEP_BYTES};
use documents::schedule::JobName;
use serde::de::DeserializeOwned;

use super::calls::{JobError, Reply, SchedulerCall};
use super::job_state::{JobState, lock};
use super::listing_room::NO_ROOM_STATUS;
use super::replication::log_file::LogFile;
use super::scheduler::{
    ExportedRuns, Restore, RestoredRuns, RestoredTasks, RunRestoreStep, TaskRestoreStep,
};
use super::service::JobService;
use super::state::{Change, State};
use super::tasks::backup::{ExportedTasks, TaskCursor};
use super::tasks::memory::REQUEST_COPIES;

impl JobService {
    /// Returns the paused jobs from this node's local state. Needs neither a quorum nor a working
    /// scheduler.
    pub fn paused(&self) -> Result<BTreeSet<JobName>, JobError> {
        block_on(self.shared.wait_until_started())?;
        Ok(match self.shared.member.get() {
            Some(member) => member.machine.state().paused(),
            None => lock(&self.shared.paused).clone(),
        })
    }

    /// Restores job state from a backup: raises the fencing token counter above the backed-up
    /// cluster's, and pauses the jobs that were paused. Call this before the job documents are
    /// restored, so that no run starts with an old token, and again afterwards with `is_applied`
    /// set.
    pub fn restore(
        &self,
        at_ms: u64,
        paused: BTreeSet<JobName>,
        is_applied: bool,
    ) -> Result<(), JobError> {
        block_on(self.shared.wait_until_started())?;
        self.start_scheduler().map_err(JobError::unavailable)?;
        block_on(self.shared.ask(SchedulerCall::Restore(Restore { at_ms, paused, is_applied })))
            .map(drop)
    }

    /// Returns a page of all tasks. Without a quorum, it comes from this node's copy of the state.
    pub fn export_tasks(&self, cursor: &TaskCursor) -> Result<ExportedTasks, JobError> {
        block_on(self.shared.wait_until_started())?;
        // A node without job documents has not read its log, which may still have tasks.
        if self.shared.options.directory.as_deref().is_some_and(LogFile::exists) {
            self.start_scheduler().map_err(JobError::unavailable)?;
        }
        if self.shared.has_none() {
            return Ok(ExportedTasks::default());
        }

        let (reply, stale) = self.export(&SchedulerCall::ExportTasks(cursor.clone()));
        Ok(ExportedTasks { stale, ..decode(reply?)? })
    }

    /// Returns the schedules and unfinished runs of a page of jobs, like [`Self::export_tasks`].
    pub fn export_runs(&self, after: &str) -> Result<ExportedRuns, JobError> {
        block_on(self.shared.wait_until_started())?;
        if self.shared.documents().jobs.is_empty() {
            return Ok(ExportedRuns::default());
        }

        let (reply, stale) = self.export(&SchedulerCall::ExportRuns(after.into()));
        Ok(ExportedRuns { stale, ..decode(reply?)? })
    }

    /// Asks the scheduler, or else this node's copy of the state. Also returns why that may be old.
    fn export(&self, call: &SchedulerCall) -> (Reply, Option<String>) {
        match (block_on(self.shared.ask(call.clone())), self.shared.member.get()) {
            // The scheduler cannot be reached, or is of an older release (501).
            (Err(error), Some(member)) => {
                let state = State::clone(&member.machine.state());
                let reply = self.shared.respond_from(state, call, &error.message);
                let cause = (error.status != 501).then_some(error.message);
                (reply, cause.or_else(|| self.shared.staleness()))
            }
            (reply, _) => (reply, self.shared.staleness()),
        }
    }

    /// Carries out a step of restoring the schedules and runs of a backup.
    pub fn restore_runs(&self, step: &RunRestoreStep) -> Result<RestoredRuns, JobError> {
        let (RunRestoreStep::Schedules { page, .. } | RunRestoreStep::Unfinished { page }) = step;
        check_room_for_copies(page)?;

        block_on(self.shared.wait_until_started())?;
        self.start_scheduler().map_err(JobError::unavailable)?;

        decode(block_on(self.shared.ask(SchedulerCall::RestoreRuns(step.clone())))?)
    }

    /// Carries out a step of restoring the tasks of a backup.
    pub fn restore_tasks(&self, step: &TaskRestoreStep) -> Result<RestoredTasks, JobError> {
        if let TaskRestoreStep::Import { rows, .. } = step {
            check_room_for_copies(rows)?;
        }

        block_on(self.shared.wait_until_started())?;
        self.start_scheduler().map_err(JobError::unavailable)?;

        decode(block_on(self.shared.ask(SchedulerCall::RestoreTasks(step.clone())))?)
    }
}

/// Checks that this node has room for the copies of a backup's page on its way to the scheduler.
fn check_room_for_copies(page: &str) -> Result<(), JobError> {
    if page.len() < STEP_BYTES || room::has(Need::Work, REQUEST_COPIES * page.len()) {
        return Ok(());
    }

    let message = "the node has no memory left for the backup's tasks and runs; see \
        `corelane status --budgets`";
    Err(JobError { status: NO_ROOM_STATUS, message: message.into() })
}

impl JobState {
    /// Updates the paused jobs from committed changes.
    pub(super) fn track_pauses(&self, changes: &[Change]) {
        let mut paused = lock(&self.paused);
        for change in changes {
            match change {
                Change::Pause(job) => _ = paused.insert(job.clone()),
                Change::Resume(job) | Change::Remove(job) => _ = paused.remove(job),
                _ => {}
            }
        }
    }
}

fn decode<T: DeserializeOwned>(reply: serde_json::Value) -> Result<T, JobError> {
    serde_json::from_value(reply).map_err(|it| JobError { status: 500, message: it.to_string() })
}

fn block_on<T>(future: impl Future<Output = Result<T, JobError>>) -> Result<T, JobError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| JobError::unavailable(error.to_string()))?.block_on(future)
}
