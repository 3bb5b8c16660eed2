//! Runs that wait for a worker, by priority, by the turns of task queues, and then by age.
//!
//! Runs with the same requirements share a queue, so that unsatisfiable requirements are checked
//! once per pass.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use jiff::Timestamp;

use super::workers::RunRequirements;
use crate::state::RunId;

/// The precedence of a waiting run. Lower ranks start first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) priority: Reverse<i32>,
    /// Whether the run belongs to a backfill. Such runs start after all others of the same
    /// priority.
    pub(super) is_backfill: bool,
    /// For a task, the [turn](crate::queues::Queues::turn) of its queue. Other runs have 0, so that
    /// they never wait for a backlog.
    pub(super) turn: u64,
}

pub(super) type Place = (Rank, Timestamp, RunId);

/// A waiting run's current queue position.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// The time by which the run is ordered in the queue.
    pub(super) place: Timestamp,
    /// The time since which the run has waited only for a worker.
    pub(super) since: Timestamp,
}

/// The runs that wait for a worker, grouped by their requirements.
#[derive(Debug, Default)]
pub(super) struct RunQueue(HashMap<RunRequirements, BTreeSet<Place>>);

impl RunQueue {
    pub(super) fn insert(
        &mut self,
        need: RunRequirements,
        rank: Rank,
        since: Timestamp,
        run: RunId,
    ) {
        self.0.entry(need).or_default().insert((rank, since, run));
    }

    /// Returns a heap of the first queued run for each set of worker requirements ([`RunRequirements`]). The
    /// top of the heap is the next run to start.
    pub(super) fn heads(&self) -> BinaryHeap<Reverse<(Place, RunRequirements)>> {
        self.0
            .iter()
            .filter_map(|(need, runs)| Some(Reverse((*runs.first()?, need.clone()))))
            .collect()
    }

    /// The lowest priority of all queued runs.
    pub(super) fn lowest_priority(&self) -> Option<i32> {
        self.0.values().filter_map(|runs| Some(runs.last()?.0.priority.0)).min()
    }

    /// The timestamp and run ID of every queue entry, including stale entries of runs that were
    /// since requeued or cancelled.
    pub(super) fn runs(&self) -> impl Iterator<Item = (Timestamp, RunId)> {
        self.0.values().flatten().map(|(_, since, run)| (*since, *run))
    }

    /// The number of entries, including stale ones.
    pub(super) fn len(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    /// The timestamp and run ID at the head of up to `max` queues, of which there is one per set of
    /// worker requirements. The entries may be stale.
    pub(super) fn oldest_runs(&self, max: usize) -> impl Iterator<Item = (Timestamp, RunId)> {
        self.0.values().filter_map(BTreeSet::first).take(max).map(|(_, since, run)| (*since, *run))
    }

    /// The first run queued for `need`.
    pub(super) fn head(&self, need: &RunRequirements) -> Option<Place> {
        self.0.get(need)?.first().copied()
    }

    pub(super) fn remove(&mut self, need: &RunRequirements, place: Place) {
        if self.0.get_mut(need).is_some_and(|runs| runs.remove(&place) && runs.is_empty()) {
            self.0.remove(need);
        }
    }
}
