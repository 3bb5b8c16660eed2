//! Job state in `cluster backup` and `cluster restore`. These calls block.

use std::collections::BTreeSet;

use documents::schedule::JobName;

use super::calls::{JobError, SchedulerCall};
use super::job_state::{JobState, lock};
use super::scheduler::Restore;
use super::service::JobService;
use super::state::Change;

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

fn block_on<T>(future: impl Future<Output = Result<T, JobError>>) -> Result<T, JobError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| JobError::unavailable(error.to_string()))?.block_on(future)
}
