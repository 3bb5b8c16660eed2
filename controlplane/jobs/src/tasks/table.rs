//! The replicated table of all tasks, and the records that change it. Clones share nearly all memory.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use documents::schedule::JobName;
use documents::shared_map::SharedMap;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::backup::RestoreProgress;
use super::ids::{TaskIds, id_key};
use super::outcomes::Outcome;
use super::request::Usage;
use super::rows::{Row, Rows};
use super::task::{
    Fields, Millis, Priority, Stage, Task, TaskInput, millis, pack_progress, timestamp,
    unpack_pairs,
};
use super::waiting::{Place, WaitingTasks};
use crate::state::{Ending, Phase, Run, RunId, instant};

/// Maximum number of tasks or IDs that one change repeats or deletes. Applying it blocks Raft.
pub(crate) const MAX_RUNS_PER_CHANGE: usize = 10_000;
/// The status message of a task that a user has made due.
pub(crate) const REPEATED: &str = "asked for once more";

/// A stored change of the tasks. Requires all nodes to have feature level 5. The `End` of a run
/// that succeeds or is cancelled also deletes its task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TaskChange {
    /// Adds tasks or remembered IDs.
    Add {
        /// They are stored after the JSON.
        #[serde(skip)]
        rows: Rows,
    },
    /// Makes a task of this job a run.
    Start(JobName, RunId),
    /// Moves the run of a task that has failed or waits for a retry back into the table.
    Park(RunId),
    /// Makes failed or waiting tasks of this job due at this time.
    Repeat(JobName, Vec<RunId>, #[serde(with = "instant")] Timestamp),
    /// Deletes waiting or failed tasks of this job at this time.
    Delete(JobName, Vec<RunId>, #[serde(with = "instant")] Timestamp),
    /// Forgets the oldest IDs whose retention has ended by this time.
    ExpireIds(#[serde(with = "instant")] Timestamp),
    /// Lets a new task of this job have this ID. A task that has it continues without one. Requires
    /// all nodes to have feature level 6.
    FreeId(JobName, String),
    /// Records how far the tasks of a backup are restored. Requires all nodes to have feature level 7.
    Restored(RestoreProgress),
}

/// The waiting task that starts next.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextTask {
    pub(crate) run: RunId,
    pub(crate) due: Timestamp,
    pub(crate) priority: Priority,
}

/// The times of a waiting task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingTimes {
    pub(crate) created: Timestamp,
    pub(crate) due: Timestamp,
    /// Whether `due` comes from the task's `at` or `delay`.
    pub(crate) is_users_choice: bool,
}

/// The data of a task that its run lacks.
pub(crate) struct TaskDetails<'a> {
    pub(crate) has_id: bool,
    pub(crate) priority: Priority,
    pub(crate) body: Option<&'a [u8]>,
    packed_headers: &'a [u8],
}

impl TaskDetails<'_> {
    pub(crate) fn headers(&self) -> documents::schedule::Variables {
        unpack_pairs(self.packed_headers)
    }
}

/// The tasks of one job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobTasks {
    all: SharedMap<RunId, Task>,
    /// The tasks that are no run, and have not failed.
    waiting: WaitingTasks,
    /// The failed tasks, by the time of their end.
    failed: SharedMap<(Millis, RunId), ()>,
    bytes: usize,
}

impl JobTasks {
    pub(crate) fn usage(&self) -> Usage {
        Usage { tasks: self.all.len(), bytes: self.bytes }
    }

