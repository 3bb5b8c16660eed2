//! Enforces `maxmemory-clients`: one budget for the memory of all Redis clients of a node.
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
/// New replies from which a client is charged before the end of the event loop iteration.
const LONG_REPLY_BYTES: usize = 64 << 10;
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

        let input = conn.input.held() + conn.input.backlog.len() + conn.blocked_memory();
        let bytes = input + conn.session.memory() + conn.pending_output();

        // An export limits its own output, and may be the save of the RDB file.
        let is_exempt = conn.session.no_evict || conn.export.is_some();

        Self { bytes, is_evictable: !is_exempt && bytes >= MIN_EVICTED_BYTES }
    }
}

/// The memory of one shard's clients. Nothing is counted without a budget.
#[derive(Debug, Default)]
pub(crate) struct ClientBudget {
    /// The node's budget in bytes; 0 is no limit.
    limit: usize,
    /// The shard's equal share of `limit`.
    share: usize,
    /// The bytes of each connection, by the index of its key.
    charges: Vec<usize>,
    total: usize,
    /// Upper bound of the largest evictable client. Only a recount lowers it.
    largest: usize,
    proxied: ProxiedClients,
}

/// The clients of the proxy port, which the Redis proxy owns and closes.
#[derive(Debug, Default)]
struct ProxiedClients {
    /// The last reported memory of each client, by the index of its key.
    charges: Vec<Option<(ConnKey, Charge)>>,
    /// Clients that the proxy has yet to close.
    evicted: Vec<ConnKey>,
    /// Whether all clients have been reported since the limit changed.
    are_counted: bool,
}

impl ClientBudget {
    /// Records the memory of a client of the proxy port.
    #[inline]
    pub(crate) fn update_proxied(&mut self, key: ConnKey, bytes: usize) {
        if !self.is_enabled() {
            return;
        }

        let index = key.index as usize;
        if index >= self.proxied.charges.len() {
            self.proxied.charges.resize(index + 1, None);
        }

        let charge = Charge { bytes, is_evictable: bytes >= MIN_EVICTED_BYTES };
        let previous = self.proxied.charges[index].replace((key, charge));
        self.total -= previous.map_or(0, |(_, it)| it.bytes);
        self.add(charge);
    }

    /// Forgets a client of the proxy port. Returns `false` if `key` is no such client.
    pub(crate) fn release_proxied(&mut self, key: ConnKey) -> bool {
        let entry = self.proxied.charges.get_mut(key.index as usize);
        let Some((_, charge)) = entry.and_then(|it| it.take_if(|(known, _)| *known == key)) else {
            return false;
        };

        self.total -= charge.bytes;
        true
    }

    /// Takes a client of the proxy port that must be closed.
    pub(crate) fn next_evicted_proxied(&mut self) -> Option<ConnKey> {
        self.proxied.evicted.pop()
    }

    /// Whether the proxy must now report all its clients. It is true once for each new limit.
    pub(crate) fn take_proxied_recount(&mut self) -> bool {
        self.is_enabled() && !std::mem::replace(&mut self.proxied.are_counted, true)
    }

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
    pub(crate) fn is_enabled(&self) -> bool {
        self.limit > 0
    }

    /// Shortens the wait of a shard that must close clients if those of another shard grow, or
    /// whose proxy has clients to close.
    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait) -> Wait {
        let has_other_shards = self.share < self.limit;

        if !self.proxied.evicted.is_empty() {
            Wait::Poll
        } else if has_other_shards && self.candidate() > 0 {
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

        self.total -= std::mem::replace(&mut self.charges[index], charge.bytes);
        self.add(charge);
    }

    fn add(&mut self, charge: Charge) {
        self.total += charge.bytes;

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

        for index in 0..self.proxied.charges.len() {
            let Some((key, charge)) = self.proxied.charges[index] else { continue };
            self.add(charge);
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
    /// The shard's budget, in which the Redis proxy also counts its clients.
    pub(crate) fn client_budget(&mut self) -> &mut ClientBudget {
        &mut self.client_budget
    }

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

    /// Enforces the budget amid a batch, if the client `key` has long replies. A batch can otherwise
    /// build many times the budget.
    #[inline]
    pub(super) fn charge_long_replies<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if self.client_budget.is_enabled()
            && let Some(conn) = self.conns.peek(key)
            && conn.reply.bytes.len() >= LONG_REPLY_BYTES
        {
            self.client_budget.update(conn);
            self.enforce_client_budget(cx);
        }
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

            if self.client_budget.release_proxied(key) {
                self.client_budget.proxied.evicted.push(key);
            } else {
                self.close(cx, key, Reason::Evicted);
            }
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
    fn clients_of_the_proxy_port_share_the_budget() {
        let mut budget = ClientBudget { limit: 20_000, share: 20_000, ..ClientBudget::default() };
        budget.charge(key(0), evictable(9_000));
        budget.update_proxied(key(1), 11_000);
        assert!(!budget.must_evict(ALONE));

        budget.update_proxied(key(1), 12_000);
        let order = budget.recount([(key(0), evictable(9_000))].into_iter());
        assert_eq!(order, [(key(1), 12_000), (key(0), 9_000)]);
        assert!(budget.must_evict(ALONE));

        assert!(!budget.release_proxied(ConnKey { index: 1, generation: 1 }));
        assert!(budget.release_proxied(key(1)));
        assert_eq!(budget.total, 9_000);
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
