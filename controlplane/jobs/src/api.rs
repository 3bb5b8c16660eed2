//! Bodies of the requests and responses below `/api/v1/jobs`, and how the scheduler applies a request.

use std::fmt;
use std::sync::Arc;

use documents::schedule::Variables;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::scheduler::{
    JobStatus, MAX_LISTED_TASKS, PoolStatus, ReleaseRequest, Released, RequestError, Rerun,
    RunStatus, Scheduler, WorkerStatus,
};
use super::state::{RunId, WorkerId};
use super::{JobError, NewTask, Submission};

/// Response of `GET /api/v1/jobs?job=NAME`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct JobList {
    /// Path of the admin token file, for clients on the same machine.
    pub token_file: Option<String>,
    /// Why this response may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// With `limit`: the value of `after` for the next page, if there may be one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// All jobs by name, or the one that was asked for.
    pub jobs: Vec<JobStatus>,
}

/// Response of `GET /api/v1/jobs/runs?job=NAME`, newest run first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct RunList {
    /// Why this response may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// The value of `before` for the next page, if there may be one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// The active runs, the ended ones in the history, and the waiting and failed tasks.
    pub runs: Vec<RunStatus>,
}

impl RunList {
    /// The list of all runs. If it has only the newest tasks, `next` continues it in pages.
    #[must_use]
    pub fn unpaged(runs: Vec<RunStatus>, stale: Option<String>) -> Self {
        let last_task = runs.iter().filter(|run| run.cause == "task").nth(MAX_LISTED_TASKS - 1);
        Self { next: last_task.map(|run| run.run), stale, runs }
    }
}

/// Response of `GET /api/v1/jobs/workers`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct WorkerList {
    /// All workers by number.
    pub workers: Vec<WorkerStatus>,
}

/// Response of `GET /api/v1/jobs/pools`.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PoolList {
    /// All pools by name.
    pub pools: Vec<PoolStatus>,
}

/// Response of `GET /api/v1/jobs/output?run=N&attempt=N&from=BYTE`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct OutputPart {
    /// The number of the attempt.
    pub attempt: u32,
    /// A part of the output.
    pub text: String,
    /// The byte offset of the next part.
    pub next: u64,
    /// Whether this is the last part of the output.
    pub is_whole: bool,
    /// With the last part: the number of bytes that are missing before the end of the output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_out: Option<u64>,
    /// If the text is only the stored end of the output: why the whole output is not available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_tail: Option<String>,
}

/// Body of `POST /api/v1/jobs`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub enum JobRequest {
    /// Starts a run now.
    Run(String),
    /// Starts a run now, with parameters.
    Start {
        /// The name of the job.
        job: String,
        /// Values for parameters of the job, or of the jobs that depend on it.
        parameters: Variables,
    },
    /// Ends all active runs of a job, and the later steps of their graphs.
    CancelAll(String),
    /// Ends the active backfill runs of a job.
    CancelBackfill(String),
    /// Repeats a failed run, or all failed steps of its graph.
    Again(u64),
    /// Ends a run.
    Cancel(u64),
    /// Stops the schedule of a job.
    Pause(String),
    /// Continues the schedule of a job.
    Resume(String),
    /// Starts the missing runs of a past period.
    Backfill {
        /// The name of the job.
        job: String,
        /// The first instant; without an offset, the time of the job's zone.
        from: String,
        /// The last instant; a date without a time includes the whole day.
        to: String,
    },
    /// Starts nothing more on a worker, and moves its `atLeastOnce` runs elsewhere.
    Drain(u64),
    /// Reopens a drained or cordoned worker.
    Undrain(u64),
    /// Starts nothing more on a worker, and lets its runs finish. `undrain` takes that back.
    Cordon(u64),
    /// Like `start`, but the run waits for a worker if none is connected.
    Queue {
        /// The name of the job.
        job: String,
        /// Values for parameters of the job, or of the jobs that depend on it.
        #[serde(default)]
        parameters: Variables,
    },
    /// Like `backfill`, but also repeats instants that have run.
    Rerun {
        /// The name of the job.
        job: String,
        /// The first instant; without an offset, the time of the job's zone.
        from: String,
        /// The last instant; a date without a time includes the whole day.
        to: String,
        /// The runs to repeat.
        runs: Rerun,
    },
    /// Ends the pipeline to which a run belongs. Its clean-up steps still run.
    CancelPipeline(u64),
    /// Starts the pipeline to which a run belongs once more, with all steps.
    RepeatPipeline(u64),
    /// Adds tasks, all or none. Each runs once, now or later.
    Enqueue {
        /// The name of the job.
        job: String,
        /// Up to 1,000 tasks.
        #[serde(deserialize_with = "crate::tasks::bounded_tasks")]
        tasks: Arc<[NewTask]>,
    },
    /// Repeats all failed tasks of a job, and ends the backoff of those that wait for a retry.
    RetryTasks(String),
    /// Deletes all failed tasks of a job.
    PurgeTasks(String),
    /// Drops the tasks and all other state of a job that is no longer in the configuration.
    Forget(String),
    /// Accepts the failures of the backfilled instant to which a run belongs.
    Dismiss(u64),
    /// Accepts all failures of a job's backfills, also in the jobs that depend on it.
    DismissAll(String),
    /// Continues the schedules and tasks that wait because the clock was ahead. Runs that started under
    /// that clock may repeat.
    Release(ReleaseRequest),
}

