//! A run of a job, its attempts, and the IDs that name them.
//!
//! ```text
//!             Launch (a new token)          End
//! Waiting <------------------------> Running ----> Ended --Forget--> gone
//!    ^  \____________ Retry ____________/             |
//!    |________________________ Retry ________________/   (on request)
//! ```

use std::sync::Arc;

use documents::schedule::{JobName, Outcome, Variables};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{PipelineRecord, instant};
use crate::run_result::RunResult;

/// The number of a run, as commands and the API show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId(pub u64);

/// Identifies one attempt of a run. Later attempts have higher tokens, so an external system can reject
/// the writes of an earlier attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FencingToken(pub u64);

/// Identifies a worker: a node's ID in the cluster, the ID of a `corelane worker` process, or 0 for
/// a standalone node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WorkerId(pub u64);

impl std::fmt::Display for WorkerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            0 => f.write_str("this node"),
            worker if self.is_light() => write!(f, "worker {worker}"),
            node => write!(f, "node {node}"),
        }
    }
}

/// The worker process to which an attempt was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Destination {
    /// The worker that runs the attempt.
    pub worker: WorkerId,
    /// The random session ID of the worker's process. A different ID means that the worker has
    /// restarted.
    pub session: u64,
}

/// The position of a run in its batch: the runs that `withItems` or `everyNode` creates for one start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    /// The first of the runs that `withItems` or `everyNode` created together.
    pub first: RunId,
    /// The run's index among the runs created together, from 0.
    pub index: u32,
    /// The run's `withItems` item, or the worker's ID for `everyNode`.
    pub item: String,
}

/// The reason why a run was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// The job's schedule was due.
    Schedule,
    /// A user requested the run.
    Request,
    /// A user requested the runs of a past period.
    Backfill,
    /// The job's dependencies ended. Holds the root run of the dependency graph's run.
    After(RunId),
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Ending {
    /// The last attempt succeeded.
    Succeeded,
    /// The last attempt failed, or the run could not start.
    Failed,
    /// The last attempt exceeded its timeout.
    TimedOut,
    /// A user cancelled the run, or the next run replaced it.
    Cancelled,
    /// The worker was lost during the attempt, and the run cannot be repeated.
    Unknown,
    /// The run never started, for example because its trigger rule was not met.
    Skipped,
    /// The run never started, because a dependency failed.
    UpstreamFailed,
}

/// The stage of a run's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The next attempt starts at this time or later.
    Waiting(#[serde(with = "instant")] Timestamp),
    /// The latest attempt was launched and has no result yet.
    Running,
    /// The run ended at this time.
    Ended(Ending, #[serde(with = "instant")] Timestamp),
}

/// A run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    /// The name of the job that this run belongs to.
    pub job: JobName,
    /// The scheduled time, or the time of the request.
    #[serde(with = "instant")]
    pub scheduled: Timestamp,
    /// The reason why the run was created.
    pub cause: Cause,
    /// Whether the run is waiting, running or has ended.
    pub phase: Phase,
    /// The fencing token of the latest attempt.
    pub token: Option<FencingToken>,
    /// The number and start times of the run's attempts; `None` before the first attempt.
    pub tries: Option<AttemptHistory>,
    /// The number of failed attempts that count against the retry limit.
    pub failures: u32,
    /// Whether the run must stop without a retry.
    pub cancelled: bool,
    /// Whether this is the root run of a dependency graph that still has steps to run.
    pub open: bool,
    /// A message for users about the latest attempt, such as its exit status.
    pub detail: String,
    /// The worker of each attempt, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<WorkerId>,
    /// The session ID of the worker process that got the latest attempt ([`Destination::session`]).
    #[serde(default)]
    pub session: u64,
    /// The run's position among the runs that `withItems` or `everyNode` created together, if it is
    /// one of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
    /// The exclusive start of the schedule period that this run covers, which ends at `scheduled`.
    /// Backfills skip covered periods. `None` for a run that does not correspond to a scheduled
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "instant::optional")]
    pub after: Option<Timestamp>,
    /// The parameters that the user's request has set. Of the runs created together by `withItems`
    /// or `everyNode`, only the first stores them.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The run's output values and the tail of its output, once the run has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RunResult>>,
    /// The progress of `waitFor`, once the run has had to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// On the root run of a dependency graph: the worker that holds the workspace directory shared
    /// by the graph's steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workspace: Option<WorkerId>,
    /// On the root run of a dependency graph: the state of the whole run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipeline: Option<Box<PipelineRecord>>,
    /// For the run of a task: the application's ID, which is empty if it has given none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<Arc<str>>,
    /// The number of a task's consecutive lost attempts. It is only counted for a job with
    /// `spec.queue`, which requires feature level 6.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub losses: u16,
    /// Whether this task has lost its priority, since its latest attempt was throttled. Older
    /// releases ignore this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_demoted: bool,
    /// Whether this failed run of a backfill no longer needs attention. Older releases ignore this
    /// field, and keep no such run beyond the history limits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dismissed: bool,
    /// Whether this run of a backfill has replaced an open failure, which its cancellation must not
    /// close. Older releases ignore this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeats_failure: bool,
}

