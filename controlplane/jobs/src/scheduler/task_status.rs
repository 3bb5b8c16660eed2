//! Counts the tasks of jobs, for the API, the metrics and `corelane status`.

use std::time::Duration;

use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::absent;
use super::run_index::RunIndex;
use crate::results::JobHealth;
use crate::state::{Phase, State};
use crate::tasks::{JobTasks, Usage};

/// Maximum number of jobs whose tasks are reported as problems of one kind.
const MAX_REPORTED: usize = 100;

/// Numbers of tasks by state.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct TaskCounts {
    /// The tasks that wait for their time, a retry, or a worker.
    pub waiting: usize,
    /// The tasks with a running attempt.
    pub running: usize,
    /// The tasks that have failed, and can be repeated.
    pub failed: usize,
}

impl TaskCounts {
    pub(super) fn of(job: &str, tasks: &JobTasks, index: &RunIndex) -> Self {
        let (waiting, failed) =
            (tasks.waiting_count() + index.queued_tasks(job).count(), tasks.failed_count());
        Self { waiting, running: tasks.usage().tasks.saturating_sub(waiting + failed), failed }
    }
}

/// The tasks of all jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaskMetrics {
    /// The tasks by state.
    pub counts: TaskCounts,
    /// The size of their bodies, parameters and IDs.
    pub bytes: usize,
    /// How long the oldest waiting task has been due.
    pub oldest_age: Duration,
    /// How long the ID of a task that is gone is remembered.
    pub id_window: Duration,
}

impl TaskMetrics {
    pub(super) fn new(state: &State, index: &RunIndex, now: Timestamp) -> Self {
        let (table, mut counts, mut oldest) = (state.tasks(), TaskCounts::default(), now);
        for (job, tasks) in table.jobs() {
            let own = TaskCounts::of(job, tasks, index);
            counts.waiting += own.waiting;
            counts.running += own.running;
            counts.failed += own.failed;
            let queued = index.queued_tasks(job).filter_map(|id| match state.run(id)?.phase {
                Phase::Waiting(due) => Some(due),
                _ => None,
            });
            oldest = queued.chain(tasks.next(now).map(|(_, due)| due)).fold(oldest, Timestamp::min);
        }
        let oldest_age = now.duration_since(oldest).unsigned_abs();
        Self { counts, bytes: table.usage().bytes, oldest_age, id_window: table.id_window(now) }
    }
}

/// The jobs that are absent, have failed tasks, or are near a limit. `max_of` returns the limit of a job.
pub(super) fn task_health(state: &State, max_of: impl Fn(&JobName) -> Option<Usage>) -> JobHealth {
    let (table, mut health) = (state.tasks(), JobHealth::default());
    health.absent = absent::describe(state, state.absent_jobs().map(|job| &**job));

    let failed = table.jobs().filter(|(job, it)| it.failed_count() > 0 && !state.is_absent(job));
    let failed = failed.take(MAX_REPORTED);
    health.failed.extend(failed.map(|(job, tasks)| {
        let count = tasks.failed_count();
        (job.to_string(), format!("{count} of its tasks; `corelane job retry {job}` repeats them"))
    }));
    let describe =
        |used: Usage, max: Usage| used.is_near(max).then(|| format!("{used}, of at most {max}"));
    let near = table
        .jobs()
        .filter_map(|(job, it)| Some((format!("Job {job}"), describe(it.usage(), max_of(job)?)?)));
    health.task_limits.extend(near.take(MAX_REPORTED));
    health
        .task_limits
        .extend(describe(table.usage(), Usage::MAX).map(|text| ("The scheduler".into(), text)));
    health
}
