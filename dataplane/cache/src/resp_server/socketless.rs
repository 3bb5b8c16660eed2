//! Client connections without a socket, over which the shard's Lua filters send their commands.
//!
//! They are ordinary connections, except that their bytes are passed in memory and that they stay on
//! their shard. No driver knows their keys.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;

use driver::{ConnKey, Driver, Owner, Payload};

use super::RespServer;
use super::conn::Reason;
use super::migration::Mobility;
use crate::relay::{ClientKind, RelayedClient};
use crate::shard::Context;

/// What the client of a connection without a socket gets from the server.
pub(crate) enum SocketlessEvent {
    Replies(Payload),
    Closed,
}

/// The keys of a shard's connections without a socket, and the events for their clients.
#[derive(Default)]
pub(super) struct Socketless {
    /// Keys that no connection has had, with the indexes of closed connections.
    free: Vec<ConnKey>,
    /// The number of indexes that have been used.
    len: u32,
    events: VecDeque<(ConnKey, SocketlessEvent)>,
}

impl Socketless {
    fn next_key(&mut self) -> ConnKey {
        self.free.pop().unwrap_or_else(|| {
            self.len += 1;
            ConnKey { index: ConnKey::FIRST_SOCKETLESS + self.len - 1, generation: 0 }
        })
    }

    pub(super) fn send(&mut self, key: ConnKey, payload: Payload) {
        self.events.push_back((key, SocketlessEvent::Replies(payload)));
    }

    pub(super) fn close(&mut self, key: ConnKey) {
        self.events.push_back((key, SocketlessEvent::Closed));
        self.free.push(ConnKey { generation: key.generation.wrapping_add(1), ..key });
    }
}

impl RespServer {
    /// Opens a connection for the commands of Lua filters that run as the ACL user `user`.
    pub(crate) fn open_socketless<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        user: &[u8],
    ) -> Option<ConnKey> {
        let id = cx.node[0].clients.of(Owner::Resp).admit(u64::MAX)?;
        cx.loop_stats().relay_links.add(1);

        let key = self.socketless.next_key();
        let kind = ClientKind::Filters;
        let user = Some(user.into());
        self.adopt_relayed(cx, RelayedClient { key, id, addresses: (None, None), kind, user });

        let conn = self.conns.get(key)?;
        conn.session.is_relayed = false;
        conn.mobility = Mobility::Fixed;
        Some(key)
    }

    /// Whether a connection is open, and would run another command.
    pub(crate) fn takes_commands(&self, key: ConnKey) -> bool {
        self.conns.peek(key).is_some_and(|conn| conn.closing.is_none())
    }

    /// Parses requests of a connection without a socket. They run with the other requests of this
    /// event loop iteration.
    pub(crate) fn receive_socketless<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        bytes: &[u8],
    ) -> io::Result<()> {
        let Some(conn) = self.conns.get(key) else { return Ok(()) };
        conn.session.last_seen = cx.now;
        conn.received += bytes.len() as u64;
        self.stats.received_bytes.add(bytes.len() as u64);

        if conn.input.append(&mut self.pool, bytes) { self.after_append(cx, key) } else { Ok(()) }
    }

    /// Closes a connection without a socket, whose client has left.
    pub(crate) fn close_socketless<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        self.run_earlier_requests(cx, key);
        self.close(cx, key, Reason::Peer);
    }

    #[inline]
    pub(crate) fn has_socketless_events(&self) -> bool {
        !self.socketless.events.is_empty()
    }

    pub(crate) fn next_socketless_event(&mut self) -> Option<(ConnKey, SocketlessEvent)> {
        self.socketless.events.pop_front()
    }

    /// Takes back the buffer of [`SocketlessEvent::Replies`].
    pub(crate) fn recycle_payload(&mut self, payload: Payload) {
        self.pool.put(payload.into_buffer());
    }
}
