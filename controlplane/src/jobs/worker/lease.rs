//! Ends attempts that must never overlap with another run, before the scheduler can give them up.
//!
//! The scheduler gives up a worker `--worker-timeout` after its last message. The lease counts from the sending of
//! the last acknowledged message, and is shorter by the time that a deposed scheduler may still acknowledge.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::WorkerState;
use crate::jobs::job_state::JobState;
use crate::jobs::protocol::MAX_UNCONFIRMED;

/// Time for killing the processes.
const KILL_MARGIN: Duration = Duration::from_secs(1);
/// How often an expired lease is checked for attempts that began since.
const RECHECK: Duration = Duration::from_millis(250);

/// Runs for as long as the worker.
pub(super) async fn enforce(state: &WorkerState, shared: &JobState) {
    let lease = shared.options.worker_timeout.saturating_sub(MAX_UNCONFIRMED + KILL_MARGIN);
    loop {
        sleep_until((state.acknowledged.get() + lease).max(Instant::now() + RECHECK)).await;
        // Without a cluster no other node could start the next run.
        if shared.member.get().is_some() && state.acknowledged.get().elapsed() >= lease {
            let killed = state.abort(
                |running| running.needs_lease,
                "its node lost contact with the scheduler and ended it",
            );
            if killed > 0 {
                tracing::warn!(
                    "no contact with the scheduler for {} s: ended {killed} runs that must not overlap",
                    lease.as_secs()
                );
            }
        }
    }
}
