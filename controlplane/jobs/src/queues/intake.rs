//! Adds a batch of tasks that belong to different clients, so that one rejected task harms no other.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::scheduler::{ParameterError, RequestError, Scheduler};
use crate::state::RunId;
use crate::tasks::{NewTask, TaskError};

/// Why the scheduler has not added one task of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum TaskRejection {
    /// The tasks of the job, or of all jobs, are at their limit.
    #[error("the tasks are at their limit")]
    Full,
    /// A value of this task is invalid.
    #[error("a value of the task is invalid")]
    Invalid,
    /// The scheduler does not know the job or its parameters. Its configuration may be older or newer.
    #[error("the scheduler has another configuration")]
    OtherConfiguration,
    /// The job takes no tasks; the text names its setting.
    #[error("{0}")]
    Closed(String),
}

impl From<RequestError> for TaskRejection {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Task(
                TaskError::JobFull { .. }
                | TaskError::TableFull { .. }
                | TaskError::MemberOutOfMemory { .. }
                | TaskError::OutOfMemory
                | TaskError::OutOfDisk { .. },
            ) => Self::Full,
            RequestError::Task(TaskError::UnsuitableJob { .. }) => Self::Closed(error.to_string()),
            RequestError::UnknownJob(_)
            | RequestError::Parameter(ParameterError::Unknown { .. }) => Self::OtherConfiguration,
            _ => Self::Invalid,
        }
    }
}

/// Returns the result of each task, in their order.
pub(crate) fn enqueue_each(
    scheduler: &mut Scheduler,
    job: &str,
    tasks: &[NewTask],
    now: Timestamp,
) -> Vec<Result<RunId, TaskRejection>> {
    match scheduler.enqueue_tasks(job, tasks, now) {
        Ok(runs) => runs.into_iter().map(Ok).collect(),
        // Each lookup of an unknown job searches for a similar name.
        Err(error @ RequestError::UnknownJob(_)) => vec![Err(error.into()); tasks.len()],
        Err(_) => {
            let alone = |task: &[NewTask]| Ok(scheduler.enqueue_tasks(job, task, now)?[0]);
            tasks.chunks(1).map(alone).collect()
        }
    }
}
