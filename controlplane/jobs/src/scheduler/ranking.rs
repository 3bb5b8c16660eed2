//! Indexes that find a worker for an attempt without looking at all workers.
//!
//! Each distinct set of requirements has a ranking of the workers with room for it. A ranking is
//! updated when it is used, from a log of changed workers, so that an unused ranking costs nothing.

use std::collections::{BTreeSet, VecDeque};

use super::workers::{Demand, Load, Worker};
use crate::FastMap;
use crate::state::WorkerId;

/// The log of changed workers keeps this many entries, plus one per worker. A cached ranking of
/// workers by load that has fallen further behind is rebuilt instead of updated.
const MIN_LOG_LENGTH: usize = 64;
/// Maximum total number of entries in the cached worker rankings. Beyond it, all rankings are
/// dropped and rebuilt on use.
const MAX_ENTRIES: usize = 2_000_000;

/// The workers with capacity for one set of requirements ([`Demand`]), least loaded first.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    pub(super) open: BTreeSet<(Load, WorkerId)>,
    loads: FastMap<WorkerId, Load>,
    /// The number of worker changes (joins, departures and load changes) that this ranking has been
    /// updated for.
    version: u64,
}

impl Ranking {
    fn update(&mut self, demand: &Demand, id: WorkerId, worker: Option<&Worker>) {
        if let Some(load) = self.loads.remove(&id) {
            self.open.remove(&(load, id));
        }
        if let Some(worker) = worker.filter(|it| it.suits(demand) && it.has_room(demand)) {
            let load = worker.load(demand.kind);
            self.loads.insert(id, load);
            self.open.insert((load, id));
        }
    }
}

/// A ranking of workers by load for each set of requirements, and the change log that keeps the
/// rankings current.
#[derive(Debug, Default)]
pub(super) struct Rankings {
    by_demand: FastMap<Demand, Ranking>,
    /// The IDs of recently changed workers, newest last.
    log: VecDeque<WorkerId>,
    /// The total number of worker changes so far.
    version: u64,
}

impl Rankings {
    /// Notes that a worker has joined, left or changed.
    pub(super) fn touch(&mut self, id: WorkerId, workers: usize) {
        self.version += 1;
        self.log.push_back(id);
        self.log.drain(..self.log.len().saturating_sub(workers + MIN_LOG_LENGTH));
    }

    /// The up-to-date ranking of the workers that have capacity for `demand`, least loaded first.
    pub(super) fn get(&mut self, demand: &Demand, workers: &FastMap<WorkerId, Worker>) -> &Ranking {
        let is_new = !self.by_demand.contains_key(demand);
        if is_new && self.by_demand.len() * (workers.len() + MIN_LOG_LENGTH) > MAX_ENTRIES {
            self.by_demand.clear();
        }
        let ranking = self.by_demand.entry(demand.clone()).or_default();
        let missed = usize::try_from(self.version - ranking.version).unwrap_or(usize::MAX);
        match self.log.len().checked_sub(missed) {
            Some(first) if !is_new => {
                self.log.range(first..).for_each(|id| ranking.update(demand, *id, workers.get(id)));
            }
            _ => {
                *ranking = Ranking::default();
                workers.iter().for_each(|(id, worker)| ranking.update(demand, *id, Some(worker)));
            }
        }
        ranking.version = self.version;
        ranking
    }
}
