//! Indexes of the runs, which follow each change of the state: the runs of each step, the running
//! batches, and the active runs of backfills. With them, the end of one item reads no other item.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use documents::schedule::{JobName, Step, Upstream};
use jiff::Timestamp;

use crate::FastMap;
use crate::state::{Cause, Ending, Phase, Run, RunId, State};

/// The properties of a run that the indexes depend on.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) job: JobName,
    pub(super) is_running: bool,
    /// For the waiting run of a task: the end of its backoff.
    pub(super) task_ready_at: Option<Timestamp>,
    is_active_task: bool,
    batch: RunId,
    /// The first run of the graph; `None` for a run that is neither a step nor an item.
    graph: Option<RunId>,
    ending: Option<Ending>,
    is_backfill: bool,
    /// The scheduled time, if the run [needs attention](Run::needs_attention).
    failed_instant: Option<Timestamp>,
}

impl Entry {
    pub(super) fn of(state: &State, id: RunId) -> Option<Self> {
        let run = state.run(id)?;
        let is_grouped = run.part.is_some() || matches!(run.cause, Cause::After(_));
        Some(Self {
            job: run.job.clone(),
            is_running: run.phase == Phase::Running,
            task_ready_at: match run.phase {
                // A new task is ready even if the clock was set back since it became due.
                Phase::Waiting(at) if run.task.is_some() => {
                    Some(run.tries.map_or(Timestamp::MIN, |_| at))
                }
                _ => None,
            },
            is_active_task: run.task.is_some() && run.ending().is_none(),
            batch: run.batch(id),
            graph: is_grouped.then(|| run.graph(id)),
            ending: run.ending(),
            is_backfill: state.belongs_to_backfill(id, &run),
            failed_instant: run.needs_attention().then_some(run.scheduled),
        })
    }
}

/// The numbers of a step's runs by state.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) active: u32,
    ended: [u32; Ending::ALL.len()],
}

impl Tally {
    fn counter(&mut self, ending: Option<Ending>) -> &mut u32 {
        ending.map_or(&mut self.active, |ending| &mut self.ended[ending as usize])
    }

    pub(super) fn ended_as(&self, ending: Ending) -> u32 {
        self.ended[ending as usize]
    }

    pub(super) fn total(&self) -> u32 {
        self.active + self.ended.iter().sum::<u32>()
    }

    /// The number of runs that have failed by themselves, without the cancelled ones.
    pub(super) fn failures(&self) -> u32 {
        Ending::ALL.into_iter().filter(|it| it.is_failure()).map(|it| self.ended_as(it)).sum()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.active == 0 && self.total() > 0
    }

    /// Whether all runs have succeeded. Skipped runs, such as those of cordoned workers, count too.
    pub(super) fn has_succeeded(&self) -> bool {
        self.ended_as(Ending::Succeeded) + self.ended_as(Ending::Skipped) == self.total()
    }

    /// The progress of the step, for the trigger rules of its dependents.
    pub(super) fn progress(&self) -> Step {
        match self.total() {
            0 => Step::Waiting,
            1 => {
                let ending = Ending::ALL.into_iter().find(|it| self.ended_as(*it) > 0);
                ending.map_or(Step::Running, |ending| Step::Ended(ending.outcome()))
            }
            _ => Step::Several(Upstream {
                unfinished: self.active,
                success: self.ended_as(Ending::Succeeded),
                failed: self.failures() + self.ended_as(Ending::Cancelled),
                upstream_failed: self.ended_as(Ending::UpstreamFailed),
                skipped: self.ended_as(Ending::Skipped),
            }),
        }
    }
}

#[derive(Debug, Default)]
struct StepRuns {
    runs: BTreeSet<RunId>,
    tally: Tally,
}

#[derive(Debug, Default)]
pub(super) struct RunIndex {
    /// By the first run of the graph, and the job.
    steps: FastMap<(RunId, JobName), StepRuns>,
    /// The number of running attempts, by job and by the first run of their batch.
    running: FastMap<JobName, BTreeMap<RunId, usize>>,
    /// The active runs of backfills, including those of dependent steps.
    backfills: FastMap<JobName, BTreeSet<RunId>>,
    /// The failed runs of backfills that were not dismissed, by their scheduled times.
    open_failures: FastMap<JobName, BTreeSet<(Timestamp, RunId)>>,
    /// The tasks that wait as runs, by the end of their backoff.
    queued_tasks: FastMap<JobName, BTreeSet<(Timestamp, RunId)>>,
    /// The waiting and running runs of tasks.
    active_tasks: FastMap<JobName, BTreeSet<RunId>>,
}

impl RunIndex {
    pub(super) fn new(state: &State) -> Self {
        let mut index = Self::default();
        for (id, entry) in
            state.unpacked_runs().filter_map(|(id, _)| Some((id, Entry::of(state, id)?)))
        {
            index.insert(id, &entry);
        }
        index
    }