    /// Whether a task is waiting or running.
    pub(crate) fn has_unfinished(&self) -> bool {
        self.all.len() > self.failed.len()
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn failed_count(&self) -> usize {
        self.failed.len()
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = RunId> {
        self.waiting.due_from(0)
    }

    /// The waiting tasks that are due.
    pub(crate) fn due(&self, now: Timestamp) -> impl Iterator<Item = RunId> {
        self.waiting.due_until(millis(now))
    }

    /// The tasks that wait after an attempt, and are no runs.
    pub(crate) fn attempted(&self) -> impl Iterator<Item = RunId> {
        let waits = |task: &Task| {
            task.stage != Stage::New && task.position().is_some_and(|(_, ending)| ending.is_none())
        };
        self.all.iter().filter(move |(_, task)| waits(task)).map(|(run, _)| *run)
    }

    /// The tasks that wait for the end of a retry's backoff.
    pub(crate) fn in_backoff(&self, now: Timestamp) -> impl Iterator<Item = RunId> {
        let has_run = |run: &RunId| self.all.get(run).is_some_and(|task| task.stage != Stage::New);
        self.waiting.due_from(millis(now) + 1).filter(has_run)
    }

    /// The tasks from the number `first` on, each with whether it has failed.
    pub(crate) fn runs_from(&self, first: RunId) -> impl Iterator<Item = (RunId, bool)> {
        let has_failed = |task: &Task| task.position().is_some_and(|(_, ending)| ending.is_some());
        self.all.iter_from(&first).map(move |(run, task)| (*run, has_failed(task)))
    }

    pub(super) fn iter_from(&self, first: RunId) -> impl Iterator<Item = &(RunId, Task)> {
        self.all.iter_from(&first)
    }

    pub(crate) fn details(&self, run: RunId) -> Option<TaskDetails<'_>> {
        let Fields { id, priority, headers, body, .. } = self.all.get(&run)?.fields();
        Some(TaskDetails { has_id: !id.is_empty(), priority, body, packed_headers: headers })
    }

    /// The tasks that have failed at `first` or later, in that order, each with the time of its end.
    pub(crate) fn failed_from(&self, first: Timestamp) -> impl Iterator<Item = (RunId, Timestamp)> {
        let failed = self.failed.iter_from(&(millis(first), RunId(0)));
        failed.map(|((at, run), ())| (*run, timestamp(*at)))
    }

    fn failed(&self) -> impl Iterator<Item = (RunId, Timestamp)> {
        self.failed_from(Timestamp::MIN)
    }

    /// The tasks from the number `first` on, each with its times if it waits in the table.
    pub(crate) fn times_from(
        &self,
        first: RunId,
    ) -> impl Iterator<Item = (RunId, Option<WaitingTimes>)> {
        self.all.iter_from(&first).map(|(run, task)| {
            let position = task.position().filter(|(_, ending)| ending.is_none());
            let times = position.map(|(due, _)| {
                let Fields { created, delay, .. } = task.fields();
                WaitingTimes {
                    created: timestamp(created),
                    due: timestamp(due),
                    is_users_choice: delay > 0 && due == created.saturating_add(delay),
                }
            });
            (*run, times)
        })
    }

    /// The first waiting task of each priority, the highest priority first.
    fn heads(&self, now: Timestamp) -> impl Iterator<Item = NextTask> {
        // A clock that was set back must not hold a task that has no delay.
        let is_immediate = |task: &Task| task.stage == Stage::New && task.fields().delay == 0;

        self.waiting.heads().map(move |Place { priority, due, run }| {
            let due = timestamp(due);
            let is_early = due > now && self.all.get(&run).is_some_and(is_immediate);
            NextTask { run, priority, due: if is_early { now } else { due } }
        })
    }

    /// The due task with the highest priority, or else the task that is due first.
    pub(crate) fn next(&self, now: Timestamp) -> Option<NextTask> {
        let due = self.heads(now).find(|task| task.due <= now);
        due.or_else(|| self.heads(now).min_by_key(|task| task.due))
    }

    /// The earliest time at which a waiting task is due.
    pub(crate) fn earliest_due(&self, now: Timestamp) -> Option<Timestamp> {
        self.heads(now).map(|task| task.due).min()
    }

    /// Adds a task to the waiting or the failed ones, unless it is a run.
    fn list(&mut self, run: RunId, task: &Task) {
        match task.position() {
            Some((at, Some(_))) => _ = self.failed.insert((at, run), ()),
            Some((due, None)) => {
                self.waiting.insert(Place { priority: task.current_priority(), due, run });
            }
            None => {}
        }
    }

    fn unlist(&mut self, run: RunId, task: &Task) {
        match task.position() {
            Some((at, Some(_))) => _ = self.failed.remove(&(at, run)),
            Some((due, None)) => {
                self.waiting.remove(Place { priority: task.current_priority(), due, run });
            }
            None => {}
        }
    }

    fn set_stage(&mut self, run: RunId, stage: Stage) {
        let Some(task) = self.all.get_mut(&run) else { return };
        let after = Task { packed: task.packed.clone(), stage };
        let before = std::mem::replace(task, after.clone());

        self.unlist(run, &before);
        self.list(run, &after);
    }
}

/// The tasks of all jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tasks {
    by_job: BTreeMap<JobName, JobTasks>,
    pub(super) ids: TaskIds,
    usage: Usage,
    /// The latest restore of a backup's tasks.
    pub(crate) restored: Option<RestoreProgress>,
}

