//! Kills attempts that must never overlap with another run, before the scheduler can declare them
//! lost.
//!
//! The scheduler declares a worker lost `--worker-timeout` after its last message. The worker's
//! lease starts when it sent its last acknowledged message. It is shorter than that timeout,
//! because a deposed scheduler may keep acknowledging messages for a short while.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::{Transport, Worker};
use crate::protocol::MAX_UNCONFIRMED;

/// The part of the lease that is reserved for killing the attempts' processes.
const KILL_MARGIN: Duration = Duration::from_secs(1);
/// How often a worker with an expired lease checks for newly started attempts that it must kill.
const RECHECK: Duration = Duration::from_millis(250);

/// Whenever the worker's lease has expired, kills the attempts that must not overlap with a retry
/// on another worker. Never returns.
pub(super) async fn enforce(worker: &Worker<impl Transport>) -> Infallible {
    // A light worker learns its timeout from the nodes.
    let lease = || worker.transport.timeout().saturating_sub(MAX_UNCONFIRMED + KILL_MARGIN);
    loop {
        sleep_until((worker.acknowledged.get() + lease()).max(Instant::now() + RECHECK)).await;
        let lease = lease();
        // Without a cluster no other node could start the next run.
        if worker.transport.is_clustered() && worker.acknowledged.get().elapsed() >= lease {
            let killed = worker.abort(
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