    pub(super) fn insert(&mut self, id: RunId, entry: &Entry) {
        let job = || entry.job.clone();
        if let Some(first) = entry.graph {
            let step = self.steps.entry((first, job())).or_default();
            step.runs.insert(id);
            *step.tally.counter(entry.ending) += 1;
        }
        if entry.is_running {
            *self.running.entry(job()).or_default().entry(entry.batch).or_default() += 1;
        }
        if let Some(at) = entry.task_ready_at {
            self.queued_tasks.entry(job()).or_default().insert((at, id));
        }
        if entry.is_active_task {
            self.active_tasks.entry(job()).or_default().insert(id);
        }
        if let Some(at) = entry.failed_instant.filter(|_| entry.is_backfill) {
            self.open_failures.entry(job()).or_default().insert((at, id));
        }
        if entry.is_backfill && entry.ending.is_none() {
            self.backfills.entry(job()).or_default().insert(id);
        }
    }

    pub(super) fn remove(&mut self, id: RunId, entry: &Entry) {
        let job = &entry.job;
        if let Some(key) = entry.graph.map(|first| (first, job.clone()))
            && let Some(step) = self.steps.get_mut(&key)
            && step.runs.remove(&id)
        {
            *step.tally.counter(entry.ending) -= 1;
            if step.runs.is_empty() {
                self.steps.remove(&key);
            }
        }
        if entry.is_running
            && let Some(batches) = self.running.get_mut(job)
        {
            if let Some(count) = batches.remove(&entry.batch).filter(|count| *count > 1) {
                batches.insert(entry.batch, count - 1);
            }
            if batches.is_empty() {
                self.running.remove(job);
            }
        }
        remove_from(&mut self.backfills, job, &id);
        remove_from(&mut self.active_tasks, job, &id);
        if let Some(at) = entry.failed_instant {
            remove_from(&mut self.open_failures, job, &(at, id));
        }
        if let Some(at) = entry.task_ready_at {
            remove_from(&mut self.queued_tasks, job, &(at, id));
        }
    }

    /// The runs of a job in the graph run `first`, the oldest first. A job with items has several.
    pub(super) fn step_runs(&self, state: &State, job: &JobName, first: RunId) -> Vec<RunId> {
        match self.steps.get(&(first, job.clone())) {
            Some(step) => step.runs.iter().copied().collect(),
            None => Vec::from_iter(single_root(state, job, first).map(|_| first)),
        }
    }

    /// Counts the runs of [`Self::step_runs`], without reading them.
    pub(super) fn tally(&self, state: &State, job: &JobName, first: RunId) -> Tally {
        let mut tally = Tally::default();
        match self.steps.get(&(first, job.clone())) {
            Some(step) => tally = step.tally,
            None => single_root(state, job, first)
                .iter()
                .for_each(|it| *tally.counter(it.ending()) += 1),
        }
        tally
    }

    /// The number of a job's running attempts.
    pub(super) fn running_count(&self, job: &str) -> usize {
        self.running.get(job).map_or(0, |batches| batches.values().sum())
    }

    /// The first run of each batch of a job that has a running attempt.
    pub(super) fn running_batches(&self, job: &str) -> impl Iterator<Item = RunId> {
        self.running.get(job).into_iter().flat_map(|batches| batches.keys().copied())
    }

    /// The tasks of a job that wait as runs.
    pub(super) fn queued_tasks(&self, job: &str) -> impl Iterator<Item = RunId> {
        self.queued_tasks.get(job).into_iter().flatten().map(|(_, id)| *id)
    }

    /// The head of a job's queue: the first of [`Self::queued_tasks`], unless it is in a backoff.
    pub(super) fn ready_task(&self, job: &str, now: Timestamp) -> Option<RunId> {
        self.queued_tasks.get(job)?.first().filter(|(at, _)| *at <= now).map(|(_, id)| *id)
    }

    /// The failed runs of a job's backfills that were not dismissed, by their scheduled times.
    pub(super) fn open_failures(&self, job: &str) -> Option<&BTreeSet<(Timestamp, RunId)>> {
        self.open_failures.get(job)
    }

    pub(super) fn jobs_with_open_failures(&self) -> impl Iterator<Item = &JobName> {
        self.open_failures.keys()
    }

    pub(super) fn backfills(&self, job: &str) -> Option<&BTreeSet<RunId>> {
        self.backfills.get(job)
    }

    /// The number of a job's active runs that are tasks.
    pub(super) fn task_run_count(&self, job: &str) -> usize {
        self.active_tasks.get(job).map_or(0, BTreeSet::len)
    }

    /// The number of a job's active runs that belong to no backfill.
    pub(super) fn regular_run_count(&self, state: &State, job: &str) -> usize {
        state.runs_of(job).active.len().saturating_sub(self.backfills(job).map_or(0, BTreeSet::len))
    }
}

fn remove_from<T: Ord>(by_job: &mut FastMap<JobName, BTreeSet<T>>, job: &JobName, item: &T) {
    if by_job.get_mut(job).is_some_and(|items| items.remove(item) && items.is_empty()) {
        by_job.remove(job);
    }
}

fn single_root<'a>(state: &'a State, job: &JobName, first: RunId) -> Option<Cow<'a, Run>> {
    state.run(first).filter(|run| run.job == *job && run.graph(first) == first)
}
