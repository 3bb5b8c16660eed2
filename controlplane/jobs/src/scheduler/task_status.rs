//! Counts and describes the tasks of jobs, for the API and the metrics.

use std::cmp::Reverse;
use std::time::Duration;

use documents::schedule::{ConcurrencyPolicy, JobName};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::run_index::RunIndex;
use super::{RunStatus, Scheduler};
use crate::queues::AttemptCounts;
use crate::state::{Phase, RunId};
use crate::tasks::JobTasks;

/// Maximum number of a job's due tasks that count as waiting runs, in metrics and in lists of jobs
/// and pools.
const MAX_COUNTED_AS_RUNS: usize = 16;
/// Maximum number of queues that have their own time series.
const MAX_QUEUES: usize = 1_000;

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

/// The tasks of one job, for its time series.
#[derive(Clone, Debug)]
pub struct QueueMetrics {
    /// The name of the job.
    pub job: JobName,
    /// The tasks by state.
    pub counts: TaskCounts,
    /// How long the oldest waiting task has been due.
    pub oldest_age: Duration,
    /// The ended attempts.
    pub attempts: AttemptCounts,
}

/// The unfinished and failed tasks of one job.
#[derive(Default)]
pub(crate) struct Backlog {
    pub(crate) counts: TaskCounts,
    /// The time since which the oldest waiting task has been due, if one is.
    pub(crate) oldest_due: Option<Timestamp>,
}

impl Scheduler {
    pub(crate) fn backlog(&self, job: &str, tasks: &JobTasks) -> Backlog {
        let due_at = |id: RunId| match self.model.state.run(id)?.phase {
            Phase::Waiting(due) => Some(due),
            _ => None,
        };
        let queued = self.model.index.queued_tasks(job).filter_map(due_at);
        let earliest = queued.chain(tasks.earliest_due(self.clock)).min();

        Backlog {
            counts: TaskCounts::of(job, tasks, &self.model.index),
            oldest_due: earliest.filter(|due| *due <= self.clock),
        }
    }

    /// The number of due tasks that count as runs although only the head of their queue is one.
    pub(super) fn tasks_behind_head(&self, job: &str) -> usize {
        let has_head = self.model.index.ready_task(job, self.clock).is_some();
        let tasks = self.model.state.tasks().of(job).filter(|_| has_head);
        tasks.map_or(0, |tasks| tasks.due(self.clock).take(MAX_COUNTED_AS_RUNS - 1).count())
    }

    /// If a run is the head of a queue, the number of further tasks that could start with it.
    pub(super) fn tasks_waiting_beside(&self, id: RunId) -> usize {
        let Some(run) = self.model.state.run(id).filter(|run| run.task.is_some()) else { return 0 };
        let is_head = self.model.index.ready_task(&run.job, self.clock) == Some(id);
        let policy = self.model.known(&run.job).map(|known| known.spec.policy.concurrency);

        if is_head && policy == Some(ConcurrencyPolicy::Allow) {
            self.tasks_behind_head(&run.job)
        } else {
            0
        }
    }

    /// The status of a task, also if only its outcome is left.
    pub(crate) fn task_status(&self, job: &JobName, id: RunId) -> Option<RunStatus> {
        let state = &self.model.state;
        let run = state.run(id).map(|run| self.run_status(id, &run));
        run.or_else(|| Some(self.run_status(id, &state.tasks().parked_of(job, id)?)))
            .or_else(|| self.outcome_status(id))
    }

    pub(super) fn outcome_status(&self, id: RunId) -> Option<RunStatus> {
        let outcome = self.model.state.tasks().outcome(id)?;
        Some(RunStatus { tries: outcome.attempts, ..self.run_status(id, &outcome.as_run()) })
    }

    /// Whether a job has tasks, or is known to have had some.
    pub(crate) fn has_queue(&self, job: &str) -> bool {
        self.model.state.tasks().of(job).is_some() || self.queues.contains(job)
    }

    pub(crate) fn max_body_bytes(&self, job: &str) -> Option<usize> {
        self.model.known(job)?.spec.queue.max_body_bytes
    }

    pub(crate) fn attempt_counts(&self, job: &str) -> Option<AttemptCounts> {
        self.queues.attempt_counts(job)
    }

    /// The queues that have tasks, or have had some. If they are too many, those with the most tasks.
    #[must_use]
    pub fn queue_metrics(&self) -> Vec<QueueMetrics> {
        let table = self.model.state.tasks();
        let mut filled: Vec<_> = table.jobs().collect();
        if filled.len() > MAX_QUEUES {
            filled.sort_by_key(|(_, tasks)| Reverse(tasks.usage().tasks));
        }

        let filled = filled.into_iter().map(|(job, tasks)| (job, self.backlog(job, tasks)));
        let empty = self.queues.names().filter(|job| table.of(job).is_none());
        let queues = filled.chain(empty.map(|job| (job, Backlog::default())));

        let metrics = queues.take(MAX_QUEUES).map(|(job, backlog)| {
            let oldest_due = backlog.oldest_due.unwrap_or(self.clock);
            QueueMetrics {
                job: job.clone(),
                counts: backlog.counts,
                oldest_age: self.clock.duration_since(oldest_due).unsigned_abs(),
                attempts: self.attempt_counts(job).unwrap_or_default(),
            }
        });
        metrics.collect()
    }

    /// The numbers and the age of all tasks.
    #[must_use]
    pub fn task_metrics(&self) -> TaskMetrics {
        let table = self.model.state.tasks();
        let mut counts = TaskCounts::default();
        let mut oldest = self.clock;

        for (job, tasks) in table.jobs() {
            let backlog = self.backlog(job, tasks);
            counts.waiting += backlog.counts.waiting;
            counts.running += backlog.counts.running;
            counts.failed += backlog.counts.failed;
            oldest = oldest.min(backlog.oldest_due.unwrap_or(oldest));
        }

        TaskMetrics {
            counts,
            bytes: table.usage().bytes,
            oldest_age: self.clock.duration_since(oldest).unsigned_abs(),
            id_window: table.id_window(self.clock),
        }
    }
}
