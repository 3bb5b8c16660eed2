//! Chooses and closes the clients that keep the node above its budget.

#![forbid(unsafe_code)]

use std::cmp::Reverse;

use driver::{ConnKey, Driver};
use replication::millis;
use shards::room::{self, Need};
use shards::time::Nanos;

use super::charge::Charge;
use super::enforce::unstored_bytes;
use super::node_usage::OtherShards;
use super::pops::POP_READ_TIME;
use super::{DELIVERY_POLL_DELAY, MAX_PUBLISHER_WAIT, MIN_EVICTED_BYTES, READ_TIME};
use crate::resp_server::RespServer;
use crate::resp_server::budget_hold::Hold;
use crate::resp_server::conn::Reason;
use crate::shard::Context;

/// How long subscribers may read once an excess has grown. The growth may be messages that were on their
/// way between shards.
const MAX_GROWN_EXCESS: Nanos = millis(1_000);

impl RespServer {
    pub(super) fn evict_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>, hold: Hold) {
        let now = cx.now.mono;

        // The time to read runs for all clients at once, so that stuck ones cause only one hold.
        self.client_budget.proxied.watch_outputs(now);
        self.client_budget.proxied.poll_subscribers(&*cx.driver, now);
        for conn in self.conns.iter_mut().filter(|conn| conn.send.in_flight() > 0) {
            store::pace::lookup();
            if !conn.session.is_subscriber() {
                conn.send.look(cx.driver, conn.key, now);
            } else if now.since(conn.send.since()) >= DELIVERY_POLL_DELAY {
                conn.send.poll_delivery(&*cx.driver, conn.key, now);
            }
        }

        let clients = self.conns.iter().map(|conn| (conn.key, Charge::of(conn)));
        let mut candidates = self.client_budget.recount(clients);
        if !self.exceeds_client_setting(cx) {
            self.spare_kept_state(&mut candidates);
        }

        self.evict_largest(cx, candidates, hold);
    }

    /// Closes `candidates`, which are sorted by their bytes, until the excess ends or one gets more time.
    fn evict_largest<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        candidates: Vec<(ConnKey, usize)>,
        hold: Hold,
    ) {
        let now = cx.now.mono;
        let node_hold = hold.max(cx.node[0].budget_holds.strictest());

        for (key, bytes) in candidates {
            self.client_budget.largest = bytes;
            if !self.client_budget.must_evict(OtherShards::read(cx)) {
                return;
            }

            let has_popped_data = self.client_budget.charge_of(key).has_popped_data;
            if has_popped_data && self.client_budget.spares_pops(node_hold, now)
                || self.may_still_read(cx, key, bytes, hold)
            {
                return;
            }
            if has_popped_data {
                self.client_budget.spares_pops_from = now.after(POP_READ_TIME);
            }

            if self.client_budget.release_proxied(key) {
                self.client_budget.proxied.evicted.push(key);
            } else if self.holds_only_requests(cx, key, bytes) {
                // Requests ask for room as they grow, and give way only to writes.
                if room::has(Need::Write, 0) {
                    continue;
                }
                self.discard_requests(cx, key);
            } else {
                self.close_for_limit(cx, key, Reason::Evicted);
            }

            // The client may have had the last reference to a value.
            self.client_budget.unstored = unstored_bytes(cx);
        }

        self.client_budget.largest = 0;
    }

    /// Whether the clients exceed `maxmemory-clients`. Otherwise only the node's memory is short.
    fn exceeds_client_setting<D: Driver>(&self, cx: &Context<'_, D>) -> bool {
        let budget = &self.client_budget;
        let others = OtherShards::read(cx);

        budget.exceeds_setting(budget.usage(others), others)
    }

    /// Counts the `candidates` without their watches, subscriptions, names and awaited keys, which have
    /// asked for room.
    fn spare_kept_state(&self, candidates: &mut Vec<(ConnKey, usize)>) {
        candidates.retain_mut(|(key, bytes)| {
            let conn = self.conns.peek(*key);

            *bytes -= conn.map_or(0, |conn| conn.session.kept_memory() + conn.blocked_memory());
            *bytes >= MIN_EVICTED_BYTES
        });
        candidates.sort_by_key(|(_, bytes)| Reverse(*bytes));
    }

    /// Whether only the node's memory is short, and the `bytes` of the client `key` are mostly an
    /// incomplete request or transaction.
    fn holds_only_requests<D: Driver>(
        &self,
        cx: &Context<'_, D>,
        key: ConnKey,
        bytes: usize,
    ) -> bool {
        let Some(conn) = self.conns.peek(key).filter(|conn| conn.is_open()) else { return false };

        let queued = conn.session.transaction.as_ref().map_or(0, |it| it.memory());
        !self.exceeds_client_setting(cx)
            && !conn.session.protocol.is_memcached()
            && conn.input.held() + queued > bytes / 2
    }

    /// Frees the incomplete request and the transaction of the client `key`, which both fail.
    fn discard_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };

        if self.batch.discard_request(conn) {
            conn.input.path.set_direct(cx.driver, key, false);
            conn.parse_later(&mut self.waiting);
        }
        if let Some(transaction) = &mut conn.session.transaction {
            transaction.abort();
        }
        self.client_budget.update(conn);
    }

    /// Whether the largest client, which has `bytes`, gets more time to shrink by reading its replies.
    fn may_still_read<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        key: ConnKey,
        bytes: usize,
        hold: Hold,
    ) -> bool {
        let now = cx.now.mono;
        let is_flooded = cx.node[usize::from(cx.shard.id.0)].slow_topics.is_bypassed()
            && self.client_budget.is_far_exceeded(OtherShards::read(cx));
        let Some(excess) = &mut self.client_budget.excess else { return false };
        let is_new_excess = excess.is_new(now);

        let holds_all = hold.max(cx.node[0].budget_holds.strictest()) == Hold::All;
        let is_overrun = is_flooded
            || holds_all && !is_new_excess
            || excess.has_grown && now.since(excess.since) >= MAX_GROWN_EXCESS;
        let has_time_left =
            |publisher_wait: Nanos| publisher_wait < MAX_PUBLISHER_WAIT && !is_overrun;

        let Some(conn) = self.conns.peek(key) else {
            let proxied = &self.client_budget.proxied;

            return proxied.may_still_read(key, now)
                && proxied.publisher_wait(key).map_or(is_new_excess, has_time_left);
        };
        if conn.session.is_subscriber() && !has_time_left(conn.publisher_wait) {
            return false;
        }

        // Reading does not free requests, transactions or subscriptions.
        if conn.pending_output() < bytes / 2 {
            return false;
        }

        if conn.has_held_reply {
            excess.since = now;
            return true;
        }
        if conn.send.in_flight() == 0 {
            // The replies wait for the flush, or behind a command on another shard.
            return !conn.reply.is_empty() || !conn.is_blocked_on_key() || is_new_excess;
        }

        let is_reading = now.since(conn.send.since()) < READ_TIME;
        if conn.session.is_subscriber() {
            return is_reading;
        }

        // The hold bounds a client's own replies, so it may take its time as long as it reads.
        let is_bounded = hold < Hold::All && !conn.session.is_listening();

        is_reading && (is_bounded || is_new_excess)
    }
}
