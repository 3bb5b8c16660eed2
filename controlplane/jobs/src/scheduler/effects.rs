//! The scheduler's outputs besides state changes: instructions for workers, and ended runs.

use std::sync::Arc;

use documents::schedule::{JobName, JobSpec};
use jiff::Timestamp;

use super::StepContext;
use crate::secrets::SecretValues;
use crate::state::{Ending, FencingToken, Part, RunId, WorkerId};
use crate::tasks::TaskInput;

/// An instruction for a worker, to be sent once the scheduler's changes are committed.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most effects are launches")]
pub enum Effect {
    /// Starts an attempt.
    Launch(WorkerId, Launch),
    /// Terminates an attempt and its child processes.
    Stop(WorkerId, FencingToken),
    /// Deletes the stored output of a run.
    Discard(WorkerId, RunId),
    /// Deletes the shared workspace directory of the dependency graph run that has this root run.
    RemoveWorkspace(WorkerId, RunId),
}

/// An attempt that a worker is to start.
#[derive(Clone, Debug, PartialEq)]
pub struct Launch {
    /// The run that the attempt belongs to.
    pub run: RunId,
    /// The attempt's number, starting at 1.
    pub attempt: u32,
    /// The attempt's fencing token.
    pub token: FencingToken,
    /// The scheduled time of the run.
    pub scheduled: Timestamp,
    /// The date of `scheduled` in the time zone of the graph's first job. Tasks have none.
    pub date: Option<jiff::civil::Date>,
    /// The run's item and position, if it was created by `withItems` or `everyNode`.
    pub part: Option<Part>,
    /// The job, with the run's parameters applied.
    pub spec: Arc<JobSpec>,
    /// The values of the job's Secrets.
    pub secrets: SecretValues,
    /// The data that the attempt gets as a step of a dependency graph: its dependencies' outputs,
    /// the output keys that later steps fan out over, and the shared workspace.
    pub step: StepContext,
    /// The ID and the body, if the run is that of a task.
    pub task: Option<TaskInput>,
}

/// A run that has ended. The history may have dropped it already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedRun {
    /// The run's job.
    pub job: JobName,
    /// The run's number.
    pub run: RunId,
    /// The first of the runs that `withItems` or `everyNode` created together with this one.
    pub batch: RunId,
    /// How the run ended.
    pub ending: Ending,
    /// The cause of the run's failure, if it failed.
    pub detail: String,
    /// Whether a failure of the run outlasts later successes, as that of a task or a backfill does.
    pub stays_open: bool,
}