impl Tasks {
    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }

    pub(crate) fn of(&self, job: &str) -> Option<&JobTasks> {
        self.by_job.get(job)
    }

    /// The jobs that have tasks.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = (&JobName, &JobTasks)> {
        self.by_job.iter()
    }

    /// The job whose tasks take the most space.
    pub(crate) fn largest_job(&self) -> Option<&JobName> {
        self.jobs().max_by_key(|(_, tasks)| tasks.usage().memory()).map(|(job, _)| job)
    }

    /// The number of the task with this ID, which may have finished.
    pub(crate) fn run_with_id(&self, job: &str, id: &str) -> Option<RunId> {
        self.ids.get(id_key(job, id.as_bytes())?)
    }

    /// How a task that is gone has ended.
    pub(crate) fn outcome(&self, run: RunId) -> Option<&Outcome> {
        self.ids.outcomes.get(run)
    }

    pub(crate) fn failed_of(&self, job: &str) -> Vec<RunId> {
        self.of(job).into_iter().flat_map(JobTasks::failed).map(|(run, _)| run).collect()
    }

    /// The failed tasks whose last attempt was lost, in the form of runs.
    pub(crate) fn lost(&self) -> impl Iterator<Item = (RunId, Run)> {
        self.jobs().flat_map(|(job, tasks)| {
            tasks.failed().filter_map(move |(run, _)| {
                let task = tasks.all.get(&run)?;
                (task.position()?.1 == Some(Ending::Unknown)).then(|| (run, task.run(job)))
            })
        })
    }

    pub(crate) fn input(&self, job: &str, run: RunId) -> Option<TaskInput> {
        Some(self.of(job)?.all.get(&run)?.input(run))
    }

    pub(crate) fn contains(&self, run: RunId) -> bool {
        self.by_job.values().any(|tasks| tasks.all.get(&run).is_some())
    }

    /// The lowest number of a task, or of a finished one whose outcome is kept.
    pub(crate) fn lowest_run(&self) -> Option<RunId> {
        let tasks = self.by_job.values().filter_map(|tasks| tasks.all.first()).map(|(run, _)| *run);
        tasks.chain(self.ids.outcomes.iter().next().map(|(run, _)| *run)).min()
    }

    /// Returns those of `runs` that are no tasks. Reads at most each task once.
    pub(crate) fn exclude(&self, mut runs: BTreeSet<RunId>) -> BTreeSet<RunId> {
        for JobTasks { all, .. } in self.by_job.values() {
            if all.len() < runs.len() {
                all.iter().for_each(|(run, _)| _ = runs.remove(run));
            } else {
                runs.retain(|run| all.get(run).is_none());
            }
        }
        runs
    }

    /// A waiting or failed task that is no run at present, in the form of one.
    pub(crate) fn parked_of(&self, job: &JobName, run: RunId) -> Option<Run> {
        Some(self.of(job)?.all.get(&run).filter(|task| task.stage != Stage::Started)?.run(job))
    }

    /// Like [`Self::parked_of`], for a task of any job.
    pub(crate) fn parked(&self, run: RunId) -> Option<Run> {
        self.by_job.keys().find_map(|job| self.parked_of(job, run))
    }

    /// The tasks of the selected jobs that are no runs and have numbers below `end`, the newest first.
    pub(crate) fn parked_before<F: Fn(&JobName, &JobTasks) -> bool>(
        &self,
        end: RunId,
        is_selected: F,
    ) -> impl Iterator<Item = (RunId, Run)> + use<'_, F> {
        let previous =
            |job, end| Some((self.of(JobName::as_ref(job))?.all.last_before(&end)?.0, job));
        let jobs = self.jobs().filter(|(job, tasks)| is_selected(job, tasks));
        let mut heads: BinaryHeap<_> = jobs.filter_map(|(job, _)| previous(job, end)).collect();
        let newest = std::iter::from_fn(move || {
            let (run, job) = heads.pop()?;
            heads.extend(previous(job, run));
            Some((run, job))
        });
        newest.filter_map(|(run, job)| Some((run, self.parked_of(job, run)?)))
    }

    /// How long the IDs of tasks that are gone are remembered at present.
    pub(crate) fn id_window(&self, now: Timestamp) -> Duration {
        Duration::from_millis(self.ids.window(millis(now)))
    }

    /// The earliest end among the tasks whose ID or outcome is remembered.
    pub(crate) fn oldest_remembered(&self) -> Option<Timestamp> {
        let oldest = self.ids.oldest().into_iter().chain(self.ids.outcomes.oldest_without_id());
        oldest.min().map(timestamp)
    }

    /// When the task with this ID has ended, if only its outcome is left.
    pub(crate) fn end_of(&self, job: &str, id: &str) -> Option<Timestamp> {
        Some(timestamp(self.outcome(self.run_with_id(job, id)?)?.ended))
    }

    /// Returns the highest number among the rows. A task that `original` has shares its data with that.
    pub(crate) fn add(&mut self, rows: &Rows, original: Option<&Self>) -> Option<RunId> {
        let (job, rows) = rows.decode();
        let originals = original.and_then(|original| original.of(job));
        let mut highest = None;
        let name =
            self.by_job.get_key_value(job).map_or_else(|| job.into(), |(name, _)| name.clone());
        let mut shared_names = BTreeSet::<JobName>::new();
        for row in rows {
            match row {
                Row::Remembered(key, run, at) => self.ids.remember(key, run, at),
                Row::Outcome(run, mut outcome) => {
                    match shared_names.get(&outcome.job) {
                        Some(shared) => outcome.job = shared.clone(),
                        None => _ = shared_names.insert(outcome.job.clone()),
                    }
                    self.ids.outcomes.insert(run, outcome);
                }
                Row::Task(run, mut task) => {
                    let original = originals.and_then(|tasks| tasks.all.get(&run));
                    if let Some(original) = original.filter(|it| it.packed == task.packed) {
                        task.packed = original.packed.clone();
                    }

                    let (tasks, fields) =
                        (self.by_job.entry(name.clone()).or_default(), task.fields());
                    id_key(job, fields.id).into_iter().for_each(|key| self.ids.insert(key, run));
                    tasks.bytes += fields.counted_bytes();
                    self.usage.bytes += fields.counted_bytes();
                    self.usage.tasks += 1;
                    tasks.list(run, &task);
                    tasks.all.insert(run, task);
                    highest = highest.max(Some(run));
                }
            }
        }
        highest
    }

    /// Returns the run that the task becomes.
    pub(crate) fn start(&mut self, job: &JobName, id: RunId) -> Option<Run> {
        let run = self.parked_of(job, id)?;
        self.by_job.get_mut(job)?.set_stage(id, Stage::Started);
        Some(run)
    }

    pub(crate) fn park(&mut self, id: RunId, run: &Run) {
        if let Some(tasks) = self.by_job.get_mut(&run.job) {
            tasks.set_stage(id, Stage::Parked(pack_progress(run)));
        }
    }

    pub(crate) fn repeat(&mut self, job: &JobName, id: RunId, at: Timestamp) {
        let Some(run) = self.parked_of(job, id) else { return };
        let (phase, detail) = (Phase::Waiting(timestamp(millis(at))), REPEATED.into());
        self.park(id, &Run { phase, failures: 0, wait: None, is_demoted: false, detail, ..run });
    }

    /// Deletes a task that is no run. Unless it has failed, it counts as cancelled.
    pub(crate) fn delete(&mut self, job: &JobName, id: RunId, at: Timestamp) {
        if let Some(task) = self.of(job).and_then(|tasks| tasks.all.get(&id)) {
            let run = task.run(job);
            self.finish(id, &run, at);
        }
    }

    /// Replaces a task with the outcome of its run.
    pub(crate) fn finish(&mut self, id: RunId, run: &Run, at: Timestamp) {
        // All outcomes share the name in the key.
        let Some(job) = self.by_job.get_key_value(&run.job).map(|(job, _)| job.clone()) else {
            return;
        };
        let Some(tasks) = self.by_job.get_mut(&job) else { return };
        let Some(task) = tasks.all.remove(&id) else { return };

        let fields = task.fields();
        tasks.unlist(id, &task);
        tasks.bytes -= fields.counted_bytes();
        self.usage.bytes -= fields.counted_bytes();
        self.usage.tasks -= 1;
        if tasks.all.is_empty() {
            self.by_job.remove(&job);
        }

        let key = id_key(&job, fields.id);
        let outcome = Outcome {
            job,
            ending: run.ending().unwrap_or(Ending::Cancelled),
            attempts: run.tries.map_or(0, |tries| tries.count),
            has_id: key.is_some(),
            due: fields.due(),
            ended: millis(at),
        };
        self.ids.outcomes.insert(id, outcome);
        if let Some(key) = key {
            self.ids.remember(key, id, millis(at));
        }
    }

    /// Applies [`TaskChange::FreeId`], and returns the task that had the ID.
    pub(crate) fn free_id(&mut self, job: &str, id: &str) -> Option<RunId> {
        let key = id_key(job, id.as_bytes())?;
        let run = self.ids.get(key)?;

        if let Some(tasks) = self.by_job.get_mut(job)
            && let Some(task) = tasks.all.get_mut(&run)
        {
            task.packed = Fields { id: &[], ..task.fields() }.pack().into();
            tasks.bytes -= id.len();
            self.usage.bytes -= id.len();
            self.ids.remove(key);
        } else {
            self.ids.forget(key);
        }
        Some(run)
    }

    pub(crate) fn expire_ids(&mut self, now: Timestamp) {
        self.ids.expire(millis(now), MAX_RUNS_PER_CHANGE);
    }

    /// Drops the tasks of a deleted job with their IDs, so that they can be enqueued again.
    pub(crate) fn remove_job(&mut self, job: &str) {
        let Some(tasks) = self.by_job.remove(job) else { return };
        self.usage.tasks -= tasks.all.len();
        self.usage.bytes -= tasks.bytes;
        let keys = tasks.all.iter().filter_map(|(_, task)| id_key(job, task.fields().id));
        keys.for_each(|key| self.ids.remove(key));
    }

    /// The rows that rebuild this table.
    pub(crate) fn snapshot(&self) -> impl Iterator<Item = Rows> {
        let tasks = self.jobs().flat_map(|(job, tasks)| {
            Rows::chunks(job, tasks.all.iter().map(|(run, task)| Row::Task(*run, task.clone())))
        });
        let ids = self.ids.remembered().map(|(key, run, at)| Row::Remembered(key, run, at));
        let outcomes = self.ids.outcomes.iter().map(|(run, it)| Row::Outcome(*run, it.clone()));
        tasks.chain(Rows::chunks("", ids)).chain(Rows::chunks("", outcomes))
    }

    /// Like [`Self::snapshot`], without the tasks that `copy` has. Frees each row that it has yielded.
    pub(crate) fn into_rows_missing_in(self, copy: Self) -> impl Iterator<Item = Rows> {
        let tasks = self.by_job.into_iter().flat_map(move |(job, tasks)| {
            // A copy is filled in the order of the rows.
            let copied = copy.of(&job).map_or(0, |tasks| tasks.all.len());
            let missing = tasks.all.into_entries().skip(copied);

            let mut rows = missing.map(|(run, task)| Row::Task(run, task));
            std::iter::from_fn(move || Rows::next_chunk(&job, &mut rows))
        });

        let (ids, outcomes) = self.ids.into_rows();
        tasks.chain(Rows::chunks("", ids)).chain(Rows::chunks("", outcomes))
    }
}
