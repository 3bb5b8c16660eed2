//! The pool of connections over which Lua filters reach the primaries, each logged in as one user.

use std::cell::RefCell;
use std::io;

use driver::conn::{Keyed, Table};
use driver::{ConnKey, Driver, Event, Owner};
use replication::millis;
use scripting::MAX_REPLY_BYTES;
use shards::command::Availability;
use shards::reply::Reply;
use shards::time::Nanos;

use super::calls::{Call, CallId, Calls};
use crate::relay::primary_link::{LinkError, Login, PrimaryLink, Received};
use crate::relay::{self, ClientKind};
use crate::replication::port::Route;
use crate::resp_proxy::frames::put_request;
use crate::resp_proxy::link::RequestFailure;
use crate::resp_proxy::routes::{Node, Routes};
use crate::resp_server::{RespServer, SocketlessEvent};
use crate::shard::Context;

/// The name of the links in CLIENT LIST.
const LINK_NAME: &[u8] = b"corelane-lua";
const IDLE_TIMEOUT: Nanos = millis(10_000);
const CHECK_INTERVAL: Nanos = millis(250);

/// Why a link is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkFailure {
    Closed,
    /// The primary does not accept the link's user.
    Denied,
    ReplyTooLarge,
}

pub(super) struct Link {
    key: ConnKey,
    node: Node,
    user: Box<[u8]>,
    /// Each requester is a call with the index of the request in its round.
    pub(super) pipeline: PrimaryLink<(CallId, usize)>,
    /// When the link was last returned to the pool.
    last_used: Nanos,
    /// Whether the latest check has found that the node is no primary any more.
    is_obsolete: bool,
}

#[derive(Default)]
pub(super) struct LinkPool {
    table: Table<Link>,
    /// The links that no call has, the longest unused first.
    idle: Vec<ConnKey>,
    /// The links that may have bytes to send.
    dirty: Vec<ConnKey>,
    /// Closed links without a socket, whose other end the Redis server still has.
    abandoned: Vec<ConnKey>,
    /// When the links are next checked for timeouts; `None` if there are none.
    pub(super) next_check: Option<Nanos>,
}

impl Keyed for Link {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Link {
    /// Passes the complete replies in `bytes` to their calls.
    fn receive(&mut self, calls: &mut Calls, bytes: &[u8]) -> Result<(), LinkFailure> {
        let received = self.pipeline.receive(bytes, |frame| {
            if let Received::Reply((id, index), reply) = frame {
                calls.complete(id, index, Ok(reply));
            }
        });

        match received {
            Ok(()) if self.pipeline.partial_len() > MAX_REPLY_BYTES => {
                Err(LinkFailure::ReplyTooLarge)
            }
            Ok(()) => Ok(()),
            Err(LinkError::Broken) => Err(LinkFailure::Closed),
            Err(LinkError::Denied) => Err(LinkFailure::Denied),
        }
    }
}

impl LinkPool {
    pub(super) fn has(&self, key: ConnKey) -> bool {
        self.table.has(key)
    }

    pub(super) fn has_output(&self) -> bool {
        !self.dirty.is_empty() || !self.abandoned.is_empty()
    }

    /// A link to `node` for a call's next request: one that the call has `taken`, an idle one, or a
    /// new one.
    pub(super) fn acquire<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        node: Node,
        user: &[u8],
        taken: &mut Vec<ConnKey>,
    ) -> Option<&mut Link> {
        // A connection that the server has closed must not leave a write in doubt.
        let fits = |key: &ConnKey| {
            self.table.peek(*key).is_some_and(|link| link.node == node && *link.user == *user)
                && (node != Node::Local || server.takes_commands(*key))
        };

        let key = match taken.iter().copied().find(fits) {
            Some(key) => key,
            None => {
                let key = match self.idle.iter().rposition(fits) {
                    Some(position) => self.idle.remove(position),
                    None => self.open(cx, server, node, user)?,
                };
                taken.push(key);
                key
            }
        };

        self.dirty.push(key);
        self.table.get(key)
    }

