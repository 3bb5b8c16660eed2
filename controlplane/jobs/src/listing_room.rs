//! Asks for room before the scheduler builds a list, for this node's admin port or for another node.

use base::room::{self, AMPLE_BYTES, Need, Reservation, STEP_BYTES};

use crate::calls::{JobError, SchedulerCall};
use crate::scheduler::{MAX_LISTED_TASKS, Scheduler};
use crate::state::State;

/// The peak of a listed run or task: its status, the tree of JSON values, and the text for another node.
const BYTES_PER_RUN: usize = 3 << 10;
/// A job includes its last run.
const BYTES_PER_JOB: usize = 2 * BYTES_PER_RUN;

/// Reserves the memory for the reply to `call`. The admin port asks for a shorter page after an error.
pub(crate) fn reserve(
    scheduler: &Scheduler,
    call: &SchedulerCall,
) -> Result<Reservation, JobError> {
    let state = scheduler.state();
    let is_limited = || room::left(Need::Work) as u64 <= AMPLE_BYTES;

    let bytes = match call {
        SchedulerCall::JobsAfter(_, limit) => limit.saturating_mul(BYTES_PER_JOB),
        SchedulerCall::RunPage(filter) => filter.limit.saturating_mul(BYTES_PER_RUN),
        SchedulerCall::Tasks(filter) => filter.limit.saturating_mul(BYTES_PER_RUN),
        SchedulerCall::Runs(job) if is_limited() => {
            listed_runs(state, job.as_deref()) * BYTES_PER_RUN
        }
        _ => 0,
    };
    if bytes < STEP_BYTES {
        return Ok(Reservation::default());
    }

    let message = "the node that schedules jobs has no memory left for a list of this size";
    Reservation::new(Need::Work, bytes)
        .ok_or_else(|| JobError { status: 429, message: message.into() })
}

/// The length of [`Scheduler::run_list`].
fn listed_runs(state: &State, job: Option<&str>) -> usize {
    let job = job.map(|job| job.strip_prefix("default/").unwrap_or(job));
    let runs = job.map_or_else(|| state.runs().count(), |job| state.runs_of(job).all().count());

    let queues = state.tasks().jobs().filter(|(name, _)| job.is_none_or(|job| job == &***name));
    let tasks: usize = queues.map(|(_, tasks)| tasks.waiting_count() + tasks.failed_count()).sum();

    runs + tasks.min(MAX_LISTED_TASKS)
}
