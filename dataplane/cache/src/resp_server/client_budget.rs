//! Enforces `maxmemory-clients`: one budget for the memory of all Redis clients of a node.
//!
//! Each shard counts its own clients and publishes the sum. A shard within its equal share of the
//! budget does nothing more, so normal traffic reads no counter of another shard. While the node is
//! above the budget, the shards above their share hold the producers of replies (`budget_hold`). If
//! the excess remains although the clients had time to read, they close their clients, largest first.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use driver::{ConnKey, Driver, Wait};
use replication::millis;
use shards::reply::Reply;
use shards::room::{self, Need};
use shards::session::Topics;
use shards::time::Nanos;
use store::Blob;
use store::stats::Counter;

use super::RespServer;
use super::budget_hold::Hold;
use super::conn::{Conn, Gate, Reason};
use super::cross_shard::in_flight::CrossShard;
use super::slow_subscribers::SlowSubscribers;
use crate::shard::{CacheHandle, Context};

/// Smaller clients are never closed. They only have an ordinary request or reply under way.
pub(super) const MIN_EVICTED_BYTES: usize = 4 << 10;
/// New replies from which a client is charged before the end of the event loop iteration.
pub(super) const LONG_REPLY_BYTES: usize = 64 << 10;
/// Interval at which an idle shard above its share checks whether the node has exceeded the budget.
const CHECK_INTERVAL_NS: u64 = 10_000_000;
/// How long clients may take to read their replies while the node is above the budget.
const READ_TIME: Nanos = millis(200);
/// How long publishers wait in all for a subscriber that keeps reading, until it has caught up.
const MAX_PUBLISHER_WAIT: Nanos = millis(5_000);
/// How long subscribers may read once an excess has grown. The growth may be messages that were on their
/// way between shards.
const MAX_GROWN_EXCESS: Nanos = millis(1_000);
/// Time without progress after which the kernel is asked what a subscriber has received. A send
/// only continues once megabytes of the socket's buffer are free.
const DELIVERY_POLL_DELAY: Nanos = millis(20);
/// Minimum interval between two counts of all clients.
const RECOUNT_INTERVAL: Nanos = millis(2);
/// An excess has *grown* once it has risen by the budget divided by this value.
const GROWTH_DIVISOR: usize = 8;
/// The memory with which a reply refers to a large value.
const REFERENCE_BYTES: usize = size_of::<(usize, Blob)>();

/// The memory of one shard's clients, as the other shards see it.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub(crate) struct PublishedUsage {
    total: Counter,
    referenced: Counter,
    unstored: Counter,
    /// Upper bound of the largest client that the shard would close; 0 if it would close none.
    candidate: Counter,
}

impl PublishedUsage {
    /// Whether the shard counts any memory. Without a budget, it does not.
    pub(crate) fn is_counted(&self) -> bool {
        self.total.get() > 0
    }

    /// The memory of the clients of all shards, as the budget counts it.
    pub(crate) fn of_node(node: &[Arc<CacheHandle>]) -> usize {
        ClientBudget::default().usage(OtherShards::sum(node.iter()))
    }
}

/// The memory of one client.
#[derive(Clone, Copy, Debug, Default)]
struct Charge {
    bytes: usize,
    /// The part of `bytes` in large values that replies only refer to.
    referenced: usize,
    is_evictable: bool,
    is_subscriber: bool,
}

impl Charge {
    fn of(conn: &Conn) -> Self {
        // The next shard charges the connection.
        if matches!(conn.gate, Gate::Moving) {
            return Self::default();
        }

        let received = conn.input.held() + conn.input.backlog.len();
        let input = received - conn.read_ahead() + conn.blocked_memory();
        let output = conn.pending_output() + conn.reply.blobs.len() * REFERENCE_BYTES;

        Self::new(conn, input + conn.session.memory() + output, conn.pending_large_values())
    }

    fn new(conn: &Conn, bytes: usize, referenced: usize) -> Self {
        // An export limits its own output, and may be the save of the RDB file.
        let is_exempt = conn.session.no_evict || conn.export.is_some();

        let is_evictable = !is_exempt && bytes >= MIN_EVICTED_BYTES;
        Self { bytes, referenced, is_evictable, is_subscriber: conn.session.is_subscriber() }
    }

