//! Enforces the concurrency limits of jobs: `maxActiveRuns` and JobPools.
//!
//! A run takes its slots when it starts, not while it waits for a worker. A run that finds a limit reached is
//! parked at that limit, and is queued again when a slot is free. The counts are derived from the state.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use documents::schedule::{ConcurrencyPolicy, JobName};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use super::assignment::rank;
use super::attempts::Attempts;
use super::model::Model;
use super::queue::Rank;
use crate::queues::Queues;
use crate::state::{Cause, FencingToken, Phase, Run, RunId};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Limit {
    /// The `maxActiveRuns` limit on the running attempts of a job.
    Job(JobName),
    /// `maxActiveRuns` for the unfinished runs of the graph that begins with this job.
    Graph(JobName),
    /// Like `Graph`, but without the graph runs of backfills, for `overlapBackfills`.
    RegularGraph(JobName),
    Pool(Arc<str>),
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The runs that hold a slot of each concurrency limit. A graph run is identified by its root
    /// job's run.
    holders: HashMap<Limit, BTreeSet<RunId>>,
    /// The runs that wait for each limit, the highest priority first.
    parked: BTreeMap<Limit, BTreeSet<(Rank, RunId)>>,
    /// The limits that may have a free slot for a parked run.
    released: BTreeSet<Limit>,
    /// The graph runs that have just taken a slot, and whose first job has items. The items share
    /// that slot, so the parked ones must be queued again.
    admitted: Vec<RunId>,
    stopping: Vec<StoppingAttempt>,
}

/// An attempt of a deleted job. It keeps its slots until its worker reports its end.
#[derive(Debug)]
struct StoppingAttempt {
    token: FencingToken,
    run: RunId,
    job: JobName,
    limits: Vec<Limit>,
}

impl Slots {
    fn set(&mut self, limit: Limit, run: RunId, is_held: bool) {
        if is_held {
            self.holders.entry(limit).or_default().insert(run);
        } else if let Some(holders) = self.holders.get_mut(&limit) {
            holders.remove(&run);
            if holders.is_empty() {
                self.holders.remove(&limit);
            }
            self.released.insert(limit);
        }
    }

    fn holds(&self, limit: &Limit, run: RunId) -> bool {
        self.holders.get(limit).is_some_and(|holders| holders.contains(&run))
    }

    fn used(&self, limit: &Limit) -> usize {
        self.holders.get(limit).map_or(0, BTreeSet::len)
    }

    /// An active run of `job` that begins a backfill's graph run, and that holds a slot for which
    /// regular runs wait. Its retries and items must not wait for those runs in turn.
    pub(super) fn admitted_backfill(&self, model: &Model, job: &str) -> Option<RunId> {
        let backfills = model.index.backfills(job)?;
        let spec = &model.known(job).filter(|it| !it.spec.active.overlaps_backfills)?.spec;
        let holders = self.holders.get(&Limit::Graph(spec.name.clone()))?;
        holders.iter().find_map(|first| {
            // The runs of a batch have consecutive IDs.
            let active = *backfills.range(first..).next()?;
            (model.state.run(active)?.batch(active) == *first).then_some(active)
        })
    }

    fn free_slots(&self, model: &Model, limit: &Limit) -> usize {
        let capacity = match limit {
            Limit::Pool(pool) => model.jobs.context().pools.get(pool).copied().unwrap_or(0),
            Limit::Job(job) | Limit::Graph(job) | Limit::RegularGraph(job) => {
                model.known(job).and_then(|known| known.spec.active.max_runs).unwrap_or(usize::MAX)
            }
        };
        capacity.saturating_sub(self.used(limit))
    }

    /// Takes or releases the slots of a run whose attempt has started or ended.
    pub(super) fn count_attempt(
        &mut self,
        model: &Model,
        id: RunId,
        job: &JobName,
        is_running: bool,
    ) {
        attempt_limits(model, job).for_each(|limit| self.set(limit, id, is_running));
        if is_running {
            self.count_graph(model, id);
        }
    }

    fn count_graph(&mut self, model: &Model, step: RunId) {
        let Some(first) = model.state.run(step).map(|run| run.graph(step)) else { return };
        let has_items = model.state.run(first).is_some_and(|root| root.part.is_some());
        if has_items && admission_limit(model, first).is_some_and(|it| !self.holds(&it, first)) {
            self.admitted.push(first);
        }
        graph_limits(model, first).for_each(|limit| self.set(limit, first, true));
    }

    /// Releases the slot of a graph run. Call it while the run is still open.
    pub(super) fn release_graph(&mut self, model: &Model, first: RunId) {
        graph_limits(model, first).for_each(|limit| self.set(limit, first, false));
    }

    /// Keeps the slots of a running attempt whose job is being deleted.
    pub(super) fn keep_slots(&mut self, token: FencingToken, run: RunId, job: JobName) {
        let held = self.holders.iter().filter(|(_, runs)| runs.contains(&run));
        let limits = held.map(|(limit, _)| limit.clone()).collect();
        self.stopping.push(StoppingAttempt { token, run, job, limits });
    }