impl JobRequest {
    /// The minimum feature level at which nodes support this request and its log records.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Forget(_) | Self::Dismiss(_) | Self::DismissAll(_) => 6,
            Self::Enqueue { tasks, .. }
                if tasks.iter().any(|task| task.priority.is_some() || !task.headers.is_empty()) =>
            {
                6
            }
            Self::CancelPipeline(_)
            | Self::RepeatPipeline(_)
            | Self::Enqueue { .. }
            | Self::RetryTasks(_)
            | Self::PurgeTasks(_) => 5,
            Self::Queue { .. } | Self::Rerun { .. } => 4,
            Self::Cordon(_) | Self::Start { .. } | Self::CancelAll(_) | Self::CancelBackfill(_) => {
                1
            }
            _ => 0,
        }
    }
}

/// Formats the request as the equivalent command line.
impl fmt::Display for JobRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("job ")?;
        match self {
            Self::Run(job) => write!(f, "run {job}"),
            // Without the values, which may be secret.
            Self::Start { job, parameters } | Self::Queue { job, parameters } => {
                let queue = if matches!(self, Self::Queue { .. }) { " --queue" } else { "" };
                write!(f, "run {job}{queue}")?;
                parameters.keys().try_for_each(|name| write!(f, " --param {name}"))
            }
            Self::CancelAll(job) => write!(f, "cancel --all {job}"),
            Self::CancelBackfill(job) => write!(f, "backfill --cancel {job}"),
            Self::Again(run) => write!(f, "run --again {run}"),
            Self::Cancel(run) => write!(f, "cancel {run}"),
            Self::Pause(job) => write!(f, "pause {job}"),
            Self::Resume(job) => write!(f, "resume {job}"),
            Self::Backfill { job, from, to } => write!(f, "backfill {job} {from} {to}"),
            Self::Rerun { job, from, to, runs } => {
                let runs = if *runs == Rerun::All { "all" } else { "failed" };
                write!(f, "backfill {job} {from} {to} --rerun {runs}")
            }
            Self::CancelPipeline(run) => write!(f, "cancel --pipeline {run}"),
            Self::RepeatPipeline(run) => write!(f, "run --again {run} --pipeline"),
            Self::Enqueue { job, .. } => write!(f, "enqueue {job}"),
            Self::RetryTasks(job) => write!(f, "retry {job}"),
            Self::PurgeTasks(job) => write!(f, "purge {job}"),
            Self::Forget(job) => write!(f, "forget {job}"),
            Self::Dismiss(run) => write!(f, "dismiss {run}"),
            Self::DismissAll(job) => write!(f, "dismiss {job}"),
            Self::Release(ReleaseRequest { job, namespace, tasks, dry_run }) => {
                f.write_str("release")?;
                job.iter().try_for_each(|job| write!(f, " {job}"))?;
                namespace.iter().try_for_each(|namespace| write!(f, " -n {namespace}"))?;
                f.write_str(if *tasks { " --tasks" } else { "" })?;
                f.write_str(if *dry_run { " --dry-run" } else { "" })
            }
            Self::Drain(node) => write!(f, "drain {node}"),
            Self::Cordon(node) => write!(f, "cordon {node}"),
            Self::Undrain(node) => write!(f, "undrain {node}"),
        }
    }
}

