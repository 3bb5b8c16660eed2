//! Runs that wait for a place: those with the highest priority first, and of those the oldest.
//!
//! Runs that need the same are in one queue, so that what has no place now is asked about once.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use jiff::Timestamp;

use super::workers::Need;
use crate::jobs::state::RunId;

type Place = (Reverse<i32>, Timestamp, RunId);

/// Where a run stands among those that wait. Its other places do not count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// It waits as if it were due then.
    pub(super) place: Timestamp,
    /// Since when it has waited for nothing but a worker.
    pub(super) since: Timestamp,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Queue(HashMap<Need, BTreeSet<Place>>);

impl Queue {
    pub(super) fn insert(&mut self, need: Need, priority: i32, since: Timestamp, run: RunId) {
        self.0.entry(need).or_default().insert((Reverse(priority), since, run));
    }

    /// The first run of each need. The heap yields the next one to start.
    pub(super) fn heads(&self) -> BinaryHeap<Reverse<(Place, Need)>> {
        self.0
            .iter()
            .filter_map(|(need, runs)| Some(Reverse((*runs.first()?, need.clone()))))
            .collect()
    }

    /// The lowest priority of all queued runs.
    pub(super) fn lowest_priority(&self) -> Option<i32> {
        self.0.values().filter_map(|runs| Some(runs.last()?.0.0)).min()
    }

    /// Removes the first run with this need, and returns the place of the next one.
    pub(super) fn pop(&mut self, need: &Need) -> Option<Place> {
        let runs = self.0.get_mut(need)?;
        runs.pop_first();
        let next = runs.first().copied();
        if next.is_none() {
            self.0.remove(need);
        }
        next
    }
}