    fn subscriber_bytes(self) -> usize {
        if self.is_subscriber { self.bytes } else { 0 }
    }
}

/// A period in which the node is above its budget.
#[derive(Clone, Copy, Debug)]
struct Excess {
    since: Nanos,
    /// The node's usage at the start.
    first_usage: usize,
    has_grown: bool,
    checked_at: Nanos,
}

impl Excess {
    fn is_new(&self, now: Nanos) -> bool {
        now.since(self.since) < READ_TIME
    }
}

/// The memory of one shard's clients. Nothing is counted without a budget.
#[derive(Debug, Default)]
pub(crate) struct ClientBudget {
    /// The node's budget in bytes; 0 is no limit.
    limit: usize,
    /// The shard's equal share of `limit`.
    share: usize,
    /// `maxmemory-clients`, which unlike a ceiling of the node also limits replies with stored values;
    /// 0 is no limit. It is current only near the budget.
    configured: usize,
    /// The memory of each connection, by the index of its key.
    charges: Vec<Charge>,
    /// The sum of all clients, in which a large value counts for each reply that refers to it.
    total: usize,
    /// The part of `total` in such references.
    referenced: usize,
    /// The part of `total` that subscribers hold.
    subscribed: usize,
    /// The shard's large values that no key holds, such as messages and deleted values.
    unstored: usize,
    /// Upper bound of the largest evictable client. Only a recount lowers it.
    largest: usize,
    excess: Option<Excess>,
    /// The time of excesses that has not been added to the subscribers' waits.
    uncounted_wait: Nanos,
    slow_subscribers: SlowSubscribers,
    next_recount: Nanos,
    proxied: ProxiedClients,
}

/// The clients of the proxy port, which the Redis proxy owns and closes.
#[derive(Debug, Default)]
struct ProxiedClients {
    /// The last report of each client, by the index of its key.
    clients: Vec<Option<ProxiedClient>>,
    /// The subscriptions of the clients that have had unread messages near the budget.
    topics: HashMap<ConnKey, Topics>,
    /// Clients that the proxy has yet to close.
    evicted: Vec<ConnKey>,
    /// Whether all clients have been reported since the budget was enabled.
    are_counted: bool,
}

#[derive(Clone, Copy, Debug)]
struct ProxiedClient {
    key: ConnKey,
    charge: Charge,
    /// The part of the charge in replies that the client could read.
    output: usize,
    /// The first check during an excess after which `output` has not shrunk.
    stalled_since: Option<Nanos>,
    /// How long publishers have waited for this subscriber since it last caught up.
    publisher_wait: Nanos,
    /// The bytes that a subscriber had not acknowledged at the last check.
    undelivered: usize,
}

impl ProxiedClients {
    /// Starts the time to read for all clients whose replies wait.
    fn watch_outputs(&mut self, now: Nanos) {
        for client in self.clients.iter_mut().flatten().filter(|client| client.output > 0) {
            client.stalled_since.get_or_insert(now);
        }
    }

    /// Restarts the time to read for subscribers that have received a part of their send buffer.
    fn poll_subscribers(&mut self, driver: &impl Driver, now: Nanos) {
        for client in self.clients.iter_mut().flatten().filter(|it| it.charge.is_subscriber) {
            if client.stalled_since.is_none_or(|since| now.since(since) < DELIVERY_POLL_DELAY) {
                continue;
            }

            let undelivered = driver.send_pending(client.key) + driver.unacknowledged(client.key);
            if std::mem::replace(&mut client.undelivered, undelivered) != undelivered {
                client.stalled_since = Some(now);
            }
        }
    }

    /// How long publishers have waited for the client `key`, if it is a subscriber.
    fn publisher_wait(&self, key: ConnKey) -> Option<Nanos> {
        let client = self.clients.get(key.index as usize)?.as_ref()?;
        client.charge.is_subscriber.then_some(client.publisher_wait)
    }