/// The result of a job request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
#[schemars(rename = "JobAnswer")] // its name in the OpenAPI document
pub struct JobResponse {
    /// The numbers of the affected runs.
    pub runs: Vec<u64>,
    /// For `enqueue`: the runs that existed before the request, since the job knew their `id`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<u64>,
    /// For `release`: its schedules and tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released: Option<Released>,
    /// Why the request will not have the intended effect, and what to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The scheduler's response to `enqueue` and `release`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Submitted {
    /// The number of each task.
    pub runs: Vec<RunId>,
    /// The runs that existed before the request.
    pub duplicates: Vec<RunId>,
    /// The result of a release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released: Option<Released>,
}

/// Applies a request like [`act`] or [`act_once`], and tells the earlier runs from the new ones.
pub(super) fn submit(
    scheduler: &mut Scheduler,
    key: Option<&str>,
    request: JobRequest,
    now: Timestamp,
) -> Result<Submitted, JobError> {
    // A repeated release finds nothing held, so it needs no key.
    if let JobRequest::Release(request) = &request {
        let released = scheduler.release(request, now).map_err(RequestError::from)?;
        return Ok(Submitted { released: Some(released), ..Submitted::default() });
    }

    let first_new = match key.and_then(|key| scheduler.state().submission(key)) {
        Some(earlier) => earlier.first_new.unwrap_or(RunId(0)),
        None => scheduler.state().next_run(),
    };
    let runs = match key {
        Some(key) => act_once(scheduler, key, request, now)?,
        None => act(scheduler, request, now)?,
    };

    let duplicates = runs.iter().copied().filter(|run| *run < first_new).collect();
    Ok(Submitted { runs, duplicates, released: None })
}

/// The error body of a rejected job request.
#[derive(Debug, Serialize, Deserialize)]
pub struct JobRejection {
    /// The reason for the rejection.
    pub message: String,
}

/// Applies a request unless its idempotency key is known. In that case it returns the earlier response.
pub(super) fn act_once(
    scheduler: &mut Scheduler,
    key: &str,
    request: JobRequest,
    now: Timestamp,
) -> Result<Vec<RunId>, JobError> {
    let checksum = crc32c::crc32c(&serde_json::to_vec(&request).unwrap_or_default());
    match scheduler.state().submission(key) {
        Some(earlier) if earlier.checksum == checksum => Ok(earlier.runs.clone()),
        Some(_) => {
            let message = format!("the Idempotency-Key '{key}' was used for another request");
            Err(JobError { status: 422, message })
        }
        None => {
            let is_for_tasks = matches!(
                request,
                JobRequest::Enqueue { .. } | JobRequest::RetryTasks(_) | JobRequest::PurgeTasks(_)
            );
            let first_new =
                matches!(request, JobRequest::Enqueue { .. }).then(|| scheduler.state().next_run());
            let runs = act(scheduler, request, now)?;
            let kept = if is_for_tasks { super::submissions::MAX_RUNS } else { usize::MAX };
            scheduler.remember(Submission {
                key: key.into(),
                checksum,
                runs: runs.iter().take(kept).copied().collect(),
                first_new: first_new.filter(|first| runs.iter().any(|run| run < first)),
                at: now,
                is_for_tasks,
            });
            Ok(runs)
        }
    }
}

