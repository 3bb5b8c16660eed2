//! Bodies of the requests and responses below `/api/v1/jobs`, and how the scheduler applies a request.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::scheduler::{JobStatus, RunStatus, Scheduler, WorkerStatus};
use super::state::{RunId, WorkerId};

/// `GET /api/v1/jobs?job=NAME`
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct JobList {
    /// Where writers on the same machine find their token.
    pub token_file: Option<String>,
    /// Why there may be newer data elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// All jobs by name, or the one that was asked for.
    #[schemars(with = "Vec<serde_json::Value>")]
    pub jobs: Vec<JobStatus>,
}

/// `GET /api/v1/jobs/runs?job=NAME`: the newest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct RunList {
    /// Why there may be newer data elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// Those that have not ended, and those that are remembered.
    #[schemars(with = "Vec<serde_json::Value>")]
    pub runs: Vec<RunStatus>,
}

/// `GET /api/v1/jobs/workers`
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkerList {
    /// By the numbers of their nodes.
    pub workers: Vec<WorkerStatus>,
}

/// `GET /api/v1/jobs/output?run=N&attempt=N&from=BYTE`
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct OutputPart {
    /// Which try has written it.
    pub attempt: u32,
    /// Some of it.
    pub text: String,
    /// Where the next part begins.
    pub next: u64,
    /// Whether that was all, and there will be no more.
    pub is_whole: bool,
    /// With the last part: bytes that are missing, since the output was longer than what a node stores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_out: Option<u64>,
}

/// `POST /api/v1/jobs`
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub enum JobRequest {
    /// Starts a run now.
    Run(String),
    /// Starts a run that has failed once more, and in a graph all that have.
    Again(u64),
    /// Ends a run.
    Cancel(u64),
    /// Has nothing of a job be due.
    Pause(String),
    /// Has it go on.
    Resume(String),
    /// Starts the runs of a range that there are none of.
    Backfill {
        /// Whose.
        job: String,
        /// The first instant; without an offset, the time of the job's zone.
        from: String,
        /// The last one; a day without a time is all of it.
        to: String,
    },
    /// Has nothing more begin on a node, and what may run twice run elsewhere.
    Drain(u64),
    /// Takes that back.
    Undrain(u64),
}

/// As on the command line.
impl fmt::Display for JobRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("job ")?;
        match self {
            Self::Run(job) => write!(f, "run {job}"),
            Self::Again(run) => write!(f, "run --again {run}"),
            Self::Cancel(run) => write!(f, "cancel {run}"),
            Self::Pause(job) => write!(f, "pause {job}"),
            Self::Resume(job) => write!(f, "resume {job}"),
            Self::Backfill { job, from, to } => write!(f, "backfill {job} {from} {to}"),
            Self::Drain(node) => write!(f, "drain {node}"),
            Self::Undrain(node) => write!(f, "undrain {node}"),
        }
    }
}

/// What a request has done.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct JobAnswer {
    /// Runs that it was about.
    pub runs: Vec<u64>,
    /// Why it does not have the effect that was probably meant, and what to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// Why a request has no effect.
#[derive(Debug, Serialize, Deserialize)]
pub struct JobRefusal {
    /// In words.
    pub message: String,
}

pub(super) fn act(
    scheduler: &mut Scheduler,
    request: JobRequest,
    now: Timestamp,
) -> Result<Vec<RunId>, String> {
    match request {
        JobRequest::Run(job) => {
            let first = scheduler.run(&job, now)?;
            scheduler.watch(first, now);
            Ok(scheduler.runs_since(first))
        }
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
            scheduler.backfill(&job, range, now)
        }
        JobRequest::Drain(node) => scheduler.drain(WorkerId(node), true).map(|()| Vec::new()),
        JobRequest::Undrain(node) => scheduler.drain(WorkerId(node), false).map(|()| Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::scheduler::{Offer, Presence};
    use crate::jobs::state::State;
    use crate::load_text;

    #[test]
    fn a_request_for_a_job_with_items_names_all_runs() {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {schedule: '@yearly', http: {url: 'http://a/'}, withItems: [x, y, z]}\n";
        let (now, read) = (Timestamp::UNIX_EPOCH, load_text("a.yaml", text, 1).expect("a job"));
        let mut scheduler = Scheduler::new(State::default(), read.jobs, 1, now);
        let offer = Offer { requests: 9, ..Offer::default() };
        scheduler.join(WorkerId(0), &Presence { offer, ..Presence::default() }, now);
        let runs = act(&mut scheduler, JobRequest::Run("a".into()), now);
        assert_eq!(runs, Ok([1, 2, 3].map(RunId).into()));
    }
}