    /// Whether `key` is a client that mostly holds replies, and has not had the time to read them.
    fn may_still_read(&self, key: ConnKey, now: Nanos) -> bool {
        let Some(Some(client)) = self.clients.get(key.index as usize) else { return false };

        client.output >= client.charge.bytes / 2
            && client.stalled_since.is_none_or(|since| now.since(since) < READ_TIME)
    }
}

impl ClientBudget {
    /// Records the memory of a client of the proxy port, of which `output` is in its send buffer.
    #[inline]
    pub(crate) fn update_proxied(
        &mut self,
        key: ConnKey,
        bytes: usize,
        output: usize,
        topics: &Topics,
    ) {
        if !self.is_enabled() {
            return;
        }

        let index = key.index as usize;
        if index >= self.proxied.clients.len() {
            self.proxied.clients.resize(index + 1, None);
        }

        let is_evictable = bytes >= MIN_EVICTED_BYTES;
        let is_subscriber = topics.0.iter().any(|names| !names.is_empty());
        let charge = Charge { bytes, referenced: 0, is_evictable, is_subscriber };

        let previous = self.proxied.clients[index];
        let stalled_since =
            previous.filter(|it| it.output <= output).and_then(|it| it.stalled_since);
        let undelivered = previous.map_or(0, |it| it.undelivered);
        let publisher_wait =
            previous.filter(|_| output > 0).map_or(Nanos(0), |it| it.publisher_wait);
        self.proxied.clients[index] =
            Some(ProxiedClient { key, charge, output, stalled_since, publisher_wait, undelivered });

        self.remove(previous.map(|it| it.charge).unwrap_or_default());
        self.add(charge);

        let is_known =
            || self.proxied.topics.get(&key).is_some_and(|it| it.memory() == topics.memory());
        if is_subscriber && output >= MIN_EVICTED_BYTES && self.is_tight() && !is_known() {
            self.proxied.topics.insert(key, topics.clone());
        }
    }

    /// Forgets a client of the proxy port. Returns `false` if `key` is no such client.
    pub(crate) fn release_proxied(&mut self, key: ConnKey) -> bool {
        let entry = self.proxied.clients.get_mut(key.index as usize);
        let Some(client) = entry.and_then(|it| it.take_if(|client| client.key == key)) else {
            return false;
        };

        self.remove(client.charge);
        self.proxied.topics.remove(&key);
        true
    }

    /// Takes a client of the proxy port that must be closed.
    pub(crate) fn next_evicted_proxied(&mut self) -> Option<ConnKey> {
        self.proxied.evicted.pop()
    }

    /// Whether the proxy must now report all its clients. It is true once after the budget is enabled.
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

    /// Records a message that has been added to the output of `conn`.
    #[inline]
    pub(super) fn charge_push(&mut self, conn: &Conn, message: &Reply) {
        if !self.is_enabled() {
            return;
        }

        let before = self.charges.get(conn.key.index as usize).copied().unwrap_or_default();
        let bytes = before.bytes + message.len() + message.blobs.len() * REFERENCE_BYTES;
        let referenced = before.referenced + message.large_value_bytes();
        self.charge(conn.key, Charge::new(conn, bytes, referenced));
    }

    /// The length of a client's reply buffer at which it must be charged before its next command.
    #[inline]
    pub(super) fn next_charge(&self, conn: &Conn) -> usize {
        if self.is_enabled() { conn.reply.bytes.len() + LONG_REPLY_BYTES } else { usize::MAX }
    }

    /// Whether the shard's clients have half of its share.
    pub(super) fn is_tight(&self) -> bool {
        self.is_enabled() && self.total > self.share / 2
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

    /// The node's budget in bytes; 0 is no limit.
    #[inline]
    pub(super) fn limit(&self) -> usize {
        self.limit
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
            self.charges.resize(index + 1, Charge::default());
        }

        let previous = std::mem::replace(&mut self.charges[index], charge);
        self.remove(previous);
        self.add(charge);
    }

    fn remove(&mut self, charge: Charge) {
        self.total -= charge.bytes;
        self.referenced -= charge.referenced;
        self.subscribed -= charge.subscriber_bytes();
    }

