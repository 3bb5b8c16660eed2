//! Follows the budget in each turn, and holds the producers of replies while it is exceeded.

#![forbid(unsafe_code)]

use driver::conn::NEW_BUFFER_BYTES;
use driver::{ConnKey, Driver};
use replication::millis;
use shards::room::{self, Need};
use shards::time::Nanos;

use super::node_usage::OtherShards;
use super::{ClientBudget, MAX_PUBLISHER_WAIT, MIN_EVICTED_BYTES};
use crate::resp_server::RespServer;
use crate::resp_server::budget_hold::Hold;
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::shard::Context;

/// Minimum interval between two counts of all clients.
const RECOUNT_INTERVAL: Nanos = millis(2);
/// Number of buffers that a shard keeps for reuse even without room.
const MIN_POOLED_BUFFERS: usize = 16;

/// The node's current budget in bytes; 0 is no limit.
#[inline(always)]
fn client_limit<D: Driver>(cx: &Context<'_, D>) -> usize {
    let configured = cx.shard.settings.client_memory_limit();
    cx.node[0].memory_pressure.client_limit(configured) as usize
}

/// The size of the shard's large values that no key holds.
pub(super) fn unstored_bytes<D: Driver>(cx: &Context<'_, D>) -> usize {
    cx.shard.store.memory_used().saturating_sub(cx.shard.store.memory_of_keys())
}

impl RespServer {
    /// The shard's budget, in which the Redis proxy also counts its clients.
    pub(crate) fn client_budget(&mut self) -> &mut ClientBudget {
        &mut self.client_budget
    }

    /// Starts to count if new settings have introduced a budget. At the end of the turn, its
    /// commands could already have built many times the budget.
    #[cold]
    pub(crate) fn start_client_budget<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let limit = client_limit(cx);
        if limit > 0 && !self.client_budget.is_enabled() {
            self.change_client_budget(cx, limit);
        }
    }

    /// Holds producers and closes the largest clients while the node is above `maxmemory-clients`.
    #[inline(always)]
    pub(in crate::resp_server) fn enforce_client_budget<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) {
        let limit = client_limit(cx);
        if limit != 0 || self.client_budget.limit != 0 || self.budget_hold.is_active() {
            self.enforce_client_limit(cx, limit);
        }
    }

    #[inline(never)]
    fn enforce_client_limit<D: Driver>(&mut self, cx: &mut Context<'_, D>, limit: usize) {
        if limit != self.client_budget.limit {
            self.change_client_budget(cx, limit);
        }

        if self.pool.len() > MIN_POOLED_BUFFERS && cx.shard.memory_ceiling > 0 {
            self.shrink_pool_if_short();
        }

        self.client_budget.unstored = unstored_bytes(cx);
        if self.is_near_client_budget(cx) {
            self.reduce_client_memory(cx);
        }

        self.client_budget.publish(&cx.node[usize::from(cx.shard.id.0)].client_memory);
    }

    /// Frees the buffers that a burst has left behind, which count for no client.
    fn shrink_pool_if_short(&mut self) {
        if room::current().is_some_and(|room| room.above(Need::Buffer) < 0) {
            self.pool.shrink(MIN_POOLED_BUFFERS * NEW_BUFFER_BYTES);
        }
    }

    #[inline]
    fn is_near_client_budget<D: Driver>(&self, cx: &Context<'_, D>) -> bool {
        self.client_budget.candidate() > 0
            || self.budget_hold.is_active()
            || !cx.node[0].budget_holds.is_empty()
    }

    /// Enforces the budget between two commands, if it is close. A batch can otherwise build many
    /// times the budget.
    #[inline]
    pub(in crate::resp_server) fn check_client_budget<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) {
        if self.client_budget.is_enabled() && self.is_near_client_budget(cx) {
            self.enforce_client_budget(cx);
        }
    }

    /// Charges the client `key` if it has long replies, and then [checks](Self::check_client_budget)
    /// the budget.
    #[inline]
    pub(in crate::resp_server) fn charge_long_replies<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        if !self.client_budget.is_enabled() {
            return;
        }

        match self.conns.peek(key).filter(|conn| conn.has_long_replies()) {
            Some(conn) => {
                self.client_budget.update(conn);
                if self.client_budget.may_wait_for_reader(conn) {
                    // Only a routed request can wait.
                    self.cross.get_or_insert_with(|| CrossShard::new(cx.shard.id, cx.now));
                }
                self.enforce_client_budget(cx);
            }
            None => self.check_client_budget(cx),
        }
    }

    #[cold]
    fn change_client_budget<D: Driver>(&mut self, cx: &Context<'_, D>, limit: usize) {
        let share = limit / cx.node.len();

        // Near the end of the memory, each sample moves the limit. That must not restart an excess.
        if limit > 0 && self.client_budget.is_enabled() {
            self.client_budget.limit = limit;
            self.client_budget.share = share;
            return;
        }

        let slow_subscribers = std::mem::take(&mut self.client_budget.slow_subscribers);
        self.client_budget =
            ClientBudget { limit, share, slow_subscribers, ..ClientBudget::default() };

        for conn in self.conns.iter() {
            self.client_budget.update(conn);
        }
    }

    #[cold]
    fn reduce_client_memory<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = cx.now.mono;
        let others = OtherShards::read(cx);
        self.client_budget.configured = cx.shard.settings.client_memory_limit() as usize;

        let mut hold = self.client_budget.follow_excess(others, now);
        if hold != Hold::None && now >= self.client_budget.next_recount {
            self.client_budget.next_recount = now.after(RECOUNT_INTERVAL);
            self.hold_publishers(cx);
            self.evict_clients(cx, hold);
            hold = self.client_budget.follow_excess(others, now);
        }

        cx.node[usize::from(cx.shard.id.0)].slow_topics.set_holding(hold != Hold::None);
        let retried = self.budget_hold.update(hold, &cx.node[0].budget_holds, now);
        if retried.is_empty() && !self.budget_hold.is_active() {
            return;
        }

        // Held requests need the cross-shard queues, even on a single-shard node.
        let cross = self.cross.get_or_insert_with(|| CrossShard::new(cx.shard.id, cx.now));
        for key in retried {
            if let Some(conn) = self.conns.get(key) {
                conn.make_runnable(&mut cross.runnable);
            }
        }
    }

    /// Makes the publishers of the subscribers with unread messages wait, as long as those have time left.
    fn hold_publishers<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let ClientBudget { uncounted_wait, slow_subscribers, proxied, .. } =
            &mut self.client_budget;
        let waited = std::mem::take(uncounted_wait);
        let has_time_left = |total: &mut Nanos| {
            *total = total.after(waited);
            *total < MAX_PUBLISHER_WAIT
        };
        let mut slow = Vec::new();

        for conn in self.conns.iter_mut() {
            if conn.session.is_subscriber()
                && conn.pending_output() >= MIN_EVICTED_BYTES
                && has_time_left(&mut conn.publisher_wait)
            {
                slow.extend(conn.session.topics.as_deref().map(|topics| (conn.key, topics)));
            }
        }
        for client in proxied.clients.iter_mut().flatten() {
            if client.charge.is_subscriber
                && client.output >= MIN_EVICTED_BYTES
                && has_time_left(&mut client.publisher_wait)
            {
                slow.extend(proxied.topics.get(&client.key).map(|topics| (client.key, topics)));
            }
        }

        slow_subscribers.publish(&slow, &cx.node[usize::from(cx.shard.id.0)].slow_topics);
    }
}
