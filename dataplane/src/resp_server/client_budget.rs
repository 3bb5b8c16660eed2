//! Enforces `maxmemory-clients`: one budget for the buffers of all Redis clients of a node.
//!
//! Each shard counts its own clients and publishes the sum. A shard within its equal share of the
//! budget does nothing more, so normal traffic reads no counter of another shard. While the node is
//! above the budget, the shards above their share close their clients, largest first.

#![forbid(unsafe_code)]

use std::cmp::Reverse;

use driver::{ConnKey, Driver, Wait};
use store::stats::Counter;

use super::RespServer;
use super::conn::{Conn, Gate, Reason};
use crate::shard::Context;

/// Smaller clients are never closed. They only have an ordinary request or reply under way.
const MIN_EVICTED_BYTES: usize = 4 << 10;
/// Interval at which an idle shard above its share checks whether the node has exceeded the budget.
const CHECK_INTERVAL_NS: u64 = 10_000_000;

/// The memory of one shard's clients, as the other shards see it.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub(crate) struct PublishedUsage {
    total: Counter,
    /// Upper bound of the largest client that the shard would close; 0 if it would close none.
    candidate: Counter,
}

/// The memory of one client.
#[derive(Clone, Copy, Debug, Default)]
struct Charge {
    bytes: usize,
    is_evictable: bool,
}

impl Charge {
    fn of(conn: &Conn) -> Self {
        // The next shard charges the connection.
        if matches!(conn.gate, Gate::Moving) {
            return Self::default();
        }

        let input = conn.input.held() + conn.input.backlog.len();
        let transaction = conn.session.transaction.as_ref().map_or(0, |it| it.memory());
        let bytes = input + transaction + conn.pending_output();

        // An export limits its own output, and may be the save of the RDB file.
        let is_exempt = conn.session.no_evict || conn.export.is_some();

        Self { bytes, is_evictable: !is_exempt && bytes >= MIN_EVICTED_BYTES }
    }
}

/// The memory of one shard's clients. Nothing is counted without a budget.
#[derive(Debug, Default)]
pub(super) struct ClientBudget {
    /// The node's budget in bytes; 0 is no limit.
    limit: usize,
    /// The shard's equal share of `limit`.
    share: usize,
    /// The bytes of each connection, by the index of its key.
    charges: Vec<usize>,
    total: usize,
    /// Upper bound of the largest evictable client. Only a recount lowers it.
    largest: usize,
}

impl ClientBudget {
    /// Records the memory of a connection whose buffers may have changed.
    #[inline]
    pub(super) fn update(&mut self, conn: &Conn) {
        if self.is_enabled() {
            self.charge(conn.key, Charge::of(conn));
        }
    }

    /// Forgets a closed connection.
    pub(super) fn release(&mut self, key: ConnKey) {
        if self.is_enabled() {
            self.charge(key, Charge::default());
        }
    }

    #[inline]
    pub(super) fn is_enabled(&self) -> bool {
        self.limit > 0
    }

    /// Shortens the wait of a shard that must close clients if those of another shard grow.
    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait) -> Wait {
        let has_other_shards = self.share < self.limit;

        if has_other_shards && self.candidate() > 0 {
            wait.at_most(CHECK_INTERVAL_NS)
        } else {
            wait
        }
    }

    fn charge(&mut self, key: ConnKey, charge: Charge) {
        // The limits of Lua filters bound their connections.
        if key.is_socketless() {
            return;
        }

        let index = key.index as usize;
        if index >= self.charges.len() {
            self.charges.resize(index + 1, 0);
        }

        let previous = std::mem::replace(&mut self.charges[index], charge.bytes);
        self.total = self.total - previous + charge.bytes;

        if charge.is_evictable {
            self.largest = self.largest.max(charge.bytes);
        }
    }

    fn candidate(&self) -> usize {
        if self.total > self.share { self.largest } else { 0 }
    }

    /// Counts all clients again. Returns the evictable ones with their bytes, largest first.
    fn recount(
        &mut self,
        clients: impl Iterator<Item = (ConnKey, Charge)>,
    ) -> Vec<(ConnKey, usize)> {
        self.charges.clear();
        self.total = 0;
        self.largest = 0;

        let mut evictable = Vec::new();
        for (key, charge) in clients {
            self.charge(key, charge);
            if charge.is_evictable {
                evictable.push((key, charge.bytes));
            }
        }

        evictable.sort_by_key(|(_, bytes)| Reverse(*bytes));
        evictable
    }

    /// Whether this shard must close its largest client.
    fn must_evict(&self, others: OtherShards) -> bool {
        let candidate = self.candidate();

        candidate > 0 && candidate >= others.candidate && self.total + others.total > self.limit
    }

    fn publish(&self, usage: &PublishedUsage) {
        usage.total.set(self.total as u64);
        usage.candidate.set(self.candidate() as u64);
    }
}