fn is_zero(count: &u16) -> bool {
    *count == 0
}

/// The number of most recent `waitFor` checks whose worker IDs and output are kept.
pub(crate) const KEPT_CHECKS: u32 = 10;

/// The progress of a run with `waitFor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The time from which the timeout of `waitFor` counts.
    #[serde(with = "instant")]
    pub since: Timestamp,
    /// The number of failed `waitFor` checks.
    pub checks: u32,
}

/// The number and the start times of a run's attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AttemptHistory {
    /// The number of attempts.
    pub count: u32,
    /// The start of the first attempt.
    #[serde(with = "instant")]
    pub first: Timestamp,
    /// The start of the latest attempt.
    #[serde(with = "instant")]
    pub latest: Timestamp,
}

impl Ending {
    /// The outcome that the trigger rules of dependent jobs see.
    #[must_use]
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Succeeded => Outcome::Success,
            Self::Skipped => Outcome::Skipped,
            Self::UpstreamFailed => Outcome::UpstreamFailed,
            Self::Failed | Self::TimedOut | Self::Cancelled | Self::Unknown => Outcome::Failed,
        }
    }
}

impl Run {
    /// The total size of the run's item and parameters.
    pub(crate) fn input_bytes(&self) -> usize {
        let item_bytes = self.part.as_ref().map_or(0, |part| part.item.len());
        let parameters = self.parameters.iter().map(|(name, value)| name.len() + value.len());

        item_bytes + parameters.sum::<usize>()
    }

    /// A run that waits for its first attempt.
    pub(crate) fn new(job: JobName, scheduled: Timestamp, cause: Cause) -> Self {
        Self {
            job,
            scheduled,
            cause,
            phase: Phase::Waiting(scheduled),
            token: None,
            tries: None,
            failures: 0,
            cancelled: false,
            open: false,
            detail: String::new(),
            workers: Vec::new(),
            session: 0,
            part: None,
            after: None,
            parameters: Variables::new(),
            result: None,
            wait: None,
            workspace: None,
            pipeline: None,
            task: None,
            losses: 0,
            is_demoted: false,
            is_dismissed: false,
            repeats_failure: false,
        }
    }

    /// The ID of the root job's run in the dependency graph run that this run belongs to. `own` is
    /// this run's ID.
    #[must_use]
    pub fn graph(&self, own: RunId) -> RunId {
        if let Cause::After(first) = self.cause { first } else { self.batch(own) }
    }

    /// The first of the runs that `withItems` or `everyNode` created together with this one, or
    /// else `own`, which is this run's ID.
    #[must_use]
    pub fn batch(&self, own: RunId) -> RunId {
        self.part.as_ref().map_or(own, |part| part.first)
    }

    /// Whether the run waits while its job is paused, as steps and tasks do.
    pub(crate) fn obeys_pauses(&self) -> bool {
        self.task.is_some() || matches!(self.cause, Cause::After(_))
    }

    /// The worker of the latest attempt.
    #[must_use]
    pub fn worker(&self) -> WorkerId {
        self.workers.last().copied().unwrap_or_default()
    }

    /// The worker of an attempt, counted from 1. Attempts without a recorded worker ran on a standalone node.
    #[must_use]
    pub fn worker_of(&self, attempt: u32) -> WorkerId {
        let tries = self.tries.map_or(0, |tries| tries.count);
        let from_end = tries.checked_sub(attempt).map(|later| later as usize);
        let worker = from_end.and_then(|later| self.workers.iter().rev().nth(later));
        worker.copied().unwrap_or_default()
    }

    /// How the run ended, if it has.
    #[must_use]
    pub fn ending(&self) -> Option<Ending> {
        if let Phase::Ended(ending, _) = self.phase { Some(ending) } else { None }
    }

    /// Whether the run has failed or is the cancelled repetition of a failure, and was not dismissed.
    pub(crate) fn needs_attention(&self) -> bool {
        let is_open =
            |it: Ending| it.is_failure() || it == Ending::Cancelled && self.repeats_failure;
        self.ending().is_some_and(is_open) && !self.is_dismissed
    }

    /// Whether the run has ended with a failure of its own, including a cancellation.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.ending().map(Ending::outcome) == Some(Outcome::Failed)
    }
}
