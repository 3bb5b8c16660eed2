//! The records of the job log. Their serialized form is a stored format (docs/internals/storage-format.md).

use documents::schedule::{JobName, Variables};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::run::{Cause, Destination, Ending, FencingToken, Part, Run, RunId, Wait, WorkerId};
use super::{DroppedRun, JobRecord, instant};
use crate::notifications::NotificationChange;
use crate::run_result::RunResult;
use crate::submissions::Submission;
use crate::tasks::TaskChange;

/// One record of the job log: a change to the state of jobs and runs. An update of a job or run
/// that does not exist has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// Adds a job, or records that its schedule has changed.
    Schedule {
        /// The name of the added or rescheduled job.
        job: JobName,
        /// The time at which the schedule takes effect. Only runs scheduled after it are due.
        #[serde(with = "instant")]
        since: Timestamp,
        /// The checksum of the schedule, stored as [`JobRecord::expression`].
        expression: u32,
    },
    /// Removes a job and its runs.
    Remove(JobName),
    /// Pauses the schedule of a job.
    Pause(JobName),
    /// Resumes the schedule of a job.
    Resume(JobName),
    /// Skips the due runs of a job up to a given time.
    Drop(JobName, DroppedRun),
    /// Creates a waiting run.
    Create {
        /// The run's ID, higher than all earlier ones.
        run: RunId,
        /// The name of the run's job.
        job: JobName,
        /// The scheduled time; see [`Run::scheduled`].
        #[serde(with = "instant")]
        scheduled: Timestamp,
        /// The cause of the run; see [`Run::cause`].
        cause: Cause,
        /// Whether this is the root run of a dependency graph that still has steps to run; see
        /// [`Run::open`].
        open: bool,
        /// The run's position among the runs created together by `withItems` or `everyNode`; see
        /// [`Run::part`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        part: Option<Part>,
        /// The exclusive start of the schedule period that the run covers; see [`Run::after`]. For
        /// [`Cause::Schedule`] it is derived when the change is applied.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "instant::optional")]
        after: Option<Timestamp>,
    },
    /// Records the intent to start an attempt. The attempt may start only after this change is committed.
    Launch {
        /// The ID of the run.
        run: RunId,
        /// The attempt's fencing token, higher than all earlier ones.
        token: FencingToken,
        /// The start time.
        #[serde(with = "instant")]
        at: Timestamp,
        /// The worker that gets the attempt.
        #[serde(default)]
        to: Destination,
    },
    /// Makes a run wait for another attempt.
    Retry {
        /// The ID of the run.
        run: RunId,
        /// The earliest start of the next attempt.
        #[serde(with = "instant")]
        at: Timestamp,
        /// The new number of failed attempts that count against the retry limit
        /// ([`Run::failures`]).
        failures: u32,
        /// The reason for the retry.
        detail: String,
    },
    /// Marks a run as cancelled, with the reason. `End` follows when its attempt has stopped. For
    /// run 0, stores the periods in which a scheduler has run instead.
    Cancel(RunId, String),
    /// Ends a run.
    End {
        /// The ID of the run.
        run: RunId,
        /// How the run ended.
        ending: Ending,
        /// The end time.
        #[serde(with = "instant")]
        at: Timestamp,
        /// A message for users about the end; see [`Run::detail`].
        detail: String,
        /// The run's output values and the tail of its log output ([`Run::result`]). Older releases
        /// ignore this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<Box<RunResult>>,
    },
    /// Sets a run's parameters ([`Run::parameters`]). Requires all nodes to have feature level
    /// (compatibility version) 1.
    Parameters(RunId, Variables),
    /// Changes the pending webhook notifications or a job's alert state. Requires all nodes to have
    /// feature level (compatibility version) 1.
    Notification(NotificationChange),
    /// Remembers a request's idempotency key. Requires all nodes to have feature level
    /// (compatibility version) 1.
    Submission(Submission),
    /// Sets whether the dependency graph run with this root run still has steps to run
    /// ([`Run::open`]).
    Open(RunId, bool),
    /// Removes a run from the history.
    Forget(RunId),
    /// Sets the revision of the configuration that the jobs come from.
    Documents(u64),
    /// Stops assigning new attempts to a worker (true), or resumes it (false).
    Drain(WorkerId, bool),
    /// Stops assigning new attempts to a worker and, unlike `Drain`, lets its running attempts
    /// finish. Requires all nodes to have feature level (compatibility version) 1.
    Cordon(WorkerId),
    /// Sets the highest run ID and fencing token issued so far. A snapshot begins with this change.
    Counters(RunId, FencingToken),
    /// Stores the whole record of a job, as in a snapshot.
    Job(JobName, JobRecord),
    /// Stores a whole run, as in a snapshot.
    Run(RunId, Box<Run>),
    /// Sets a run's `waitFor` progress ([`Run::wait`]), and forgets which workers ran its older
    /// checks. Requires all nodes to have feature level (compatibility version) 4.
    Wait(RunId, Wait),
    /// Sets the worker that holds a dependency graph run's workspace directory
    /// ([`Run::workspace`]). Requires all nodes to have feature level (compatibility version) 4.
    Workspace(RunId, Option<WorkerId>),
    /// Changes the tasks. Requires all nodes to have feature level (compatibility version) 5.
    Task(TaskChange),
}

impl Change {
    /// The run that the change affects.
    pub(crate) fn run(&self) -> Option<RunId> {
        match self {
            Self::Create { run, .. }
            | Self::Launch { run, .. }
            | Self::Retry { run, .. }
            | Self::End { run, .. }
            | Self::Cancel(run, _)
            | Self::Open(run, _)
            | Self::Parameters(run, _)
            | Self::Wait(run, _)
            | Self::Workspace(run, _)
            | Self::Forget(run)
            | Self::Task(TaskChange::Start(_, run) | TaskChange::Park(run))
            | Self::Run(run, _) => Some(*run),
            _ => None,
        }
    }
}
