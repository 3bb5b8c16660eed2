//! Enforces the concurrency limits of jobs: `maxActiveRuns` and JobPools.
//!
//! A run takes its slots when it starts, not while it waits for a worker. A run that finds a limit reached is
//! parked at that limit, and is queued again when a slot is free. The counts are derived from the state.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Scheduler;
use super::queue::Rank;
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
}

/// An attempt of a deleted job. It keeps its slots until its worker reports its end.
#[derive(Debug)]
pub(super) struct StoppingAttempt {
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
            let waiting = parked.filter(|(_, id)| self.waits(*id)).count();
            PoolStatus {
                name: name.to_string(),
                slots: *slots,
                running: self.slots.used(&limit),
                waiting,
            }
        };
        self.jobs.context().pools.iter().map(status).collect()
    }

    /// Returns the concurrency limits in which each running attempt of a job holds a slot.
    fn attempt_limits(&self, job: &JobName) -> impl Iterator<Item = Limit> + use<> {
        let limits = self.known(job).map(|known| known.spec.active.clone()).unwrap_or_default();
        let own = limits.max_runs.map(|_| Limit::Job(job.clone()));
        own.into_iter().chain(limits.pool.map(Limit::Pool))
    }

    /// The concurrency limits in which the unfinished graph run that begins with `first` holds a
    /// slot.
    fn graph_limits(&self, first: RunId) -> impl Iterator<Item = Limit> + use<> {
        let limit = self.admission_limit(first);
        let shared_with_backfills = match &limit {
            Some(Limit::RegularGraph(job)) => Some(Limit::Graph(job.clone())),
            _ => None,
        };
        limit.into_iter().chain(shared_with_backfills)
    }

    /// The limit in which the graph run that begins with `first` needs a free slot to start.
    fn admission_limit(&self, first: RunId) -> Option<Limit> {
        let root = self.state.run(first).filter(|run| run.open)?;
        let limits = &self.known(&root.job)?.spec.active;
        limits.max_runs?;
        Some(if limits.overlaps_backfills && root.cause != Cause::Backfill {
            Limit::RegularGraph(root.job.clone())
        } else {
            Limit::Graph(root.job.clone())
        })
    }

    /// An active run of `job` that begins a backfill's graph run, and that holds a slot for which
    /// regular runs wait. Its retries and items must not wait for those runs in turn.
    pub(super) fn admitted_backfill(&self, job: &str) -> Option<RunId> {
        let backfills = self.index.backfills(job)?;
        let spec = &self.known(job).filter(|it| !it.spec.active.overlaps_backfills)?.spec;
        let holders = self.slots.holders.get(&Limit::Graph(spec.name.clone()))?;
        holders.iter().find_map(|first| {
            // The runs of a batch have consecutive IDs.
            let active = *backfills.range(first..).next()?;
            (self.state.run(active)?.batch(active) == *first).then_some(active)
        })
    }

    fn free_slots(&self, limit: &Limit) -> usize {
        let capacity = match limit {
            Limit::Pool(pool) => self.jobs.context().pools.get(pool).copied().unwrap_or(0),
            Limit::Job(job) | Limit::Graph(job) | Limit::RegularGraph(job) => {
                self.known(job).and_then(|known| known.spec.active.max_runs).unwrap_or(usize::MAX)
            }
        };
        capacity.saturating_sub(self.slots.used(limit))
    }

    /// Takes or releases the slots of a run whose attempt has started or ended.
    pub(super) fn count_attempt(&mut self, id: RunId, job: &JobName, is_running: bool) {
        self.attempt_limits(job).for_each(|limit| self.slots.set(limit, id, is_running));
        if is_running {
            self.count_graph(id);
        }
    }

    fn count_graph(&mut self, step: RunId) {
        let Some(first) = self.state.run(step).map(|run| run.graph(step)) else { return };
        let has_items = self.state.run(first).is_some_and(|root| root.part.is_some());
        if has_items && self.admission_limit(first).is_some_and(|it| !self.slots.holds(&it, first))
        {
            self.slots.admitted.push(first);
        }
        self.graph_limits(first).for_each(|limit| self.slots.set(limit, first, true));
    }

    /// Releases the slot of a graph run. Call it while the run is still open.
    pub(super) fn release_graph(&mut self, first: RunId) {
        self.graph_limits(first).for_each(|limit| self.slots.set(limit, first, false));
    }

    /// Keeps the slots of a running attempt whose job is being deleted.
    pub(super) fn keep_slots(&mut self, token: FencingToken, run: RunId, job: JobName) {
        let held = self.slots.holders.iter().filter(|(_, runs)| runs.contains(&run));
        let limits = held.map(|(limit, _)| limit.clone()).collect();
        self.stopping.push(StoppingAttempt { token, run, job, limits });
    }

    /// Releases the slots of the attempts of deleted jobs that have ended or were lost.
    pub(super) fn release_stopped(&mut self) {
        let has_ended = |it: &mut StoppingAttempt| self.attempts.get(it.token).is_none();
        for StoppingAttempt { run, job, limits, .. } in self.stopping.extract_if(.., has_ended) {
            limits.into_iter().for_each(|limit| self.slots.set(limit, run, false));
            self.ended_jobs.insert(job);
        }
    }

    /// A run of a deleted job with this name whose attempt has not ended yet.
    pub(super) fn stopping_run(&self, job: &str) -> Option<RunId> {
        self.stopping.iter().find(|it| *it.job == *job).map(|it| it.run)
    }

    /// Derives all slots from the state. The caller queues the waiting runs again.
    pub(super) fn recount_slots(&mut self) {
        self.slots = Slots::default();
        for StoppingAttempt { run, limits, .. } in &self.stopping {
            limits.iter().for_each(|limit| self.slots.set(limit.clone(), *run, true));
        }
        let has_started =
            |run: &Run| run.phase == Phase::Running || run.open && run.tries.is_some();
        let runs = self.state.runs().filter(|(_, run)| has_started(run));
        let runs: Vec<_> = runs.map(|(id, run)| (id, run.job.clone(), run.phase)).collect();
        for (id, job, phase) in runs {
            match phase {
                Phase::Running => self.count_attempt(id, &job, true),
                _ => self.count_graph(id),
            }
        }
    }

    /// The first concurrency limit that has no free slot for a run.
    fn reached_limit(&self, id: RunId, run: &Run) -> Option<Limit> {
        // Later steps and repeated runs never wait for their graph's limit, which could deadlock with `Forbid`.
        let is_new = run.tries.is_none() && !matches!(run.cause, Cause::After(_));
        let first = run.batch(id);
        let graph = is_new.then(|| self.admission_limit(first)).flatten();
        let graph = graph.filter(|limit| !self.slots.holds(limit, first));
        graph.into_iter().chain(self.attempt_limits(&run.job)).find(|it| self.free_slots(it) == 0)
    }

    /// Parks a run that is about to start if it lacks a slot, and returns whether it did.
    pub(super) fn park_without_slot(&mut self, id: RunId) -> bool {
        let Some(run) = self.state.run(id) else { return false };
        let Some(limit) = self.reached_limit(id, run) else { return false };
        let priority = self.known(&run.job).map_or(0, |known| known.spec.placement.priority);
        let rank = self.rank(id, run, priority);
        self.slots.parked.entry(limit).or_default().insert((rank, id));
        true
    }

    /// Starts the runs for which both a worker and concurrency slots are available.
    pub(super) fn launch_within_limits(&mut self, now: Timestamp) {
        self.unpark(1);
        self.launch_ready(now);
        // A queued run may find no worker or lack another slot. Then others get the chance.
        let mut runs_per_slot = 1_usize;
        while self.unpark(runs_per_slot) {
            self.launch_ready(now);
            runs_per_slot = runs_per_slot.saturating_mul(2);
        }
    }

    /// Queues parked runs for the free slots, and returns whether there was any.
    fn unpark(&mut self, runs_per_slot: usize) -> bool {
        let admitted = std::mem::take(&mut self.slots.admitted);
        let items = admitted.into_iter().flat_map(|first| self.batch(first));
        let mut runs: Vec<RunId> = items.filter(|id| self.waits(*id)).collect();
        for limit in std::mem::take(&mut self.slots.released) {
            let Some(mut parked) = self.slots.parked.remove(&limit) else { continue };
            let (before, free) = (runs.len(), self.free_slots(&limit));
            let waiting = std::iter::from_fn(|| parked.pop_first()).map(|(_, id)| id);
            runs.extend(
                waiting.filter(|id| self.waits(*id)).take(free.saturating_mul(runs_per_slot)),
            );
            if !parked.is_empty() {
                self.slots.released.extend((runs.len() > before).then(|| limit.clone()));
                self.slots.parked.insert(limit, parked);
            }
        }
        runs.iter().for_each(|id| self.enqueue(*id));
        !runs.is_empty()
    }

    /// Names the limit that keeps a run from starting.
    pub(super) fn no_slot_reason(&self, id: RunId, run: &Run) -> Option<String> {
        let limit = self.reached_limit(id, run)?;
        let used = self.slots.used(&limit);
        Some(match limit {
            Limit::Job(_) => format!("the job has reached maxActiveRuns, with {used} running"),
            Limit::Graph(_) | Limit::RegularGraph(_) => {
                format!("the graph has reached maxActiveRuns, with {used} unfinished")
            }
            Limit::Pool(pool) => match self.jobs.context().pools.get(&pool) {
                Some(slots) => format!("pool {pool} is full: {used} of {slots} slots are in use"),
                None => format!("there is no JobPool {pool}"),
            },
        })
    }
}
