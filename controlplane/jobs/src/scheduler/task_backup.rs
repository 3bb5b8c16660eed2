//! Exports tasks for a backup, and restores them with their numbers, and so with their
//! `Corelane-Task-Id`.
//!
//! ```text
//! Begin --> Import of page 0, 1, ... --> the documents and the keys are restored --> Finish
//! ```
//!
//! The IDs must be back before a route can enqueue them again, and the keys before a task starts.
//! So the tasks come first, and are held until the last step.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use documents::schedule::{Delivery, JobName};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use crate::calls::JobError;
use crate::state::{Change, JobRecord, RunId};
use crate::tasks::backup::{
    Collisions, DamagedTasks, ExportedTasks, RestoreProgress, RestoredRows, TaskCursor, export,
    select_new,
};
use crate::tasks::memory::NoRoomToRestore;
use crate::tasks::{TaskChange, Usage};

/// The highest number of a run that a backup may claim. JSON clients can represent twice as many.
const MAX_RESERVED_RUN: u64 = 1 << 52;
const MAX_BACKUP_ID_BYTES: usize = 128;

/// Why the tasks of a held job do not start.
pub(super) const HELD: &str = "its tasks wait for the end of `cluster restore --tasks`; if that has \
    failed, repeat it with --replace, or start them with `job retry`";

/// A step of restoring the tasks of a backup. Each may be repeated.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum TaskRestoreStep {
    /// Gives new runs higher numbers than those of the backup, so that its tasks can follow later.
    Reserve {
        /// The `lastRun` of the backup's last page.
        last_run: u64,
    },
    /// Reserves the numbers, and fails if a task has one of them.
    Begin {
        /// A text that identifies the backup.
        backup: String,
        /// The `lastRun` of the backup's last page.
        last_run: u64,
    },
    /// Adds the tasks of a page, unless an earlier request has done so.
    Import {
        /// The text that `begin` had.
        backup: String,
        /// The number of the page, from 0.
        page: u64,
        /// The `rows` of the page.
        rows: String,
    },
    /// Lets the imported tasks start.
    Finish {
        /// The text that `begin` had.
        backup: String,
    },
}

/// The result of a [`TaskRestoreStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredTasks {
    /// The number of tasks that this request has added.
    pub tasks: u64,
    /// For `finish`: the number of jobs whose tasks it has released.
    pub released_jobs: usize,
    /// For `finish`: those of these jobs that have no document.
    pub absent_jobs: Vec<String>,
    /// For `finish`: the collisions of all pages.
    pub collisions: Collisions,
}