pub(super) fn act(
    scheduler: &mut Scheduler,
    request: JobRequest,
    now: Timestamp,
) -> Result<Vec<RunId>, RequestError> {
    match request {
        JobRequest::Run(job) => {
            act(scheduler, JobRequest::Start { job, parameters: Variables::new() }, now)
        }
        JobRequest::Start { job, parameters } => {
            let first = scheduler.run_with(&job, &parameters, now)?;
            scheduler.watch(first, now);
            Ok(scheduler.runs_since(first))
        }
        JobRequest::Queue { job, parameters } => {
            let first = scheduler.queue_run(&job, &parameters, now)?;
            scheduler.watch(first, now);
            Ok(scheduler.runs_since(first))
        }
        JobRequest::CancelAll(job) => Ok(scheduler.cancel_all(&job, false, now)?),
        JobRequest::CancelBackfill(job) => Ok(scheduler.cancel_all(&job, true, now)?),
        JobRequest::Again(run) => {
            let run = scheduler.run_again(RunId(run), now)?;
            scheduler.watch(run, now);
            Ok(vec![run])
        }
        JobRequest::Cancel(run) => scheduler.cancel(RunId(run), now).map(|()| vec![RunId(run)]),
        JobRequest::Pause(job) => scheduler.pause(&job, true).map(|()| Vec::new()),
        JobRequest::Resume(job) => scheduler.pause(&job, false).map(|()| Vec::new()),
        JobRequest::Backfill { job, from, to } => {
            let range = (scheduler.instant(&job, &from)?, scheduler.last_instant(&job, &to, now)?);
            scheduler.backfill(&job, range, None, now)
        }
        JobRequest::Rerun { job, from, to, runs } => {
            let range = (scheduler.instant(&job, &from)?, scheduler.last_instant(&job, &to, now)?);
            scheduler.backfill(&job, range, Some(runs), now)
        }
        JobRequest::CancelPipeline(run) => Ok(vec![scheduler.cancel_pipeline(RunId(run), now)?]),
        JobRequest::RepeatPipeline(run) => {
            let first = scheduler.repeat_pipeline(RunId(run), now)?;
            scheduler.watch(first, now);
            Ok(scheduler.runs_since(first))
        }
        JobRequest::Enqueue { job, tasks } => scheduler.enqueue_tasks(&job, &tasks, now),
        JobRequest::RetryTasks(job) => Ok(scheduler.retry_tasks(&job, now)?),
        JobRequest::PurgeTasks(job) => Ok(scheduler.purge_tasks(&job, now)?),
        JobRequest::Forget(job) => scheduler.forget_job(&job).map(|()| Vec::new()),
        JobRequest::Dismiss(run) => scheduler.dismiss(RunId(run)),
        JobRequest::DismissAll(job) => scheduler.dismiss_all(&job),
        JobRequest::Release(request) => {
            scheduler.release(&request, now)?;
            Ok(Vec::new())
        }
        JobRequest::Drain(node) => without_runs(scheduler.drain(WorkerId(node), true)),
        JobRequest::Cordon(node) => without_runs(scheduler.cordon(WorkerId(node))),
        JobRequest::Undrain(node) => without_runs(scheduler.drain(WorkerId(node), false)),
    }
}

fn without_runs(outcome: Result<(), super::UnknownWorker>) -> Result<Vec<RunId>, RequestError> {
    outcome?;
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::{Offer, WorkerHello};
    use crate::state::State;
    use documents::load_text;

    #[test]
    fn tasks_beyond_the_limit_of_a_request_are_not_stored() {
        let text =
            format!(r#"{{"enqueue": {{"job": "a", "tasks": [{}]}}}}"#, ["{}"; 5_000].join(","));
        let Ok(JobRequest::Enqueue { tasks, .. }) = serde_json::from_str(&text) else {
            panic!("it is a request");
        };

        assert_eq!(tasks.len(), crate::MAX_TASKS_PER_REQUEST + 1);
        let checked = crate::check_tasks(&tasks, Timestamp::UNIX_EPOCH);
        assert_eq!(checked.map_err(|error| error.status()), Err(413));
    }

    #[test]
    fn a_request_names_all_runs_and_its_key_makes_it_idempotent() {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {schedule: '@yearly', http: {url: 'http://a/'}, withItems: [x, y, z]}\n";
        let (now, read) = (Timestamp::UNIX_EPOCH, load_text("a.yaml", text, 1).expect("a job"));
        let mut scheduler = Scheduler::new(State::default(), read.jobs.clone(), 1, now);
        let offer = Offer { requests: 9, ..Offer::default() };
        scheduler.join(WorkerId(0), &WorkerHello { offer, ..WorkerHello::default() }, now);
        let runs = act(&mut scheduler, JobRequest::Run("a".into()), now);
        assert_eq!(runs, Ok([1, 2, 3].map(RunId).into()));

        let first = act_once(&mut scheduler, "key", JobRequest::Run("a".into()), now);
        assert_eq!(first, Ok([4, 5, 6].map(RunId).into()));
        let mut restored = State::default();
        scheduler.state().snapshot().for_each(|change| restored.apply(change));
        let mut next = Scheduler::new(restored, read.jobs, 1, now);
        assert_eq!(act_once(&mut next, "key", JobRequest::Run("a".into()), now), first);
        let other = act_once(&mut next, "key", JobRequest::Pause("a".into()), now);
        assert_eq!((other.map_err(|it| it.status), next.state().next_run()), (Err(422), RunId(7)));
    }
}
