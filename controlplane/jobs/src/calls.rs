//! Queries and requests that nodes send to the scheduler, and their responses.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::api::JobRequest;
use super::listing_room::NO_ROOM_STATUS;
use super::queues::api::{TaskAction, TaskFilter, TaskRequest};
use super::scheduler::{
    BackfillRange, JobSearch, RequestError, Restore, RunFilter, RunRestoreStep, TaskRestoreStep,
};
use super::state::{RunId, WorkerId};
use super::tasks::NewTask;
use super::tasks::backup::TaskCursor;

/// A query or request for the scheduler.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum SchedulerCall {
    /// Lists all jobs in one response, for older releases that lack paging with
    /// [`SchedulerCall::JobsAfter`].
    Jobs,
    /// Lists a page of jobs, given the name to start after and the page size.
    JobsAfter(Option<String>, usize),
    Runs(Option<String>),
    RunPage(RunFilter),
    Search(JobSearch),
    Workers,
    Pools,
    /// Counts the tasks that are lost when these jobs are deleted.
    TasksToLose(Vec<String>),
    /// Lists the attempts of a run and their workers.
    #[serde(rename = "tries")]
    Attempts(RunId),
    Act(JobRequest),
    /// A request with its idempotency key, which makes it safe to send again.
    ActOnce(String, JobRequest),
    /// A request with its optional idempotency key, whose response also names the duplicates.
    Submit(Option<String>, JobRequest),
    /// Adds tasks to a job, and responds with the result of each. Requires feature level 6.
    EnqueueEach(String, Arc<[NewTask]>),
    Restore(Restore),
    ExportTasks(TaskCursor),
    RestoreTasks(TaskRestoreStep),
    /// Exports the schedules and unfinished runs of the jobs after this one.
    ExportRuns(String),
    RestoreRuns(RunRestoreStep),
    Tasks(TaskFilter),
    Task(TaskRequest),
    /// Selects those of these jobs that are used as queues.
    WithQueue(Vec<String>),
    PlanBackfill(BackfillRange),
}

impl SchedulerCall {
    /// The request, if the call is one to change something.
    pub(super) fn request(&self) -> Option<&JobRequest> {
        match self {
            Self::Act(request) | Self::ActOnce(_, request) | Self::Submit(_, request) => {
                Some(request)
            }
            _ => None,
        }
    }

    /// The tasks that the call adds.
    pub(super) fn new_tasks(&self) -> Option<&[NewTask]> {
        match (self, self.request()) {
            (Self::EnqueueEach(_, tasks), _) | (_, Some(JobRequest::Enqueue { tasks, .. })) => {
                Some(tasks)
            }
            _ => None,
        }
    }

    /// Whether the call deletes all waiting or all failed tasks of a job.
    pub(super) fn deletes_tasks(&self) -> bool {
        use JobRequest::{CancelAll, Forget, PurgeTasks};
        matches!(self.request(), Some(CancelAll(_) | PurgeTasks(_) | Forget(_)))
    }

    /// Whether the call may be sent again if its outcome is unknown.
    pub(super) fn is_idempotent(&self) -> bool {
        match self {
            Self::Act(_) => false,
            Self::Submit(key, _) => key.is_some(),
            Self::EnqueueEach(_, tasks) => tasks.iter().all(|task| task.id.is_some()),
            Self::Task(request) => request.action == TaskAction::Read,
            Self::Jobs
            | Self::Tasks(_)
            | Self::WithQueue(_)
            | Self::PlanBackfill(_)
            | Self::JobsAfter(..)
            | Self::Runs(_)
            | Self::RunPage(_)
            | Self::Search(_)
            | Self::Workers
            | Self::Pools
            | Self::TasksToLose(_)
            | Self::Attempts(_)
            | Self::ActOnce(..)
            | Self::ExportTasks(_)
            | Self::RestoreTasks(_)
            | Self::ExportRuns(_)
            | Self::RestoreRuns(_)
            | Self::Restore(_) => true,
        }
    }
}

/// The attempts of a job run, and the workers that store their output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AttemptList {
    pub(super) count: u32,
    pub(super) is_over: bool,
    /// The worker of each attempt, by attempt number.
    pub(super) workers: BTreeMap<u32, WorkerId>,
    /// The stored tail of the last attempt's output, and its byte offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) output_tail: Option<(String, Option<u64>)>,
}

/// The error response to a [`SchedulerCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobError {
    /// The HTTP status for the admin port.
    pub status: u16,
    /// The reason, for the user.
    pub message: String,
}

impl From<RequestError> for JobError {
    fn from(error: RequestError) -> Self {
        let status = match &error {
            RequestError::Task(error) => error.status(),
            RequestError::NoRoom(_) => NO_ROOM_STATUS,
            _ => 409,
        };

        Self { status, message: error.to_string() }
    }
}

impl JobError {
    pub(super) fn missing(cause: impl Display) -> Self {
        Self { status: 404, message: cause.to_string() }
    }

    /// The error (HTTP 501) for a request that the scheduler does not support because it runs an
    /// older release.
    pub(super) fn unknown(message: String) -> Self {
        Self { status: 501, message }
    }

    /// The error (HTTP 503) for a request that cannot be served now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { status: 503, message: message.into() }
    }
}

/// The response to a [`SchedulerCall`], as JSON.
pub(super) type Reply = Result<serde_json::Value, JobError>;

/// The sender of a call that the scheduler has not begun. If this is dropped, the sender knows that
/// the call had no effect, and so can send it to the next scheduler.
pub(super) struct Caller {
    reply: oneshot::Sender<Reply>,
    has_begun: Arc<AtomicBool>,
}

impl Caller {
    pub(super) fn new(reply: oneshot::Sender<Reply>, has_begun: Arc<AtomicBool>) -> Self {
        Self { reply, has_begun }
    }

    pub(super) fn has_left(&self) -> bool {
        self.reply.is_closed()
    }

    /// Marks the call as begun, and returns the channel for its response.
    pub(super) fn begin(self) -> oneshot::Sender<Reply> {
        self.has_begun.store(true, Ordering::Release);
        self.reply
    }
}
