//! The queue of one job, and what its policy makes of the end of an attempt.

use std::time::Duration;

use documents::schedule::{Delivery, JobSpec};
use hyper::StatusCode;
use jiff::Timestamp;

use super::health::QueueHealth;
use super::pacer::Pacer;
use crate::state::{Ending, RunId};

/// Maximum delay that the `Retry-After` of a response can cause.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);
/// Minimum pause of a throttled queue.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Number of throttled attempts from which a task is to blame, unless other tasks fail, too.
const MIN_OWN_THROTTLES: u32 = 5;

/// How an attempt of a task has ended.
pub(crate) struct AttemptEnd<'a> {
    pub(crate) run: RunId,
    /// `Unknown` for a lost attempt, and `Cancelled` for one that a drain has stopped.
    pub(crate) ending: Ending,
    pub(crate) cause: &'a str,
    /// The status of the HTTP response.
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<Duration>,
    /// The number of the task's lost attempts, including this one.
    pub(crate) losses: u32,
    /// The number of the task's attempts that have used no retry, including this one.
    pub(crate) free_attempts: u32,
}

/// What follows the end of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// `retries` and `delivery` decide, as for any run.
    Ordinary,
    /// The status is one of `finalStatuses`.
    Final,
    /// The task has reached `maxLostAttempts`.
    TooManyLosses,
    /// The handler has asked for a pause. The task waits this long, and the attempt uses no retry.
    Throttled(Duration),
}

/// The state of a queue that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// See [`super::Queues::turn`].
    pub(super) turn: u64,
    pub(super) pacer: Pacer,
    pub(super) health: QueueHealth,
}

impl Queue {
    pub(super) fn judge(
        &mut self,
        spec: &JobSpec,
        end: &AttemptEnd<'_>,
        now: Timestamp,
    ) -> Verdict {
        match end.ending {
            Ending::Succeeded => {
                self.health.count_success();
                Verdict::Ordinary
            }
            Ending::Unknown => {
                self.health.count_loss(end.run, end.losses);
                let is_last = spec.queue.max_lost_attempts.is_some_and(|max| end.losses >= max);
                if is_last { Verdict::TooManyLosses } else { Verdict::Ordinary }
            }
            // The checks of `waitFor` are expected to fail.
            Ending::Failed | Ending::TimedOut if spec.check_interval().is_none() => {
                self.health.count_failure(&spec.name, end.run, end.cause);
                self.judge_failure(spec, end, now)
            }
            _ => Verdict::Ordinary,
        }
    }

    fn judge_failure(&mut self, spec: &JobSpec, end: &AttemptEnd<'_>, now: Timestamp) -> Verdict {
        if end.status.is_some_and(|status| spec.queue.final_statuses.contains(&status)) {
            return Verdict::Final;
        }

        let is_throttled =
            end.status == Some(StatusCode::TOO_MANY_REQUESTS.as_u16()) || end.retry_after.is_some();
        if !is_throttled || spec.queue.interval.is_none() {
            return Verdict::Ordinary;
        }

        let pause = end.retry_after.unwrap_or_default().clamp(MIN_PAUSE, MAX_RETRY_AFTER);
        self.pacer.pause(pause, now);
        match spec.delivery {
            Delivery::AtLeastOnce => Verdict::Throttled(self.own_delay(end, pause)),
            Delivery::AtMostOnce => Verdict::Ordinary,
        }
    }

    /// How long a throttled task waits. One that alone is throttled again and again waits ever longer,
    /// since each of its attempts pauses them all.
    fn own_delay(&mut self, end: &AttemptEnd<'_>, pause: Duration) -> Duration {
        let excess = end.free_attempts.checked_sub(MIN_OWN_THROTTLES);
        let Some(excess) = excess.filter(|_| self.health.is_only_failure(end.run)) else {
            return pause;
        };

        self.health.count_throttled(end.run, end.free_attempts);
        pause.saturating_mul(2_u32.saturating_pow(excess + 1)).min(MAX_RETRY_AFTER)
    }
}
