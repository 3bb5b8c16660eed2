//! Why the scheduler rejects a user's request. The messages say what to do instead.

use documents::schedule::JobName;
use jiff::Timestamp;

use super::assignment::UnknownWorker;
use super::parameters::ParameterError;
use super::run_room::NoRoomForRuns;
use super::status::NO_WORKER;
use crate::state::{Ending, RunId};
use crate::tasks::TaskError;

/// A request names a job that does not exist.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no job '{}'{hint}", name.escape_debug())]
pub struct UnknownJob {
    pub(super) name: String,
    pub(super) hint: String,
}

/// Why a request to start, cancel, backfill or pause runs has no effect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RequestError {
    #[error(transparent)]
    UnknownJob(#[from] UnknownJob),
    #[error(transparent)]
    UnknownWorker(#[from] UnknownWorker),
    #[error("there is no run {}; `corelane job runs` lists them", .0.0)]
    UnknownRun(RunId),
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error(transparent)]
    NoRoom(#[from] NoRoomForRuns),
    #[error("{job} needs the JobPool {pool}, which does not exist")]
    MissingPool { job: JobName, pool: JobName },
    #[error("{0} is a command, and {NO_WORKER}")]
    NoWorker(JobName),
    #[error("{job} gets its items from {source_job}; start the first job of its graph instead")]
    NeedsList { job: JobName, source_job: JobName },
    #[error("{job} needs the workspace of {root}; start that job instead")]
    NeedsWorkspace { job: JobName, root: JobName },
    #[error("{0} is in the configuration; delete its document first")]
    NotAbsent(JobName),
    #[error("run {} belongs to no backfill with an open failure", .0.0)]
    NothingToDismiss(RunId),
    #[error("run {} has not ended", .0.0)]
    StillActive(RunId),
    #[error(
        "run {} of {job} comes after a failed step and is still running; wait for it, or cancel it",
        run.0
    )]
    LaterStepRuns { run: RunId, job: JobName },
    #[error("the pipeline of run {} has ended already", .0.0)]
    PipelineEnded(RunId),
    #[error("run {} has ended already: {ending:?}", run.0)]
    AlreadyEnded { run: RunId, ending: Ending },
    #[error("run {} has succeeded; `corelane job run {job}` starts another", run.0)]
    Succeeded { run: RunId, job: JobName },
    #[error(
        "run {} was left out, and no failed run of its graph is in the history; \
         `corelane job run {job}` starts another",
        run.0
    )]
    NoFailedStep { run: RunId, job: JobName },

    #[error("{0} has no schedule; `corelane job run {0}` starts it")]
    NoSchedule(JobName),
    #[error("{0} has no schedule: it follows others, and runs with the first of them")]
    DependentJob(JobName),
    #[error("{0} has concurrencyPolicy: Replace: each run would end the last")]
    ReplacePolicy(JobName),
    #[error("expected an instant, as in 2027-01-01T00:00:00Z, not '{}'", .0.escape_debug())]
    InvalidInstant(String),
    #[error("expected a range in the past, not until {0}")]
    FutureRange(Timestamp),
    #[error("expected a range that ends after it begins, not {from} to {to}")]
    ReversedRange { from: Timestamp, to: Timestamp },
    #[error("more than {0} runs: choose a shorter range")]
    TooManyRuns(usize),
}
