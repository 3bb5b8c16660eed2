//! Bodies of the routes below `/api/v1/jobs/NAME/tasks`, and how the scheduler serves them.

use documents::schedule::{JobName, Variables};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::AttemptCounts;
use crate::calls::JobError;
use crate::scheduler::{RequestError, Scheduler, TaskCounts};
use crate::state::{Phase, RunId, State};
use crate::tasks::{JobTasks, TaskDetails, TaskError};

/// Size of bodies from which a page of tasks ends early.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Response of `POST /api/v1/jobs/NAME/tasks`.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct CreatedTask {
    /// The number of the task's run.
    pub run: u64,
    /// Whether the job knew the `id` already. Then nothing was added, and `run` is the first task.
    pub duplicate: bool,
}

/// A task, or its outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TaskStatus {
    /// Why this response may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// The number of the task's run.
    pub run: u64,
    /// The application's ID, if it has given one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// `Waiting`, `Running`, `Ending`, `Succeeded`, `Cancelled`, `Failed`, `TimedOut` or `Unknown`;
    /// `Ended` for a task whose outcome an earlier release did not keep.
    pub state: String,
    /// The number of attempts.
    pub attempts: u32,
    /// The time for which the task was enqueued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due: Option<String>,
    /// The end of the task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// How the latest attempt ended, or why the task waits.
    pub detail: String,
    /// The priority; absent once only the outcome is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u16>,
    /// The task's parameters. Values whose names look like secrets are masked.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The size of the body, while one is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_bytes: Option<usize>,
    /// The body. Only the roles `tasks` and `write` get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The task's headers. Only the roles `tasks` and `write` get them.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub headers: Variables,
}

/// Response of `GET /api/v1/jobs/NAME/tasks`.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TaskPage {
    /// Why this response may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// The numbers of all tasks of the job.
    pub counts: TaskCounts,
    /// The time since which the oldest waiting task has been due, if one is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_due: Option<String>,
    /// The ended attempts, if the job has started tasks. They start over with a new scheduler.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempts: Option<AttemptCounts>,
    /// The job's `queue.maxBodySize`, if it sets one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<usize>,
    /// The value of `from` for the next page, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// Waiting, running and failed tasks, in the order in which they were enqueued.
    pub tasks: Vec<TaskStatus>,
}

/// The groups of [`TaskCounts`], by which a list is filtered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TaskGroup {
    /// The task waits for its time, a retry, or a worker.
    Waiting,
    /// The task has a running attempt.
    Running,
    /// The task has ended as `Failed`, `TimedOut` or `Unknown`.
    Failed,
}

/// The name of a [`TaskGroup`] is unknown.
#[derive(Debug, thiserror::Error)]
#[error("expected waiting, running or failed")]
pub struct UnknownTaskGroup;

impl TaskGroup {
    /// The value of the query parameter `state`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Failed => "failed",
        }
    }
}

impl std::str::FromStr for TaskGroup {
    type Err = UnknownTaskGroup;

    fn from_str(name: &str) -> Result<Self, UnknownTaskGroup> {
        let mut groups = [Self::Waiting, Self::Running, Self::Failed].into_iter();
        groups.find(|group| group.name().eq_ignore_ascii_case(name)).ok_or(UnknownTaskGroup)
    }
}

/// Selects the tasks of a page.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TaskFilter {
    /// The name of the job.
    pub job: String,
    /// Selects only the tasks of this group.
    pub group: Option<TaskGroup>,
    /// The lowest run number.
    pub from: u64,
    /// The maximum number of tasks.
    pub limit: usize,
    /// Whether the client may read bodies.
    pub with_bodies: bool,
}

/// What a request does with its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TaskAction {
    /// Changes nothing.
    Read,
    /// Makes a failed or waiting task due now.
    Retry,
    /// Deletes the task, ends its attempt, and frees its ID.
    Delete,
}

/// A request about one task.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TaskRequest {
    /// The name of the job.
    pub job: String,
    /// The task's ID, or the run number of a task that has none.
    pub name: String,
    /// What to do with the task.
    pub action: TaskAction,
    /// Whether the client may read the body.
    pub with_body: bool,
}