    fn add(&mut self, charge: Charge) {
        self.total += charge.bytes;
        self.referenced += charge.referenced;
        self.subscribed += charge.subscriber_bytes();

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
        self.referenced = 0;
        self.subscribed = 0;
        self.largest = 0;

        let mut evictable = Vec::new();
        for (key, charge) in clients {
            self.charge(key, charge);
            if charge.is_evictable {
                evictable.push((key, charge.bytes));
            }
        }

        for index in 0..self.proxied.clients.len() {
            let Some(ProxiedClient { key, charge, .. }) = self.proxied.clients[index] else {
                continue;
            };
            self.add(charge);
            if charge.is_evictable {
                evictable.push((key, charge.bytes));
            }
        }

        evictable.sort_by_key(|(_, bytes)| Reverse(*bytes));
        evictable
    }

    /// The memory of the node's clients. A value counts once, and only if no key holds it.
    fn usage(&self, others: OtherShards) -> usize {
        let referenced = self.referenced + others.referenced;
        let private = (self.total + others.total).saturating_sub(referenced);

        private + referenced.min(self.unstored + others.unstored)
    }

    /// Whether the node is above its budget, and this shard has a client that it could close.
    fn is_exceeded(&self, others: OtherShards) -> bool {
        let candidate = self.candidate();
        let is_too_large = self.configured > 0 && candidate > self.configured;
        let usage = self.usage(others);

        // The node's ceiling is only as fresh as its latest sample.
        let lacks_room = || room::current().is_none_or(|room| room.above(Need::Buffer) < 0);
        let is_above_limit = usage > self.limit && (self.exceeds_setting(usage) || lacks_room());

        candidate > 0 && (is_too_large || is_above_limit)
    }

    fn exceeds_setting(&self, usage: usize) -> bool {
        self.configured > 0 && usage > self.configured
    }

    fn is_far_exceeded(&self, others: OtherShards) -> bool {
        self.usage(others) > self.limit + self.limit / GROWTH_DIVISOR
    }

    /// Whether closing this shard's largest client is the next remedy.
    fn must_evict(&self, others: OtherShards) -> bool {
        self.is_exceeded(others) && self.candidate() >= others.candidate
    }

    /// Starts or ends an excess, and returns the hold that it needs.
    fn follow_excess(&mut self, others: OtherShards, now: Nanos) -> Hold {
        if let Some(excess) = &mut self.excess {
            self.uncounted_wait = self.uncounted_wait.after(now.since(excess.checked_at));
            excess.checked_at = excess.checked_at.max(now);
        }
        if !self.is_exceeded(others) {
            self.excess = None;
            return Hold::None;
        }

        let usage = self.usage(others);
        let new = Excess { since: now, first_usage: usage, has_grown: false, checked_at: now };
        let excess = self.excess.get_or_insert(new);
        excess.has_grown = usage > excess.first_usage.max(self.limit) + self.limit / GROWTH_DIVISOR;

        if self.total - self.subscribed <= self.share / GROWTH_DIVISOR {
            Hold::Publishers // holding the other clients would free next to nothing
        } else if excess.has_grown {
            Hold::All
        } else {
            Hold::LongReplies
        }
    }

    fn publish(&self, usage: &PublishedUsage) {
        usage.total.set(self.total as u64);
        usage.referenced.set(self.referenced as u64);
        usage.unstored.set(self.unstored as u64);
        usage.candidate.set(self.candidate() as u64);
    }
}

/// The combined [`PublishedUsage`] of all other shards.
#[derive(Clone, Copy, Debug, Default)]
struct OtherShards {
    total: usize,
    referenced: usize,
    unstored: usize,
    candidate: usize,
}

impl OtherShards {
    fn read<D: Driver>(cx: &Context<'_, D>) -> Self {
        let own = usize::from(cx.shard.id.0);

        Self::sum(cx.node[..own].iter().chain(&cx.node[own + 1..]))
    }

    fn sum<'a>(shards: impl Iterator<Item = &'a Arc<CacheHandle>>) -> Self {
        let mut others = Self::default();

        for handle in shards {
            let usage = &handle.client_memory;
            others.total += usage.total.get() as usize;
            others.referenced += usage.referenced.get() as usize;
            others.unstored += usage.unstored.get() as usize;
            others.candidate = others.candidate.max(usage.candidate.get() as usize);
        }

        others
    }
}