    /// Releases the slots of the attempts of deleted jobs that have ended or were lost, and returns
    /// these jobs.
    pub(super) fn release_stopped(&mut self, attempts: &Attempts) -> Vec<JobName> {
        let has_ended = |it: &mut StoppingAttempt| attempts.get(it.token).is_none();
        let ended: Vec<_> = self.stopping.extract_if(.., has_ended).collect();
        for StoppingAttempt { run, limits, .. } in &ended {
            limits.iter().for_each(|limit| self.set(limit.clone(), *run, false));
        }
        ended.into_iter().map(|it| it.job).collect()
    }

    /// A run of a deleted job with this name whose attempt has not ended yet.
    pub(super) fn stopping_run(&self, job: &str) -> Option<RunId> {
        self.stopping.iter().find(|it| *it.job == *job).map(|it| it.run)
    }

    /// Derives all slots from the state. The caller queues the waiting runs again.
    pub(super) fn recount_slots(&mut self, model: &Model) {
        let stopping = std::mem::take(self).stopping;
        for StoppingAttempt { run, limits, .. } in &stopping {
            limits.iter().for_each(|limit| self.set(limit.clone(), *run, true));
        }
        self.stopping = stopping;
        let has_started =
            |run: &Run| run.phase == Phase::Running || run.open && run.tries.is_some();
        let runs = model.state.unpacked_runs().filter(|(_, run)| has_started(run));
        let runs: Vec<_> = runs.map(|(id, run)| (id, run.job.clone(), run.phase)).collect();
        for (id, job, phase) in runs {
            match phase {
                Phase::Running => self.count_attempt(model, id, &job, true),
                _ => self.count_graph(model, id),
            }
        }
    }

    /// The first concurrency limit that has no free slot for a run.
    fn reached_limit(&self, model: &Model, id: RunId, run: &Run) -> Option<Limit> {
        // Later steps and repeated runs never wait for their graph's limit, which could deadlock with `Forbid`.
        let is_new = run.tries.is_none() && !matches!(run.cause, Cause::After(_));
        let first = run.batch(id);
        let graph = is_new.then(|| admission_limit(model, first)).flatten();
        let graph = graph.filter(|limit| !self.holds(limit, first));
        graph
            .into_iter()
            .chain(attempt_limits(model, &run.job))
            .find(|it| self.free_slots(model, it) == 0)
    }

    /// Parks a run that is about to start if it lacks a slot, and returns whether it did.
    pub(super) fn park_without_slot(&mut self, model: &Model, queues: &Queues, id: RunId) -> bool {
        let Some(run) = model.state.run(id) else { return false };
        let Some(limit) = self.reached_limit(model, id, &run) else { return false };
        let priority = model.known(&run.job).map_or(0, |known| known.spec.placement.priority);
        let rank = rank(model, queues, id, &run, priority);
        self.parked.entry(limit).or_default().insert((rank, id));
        true
    }

    /// Returns parked runs for the free slots, to be queued again.
    fn unpark(&mut self, model: &Model, runs_per_slot: usize) -> Vec<RunId> {
        let admitted = std::mem::take(&mut self.admitted);
        let items = admitted.into_iter().flat_map(|first| model.batch(first));
        let mut runs: Vec<RunId> = items.filter(|id| model.waits(*id)).collect();
        for limit in std::mem::take(&mut self.released) {
            let Some(mut parked) = self.parked.remove(&limit) else { continue };
            let (before, free) = (runs.len(), self.free_slots(model, &limit));
            let waiting = std::iter::from_fn(|| parked.pop_first()).map(|(_, id)| id);
            runs.extend(
                waiting.filter(|id| model.waits(*id)).take(free.saturating_mul(runs_per_slot)),
            );
            if !parked.is_empty() {
                self.released.extend((runs.len() > before).then(|| limit.clone()));
                self.parked.insert(limit, parked);
            }
        }
        runs
    }

    /// Names the limit that keeps a run from starting.
    pub(super) fn no_slot_reason(&self, model: &Model, id: RunId, run: &Run) -> Option<String> {
        let limit = self.reached_limit(model, id, run)?;
        let used = self.used(&limit);
        Some(match limit {
            Limit::Job(_) => format!("the job has reached maxActiveRuns, with {used} running"),
            Limit::Graph(_) | Limit::RegularGraph(_) => {
                format!("the graph has reached maxActiveRuns, with {used} unfinished")
            }
            Limit::Pool(pool) => match model.jobs.context().pools.get(&pool) {
                Some(slots) => format!("pool {pool} is full: {used} of {slots} slots are in use"),
                None => format!("there is no JobPool {pool}"),
            },
        })
    }

