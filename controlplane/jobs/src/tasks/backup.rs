//! The tasks of a backup: pages of rows in their stored form, and the checks before they return.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use documents::schedule::{Delivery, JobName};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ids::id_key;
use super::rows::{Row, Rows};
use super::table::Tasks;
use super::task::{Millis, Stage, Task, millis, pack_progress};
use crate::state::{Ending, Phase, Run, RunId, State};

/// Size from which the rows continue on the next page. A restore commits a page at once, and large
/// log entries delay the heartbeats of Raft.
const PAGE_BYTES: usize = if cfg!(test) { 200 } else { 512 << 10 };

/// The highest number of attempts, failures or checks of a restored task. The scheduler adds them up.
const MAX_COUNT: u32 = 1 << 30;

/// The status message of a task whose attempt was running.
const INTERRUPTED: &str = "it was running during the backup";

/// The first row of a page. The IDs come last, so that a task which ends during the export is in
/// the backup at least once.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum TaskCursor {
    /// The first task of the first job.
    #[default]
    Start,
    /// A job, and the number of one of its tasks.
    Task(String, u64),
    /// The end time and the number of a finished task whose ID is remembered.
    Id(u64, u64),
}

/// A part of all tasks.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExportedTasks {
    /// Groups of rows in Base64, separated by spaces. Empty if there are none.
    pub rows: String,
    /// The number of tasks in `rows`.
    pub tasks: u64,
    /// The highest number of a run so far.
    pub last_run: u64,
    /// The start of the next page, if there is one.
    pub next: Option<TaskCursor>,
    /// Why the page comes from a copy of the state that may be old, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
}

/// How far the tasks of a backup are restored. It outlasts these tasks, so that a repeated restore
/// runs none of them again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreProgress {
    /// The checksum that identifies the backup.
    pub(crate) backup: String,
    /// The backup's highest number of a run. The numbers up to it are reserved for its tasks.
    pub(crate) last_run: RunId,
    /// The number of pages that are restored.
    pub(crate) pages: u64,
    /// The jobs whose tasks must not start before the restore has finished.
    #[serde(default)]
    pub(crate) held: BTreeSet<JobName>,
    #[serde(default)]
    pub(crate) collisions: Collisions,
}

/// The IDs of a backup that were enqueued again before its tasks were restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Collisions {
    /// The unfinished and failed tasks that were dropped, since a newer task has their ID.
    pub dropped: u64,
    /// The finished tasks whose ID has started a second task.
    pub repeated: u64,
}

/// A page is not what an export writes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the tasks of the backup are damaged")]
pub struct DamagedTasks;

impl ExportedTasks {
    /// Takes rows of `job` while the page has room. Returns whether it has taken all.
    fn fill(
        &mut self,
        job: &str,
        rows: &mut std::iter::Peekable<impl Iterator<Item = Row>>,
    ) -> bool {
        let room = PAGE_BYTES.saturating_sub(self.rows.len());
        let mut counted = rows.by_ref().inspect(|row| {
            self.tasks += u64::from(matches!(row, Row::Task(..)));
        });

        if room > 0
            && let Some(Rows(bytes)) = Rows::encode(job, &mut counted, room)
        {
            self.rows.extend((!self.rows.is_empty()).then_some(' '));
            STANDARD.encode_string(bytes, &mut self.rows);
        }
        rows.peek().is_none()
    }
}

/// The page that begins at `cursor`.
pub(crate) fn export(
    state: &State,
    cursor: &TaskCursor,
    delivery_of: impl Fn(&JobName) -> Delivery,
    now: Timestamp,
) -> ExportedTasks {
    let table = state.tasks();
    let mut page = ExportedTasks { last_run: state.next_run().0 - 1, ..ExportedTasks::default() };

    for (job, tasks) in table.jobs() {
        let first = match cursor {
            TaskCursor::Task(name, run) if **job == **name => RunId(*run),
            TaskCursor::Task(name, _) if **job < **name => continue,
            TaskCursor::Start | TaskCursor::Task(..) => RunId(0),
            TaskCursor::Id(..) => break,
        };

        let delivery = delivery_of(job);
        let rows = tasks.iter_from(first).filter_map(|(id, task)| {
            let stage = saved_stage(task, job, state.unpacked_run(*id), delivery, now)?;
            Some(Row::Task(*id, Task { packed: task.packed.clone(), stage }))
        });
        let mut rows = rows.peekable();
        if !page.fill(job, &mut rows) {
            page.next = rows.peek().map(|row| TaskCursor::Task(job.to_string(), row.run().0));
            return page;
        }
    }

    let first = match *cursor {
        TaskCursor::Id(ended, run) => (ended, RunId(run)),
        TaskCursor::Start | TaskCursor::Task(..) => (0, RunId(0)),
    };
    // An outcome precedes its ID. If a page ends between them, the next one has both.
    let rows = table.ids.remembered_from(first).flat_map(|(key, run, ended)| {
        let outcome = table.outcome(run).map(|outcome| Row::Outcome(run, outcome.clone()));
        outcome.into_iter().chain([Row::Remembered(key, run, ended)])
    });
    let mut rows = rows.peekable();
    if !page.fill("", &mut rows) {
        page.next = rows.find_map(|row| match row {
            Row::Remembered(_, run, ended) => Some(TaskCursor::Id(ended, run.0)),
            Row::Task(..) | Row::Outcome(..) => None,
        });
    }
    page
}

