//! Lets an operator connect although other connections have used up the node's memory.
//!
//! A client that connects without room is an *overflow client*. Each shard serves a few, and evicts the
//! one that has been idle longest for the next. Clients that have connected with room are never affected.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering::Relaxed;

use driver::{ConnKey, Driver, Owner};
use shards::room::{self, Need};

use super::RespServer;
use super::conn::{Conn, Reason};
use crate::shard::Context;

/// Maximum number of overflow clients on a shard.
const MAX_OVERFLOW_CLIENTS: usize = 32;
/// The memory of a short request and its reply.
const REQUEST_BYTES: usize = 2 << 10;

/// Whether the reserve has room for a short request from each Redis client. They can delete keys, so a
/// few always fit.
pub(super) fn has_room_for_clients<D>(cx: &Context<'_, D>) -> bool {
    let clients = client_count(cx);
    let has_room = clients <= MAX_OVERFLOW_CLIENTS
        || room::with_reserve(|| room::left(Need::Relay)) > clients * REQUEST_BYTES;

    if has_room {
        cx.node[0].fitting_clients.store(clients, Relaxed);
    }
    has_room
}

/// Whether a client of a relay or a proxy port may connect. Such a client cannot be evicted when
/// idle, so the node admits a few more than it last had room for.
pub(crate) fn admits_forwarded_client<D>(cx: &Context<'_, D>) -> bool {
    has_room_for_clients(cx)
        || client_count(cx) <= cx.node[0].fitting_clients.load(Relaxed) + MAX_OVERFLOW_CLIENTS
}

fn client_count<D>(cx: &Context<'_, D>) -> usize {
    cx.node[0].clients.of(Owner::Resp).len() as usize
}

impl RespServer {
    /// Whether the client `key` must stay on this shard, which counts it until room returns.
    #[cold]
    pub(super) fn is_pinned_overflow_client<D>(&self, cx: &Context<'_, D>, key: ConnKey) -> bool {
        self.overflow_clients.contains(&key) && !has_room_for_clients(cx)
    }

    /// Evicts an overflow client if the shard has no place for another. Returns `false` if all wait for
    /// replies.
    #[cold]
    pub(super) fn evict_idle_overflow_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) -> bool {
        self.run_batch(cx);
        self.overflow_clients
            .retain(|key| self.conns.peek(*key).is_some_and(|conn| conn.drain.is_none()));
        if self.overflow_clients.len() < MAX_OVERFLOW_CLIENTS {
            return true;
        }

        let clients = self.overflow_clients.iter().filter_map(|key| self.conns.peek(*key));
        let silent = clients.filter(|conn| !conn.is_in_doubt() && conn.send.in_flight() == 0);
        let Some(conn) = silent.min_by_key(|conn| conn.session.last_seen.mono) else {
            return false;
        };

        self.stats.refused_clients.add(1);
        self.end_overflow_client(cx, conn.key);
        true
    }

    fn end_overflow_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        // Another shard may just have popped an element for it.
        if self.conns.peek(key).is_some_and(Conn::is_blocked_on_key) {
            self.drain_client(cx, key, Reason::Memory);
        } else {
            self.close(cx, key, Reason::Memory);
        }
    }
}