    /// The active run whose batch starts next when runs must not overlap: the oldest scheduled or
    /// manual run, then the oldest task, and then the oldest backfill run. An
    /// [admitted](Self::admitted_backfill) one precedes them all.
    pub(super) fn next_in_turn(&self, model: &Model, job: &str) -> Option<RunId> {
        if let Some(admitted) = self.admitted_backfill(model, job) {
            return Some(admitted);
        }
        let (active, regular) =
            (&model.state.runs_of(job).active, model.index.regular_run_count(&model.state, job));

        if (1..regular).contains(&model.index.task_run_count(job)) {
            let is_backfill = |id| model.index.backfills(job).is_some_and(|runs| runs.contains(id));
            let is_task = |id: &RunId| model.state.run(*id).is_some_and(|run| run.task.is_some());
            return active.iter().find(|id| !is_backfill(*id) && !is_task(id)).copied();
        }

        let first = *active.first()?;
        match model.index.backfills(job).filter(|runs| regular > 0 && runs.contains(&first)) {
            // Searching from the newest run skips the fewest runs of the backfill.
            Some(backfills) => {
                active.iter().rev().filter(|id| !backfills.contains(id)).nth(regular - 1).copied()
            }
            None => Some(first),
        }
    }

    /// Whether the job's concurrency policy lets the run start. Runs created together for
    /// `withItems` or `everyNode` do not block each other.
    pub(super) fn has_turn(&self, model: &Model, id: RunId, run: &Run) -> bool {
        let Some(known) = model.known(&run.job) else { return false };
        if known.spec.policy.concurrency == ConcurrencyPolicy::Allow {
            return true;
        }
        let batch = run.batch(id);
        if model.state.belongs_to_backfill(id, run)
            && model.index.regular_run_count(&model.state, &run.job) > 0
            && self.admitted_backfill(model, &run.job).is_none()
        {
            return false;
        }
        let first =
            self.next_in_turn(model, &run.job).and_then(|id| Some(model.state.run(id)?.batch(id)));
        first == Some(batch)
            && model.index.running_batches(&run.job).all(|it| it == batch)
            && self.stopping_run(&run.job).is_none()
    }
}

/// Returns the concurrency limits in which each running attempt of a job holds a slot.
fn attempt_limits(model: &Model, job: &JobName) -> impl Iterator<Item = Limit> + use<> {
    let limits = model.known(job).map(|known| known.spec.active.clone()).unwrap_or_default();
    let own = limits.max_runs.map(|_| Limit::Job(job.clone()));
    own.into_iter().chain(limits.pool.map(Limit::Pool))
}

/// The concurrency limits in which the unfinished graph run that begins with `first` holds a
/// slot.
fn graph_limits(model: &Model, first: RunId) -> impl Iterator<Item = Limit> + use<> {
    let limit = admission_limit(model, first);
    let shared_with_backfills = match &limit {
        Some(Limit::RegularGraph(job)) => Some(Limit::Graph(job.clone())),
        _ => None,
    };
    limit.into_iter().chain(shared_with_backfills)
}

/// The limit in which the graph run that begins with `first` needs a free slot to start.
fn admission_limit(model: &Model, first: RunId) -> Option<Limit> {
    let root = model.state.run(first).filter(|run| run.open)?;
    let limits = &model.known(&root.job)?.spec.active;
    limits.max_runs?;
    Some(if limits.overlaps_backfills && root.cause != Cause::Backfill {
        Limit::RegularGraph(root.job.clone())
    } else {
        Limit::Graph(root.job.clone())
    })
}

/// The use of a JobPool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PoolStatus {
    /// The name, such as `db`, or `ops/db` in the namespace ops.
    pub name: String,
    /// The maximum number of running attempts.
    pub slots: usize,
    /// The attempts that are running.
    pub running: usize,
    /// The runs that wait for a slot.
    pub waiting: usize,
}

impl Scheduler {
    /// All pools by name.
    #[must_use]
    pub fn pool_list(&self) -> Vec<PoolStatus> {
        let status = |(name, slots): (&Arc<str>, &usize)| {
            let limit = Limit::Pool(name.clone());
            let parked = self.slots.parked.get(&limit).into_iter().flatten();
            let waiting = parked.filter(|(_, id)| self.model.waits(*id));
            let waiting = waiting.map(|(_, id)| 1 + self.tasks_waiting_beside(*id)).sum();
            PoolStatus {
                name: name.to_string(),
                slots: *slots,
                running: self.slots.used(&limit),
                waiting,
            }
        };
        self.model.jobs.context().pools.iter().map(status).collect()
    }

    /// Starts the runs for which both a worker and concurrency slots are available.
    pub(super) fn launch_within_limits(&mut self, now: Timestamp) {
        // A queued run may find no worker or lack another slot. Then others get the chance.
        let mut runs_per_slot = 1_usize;
        for pass in 0.. {
            let runs = self.slots.unpark(&self.model, runs_per_slot);
            if pass > 0 && runs.is_empty() {
                break;
            }
            runs.into_iter().for_each(|id| self.enqueue(id));
            self.launch_ready(now);
            runs_per_slot = runs_per_slot.saturating_mul(if pass > 0 { 2 } else { 1 });
        }
    }
}