/// The node's current budget in bytes; 0 is no limit.
#[inline(always)]
fn client_limit<D: Driver>(cx: &Context<'_, D>) -> usize {
    let configured = cx.shard.settings.client_memory_limit();
    cx.node[0].memory_pressure.client_limit(configured) as usize
}

/// The size of the shard's large values that no key holds.
fn unstored_bytes<D: Driver>(cx: &Context<'_, D>) -> usize {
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
    pub(super) fn enforce_client_budget<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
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

        self.client_budget.unstored = unstored_bytes(cx);
        if self.is_near_client_budget(cx) {
            self.reduce_client_memory(cx);
        }

        self.client_budget.publish(&cx.node[usize::from(cx.shard.id.0)].client_memory);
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
    pub(super) fn check_client_budget<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.client_budget.is_enabled() && self.is_near_client_budget(cx) {
            self.enforce_client_budget(cx);
        }
    }

    /// Charges the client `key` if it has long replies, and then [checks](Self::check_client_budget)
    /// the budget.
    #[inline]
    pub(super) fn charge_long_replies<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if !self.client_budget.is_enabled() {
            return;
        }

        match self.conns.peek(key).filter(|conn| conn.reply.bytes.len() >= LONG_REPLY_BYTES) {
            Some(conn) => {
                self.client_budget.update(conn);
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

    fn evict_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>, hold: Hold) {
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

        for (key, bytes) in self.client_budget.recount(clients) {
            self.client_budget.largest = bytes;
            if !self.client_budget.must_evict(OtherShards::read(cx))
                || self.may_still_read(cx, key, hold)
            {
                return;
            }

            if self.client_budget.release_proxied(key) {
                self.client_budget.proxied.evicted.push(key);
            } else if self.holds_only_requests(cx, key) {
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

    /// Whether only the node's memory is short, and the client `key` mostly holds an incomplete request
    /// or transaction.
    fn holds_only_requests<D: Driver>(&self, cx: &Context<'_, D>, key: ConnKey) -> bool {
        let budget = &self.client_budget;
        let usage = budget.usage(OtherShards::read(cx));
        let Some(conn) = self.conns.peek(key).filter(|conn| conn.is_open()) else { return false };

        let queued = conn.session.transaction.as_ref().map_or(0, |it| it.bytes);
        !budget.exceeds_setting(usage)
            && !conn.session.protocol.is_memcached()
            && conn.input.held() + queued > Charge::of(conn).bytes / 2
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

    /// Whether the largest client gets more time to shrink by reading its replies.
    fn may_still_read<D: Driver>(&mut self, cx: &Context<'_, D>, key: ConnKey, hold: Hold) -> bool {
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
        if conn.pending_output() < Charge::of(conn).bytes / 2 {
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

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: OtherShards = OtherShards { total: 0, referenced: 0, unstored: 0, candidate: 0 };

    fn key(index: u32) -> ConnKey {
        ConnKey { index, generation: 0 }
    }

    fn evictable(bytes: usize) -> Charge {
        Charge { bytes, is_evictable: true, ..Charge::default() }
    }

    fn budget(shards: usize) -> ClientBudget {
        ClientBudget {
            limit: 1_000,
            configured: 1_000,
            share: 1_000 / shards,
            ..ClientBudget::default()
        }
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

        assert!(!budget.must_evict(OtherShards { total: 500, candidate: 300, ..ALONE }));
        assert!(!budget.must_evict(OtherShards { total: 700, candidate: 700, ..ALONE }));
        assert!(budget.must_evict(OtherShards { total: 700, candidate: 400, ..ALONE }));
    }

    #[test]
    fn the_receivers_of_one_value_share_it() {
        let mut budget = budget(1);
        for index in 0..10 {
            budget.charge(key(index), Charge { referenced: 500, ..evictable(510) });
        }

        budget.unstored = 500;
        assert_eq!(budget.usage(ALONE), 600);
        assert!(!budget.must_evict(ALONE));

        // Each client has a value of its own, which another shard has deleted.
        assert!(budget.must_evict(OtherShards { unstored: 5_000, ..ALONE }));
    }

    #[test]
    fn the_ceiling_of_the_node_ignores_a_reply_with_a_stored_value() {
        let mut budget = budget(1);
        budget.charge(key(0), Charge { referenced: 5_000, ..evictable(5_010) });
        assert!(budget.must_evict(ALONE));

        budget.configured = 0;
        assert!(!budget.must_evict(ALONE));
    }

    #[test]
    fn the_readers_of_one_stored_value_do_not_add_to_the_memory_of_the_node() {
        let node = [Arc::<CacheHandle>::default(), Arc::default()];
        for shard in &node {
            let mut budget = budget(2);
            budget.charge(key(0), Charge { referenced: 5_000, ..evictable(5_010) });
            budget.publish(&shard.client_memory);
            shard.loop_stats.pending_output_bytes.set(5_000);
        }

        assert_eq!(CacheHandle::redis_client_bytes(&node), 20);
    }

    #[test]
    fn only_an_excess_that_grows_holds_all_commands() {
        let mut budget = budget(1);
        budget.charge(key(0), evictable(3_000));
        assert_eq!(budget.follow_excess(ALONE, Nanos(0)), Hold::LongReplies);

        budget.charge(key(1), evictable(200));
        assert_eq!(budget.follow_excess(ALONE, READ_TIME), Hold::All);

        budget.release(key(0));
        assert_eq!(budget.follow_excess(ALONE, READ_TIME), Hold::None);
    }

    #[test]
    fn subscribers_hold_only_publishers() {
        let mut budget = budget(1);

        for bytes in [1_001, 3_000] {
            budget.charge(key(0), Charge { is_subscriber: true, ..evictable(bytes) });
            assert_eq!(budget.follow_excess(ALONE, Nanos(0)), Hold::Publishers);
        }
    }

    #[test]
    fn clients_of_the_proxy_port_share_the_budget() {
        let mut budget = ClientBudget { limit: 20_000, share: 20_000, ..ClientBudget::default() };
        budget.charge(key(0), evictable(9_000));
        budget.update_proxied(key(1), 11_000, 0, &Topics::default());
        assert!(!budget.must_evict(ALONE));

        budget.update_proxied(key(1), 12_000, 0, &Topics::default());
        let order = budget.recount([(key(0), evictable(9_000))].into_iter());
        assert_eq!(order, [(key(1), 12_000), (key(0), 9_000)]);
        assert!(budget.must_evict(ALONE));

        assert!(!budget.release_proxied(ConnKey { index: 1, generation: 1 }));
        assert!(budget.release_proxied(key(1)));
        assert_eq!(budget.total, 9_000);
    }

    #[test]
    fn a_client_of_the_proxy_port_has_time_to_read_its_replies() {
        let mut budget = budget(1);
        budget.update_proxied(key(0), 9_000, 8_000, &Topics::default());
        budget.update_proxied(key(1), 9_000, 8_000, &Topics::default());
        budget.update_proxied(key(2), 9_000, 100, &Topics::default());
        budget.proxied.watch_outputs(Nanos(0));
        assert!(budget.proxied.may_still_read(key(0), Nanos(1)));
        assert!(!budget.proxied.may_still_read(key(2), Nanos(1)), "it mostly holds requests");

        budget.update_proxied(key(0), 9_500, 8_500, &Topics::default());
        budget.update_proxied(key(1), 8_000, 7_000, &Topics::default());
        assert!(!budget.proxied.may_still_read(key(0), READ_TIME));
        assert!(budget.proxied.may_still_read(key(1), READ_TIME));
    }

    #[test]
    fn exempt_clients_count_but_are_no_candidates() {
        let mut budget = budget(1);
        let exempt = Charge { bytes: 2_000, ..Charge::default() };
        budget.charge(key(0), exempt);
        assert!(!budget.must_evict(ALONE));

        let clients = [(key(0), exempt), (key(1), evictable(10)), (key(2), evictable(20))];
        assert_eq!(budget.recount(clients.into_iter()), [(key(2), 20), (key(1), 10)]);
        assert!(budget.must_evict(ALONE));
    }
}
