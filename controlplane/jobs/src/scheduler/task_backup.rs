//! Exports tasks for a backup, and restores them with their numbers, and so with their
//! `Corelane-Task-Id`.
//!
//! ```text
//! Reserve or Begin --> the documents and the keys are restored --> Import of page 0, 1, ...
//! ```

#[cfg(test)]
mod tests;

use documents::schedule::{Delivery, JobName};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use crate::calls::JobError;
use crate::state::{Change, JobRecord, RunId};
use crate::tasks::TaskChange;
use crate::tasks::backup::{
    DamagedTasks, ExportedTasks, RestoreProgress, RestoredRows, TaskCursor, export, select_new,
};

/// The highest number of a run that a backup may claim. JSON clients can represent twice as many.
const MAX_RESERVED_RUN: u64 = 1 << 52;
const MAX_BACKUP_ID_BYTES: usize = 128;

/// A step of restoring the tasks of a backup. Each may be repeated.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum TaskRestoreStep {
    /// Gives new runs higher numbers than those of the backup, so that its tasks can follow later.
    Reserve {
        /// The `lastRun` of the backup's last page.
        last_run: u64,
    },
    /// Reserves the numbers, and fails if one of them is in use.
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
}

/// The result of a [`TaskRestoreStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredTasks {
    /// The number of tasks that this request has added.
    pub tasks: u64,
    /// The jobs among theirs that have no document.
    pub absent_jobs: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TaskRestoreError {
    #[error(
        "tasks keep their numbers, and this cluster has a run {} of its own; restore them into a \
         new cluster",
        .0.0
    )]
    NumberInUse(RunId),
    #[error("the restore of this backup has not begun, or that of another one has replaced it")]
    NotBegun,
    #[error("expected page {0} of the tasks")]
    PageMissing(u64),
    #[error(transparent)]
    Damaged(#[from] DamagedTasks),
}

impl From<TaskRestoreError> for JobError {
    fn from(error: TaskRestoreError) -> Self {
        Self { status: 409, message: error.to_string() }
    }
}

impl Scheduler {
    pub(crate) fn export_tasks(&self, cursor: &TaskCursor, now: Timestamp) -> ExportedTasks {
        // The tasks of an absent job have no attempts.
        let delivery_of = |job: &JobName| {
            self.model.known(job).map_or(Delivery::AtMostOnce, |it| it.spec.delivery)
        };

        export(&self.model.state, cursor, delivery_of, now)
    }

    pub(crate) fn restore_tasks(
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
        let first_run = state.runs().next().map(|(id, _)| id);
        let lowest = first_run.into_iter().chain(state.tasks().lowest_run()).min();
        if let Some(used) = lowest.filter(|run| *run <= last_run) {
            return Err(TaskRestoreError::NumberInUse(used));
        }

        self.reserve_runs(last_run)?;
        let progress = RestoreProgress { backup, last_run, pages: 0 };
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
        let progress = self.progress_of(backup).ok_or(TaskRestoreError::NotBegun)?.clone();
        if page > progress.pages {
            return Err(TaskRestoreError::PageMissing(progress.pages));
        }

        let mut restored = RestoredTasks::default();
        if page < progress.pages {
            return Ok(restored);
        }

        let groups = select_new(self.model.state.tasks(), rows, progress.last_run)?;
        for RestoredRows { job, rows, tasks } in groups {
            if tasks > 0 && !self.model.jobs.contains(&job) {
                self.keep_as_absent(&job, now);
                restored.absent_jobs.push(job.to_string());
            }

            self.record(Change::Task(TaskChange::Add { rows }));
            if tasks > 0 {
                self.queues.wake(&job, now);
            }
            restored.tasks += tasks;
        }

        // The changes of one request are committed together.
        let progress = RestoreProgress { pages: page + 1, ..progress };
        self.record(Change::Task(TaskChange::Restored(progress)));
        Ok(restored)
    }

    /// Lets tasks wait for the document of their job. The backup lacks it if it came from a file.
    fn keep_as_absent(&mut self, job: &JobName, now: Timestamp) {
        let record = self.model.state.job(job).unwrap_or_else(|| JobRecord::new(now, 0));
        let absent_hours = record.absent_hours.or(Some(0));

        self.record(Change::Job(job.clone(), JobRecord { absent_hours, ..record }));
    }
}