pub(crate) fn list(scheduler: &Scheduler, filter: &TaskFilter) -> Result<TaskPage, JobError> {
    let job = scheduler.job_name(&filter.job).map_err(JobError::missing)?;
    let state = scheduler.state();
    let attempts = scheduler.attempt_counts(&job);
    let max_body_bytes = scheduler.max_body_bytes(&job);
    let Some(tasks) = state.tasks().of(&job) else {
        return Ok(TaskPage { attempts, max_body_bytes, ..TaskPage::default() });
    };

    let backlog = scheduler.backlog(&job, tasks);
    let mut page = TaskPage {
        counts: backlog.counts,
        oldest_due: backlog.oldest_due.map(|at| at.to_string()),
        attempts,
        max_body_bytes,
        ..TaskPage::default()
    };

    let first = RunId(filter.from);
    let mut bytes = 0;
    for run in members(state, &job, tasks, filter.group, first) {
        if page.tasks.len() >= filter.limit || bytes >= MAX_PAGE_BYTES {
            page.next = Some(run.0);
            break;
        }

        let task = status(scheduler, &job, run, filter.with_bodies);
        bytes += task.body.as_ref().map_or(0, String::len);
        bytes += task.headers.values().map(String::len).sum::<usize>();
        page.tasks.push(task);
    }
    Ok(page)
}

/// The tasks of a group from the number `first` on. Only waiting ones need a walk through the backlog.
fn members<'a>(
    state: &'a State,
    job: &str,
    tasks: &'a JobTasks,
    group: Option<TaskGroup>,
    first: RunId,
) -> Box<dyn Iterator<Item = RunId> + 'a> {
    let is_running = move |id: &RunId| {
        state.run(*id).is_some_and(|run| run.task.is_some() && run.phase == Phase::Running)
    };

    match group {
        None => Box::new(tasks.runs_from(first).map(|(run, _)| run)),
        Some(TaskGroup::Waiting) => {
            let unfinished = tasks.runs_from(first).filter(|(_, has_failed)| !has_failed);
            Box::new(unfinished.map(|(run, _)| run).filter(move |run| !is_running(run)))
        }
        Some(TaskGroup::Running) => {
            Box::new(state.runs_of(job).active.range(first..).copied().filter(is_running))
        }
        Some(TaskGroup::Failed) => {
            let mut failed = state.tasks().failed_of(job);
            failed.retain(|run| *run >= first);
            failed.sort_unstable();
            Box::new(failed.into_iter())
        }
    }
}

/// Carries out a request, and returns the task as it is afterwards.
pub(crate) fn apply(
    scheduler: &mut Scheduler,
    request: &TaskRequest,
    now: Timestamp,
) -> Result<TaskStatus, JobError> {
    let job = scheduler.job_name(&request.job).map_err(JobError::missing)?;
    let by_id = scheduler.state().tasks().run_with_id(&job, &request.name);
    let Some(run) = by_id.or_else(|| run_without_id(scheduler.state(), &job, &request.name)) else {
        let error = TaskError::NotFound { job, name: request.name.clone() };
        return Err(RequestError::from(error).into());
    };
    let id = by_id.map(|_| request.name.clone());

    match request.action {
        TaskAction::Read => {}
        TaskAction::Retry => scheduler.retry_task(&job, run, now)?,
        TaskAction::Delete => {
            if details(scheduler.state(), &job, run).is_some() {
                scheduler.cancel(run, now)?;
            }
        }
    }
    let task = TaskStatus { id, ..status(scheduler, &job, run, request.with_body) };

    // Last, since the outcome goes with the ID.
    if request.action == TaskAction::Delete && by_id.is_some() {
        scheduler.free_task_id(job, request.name.clone());
    }
    Ok(task)
}

fn details<'a>(state: &'a State, job: &str, run: RunId) -> Option<TaskDetails<'a>> {
    state.tasks().of(job)?.details(run)
}

/// The task with this run number, unless it has an ID. An application whose IDs are numbers must
/// not get another of its tasks for an unknown ID.
fn run_without_id(state: &State, job: &JobName, name: &str) -> Option<RunId> {
    let run = RunId(name.parse().ok()?);
    let has_id = match details(state, job, run) {
        Some(task) => task.has_id,
        None => state.tasks().outcome(run).filter(|outcome| outcome.job == *job)?.has_id,
    };
    (!has_id).then_some(run)
}

fn status(scheduler: &Scheduler, job: &JobName, run: RunId, with_body: bool) -> TaskStatus {
    let Some(known) = scheduler.task_status(job, run) else {
        let detail = "it has ended under an earlier release, which kept no outcome".into();
        return TaskStatus { run: run.0, state: "Ended".into(), detail, ..TaskStatus::default() };
    };

    let details = details(scheduler.state(), job, run);
    let body = details.as_ref().and_then(|task| task.body);
    let headers = details.as_ref().filter(|_| with_body).map(TaskDetails::headers);
    TaskStatus {
        stale: None,
        run: run.0,
        id: known.task,
        state: known.state,
        attempts: known.tries,
        due: Some(known.scheduled),
        ended: known.ended,
        detail: known.detail,
        priority: details.map(|task| task.priority),
        parameters: known.parameters,
        body_bytes: body.map(<[u8]>::len),
        body: body.filter(|_| with_body).map(|body| String::from_utf8_lossy(body).into()),
        headers: headers.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests;
