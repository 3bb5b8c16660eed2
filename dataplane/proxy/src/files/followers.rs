//! Requests that wait for the lookup of another request, so that a hot file is looked up only once.

use std::collections::{HashMap, VecDeque};

use base::time::Now;

use super::Lookup;
use crate::exchange::ExchangeId;

/// The requests of one shard that share a lookup in progress.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// The waiting requests, by the ID of their lookup.
    waiting: HashMap<u64, Group>,
    waiting_count: usize,
    ready: VecDeque<(ExchangeId, Lookup)>,
}

#[derive(Debug, Default)]
struct Group {
    /// The requests that arrived before the lookup began. Its result is recent enough for them.
    early: Vec<ExchangeId>,
    late: Option<LateFollowers>,
}

/// The requests that arrived after their lookup had begun, and so perhaps after a change of its file.
#[derive(Debug)]
pub(super) struct LateFollowers {
    pub(super) exchanges: Vec<ExchangeId>,
    pub(super) last_arrival: Now,
}

impl Followers {
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting_count
    }

    /// Adds a request to a lookup that has already begun.
    pub(super) fn join(&mut self, lookup_id: u64, exchange: ExchangeId, now: Now) {
        let group = self.waiting.entry(lookup_id).or_default();
        let late =
            group.late.get_or_insert(LateFollowers { exchanges: Vec::new(), last_arrival: now });

        late.exchanges.push(exchange);
        late.last_arrival = now;
        self.waiting_count += 1;
    }

    /// Adds requests to a lookup that has yet to begin.
    pub(super) fn join_early(&mut self, lookup_id: u64, exchanges: Vec<ExchangeId>) {
        self.waiting_count += exchanges.len();
        self.waiting.entry(lookup_id).or_default().early.extend(exchanges);
    }

    /// Gives the result of a lookup to its followers. If it is no longer current, the late ones are
    /// returned instead, and need another lookup.
    pub(super) fn complete(
        &mut self,
        lookup_id: u64,
        lookup: &Lookup,
        is_current: impl FnOnce() -> bool,
    ) -> Option<LateFollowers> {
        let Group { mut early, mut late } = self.waiting.remove(&lookup_id)?;
        self.waiting_count -= early.len() + late.as_ref().map_or(0, |late| late.exchanges.len());

        if let Some(late) = late.take_if(|_| is_current()) {
            early.extend(late.exchanges);
        }
        self.ready.extend(early.into_iter().map(|exchange| (exchange, lookup.clone())));

        late
    }

    pub(super) fn pop_ready(&mut self) -> Option<(ExchangeId, Lookup)> {
        self.ready.pop_front()
    }
}
