//! Enforces `maxmemory-clients`: one budget for the memory of all Redis clients of a node.
//!
//! Each shard counts its own clients and publishes the sum. A shard within its equal share of the
//! budget does nothing more, so normal traffic reads no counter of another shard. While the node is
//! above the budget, the shards above their share hold the producers of replies (`budget_hold`). If
//! the excess remains although the clients had time to read, they close their clients, largest first.

#![forbid(unsafe_code)]

mod charge;
mod enforce;
mod evict;
mod node_usage;
mod pops;
mod proxied;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use driver::{ConnKey, Wait};
use replication::millis;
use shards::reply::Reply;
use shards::room::{self, Need};
use shards::time::Nanos;

use super::budget_hold::Hold;
use super::conn::Conn;
use super::slow_subscribers::SlowSubscribers;
use charge::{Charge, REFERENCE_BYTES};
use node_usage::OtherShards;
pub(crate) use node_usage::PublishedUsage;
pub(super) use pops::PopState;
pub(crate) use proxied::ProxiedMemory;
use proxied::{ProxiedClient, ProxiedClients};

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
/// Time without progress after which the kernel is asked what a subscriber has received. A send
/// only continues once megabytes of the socket's buffer are free.
const DELIVERY_POLL_DELAY: Nanos = millis(20);
/// An excess has *grown* once it has risen by the budget divided by this value.
const GROWTH_DIVISOR: usize = 8;

/// A period in which the node is above its budget.
#[derive(Clone, Copy, Debug)]
struct Excess {
    since: Nanos,
    /// The node's usage at the start.
    first_usage: usize,
    has_grown: bool,
    /// Whether the node has been without its reserve even after reclaiming memory, which is too slow to
    /// repeat at each check.
    has_used_reserve: bool,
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
    /// The part of `total` of the clients that mostly hold popped data.
    popped: usize,
    /// The time from which such clients get extra time again, after one has been closed. A crowd of stuck
    /// consumers thus holds the others only once.
    spares_pops_from: Nanos,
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

impl ClientBudget {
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

    /// The length of a client's reply buffer from which it must be charged before its next command, if it
    /// [has long replies](Conn::has_long_replies).
    #[inline]
    pub(super) fn next_charge(&self, conn: &Conn) -> usize {
        if !self.is_enabled() {
            return usize::MAX;
        }

        conn.reply.bytes.len() + if conn.pops.takes_strings { 0 } else { LONG_REPLY_BYTES }
    }

    /// Whether the shard's clients have half of its share.
    pub(crate) fn is_tight(&self) -> bool {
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
        self.popped -= charge.popped_bytes();
    }

    fn add(&mut self, charge: Charge) {
        self.total += charge.bytes;
        self.referenced += charge.referenced;
        self.subscribed += charge.subscriber_bytes();
        self.popped += charge.popped_bytes();

        if charge.is_evictable {
            self.largest = self.largest.max(charge.bytes);
        }
    }

    /// The latest charge of a client of the server or of the proxy port.
    fn charge_of(&self, key: ConnKey) -> Charge {
        let index = key.index as usize;

        match self.proxied.clients.get(index) {
            Some(Some(client)) if client.key == key => client.charge,
            _ => self.charges.get(index).copied().unwrap_or_default(),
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
        self.popped = 0;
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
        let is_too_large = self.exceeds_setting(candidate, others);
        let usage = self.usage(others);

        // The node's ceiling is only as fresh as its latest sample.
        let lacks_room = || room::current().is_none_or(|room| room.above(Need::Buffer) < 0);
        let exceeds_ceiling =
            || self.limit != self.configured && usage > self.limit && lacks_room();

        candidate > 0 && (is_too_large || self.exceeds_setting(usage, others) || exceeds_ceiling())
    }

    fn exceeds_setting(&self, bytes: usize, others: OtherShards) -> bool {
        self.configured > 0 && bytes > self.configured + self.pop_allowance(others)
    }

    fn is_far_exceeded(&self, others: OtherShards) -> bool {
        self.usage(others) > self.limit + self.pop_allowance(others) + self.limit / GROWTH_DIVISOR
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
        let new = Excess {
            since: now,
            first_usage: usage,
            has_grown: false,
            has_used_reserve: false,
            checked_at: now,
        };
        let excess = self.excess.get_or_insert(new);
        excess.has_grown = usage > excess.first_usage.max(self.limit) + self.limit / GROWTH_DIVISOR;

        let unsubscribed = self.total - self.subscribed;
        if unsubscribed <= self.share / GROWTH_DIVISOR {
            Hold::Publishers // holding the other clients would free next to nothing
        } else if !excess.has_grown {
            Hold::LongReplies
        } else if unsubscribed - self.popped <= self.total / GROWTH_DIVISOR {
            Hold::Pops
        } else {
            Hold::All
        }
    }
}
