//! Asks for room before the scheduler builds a list, for this node's admin port or for another node.

use base::room::{self, AMPLE_BYTES, Need, Reservation, STEP_BYTES};

use crate::calls::{JobError, SchedulerCall};
use crate::scheduler::{MAX_LISTED_TASKS, Scheduler};
use crate::state::State;

/// The status of a call that does not fit into memory, or whose reply does not.
pub(crate) const NO_ROOM_STATUS: u16 = 429;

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
    let run_bytes = |job: Option<&str>, limit| listed_runs(state, job, limit) * BYTES_PER_RUN;

    let bytes = match call {
        SchedulerCall::JobsAfter(_, limit) => scheduler.job_count().min(*limit) * BYTES_PER_JOB,
        SchedulerCall::RunPage(filter) if is_limited() => {
            run_bytes(filter.job.as_deref(), filter.limit)
        }
        SchedulerCall::Tasks(filter) if is_limited() => run_bytes(Some(&filter.job), filter.limit),
        SchedulerCall::Runs(job) if is_limited() => run_bytes(job.as_deref(), usize::MAX),
        _ => 0,
    };
    if bytes < STEP_BYTES {
        return Ok(Reservation::default());
    }

    let message = "the node that schedules jobs has no memory left for a list of this size";
    Reservation::new(Need::Work, bytes)
        .ok_or_else(|| JobError { status: NO_ROOM_STATUS, message: message.into() })
}

/// The length of [`Scheduler::run_list`], up to `limit`.
fn listed_runs(state: &State, job: Option<&str>, limit: usize) -> usize {
    let job = job.map(|job| job.strip_prefix("default/").unwrap_or(job));
    let runs = match job {
        Some(job) => state.runs_of(job).all().take(limit).count(),
        None => state.runs().take(limit).count(),
    };

    let queues = state.tasks().jobs().filter(|(name, _)| job.is_none_or(|job| job == &***name));
    let tasks: usize = queues.map(|(_, tasks)| tasks.waiting_count() + tasks.failed_count()).sum();

    (runs + tasks.min(MAX_LISTED_TASKS)).min(limit)
}
