//! The IDs that applications have given their tasks, so that a repeated one starts nothing.

use aws_lc_rs::digest::{Context, SHA256};
use documents::shared_map::SharedMap;
use jiff::SignedDuration;

use super::outcomes::Outcomes;
use super::rows::Row;
use super::task::Millis;
use crate::state::RunId;

/// How long the ID of a task that is gone is remembered.
pub(crate) const ID_RETENTION: SignedDuration = SignedDuration::from_hours(24);
pub(super) const RETENTION_MS: Millis = ID_RETENTION.as_millis() as Millis;
/// Maximum number of such IDs.
const MAX_REMEMBERED: usize = if cfg!(test) { 100 } else { 1_000_000 };

/// 128 bits of the SHA-256 of a job's name and an ID.
pub(super) type IdKey = [u8; 16];

/// `None` for a task without an ID.
pub(super) fn id_key(job: &str, id: &[u8]) -> Option<IdKey> {
    if id.is_empty() {
        return None;
    }
    let mut hash = Context::new(&SHA256);
    [job.as_bytes(), &[0], id].into_iter().for_each(|part| hash.update(part));
    hash.finish().as_ref().first_chunk().copied()
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TaskIds {
    runs: SharedMap<IdKey, RunId>,
    /// The IDs of tasks that are gone, by the time of that.
    remembered: SharedMap<(Millis, RunId), IdKey>,
    pub(super) outcomes: Outcomes,
}

impl TaskIds {
    pub(super) fn get(&self, key: IdKey) -> Option<RunId> {
        self.runs.get(&key).copied()
    }

    pub(super) fn insert(&mut self, key: IdKey, run: RunId) {
        self.runs.insert(key, run);
    }

    pub(super) fn remove(&mut self, key: IdKey) {
        self.runs.remove(&key);
    }

    /// Starts the retention of an ID whose task is gone.
    pub(super) fn remember(&mut self, key: IdKey, run: RunId, at: Millis) {
        self.runs.insert(key, run);
        self.remembered.insert((at, run), key);
        while self.remembered.len() > MAX_REMEMBERED {
            self.forget_oldest();
        }
    }

    /// Forgets the ID and the outcome of a task that is gone.
    pub(super) fn forget(&mut self, key: IdKey) {
        let Some(run) = self.runs.remove(&key) else { return };

        // A task that ended under an earlier release has no outcome.
        let ended = self.outcomes.get(run).map(|outcome| outcome.ended);
        let search = || self.remembered().find(|entry| entry.1 == run).map(|(.., at)| at);
        if let Some(ended) = ended.or_else(search) {
            self.remembered.remove(&(ended, run));
        }
        self.outcomes.remove(run);
    }

    pub(super) fn remembered_count(&self) -> usize {
        self.remembered.len()
    }

    pub(super) fn remembered(&self) -> impl Iterator<Item = (IdKey, RunId, Millis)> {
        self.remembered.iter().map(|((at, run), key)| (*key, *run, *at))
    }

    /// Like [`Self::remembered`], from the task with this end time and number on.
    pub(super) fn remembered_from(
        &self,
        first: (Millis, RunId),
    ) -> impl Iterator<Item = (IdKey, RunId, Millis)> {
        self.remembered.iter_from(&first).map(|((at, run), key)| (*key, *run, *at))
    }

    /// The rows of the remembered IDs, and those of the outcomes.
    pub(super) fn into_rows(self) -> (impl Iterator<Item = Row>, impl Iterator<Item = Row>) {
        let remembered = self.remembered.into_entries();
        let ids = remembered.map(|((at, run), key)| Row::Remembered(key, run, at));
        let outcomes = self.outcomes.into_entries().map(|(run, it)| Row::Outcome(run, it));

        (ids, outcomes)
    }

    pub(super) fn oldest(&self) -> Option<Millis> {
        self.remembered().next().map(|(.., at)| at)
    }

    /// Forgets up to `max` IDs, and `max` outcomes of tasks without one, whose retention has ended.
    pub(super) fn expire(&mut self, now: Millis, max: usize) {
        for _ in 0..max {
            if self.oldest().is_none_or(|at| at + RETENTION_MS > now) {
                break;
            }
            self.forget_oldest();
        }

        for _ in 0..max {
            if self.outcomes.oldest_without_id().is_none_or(|at| at + RETENTION_MS > now) {
                break;
            }
            self.outcomes.forget_oldest_without_id();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(&(position, key)) = self.remembered.first() {
            self.remembered.remove(&position);
            self.runs.remove(&key);
            self.outcomes.remove(position.1);
        }
    }

    /// How long IDs are remembered at present.
    pub(super) fn window(&self, now: Millis) -> Millis {
        let oldest = self.oldest().filter(|_| self.remembered.len() >= MAX_REMEMBERED);
        oldest.map_or(RETENTION_MS, |at| now.saturating_sub(at).min(RETENTION_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_ids_shorten_the_window() {
        let (mut ids, key) =
            (TaskIds::default(), |n: u64| id_key("mail", &n.to_le_bytes()).unwrap());
        ids.insert(key(999), RunId(999));
        for n in 1..=101 {
            assert_eq!(ids.window(n), if n <= 100 { RETENTION_MS } else { 100 });
            ids.remember(key(n), RunId(n), n);
        }
        assert_eq!([1, 2, 999].map(|n| ids.get(key(n))), [None, Some(RunId(2)), Some(RunId(999))]);
    }
}
