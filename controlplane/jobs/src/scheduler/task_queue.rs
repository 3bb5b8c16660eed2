//! Decides which tasks become runs, and which failed ones expire. It only reads the state.
//!
//! Each job has a few runs queued for its tasks, which wait for limits and workers like any other.
//! Whenever one leaves the queue, the next task takes its place.

use std::collections::BTreeMap;

use documents::schedule::JobName;
use jiff::Timestamp;

use super::BUDGET;
use super::retention::JobTimers;
use crate::state::RunId;
use crate::tasks::{JobTasks, MAX_RUNS_PER_CHANGE, Tasks};

/// Maximum number of a job's tasks that wait as runs, beside lost attempts in their backoff.
pub(super) const MAX_QUEUED: usize = 16;

pub(super) enum TaskStep {
    Start(RunId),
    Expire(Vec<RunId>),
}

#[derive(Debug, Default)]
pub(super) struct TaskQueue {
    /// When to look at the tasks of each job next.
    timers: JobTimers,
    /// The number of steps that this pass of the scheduler may still take.
    budget: usize,
    /// The number of tasks that each job lost in the latest change of the documents.
    pub(super) deleted_counts: BTreeMap<JobName, usize>,
}

impl TaskQueue {
    /// Looks at all jobs again, after their pauses or documents have changed.
    pub(super) fn reset(&mut self, table: &Tasks, now: Timestamp) {
        self.timers = JobTimers::default();
        table.jobs().for_each(|(job, _)| self.wake(job, now));
    }

    pub(super) fn wake(&mut self, job: &JobName, now: Timestamp) {
        self.timers.insert(now, job);
    }

    pub(super) fn next_wakeup(&self) -> Option<Timestamp> {
        self.timers.first()
    }

    pub(super) fn begin_pass(&mut self) {
        self.budget = BUDGET;
    }

    pub(super) fn has_budget(&self) -> bool {
        self.budget > 0
    }

    /// A job whose tasks need [`Self::next_step`].
    pub(super) fn pop_due(&mut self, now: Timestamp) -> Option<JobName> {
        self.has_budget().then(|| self.timers.pop_due(now)).flatten()
    }

    /// The next step for the tasks of a job. Without one, sets the job's timer. `has_room`
    /// is whether a further task may become a run.
    pub(super) fn next_step(
        &mut self,
        job: &JobName,
        tasks: &JobTasks,
        has_room: bool,
        now: Timestamp,
    ) -> Option<TaskStep> {
        let next = tasks.next(now).filter(|_| has_room);
        let expiry = tasks.failed().next().map(|(_, at)| at);
        let at = next.map(|(_, due)| due).into_iter().chain(expiry).min()?;
        if at > now || !self.has_budget() {
            self.timers.insert(at, job);
            return None;
        }
        if let Some((run, _)) = next.filter(|(_, due)| *due <= now) {
            self.budget -= 1;
            return Some(TaskStep::Start(run));
        }
        let expired = tasks.failed().take_while(|(_, at)| *at <= now).take(MAX_RUNS_PER_CHANGE);
        let runs: Vec<RunId> = expired.map(|(run, _)| run).collect();
        self.budget = self.budget.saturating_sub(runs.len());
        Some(TaskStep::Expire(runs))
    }
}
