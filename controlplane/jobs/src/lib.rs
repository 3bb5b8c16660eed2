//! The job scheduler: when jobs are due, which runs start, and what follows when they end.
//!
//! Decisions use no clock, thread, socket or randomness. The scheduler thread supplies the time,
//! `replication` commits the changes, and `worker` executes the attempts.
//!
//! ```text
//! documents --> scheduler --changes--> log --committed--> outbox --> worker --reports--> scheduler
//! ```

#![forbid(unsafe_code)]

mod api;
mod backup;
mod browse;
mod calls;
mod committer;
mod disk_budget;
mod finished_spans;
mod idle_peers;
mod import;
mod job_record;
mod job_state;
mod job_timers;
mod json_error;
mod leases;
mod light;
mod listing_room;
mod local_copy;
mod notifications;
mod outbox;
mod protocol;
mod queries;
mod queued_heartbeats;
mod queues;
mod replication;
mod results;
mod run_result;
mod schedule_history;
mod scheduler;
mod scheduler_thread;
mod secrets;
mod service;
mod sessions;
mod shares;
mod state;
mod step_detector;
mod submissions;
mod tasks;
mod transport;
mod unknown_fields;
mod usage;
mod worker;

pub use api::{
    JobList, JobRejection, JobRequest, JobResponse, OutputPart, PoolList, RunList, Submitted,
    WorkerList,
};
pub use browse::{JobBrowser, JobGraph, JobPage};
pub use calls::JobError;
pub use finished_spans::FinishedSpans;
pub use import::{ImportOptions, ImportSource, Imported, import, import_all};
pub use job_state::JobMetrics;
pub use json_error::JsonError;
pub use leases::{LeaseChanges, Leases};
pub use light::{
    LightWorker, LightWorkerError, LightWorkerOptions, StopHandle, WorkerGateway, WorkerToken,
    simulate_workers,
};
pub use notifications::{
    Alert, Incident, IncidentDetails, Notification, NotificationChange, Notifications, SuccessWatch,
};
pub use protocol::AttemptResult;
pub use queries::JobQueries;
pub use queues::AttemptCounts;
pub use queues::api::{
    CreatedTask, TaskAction, TaskFilter, TaskGroup, TaskPage, TaskRequest, TaskStatus,
    UnknownTaskGroup,
};
pub use queues::intake::TaskRejection;
pub use replication::leave::{DIR, PausedJobs, StoredJobs, count_standalone_tasks};
pub use replication::log::{Log, LogError};
pub use replication::log_file::{LogFile, LogFileError};
pub use results::JobHealth;
pub use run_result::RunResult;
pub use schedule_history::ScheduleHistory;
pub use scheduler::{
    BackfillPlan, BackfillRange, Counts, Effect, EndedRun, ExportedRuns, JobCursor, JobSearch,
    JobStatus, Lateness, Launch, MAX_RELEASED, Offer, ParameterError, PipelineStatus, PoolStatus,
    QueueMetrics, ReleaseRequest, Released, ReleasedSchedule, RequestError, Rerun, RestoredRuns,
    RestoredTasks, RunFilter, RunRestoreError, RunRestoreStep, RunStatus, Scheduler, SkippedRuns,
    StepContext, TaskCounts, TaskMetrics, TaskRestoreError, TaskRestoreStep, UnknownJob,
    UnknownWorker, WorkerHello, WorkerStatus, WorkspaceUse, assumed_runs,
};
pub use secrets::SecretValues;
pub use service::{JobService, Membership, ServiceOptions};
pub use state::{
    AttemptHistory, Cause, Change, Destination, DroppedRun, Ending, FencingToken, JobRecord,
    JobRuns, Part, Phase, PipelineRecord, Run, RunId, State, Wait, WorkerId,
};
pub use submissions::Submission;
pub use tasks::backup::{Collisions, DamagedTasks, ExportedTasks, RestoreProgress, TaskCursor};
pub use tasks::memory::{NoRoomToRestore, TASK_MEMORY, TaskMemory, reserve_request};
pub use tasks::{
    InvalidTask, MAX_ID_BYTES, MAX_TASK_REQUEST_BYTES, MAX_TASKS_PER_REQUEST, NewTask, Rows,
    TaskChange, TaskError, TaskInput, Tasks, check_tasks,
};
pub use unknown_fields::{UnknownField, check_fields};
pub use usage::{DiskUsage, JobRefusals, JobUsage};
pub use worker::{
    LAUNCH, OwnListeners, Preparation, REAP, SharedFate, Trusted, become_command,
    find_container_engine, memory_groups, memory_limit, reap, refused_user, room_for_responses,
};

/// A hash map with a fast hasher, for tables that are read several times per job run. The default
/// hasher is slow for short keys.
type FastMap<K, V> = std::collections::HashMap<K, V, rapidhash::fast::RandomState>;