/// Why a [`TaskRestoreStep`] has failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskRestoreError {
    /// The cluster has a task whose number the backup may need.
    #[error(
        "tasks keep their numbers, and this cluster has a run {} of its own, which is a task; \
         restore them into a new cluster",
        .0.0
    )]
    NumberInUse(RunId),
    /// A run whose number a task needs has not ended yet.
    #[error("a task needs the number of run {}; let that run end, or cancel it", .0.0)]
    RunActive(RunId),
    /// The step needs an earlier `begin`.
    #[error("the restore of this backup has not begun, or that of another one has replaced it")]
    NotBegun,
    /// An earlier page has not been imported.
    #[error("expected page {0} of the tasks")]
    PageMissing(u64),
    /// The page is invalid.
    #[error(transparent)]
    Damaged(#[from] DamagedTasks),
    /// The page does not fit. It can be sent again later.
    #[error(transparent)]
    NoRoom(#[from] NoRoomToRestore),
}

impl From<TaskRestoreError> for JobError {
    fn from(error: TaskRestoreError) -> Self {
        let status = if matches!(error, TaskRestoreError::RunActive(_)) { 503 } else { 409 };
        Self { status, message: error.to_string() }
    }
}

impl Scheduler {
    /// The page of all tasks that begins at `cursor`.
    #[must_use]
    pub fn export_tasks(&self, cursor: &TaskCursor, now: Timestamp) -> ExportedTasks {
        // The tasks of an absent job have no attempts.
        let delivery_of = |job: &JobName| {
            self.model.known(job).map_or(Delivery::AtMostOnce, |it| it.spec.delivery)
        };

        export(&self.model.state, cursor, delivery_of, now)
    }

    /// Carries out a step of restoring the tasks of a backup.
    ///
    /// # Errors
    /// When the step is out of order, or the tasks cannot be restored here.
    pub fn restore_tasks(
        &mut self,
        step: TaskRestoreStep,
        now: Timestamp,
    ) -> Result<RestoredTasks, TaskRestoreError> {
        match step {
            TaskRestoreStep::Reserve { last_run } => self.reserve_runs(RunId(last_run))?,
            TaskRestoreStep::Begin { backup, last_run } => {
                self.begin_task_restore(backup, RunId(last_run))?;
            }
            TaskRestoreStep::Import { backup, page, rows } => {
                return self.import_tasks(&backup, page, &rows, now);
            }
            TaskRestoreStep::Finish { backup } => return self.finish_task_restore(&backup, now),
        }
        Ok(RestoredTasks::default())
    }

    fn reserve_runs(&mut self, last_run: RunId) -> Result<(), DamagedTasks> {
        if last_run.0 > MAX_RESERVED_RUN {
            return Err(DamagedTasks);
        }

        self.record(self.model.state.skip_runs(last_run));
        Ok(())
    }

    fn progress_of(&self, backup: &str) -> Option<&RestoreProgress> {
        self.model.state.tasks().restored.as_ref().filter(|it| it.backup == backup)
    }

    fn begin_task_restore(
        &mut self,
        backup: String,
        last_run: RunId,
    ) -> Result<(), TaskRestoreError> {
        if self.progress_of(&backup).is_some() {
            return Ok(());
        }
        if backup.len() > MAX_BACKUP_ID_BYTES {
            return Err(DamagedTasks.into());
        }

        let state = &self.model.state;
        let first_run = state.unpacked_runs().find(|(_, run)| run.task.is_some()).map(|(id, _)| id);
        let lowest = first_run.into_iter().chain(state.tasks().lowest_run()).min();
        if let Some(used) = lowest.filter(|run| *run <= last_run) {
            return Err(TaskRestoreError::NumberInUse(used));
        }

        // The tasks of an abandoned restore stay held.
        let held = self.held_queues().cloned().collect();

        self.reserve_runs(last_run)?;
        let collisions = Collisions::default();
        let progress = RestoreProgress { backup, last_run, pages: 0, held, collisions };
        self.record(Change::Task(TaskChange::Restored(progress)));
        Ok(())
    }

    fn import_tasks(
        &mut self,
        backup: &str,
        page: u64,
        rows: &str,
        now: Timestamp,
    ) -> Result<RestoredTasks, TaskRestoreError> {
        let mut progress = self.progress_of(backup).ok_or(TaskRestoreError::NotBegun)?.clone();
        if page > progress.pages {
            return Err(TaskRestoreError::PageMissing(progress.pages));
        }

        let mut restored = RestoredTasks::default();
        if page < progress.pages {
            return Ok(restored);
        }

        // Checking the rows copies them several times.
        self.commit_room.admit(rows.len()).map_err(|_| NoRoomToRestore::Scheduler)?;

        let table = self.model.state.tasks();
        let groups = select_new(table, rows, progress.last_run, &mut progress.collisions)?;

        let usage = |it: &RestoredRows| Usage { tasks: it.numbers.len(), bytes: it.rows.0.len() };
        let added = groups.iter().map(|group| usage(group).memory()).sum();
        self.memory_limits.admit_restore(table.usage(), added)?;

        self.free_numbers(&groups.iter().flat_map(|it| &it.numbers).copied().collect())?;

        for RestoredRows { job, rows, numbers } in groups {
            let tasks = numbers.len() as u64;
            if tasks > 0 && !self.model.jobs.contains(&job) {
                self.keep_as_absent(&job, now);
            }

            self.record(Change::Task(TaskChange::Add { rows }));
            if tasks > 0 {
                progress.held.insert(job);
            }
            restored.tasks += tasks;
        }

        // The changes of one request are committed together.
        let progress = RestoreProgress { pages: page + 1, ..progress };
        self.record(Change::Task(TaskChange::Restored(progress)));
        Ok(restored)
    }

    /// Forgets the runs that have these numbers, each with the other runs of its graph or batch.
    fn free_numbers(&mut self, numbers: &BTreeSet<RunId>) -> Result<(), TaskRestoreError> {
        let state = &self.model.state;
        let graph_of = |id: &RunId| state.run(*id).map_or(*id, |run| run.graph(*id));
        let graphs: BTreeSet<RunId> = numbers.iter().map(graph_of).collect();

        let mut runs: BTreeSet<RunId> = numbers | &graphs;
        runs.retain(|id| state.has_run(*id));
        let related = state.unpacked_runs().filter(|(id, run)| graphs.contains(&run.graph(*id)));
        runs.extend(related.map(|(id, _)| id));

        let is_active =
            |id: &&RunId| state.run(**id).is_some_and(|run| run.ending().is_none() || run.open);
        if let Some(active) = runs.iter().find(is_active) {
            return Err(TaskRestoreError::RunActive(*active));
        }

        runs.into_iter().rev().for_each(|id| self.forget(id));
        Ok(())
    }

    fn finish_task_restore(
        &mut self,
        backup: &str,
        now: Timestamp,
    ) -> Result<RestoredTasks, TaskRestoreError> {
        let mut progress = self.progress_of(backup).ok_or(TaskRestoreError::NotBegun)?.clone();
        let released = std::mem::take(&mut progress.held);
        let collisions = progress.collisions;

        self.record(Change::Task(TaskChange::Restored(progress)));
        for job in &released {
            self.queues.wake(job, now);
        }

        let absent = released.iter().filter(|job| self.model.state.is_absent(job));
        let absent_jobs = absent.map(ToString::to_string).collect();
        Ok(RestoredTasks { tasks: 0, released_jobs: released.len(), absent_jobs, collisions })
    }

    /// The jobs whose tasks wait for the end of a restore.
    pub(super) fn held_queues(&self) -> impl Iterator<Item = &JobName> {
        self.model.state.tasks().restored.iter().flat_map(|progress| &progress.held)
    }

    pub(super) fn is_queue_held(&self, job: &str) -> bool {
        self.model.state.tasks().restored.as_ref().is_some_and(|it| it.held.contains(job))
    }

    /// Lets the tasks of a job start although their restore has not finished.
    pub(super) fn release_queue(&mut self, job: &str) {
        let Some(mut progress) = self.model.state.tasks().restored.clone() else { return };

        if progress.held.remove(job) {
            self.record(Change::Task(TaskChange::Restored(progress)));
        }
    }

    /// Lets tasks or a pause wait for the document of their job, which is restored after them, or
    /// from a file.
    pub(super) fn keep_as_absent(&mut self, job: &JobName, now: Timestamp) {
        let record = self.model.state.job(job).unwrap_or_else(|| JobRecord::new(now, 0));
        let absent_hours = record.absent_hours.or(Some(0));

        self.record(Change::Job(job.clone(), JobRecord { absent_hours, ..record }));
        self.pending_restore.expect_documents(now);
    }
}
