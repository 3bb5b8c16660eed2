//! The order of a job's waiting tasks: by priority, and then by the time at which they are due.

use std::collections::BTreeMap;

use documents::shared_map::SharedMap;

use super::task::{Millis, Priority};
use crate::state::RunId;

/// One list for each priority in use, so that a delayed task holds up none of a lower priority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WaitingTasks(BTreeMap<Priority, SharedMap<(Millis, RunId), ()>>);

/// The place of a task in [`WaitingTasks`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) priority: Priority,
    pub(super) due: Millis,
    pub(super) run: RunId,
}

impl WaitingTasks {
    pub(super) fn len(&self) -> usize {
        self.0.values().map(SharedMap::len).sum()
    }

    pub(super) fn insert(&mut self, place: Place) {
        self.0.entry(place.priority).or_default().insert((place.due, place.run), ());
    }

    pub(super) fn remove(&mut self, place: Place) {
        let Some(list) = self.0.get_mut(&place.priority) else { return };

        list.remove(&(place.due, place.run));
        if list.is_empty() {
            self.0.remove(&place.priority);
        }
    }

    /// The first task of each priority, the highest priority first.
    pub(super) fn heads(&self) -> impl Iterator<Item = Place> {
        self.0.iter().rev().filter_map(|(&priority, list)| {
            let &((due, run), ()) = list.first()?;
            Some(Place { priority, due, run })
        })
    }

    /// The tasks that are due at `latest` or earlier.
    pub(super) fn due_until(&self, latest: Millis) -> impl Iterator<Item = RunId> {
        let lists = self.0.values().rev();
        let due =
            lists.flat_map(move |list| list.iter().take_while(move |((at, _), ())| *at <= latest));
        due.map(|((_, run), ())| *run)
    }

    /// The tasks that are due at `earliest` or later.
    pub(super) fn due_from(&self, earliest: Millis) -> impl Iterator<Item = RunId> {
        let lists = self.0.values().rev();
        lists.flat_map(move |list| list.iter_from(&(earliest, RunId(0)))).map(|((_, run), ())| *run)
    }
}