    fn open<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        node: Node,
        user: &[u8],
    ) -> Option<ConnKey> {
        let is_serving = cx.route() == Route::Local
            && !cx.drains_proxy_links()
            && cx.shard.availability != Availability::Loading;
        let key = match node {
            Node::Local if is_serving => server.open_socketless(cx, user)?,
            Node::Local => return None,
            Node::Remote(member) => {
                cx.dial_link(member, relay::FILTERS_PREFACE, Owner::RespProxy).ok()?
            }
        };

        // Any user may send HELLO, which fails unless the primary has accepted the user.
        let mut commands = Reply::default();
        put_request(&mut commands, &[b"HELLO", b"2", b"SETNAME", LINK_NAME]);
        let pipeline = PrimaryLink::new(Login { commands: commands.bytes, replies: 1 }, false);

        let last_used = cx.now.mono;
        let link = Link { key, node, user: user.into(), pipeline, last_used, is_obsolete: false };
        self.table.put(Box::new(link));
        self.next_check.get_or_insert(cx.now.mono.after(CHECK_INTERVAL));
        Some(key)
    }

    /// Takes back the links of a call that ends. Those that still await a reply are closed.
    pub(super) fn release<D: Driver>(&mut self, cx: &mut Context<'_, D>, call: &mut Call) {
        for key in call.links.drain(..) {
            match self.table.get(key) {
                Some(link) if !link.pipeline.has_pending() => {
                    link.last_used = cx.now.mono;
                    self.idle.push(key);
                }
                _ => {
                    self.close(cx, key);
                }
            }
        }
    }

    fn close<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) -> Option<Box<Link>> {
        let link = self.table.take(key)?;
        self.idle.retain(|idle| *idle != key);

        if key.is_socketless() {
            self.abandoned.push(key);
        } else {
            cx.driver.close(key);
        }
        Some(link)
    }

    /// Closes a link, and fails its pending requests.
    fn fail<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        calls: &mut Calls,
        key: ConnKey,
        failure: LinkFailure,
    ) {
        let Some(link) = self.close(cx, key) else { return };
        let lost = RequestFailure::Lost(link.node);

        for ((id, index), may_have_run) in link.pipeline.into_pending() {
            if let Some(call) = calls.get(id) {
                call.link_failure = Some(failure);
            }
            calls.complete(
                id,
                index,
                Err(if may_have_run { lost } else { RequestFailure::NotSent }),
            );
        }
    }

    /// Handles an event of a link to another node.
    pub(super) fn event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        calls: &mut Calls,
        key: ConnKey,
        event: Event,
    ) {
        let Some(link) = self.table.get(key) else { return };
        let handled = match event {
            Event::Received(_, buffer) => link.receive(calls, cx.driver.bytes(buffer)),
            Event::Connected(_) if cx.authenticate_link(key).is_some() => {
                link.pipeline.connected_as(&link.user, ClientKind::Filters);
                Ok(())
            }
            Event::Sent(_, payload) => {
                link.pipeline.sent(payload);
                Ok(())
            }
            _ => Err(LinkFailure::Closed),
        };

        match handled {
            Ok(()) => self.dirty.push(key),
            Err(failure) => self.fail(cx, calls, key, failure),
        }
    }

    /// Handles the replies and the closed connections of this shard's Redis server.
    pub(super) fn receive_local<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        calls: &mut Calls,
    ) {
        while let Some((key, event)) = server.next_socketless_event() {
            let SocketlessEvent::Replies(payload) = event else {
                self.fail(cx, calls, key, LinkFailure::Closed);
                continue;
            };

            let mut handled = Ok(());
            if let Some(link) = self.table.get(key) {
                handled = for_each_piece(payload, |bytes| link.receive(calls, bytes), server);
                if link.pipeline.has_output() {
                    self.dirty.push(key);
                }
            }
            if let Err(failure) = handled {
                self.fail(cx, calls, key, failure);
            }
        }
    }

    /// Sends the queued requests. Returns the number of links to this shard's server that had any.
    /// The server may run commands, in whose pauses scripts use `calls`.
    pub(super) fn flush<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        server: &mut RespServer,
        calls: &RefCell<Calls>,
    ) -> io::Result<u64> {
        while let Some(key) = self.abandoned.pop() {
            server.close_socketless(cx, key);
        }

        let mut local = 0;
        let mut dirty = std::mem::take(&mut self.dirty);
        for key in dirty.drain(..) {
            let Some(link) = self.table.get(key) else { continue };
            if !key.is_socketless() {
                link.pipeline.flush(cx.driver, key);
            } else if !server.takes_commands(key) {
                shards::quota::without_pauses(|| {
                    self.fail(cx, &mut calls.borrow_mut(), key, LinkFailure::Closed)
                });
            } else if link.pipeline.has_output() {
                link.pipeline.flush_to(|bytes| server.receive_socketless(cx, key, bytes))?;
                local += 1;
            }
        }
        self.dirty = dirty;
        Ok(local)
    }

    /// Closes the links that have long been idle, and those to nodes that are no primaries any more.
    /// The latter get one interval for their last replies.
    pub(super) fn close_expired<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        calls: &mut Calls,
        routes: &Routes,
    ) {
        let now = cx.now.mono;
        if self.next_check.take_if(|at| *at <= now).is_none() {
            return;
        }

        let mut expired = Vec::new();
        for link in self.table.iter_mut() {
            self.next_check = Some(now.after(CHECK_INTERVAL));

            let was_obsolete = link.is_obsolete;
            link.is_obsolete = routes.has_replaced(link.node);
            let is_unused =
                !link.pipeline.has_pending() && now.since(link.last_used) >= IDLE_TIMEOUT;
            if is_unused || was_obsolete && link.is_obsolete {
                expired.push(link.key);
            }
        }
        expired.into_iter().for_each(|key| self.fail(cx, calls, key, LinkFailure::Closed));
    }
}

/// Passes the bytes of a payload to `receive`, and then returns its buffer to `server`.
fn for_each_piece(
    mut payload: driver::Payload,
    mut receive: impl FnMut(&[u8]) -> Result<(), LinkFailure>,
    server: &mut RespServer,
) -> Result<(), LinkFailure> {
    // A value that no script can hold is not even copied.
    let mut result =
        if payload.left() > MAX_REPLY_BYTES { Err(LinkFailure::ReplyTooLarge) } else { Ok(()) };

    while result.is_ok() && payload.left() > 0 {
        let mut len = 0;
        payload.each_piece(usize::MAX, |piece| {
            len += piece.len();
            result = result.and_then(|()| receive(piece));
        });
        payload.advance(len);
    }

    server.recycle_payload(payload);
    result
}
