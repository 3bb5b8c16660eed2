//! The queue of one job, and what its policy makes of the end of an attempt.

use std::time::Duration;

use documents::schedule::{Action, Delivery, JobSpec};
use hyper::StatusCode;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::health::QueueHealth;
use super::overload::{Overload, Sample};
use super::pacer::Pacer;
use super::throttling::{Throttle, Throttling};
use crate::protocol::HTTP_TIMEOUT;
use crate::state::{Ending, FencingToken, RunId};

/// Maximum delay that the `Retry-After` of a response can cause.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);
/// Minimum pause of a throttled queue.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Number of attempts that are throttled although other tasks succeed, from which a task pauses its
/// queue no more.
const MIN_OWN_THROTTLES: u32 = 4;

/// How an attempt of a task has ended.
pub(crate) struct AttemptEnd<'a> {
    pub(crate) run: RunId,
    pub(crate) token: Option<FencingToken>,
    /// `Unknown` for a lost attempt, and `Cancelled` for one that a drain has stopped.
    pub(crate) ending: Ending,
    pub(crate) cause: &'a str,
    /// The status of the HTTP response.
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<Duration>,
    /// The number of the task's lost attempts, including this one.
    pub(crate) losses: u32,
    /// The start of this attempt.
    pub(crate) start: Timestamp,
    /// The number of the job's running attempts, including this one.
    pub(crate) running: usize,
}

/// The ended attempts of a job's tasks, since the scheduler started on its node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct AttemptCounts {
    /// The attempts that have succeeded.
    pub succeeded: u64,
    /// The attempts that have failed, timed out or were lost.
    pub failed: u64,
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
    pub(super) overload: Overload,
    pub(super) attempts: AttemptCounts,
    pub(super) throttling: Throttling,
}

impl Queue {
    pub(super) fn judge(
        &mut self,
        spec: &JobSpec,
        end: &AttemptEnd<'_>,
        now: Timestamp,
    ) -> Verdict {
        self.watch_load(spec, end, now);

        let verdict = self.judge_ending(spec, end, now);
        if !matches!(verdict, Verdict::Throttled(_)) {
            self.throttling.forget(end.run);
        }
        verdict
    }

    fn judge_ending(&mut self, spec: &JobSpec, end: &AttemptEnd<'_>, now: Timestamp) -> Verdict {
        match end.ending {
            Ending::Succeeded => {
                self.attempts.succeeded += 1;
                self.health.count_success();
                self.throttling.count_success(end.run);
                Verdict::Ordinary
            }
            Ending::Unknown => {
                self.attempts.failed += 1;
                self.health.count_loss(end.run, end.losses);
                let is_last = spec.queue.max_lost_attempts.is_some_and(|max| end.losses >= max);
                if is_last { Verdict::TooManyLosses } else { Verdict::Ordinary }
            }
            // The checks of `waitFor` are expected to fail.
            Ending::Failed | Ending::TimedOut if spec.check_interval().is_none() => {
                self.attempts.failed += 1;
                self.health.count_failure(&spec.name, end.cause);
                self.judge_failure(spec, end, now)
            }
            _ => Verdict::Ordinary,
        }
    }

    fn watch_load(&mut self, spec: &JobSpec, end: &AttemptEnd<'_>, now: Timestamp) {
        let default_timeout = matches!(spec.action, Action::Http(_)).then_some(HTTP_TIMEOUT);
        let timeout = spec.timeout.or(default_timeout).filter(|_| spec.active.max_runs.is_none());
        let Some(timeout) = timeout else {
            self.overload = Overload::default();
            return;
        };

        let duration = now.duration_since(end.start).try_into().unwrap_or_default();
        let sample =
            Sample { token: end.token, ended: now, duration, timeout, running: end.running };
        let was_limited = self.overload.limit().is_some();

        if end.ending == Ending::Succeeded {
            self.overload.count_success(sample);
        } else if end.ending == Ending::TimedOut
            || end.status == Some(StatusCode::GATEWAY_TIMEOUT.as_u16())
        {
            self.overload.count_timeout(sample);
        }

        if let Some(limit) = self.overload.limit().filter(|_| !was_limited) {
            tracing::warn!(
                "job {} has overloaded its handler, so at most {limit} of its tasks run for now; \
                 set maxActiveRuns",
                spec.name
            );
        }
    }

    fn judge_failure(&mut self, spec: &JobSpec, end: &AttemptEnd<'_>, now: Timestamp) -> Verdict {
        if end.status.is_some_and(|status| spec.queue.final_statuses.contains(&status)) {
            return Verdict::Final;
        }

        let is_throttled =
            end.status == Some(StatusCode::TOO_MANY_REQUESTS.as_u16()) || end.retry_after.is_some();
        if !is_throttled || !spec.queue.obeys_throttling() {
            return Verdict::Ordinary;
        }

        let pause = end.retry_after.unwrap_or_default().clamp(MIN_PAUSE, MAX_RETRY_AFTER);
        let Throttle { own_throttles, is_selective } = match spec.queue.throttles_tasks {
            true => self.throttling.count_own_throttle(end.run),
            false => self.throttling.count_throttle(end.run),
        };
        let backoff =
            pause.saturating_mul(2_u32.saturating_pow(own_throttles)).min(MAX_RETRY_AFTER);
        if own_throttles >= MIN_OWN_THROTTLES {
            self.health.count_throttled(end.run, own_throttles);
        } else if !is_selective {
            self.pacer.pause(pause, now);
        }

        match spec.delivery {
            Delivery::AtLeastOnce => Verdict::Throttled(backoff),
            Delivery::AtMostOnce => Verdict::Ordinary,
        }
    }
}