/// The stage in which a task returns. It is no run there, and has no output on any worker. `None`
/// for a task that is being cancelled.
fn saved_stage(
    task: &Task,
    job: &JobName,
    run: Option<&Run>,
    delivery: Delivery,
    now: Timestamp,
) -> Option<Stage> {
    let mut run = match run {
        Some(run) if run.cancelled && run.ending().is_none() => return None,
        Some(run) if run.phase == Phase::Waiting(run.scheduled) && run.tries.is_none() => {
            return Some(Stage::New);
        }
        Some(run) => run.clone(),
        None if matches!(task.stage, Stage::Parked(_)) => task.run(job),
        None => return Some(Stage::New),
    };

    if run.phase == Phase::Running {
        run.phase = match delivery {
            Delivery::AtLeastOnce => Phase::Waiting(now),
            Delivery::AtMostOnce => Phase::Ended(Ending::Unknown, now),
        };
        run.detail = INTERRUPTED.into();
    }
    run.workers.clear();
    Some(Stage::Parked(pack_progress(&run)))
}

/// The rows of one job that a restore adds, or remembered IDs.
pub(crate) struct RestoredRows {
    /// Empty for IDs.
    pub(crate) job: JobName,
    pub(crate) rows: Rows,
    /// The numbers of the tasks in `rows`.
    pub(crate) numbers: Vec<RunId>,
}

/// Checks the `rows` of an [`ExportedTasks`], and returns those that `table` lacks. An application
/// may have enqueued a task with the same ID again, which then stays the only one, and is
/// counted in `collisions`.
pub(crate) fn select_new(
    table: &Tasks,
    page: &str,
    last_run: RunId,
    collisions: &mut Collisions,
) -> Result<Vec<RestoredRows>, DamagedTasks> {
    let mut restored = Vec::new();
    let mut numbers = std::collections::HashSet::new();

    for group in page.split_whitespace() {
        let stored = Rows(Arc::from(STANDARD.decode(group).map_err(|_| DamagedTasks)?));
        let (job, rows) = stored.decode();
        let rows: Vec<Row> = rows.collect();

        // Decoding stops at the first byte that it does not understand.
        let is_whole =
            Rows::encode(job, &mut stored.decode().1, usize::MAX).as_ref() == Some(&stored);
        let mut is_valid = |row: &Row| {
            (1..=last_run.0).contains(&row.run().0)
                && is_well_formed(job, row)
                && (!matches!(row, Row::Task(..)) || numbers.insert(row.run()))
        };
        if !is_whole || !rows.iter().all(&mut is_valid) {
            return Err(DamagedTasks);
        }

        let new = without_known(table, job, rows, collisions);
        let numbers = new.iter().filter(|row| matches!(row, Row::Task(..))).map(Row::run).collect();
        let rows = Rows::encode(job, &mut new.into_iter(), usize::MAX);
        restored.extend(rows.map(|rows| RestoredRows { job: job.into(), rows, numbers }));
    }
    Ok(restored)
}

fn is_well_formed(job: &str, row: &Row) -> bool {
    let is_time = |at: Millis| at <= millis(Timestamp::MAX);

    match row {
        Row::Task(_, task) => {
            let fields = task.fields();
            !job.is_empty()
                && is_time(fields.created.saturating_add(fields.delay))
                && task.position().is_some_and(|(at, _)| is_time(at))
                && has_plausible_counts(&task.run(&job.into()))
        }
        Row::Remembered(.., ended) => job.is_empty() && is_time(*ended),
        Row::Outcome(_, outcome) => job.is_empty() && outcome.has_id && is_time(outcome.ended),
    }
}

fn has_plausible_counts(run: &Run) -> bool {
    let attempts = run.tries.map_or(0, |tries| tries.count);
    let checks = run.wait.map_or(0, |wait| wait.checks);

    attempts.max(checks).max(run.failures) <= MAX_COUNT
}

fn without_known(
    table: &Tasks,
    job: &str,
    rows: Vec<Row>,
    collisions: &mut Collisions,
) -> Vec<Row> {
    let mut new = Vec::new();
    let mut outcome = None;

    for row in rows {
        match &row {
            Row::Task(run, task) => {
                let owner = id_key(job, task.fields().id).and_then(|key| table.ids.get(key));
                collisions.dropped += u64::from(owner.is_some_and(|owner| owner != *run));

                let is_known = owner.is_some()
                    || table.of(job).is_some_and(|tasks| tasks.details(*run).is_some());
                new.extend((!is_known).then_some(row));
            }
            Row::Outcome(..) => outcome = Some(row),
            Row::Remembered(key, run, _) => {
                let outcome = outcome.take().filter(|it| it.run() == *run);
                if let Some(owner) = table.ids.get(*key) {
                    // A task that has ended during the export is in the backup twice.
                    collisions.repeated += u64::from(owner != *run);
                } else {
                    new.extend(outcome);
                    new.push(row);
                }
            }
        }
    }
    new
}