/// The combined [`PublishedUsage`] of all other shards.
#[derive(Clone, Copy, Debug, Default)]
struct OtherShards {
    total: usize,
    candidate: usize,
}

impl OtherShards {
    fn read<D: Driver>(cx: &Context<'_, D>) -> Self {
        let own = usize::from(cx.shard.id.0);
        let mut others = Self::default();

        for (_, handle) in cx.node.iter().enumerate().filter(|(shard, _)| *shard != own) {
            others.total += handle.client_memory.total.get() as usize;
            others.candidate = others.candidate.max(handle.client_memory.candidate.get() as usize);
        }

        others
    }
}

impl RespServer {
    /// Closes the largest clients while the node is above `maxmemory-clients`.
    #[inline]
    pub(super) fn enforce_client_budget<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let limit = cx.shard.settings.client_memory_limit() as usize;
        if limit != self.client_budget.limit {
            self.change_client_budget(cx, limit);
        } else if limit == 0 {
            return;
        }

        let budget = &self.client_budget;
        if budget.candidate() > 0 && budget.must_evict(OtherShards::read(cx)) {
            self.evict_clients(cx);
        }

        self.client_budget.publish(&cx.node[usize::from(cx.shard.id.0)].client_memory);
    }

    #[cold]
    fn change_client_budget<D: Driver>(&mut self, cx: &Context<'_, D>, limit: usize) {
        let share = limit / cx.node.len();
        self.client_budget = ClientBudget { limit, share, ..ClientBudget::default() };

        for conn in self.conns.iter() {
            self.client_budget.update(conn);
        }
    }

    #[cold]
    fn evict_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let clients = self.conns.iter().map(|conn| (conn.key, Charge::of(conn)));

        for (key, bytes) in self.client_budget.recount(clients) {
            self.client_budget.largest = bytes;
            if !self.client_budget.must_evict(OtherShards::read(cx)) {
                return;
            }

            self.close(cx, key, Reason::Evicted);
        }

        self.client_budget.largest = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: OtherShards = OtherShards { total: 0, candidate: 0 };

    fn key(index: u32) -> ConnKey {
        ConnKey { index, generation: 0 }
    }

    fn evictable(bytes: usize) -> Charge {
        Charge { bytes, is_evictable: true }
    }

    fn budget(shards: usize) -> ClientBudget {
        ClientBudget { limit: 1_000, share: 1_000 / shards, ..ClientBudget::default() }
    }

    #[test]
    fn the_sum_of_all_clients_counts() {
        let mut budget = budget(1);
        budget.charge(key(0), evictable(600));
        budget.charge(key(7), evictable(400));
        assert!(!budget.must_evict(ALONE));

        budget.charge(key(7), evictable(401));
        assert!(budget.must_evict(ALONE));

        budget.release(key(0));
        assert_eq!(budget.total, 401);
        assert!(!budget.must_evict(ALONE));
    }

    #[test]
    fn a_shard_exceeds_its_share_until_it_has_the_largest_client_of_a_full_node() {
        let mut budget = budget(4);
        budget.charge(key(0), evictable(500));

        assert!(!budget.must_evict(OtherShards { total: 500, candidate: 300 }));
        assert!(!budget.must_evict(OtherShards { total: 700, candidate: 700 }));
        assert!(budget.must_evict(OtherShards { total: 700, candidate: 400 }));
    }

    #[test]
    fn exempt_clients_count_but_are_no_candidates() {
        let mut budget = budget(1);
        let exempt = Charge { bytes: 2_000, is_evictable: false };
        budget.charge(key(0), exempt);
        assert!(!budget.must_evict(ALONE));

        let clients = [(key(0), exempt), (key(1), evictable(10)), (key(2), evictable(20))];
        assert_eq!(budget.recount(clients.into_iter()), [(key(2), 20), (key(1), 10)]);
        assert!(budget.must_evict(ALONE));
    }
}
