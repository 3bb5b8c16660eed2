//! Holds back the commands that would add replies while the node's clients exceed `maxmemory-clients`.
//!
//! The receivers then have time to read, and memory stays bounded meanwhile. A held command stays in
//! its connection's queue, so a transaction or script is never interrupted. The receivers may be on
//! any shard, so the strictest hold that one shard needs applies to all.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use driver::{ConnKey, Wait};
use replication::millis;
use shards::pubsub::Topic;
use shards::time::Nanos;

use super::client_budget::LONG_REPLY_BYTES;
use super::conn::Conn;
use super::cross_shard::route::Request;
use super::slow_subscribers::{must_wait, record_bypass};
use crate::shard::CacheHandle;

/// Interval at which held commands are tried again, since their clients may have read meanwhile.
const RETRY_INTERVAL: Nanos = millis(2);
/// Width of each level's count in [`NodeHolds`].
const COUNT_BITS: u32 = 16;

/// The commands that wait. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    #[default]
    None,
    /// The publishers of slow subscribers' channels, and the commands of those subscribers.
    Publishers,
    /// The commands of clients with long unread replies.
    LongReplies,
    /// The commands of clients that await a pop, except on shared links. A home does not know the
    /// client, so it holds the commands with `Flags::POPS`.
    Pops,
    All,
}

impl Hold {
    /// What a shard with this hold adds to [`NodeHolds`].
    fn weight(self) -> u64 {
        if self == Self::None { 0 } else { 1 << (COUNT_BITS * (self as u32 - 1)) }
    }
}

/// The number of a node's shards that need each [`Hold`]. It changes only around an excess.
#[derive(Debug, Default)]
#[repr(align(128))] // all shards read it, so it shares no line with a counter
pub(crate) struct NodeHolds(AtomicU64);

impl NodeHolds {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    fn replace(&self, old: Hold, new: Hold) {
        self.0.fetch_add(new.weight().wrapping_sub(old.weight()), Ordering::Relaxed);
    }

    pub(super) fn strictest(&self) -> Hold {
        let counts = self.0.load(Ordering::Relaxed);
        let levels = [Hold::All, Hold::Pops, Hold::LongReplies, Hold::Publishers];

        levels.into_iter().find(|hold| counts >= hold.weight()).unwrap_or_default()
    }
}

/// One shard's hold, and the clients that wait for its end.
#[derive(Debug, Default)]
pub(super) struct BudgetHold {
    /// The hold that this shard's own clients need.
    requested: Hold,
    /// The hold of the node.
    level: Hold,
    held: Vec<ConnKey>,
    next_retry: Nanos,
}

impl BudgetHold {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.level != Hold::None
    }

    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait) -> Wait {
        if self.is_active() { wait.at_most(RETRY_INTERVAL.0) } else { wait }
    }

    /// Returns whether a client's next command must wait, and then remembers the client.
    #[cold]
    pub(super) fn intercept(
        &mut self,
        node: &[Arc<CacheHandle>],
        conn: &Conn,
        request: &Request<'_>,
    ) -> bool {
        let is_held = self.level >= held_from(conn) || waits_for_subscriber(node, conn, request);
        if is_held {
            self.held.push(conn.key);
        }
        is_held
    }

    /// Whether the hold applies to this client, or has intercepted a message that it publishes.
    #[cold]
    pub(super) fn holds(&self, conn: &Conn) -> bool {
        self.level >= held_from(conn) || self.held.contains(&conn.key)
    }

    /// Sets the hold that this shard needs, and follows that of the node. Returns the clients whose
    /// commands must be tried again.
    pub(super) fn update(&mut self, requested: Hold, node: &NodeHolds, now: Nanos) -> Vec<ConnKey> {
        if requested != self.requested {
            node.replace(self.requested, requested);
            self.requested = requested;
        }

        let previous = std::mem::replace(&mut self.level, node.strictest());
        if self.level >= previous && now < self.next_retry {
            return Vec::new();
        }

        self.next_retry = now.after(RETRY_INTERVAL);
        std::mem::take(&mut self.held)
    }
}

/// The lowest level that holds all commands of a client.
pub(super) fn held_from(conn: &Conn) -> Hold {
    match conn.pending_output() {
        ..LONG_REPLY_BYTES if conn.is_consumer() => Hold::Pops,
        ..LONG_REPLY_BYTES => Hold::All,
        _ if conn.session.is_subscriber() => Hold::Publishers,
        _ => Hold::LongReplies,
    }
}

/// Whether a request publishes to a slow subscriber, on a connection that carries only one client.
fn waits_for_subscriber(node: &[Arc<CacheHandle>], conn: &Conn, request: &Request<'_>) -> bool {
    let topic = match request.spec.map(|spec| spec.name) {
        Some("publish") => Topic::Channel,
        Some("spublish") => Topic::Sharded,
        _ => return false,
    };
    let Some(channel) = request.args.get(1) else { return false };

    if conn.session.link.is_some() {
        record_bypass(node, topic, channel);
        return false;
    }
    must_wait(node, topic, channel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strictest_hold_of_any_shard_applies_until_that_shard_ends_it() {
        let node = NodeHolds::default();
        let mut first = BudgetHold::default();
        let mut second = BudgetHold::default();
        let now = Nanos(1);

        first.update(Hold::All, &node, now);
        second.update(Hold::LongReplies, &node, now);
        assert_eq!(second.level, Hold::All);

        let client = ConnKey { index: 3, generation: 0 };
        second.held.push(client);
        assert!(second.update(Hold::LongReplies, &node, now).is_empty());

        first.update(Hold::None, &node, now);
        assert_eq!(second.update(Hold::LongReplies, &node, now), [client]);
        assert_eq!(second.level, Hold::LongReplies);

        second.update(Hold::None, &node, now);
        assert!(node.is_empty() && !second.is_active());
    }
}
