//! The running attempts, by fencing token and by worker.

use std::collections::BTreeSet;

use super::workers::Demand;
use crate::FastMap;
use crate::state::{FencingToken, RunId, WorkerId};

/// A running attempt, and the capacity that it uses on its worker.
pub(super) struct Attempt {
    pub(super) run: RunId,
    pub(super) worker: WorkerId,
    pub(super) demand: Demand,
}

#[derive(Default)]
pub(super) struct Attempts {
    by_token: FastMap<FencingToken, Attempt>,
    /// Attempts by worker. Thousands of workers can expire at once, so expiring one must not scan
    /// all attempts.
    by_worker: BTreeSet<(WorkerId, FencingToken)>,
}

impl Attempts {
    pub(super) fn len(&self) -> usize {
        self.by_token.len()
    }

    pub(super) fn get(&self, token: FencingToken) -> Option<&Attempt> {
        self.by_token.get(&token)
    }

    pub(super) fn insert(&mut self, token: FencingToken, attempt: Attempt) {
        self.by_worker.insert((attempt.worker, token));
        self.by_token.insert(token, attempt);
    }

    pub(super) fn remove(&mut self, token: FencingToken) -> Option<Attempt> {
        let attempt = self.by_token.remove(&token)?;
        self.by_worker.remove(&(attempt.worker, token));
        Some(attempt)
    }

    /// The tokens and the runs of a worker's attempts.
    pub(super) fn on(&self, worker: WorkerId) -> impl Iterator<Item = (FencingToken, RunId)> {
        let all = (worker, FencingToken(0))..=(worker, FencingToken(u64::MAX));
        self.by_worker.range(all).filter_map(|(_, token)| Some((*token, self.get(*token)?.run)))
    }

    /// Removes a worker's attempts, and returns their runs.
    pub(super) fn remove_on(&mut self, worker: WorkerId) -> Vec<RunId> {
        let (tokens, runs): (Vec<_>, _) = self.on(worker).unzip();
        tokens.into_iter().for_each(|token| _ = self.remove(token));
        runs
    }
}
