//! Runs that wait for a place: those with the highest priority first, and of those the oldest.
//!
//! Runs that need the same are in one queue, so that what has no place now is asked about once.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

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

    /// The first run whose need is not in `skipped`.
    pub(super) fn first(&self, skipped: &HashSet<Need>) -> Option<Head> {
        let open = self.0.iter().filter(|(need, _)| !skipped.contains(need));
        let heads = open.filter_map(|(need, runs)| Some((*runs.first()?, need)));
        let ((Reverse(priority), since, run), need) = heads.min()?;
        Some(Head { need: need.clone(), priority, since, run })
    }

    /// Removes the first run with this need.
    pub(super) fn pop(&mut self, need: &Need) {
        if let Some(runs) = self.0.get_mut(need) {
            runs.pop_first();
            if runs.is_empty() {
                self.0.remove(need);
            }
        }
    }
}

/// The run that is next to start.
pub(super) struct Head {
    pub(super) need: Need,
    pub(super) priority: i32,
    /// Its [`Turn::place`].
    pub(super) since: Timestamp,
    pub(super) run: RunId,
}
