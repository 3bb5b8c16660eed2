//! Moves idle backend connections between the shards of a node.
//!
//! Before dialing, a shard without an idle connection to an endpoint requests one from a shard that
//! has one. The per-shard idle counters may be stale, in which case the reply is empty and the
//! requester dials.
//!
//! ```text
//! requester: holds head --Request--> lender: detach --> Reply(socket) --> requester: reuses it
//!                                            \--gone--> Reply(none) ----> requester: dials
//! ```

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering};

use shards::ids::ShardId;
use shards::time::Nanos;

use super::target::Target;
use crate::driver::{ConnKey, Driver, Socket};
use crate::net::endpoint::EndpointAddress;
use crate::proxy::HttpProxy;
use crate::proxy::exchange::{ExchangeId, Wait};
use crate::proxy::h1::backend::{BackendConn, State};
use crate::proxy::phases::Resume;
use crate::shard::Context;
use crate::shard::Owner;

/// How long a request waits for a connection of another shard, which may be busy.
const SHARE_TIMEOUT: Nanos = Nanos(2 * Nanos::MILLISECOND.0);

/// A shard's request for an idle backend connection.
#[derive(Debug)]
pub struct ConnRequest {
    /// Node-wide number of the endpoint.
    pub(crate) slot: u32,
    /// The endpoint's address, checked because its node-wide number (`slot`) may have been
    /// reassigned.
    address: EndpointAddress,
    /// Sequence number that matches the reply to this request.
    pub(crate) number: u32,
}

/// The reply to a [`ConnRequest`].
#[derive(Debug)]
pub struct ConnReply {
    number: u32,
    /// The connection, or `None` if none was idle any more.
    socket: Option<Socket>,
    /// Remaining idle timeout of the connection.
    idle_timeout: Nanos,
}

/// A message between shards about an idle backend connection.
#[derive(Debug)]
pub enum ShareMessage {
    /// Requests an idle connection.
    Request(ConnRequest),
    /// Hands a connection over, or declines.
    Reply(ConnReply),
}

/// A shard's number of idle connections to one endpoint. Padded to its own cache line, since every
/// request writes it.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct IdleCount(AtomicU32);

impl IdleCount {
    pub(crate) fn set(&self, count: usize) {
        // Only a hint for other shards, so no ordering is needed.
        self.0.store(count as u32, Ordering::Relaxed);
    }

    pub(crate) fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// An idle backend connection that is being handed to another shard: the destination shard, the
/// sequence number of its request, and the remaining idle timeout.
#[derive(Clone, Copy, Debug)]
struct Leaving {
    to: ShardId,
    number: u32,
    idle_timeout: Nanos,
}

/// Connection handovers in progress with other shards.
#[derive(Debug, Default)]
pub(crate) struct PendingShares {
    /// This shard's pending requests for other shards' idle backend connections: sequence number,
    /// waiting exchange and endpoint.
    requested: Vec<(u32, ExchangeId, Target)>,
    /// Idle backend connections that are being detached from the I/O driver, to be handed to other
    /// shards.
    leaving: Vec<(ConnKey, Leaving)>,
    /// Messages waiting to be sent to other shards.
    out: Vec<(ShardId, ShareMessage)>,
    number: u32,
}

impl PendingShares {
    /// The next message for another shard.
    pub(crate) fn next_message(&mut self) -> Option<(ShardId, ShareMessage)> {
        self.out.pop()
    }
}

impl HttpProxy {
    /// Finds a shard with an idle connection to `target`, if the current shard has none.
    #[inline]
    pub(crate) fn shard_with_idle(&self, target: &Target) -> Option<ShardId> {
        if self.draining || self.backends.pool.has(target.slot) {
            return None;
        }
        let endpoint = self.served.get().find(target)?;
        let others = endpoint.shared.idle.iter().zip(0..).filter(|(_, n)| *n != self.shard.0);
        others.filter(|(idle, _)| idle.any()).map(|(_, n)| ShardId(n)).next()
    }

    /// Asks the shard `lender` for an idle backend connection, and buffers the request's head until
    /// it replies.
    pub(in crate::proxy) fn borrow_connection(
        &mut self,
        id: ExchangeId,
        head: &[u8],
        target: Target,
        lender: ShardId,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.routing.has_borrowed = true;
        let shares = &mut self.backends.shares;
        shares.number = shares.number.wrapping_add(1);
        let number = shares.number;
        shares.requested.push((number, id, target));
        let request = ConnRequest { slot: target.slot, address: target.address, number };
        shares.out.push((lender, ShareMessage::Request(request)));
        self.hold_head(id, head, Wait::SharedConnection(number));
        self.exchanges.set_timer(id, self.now.mono.after(SHARE_TIMEOUT));
    }

    /// Handles a connection-sharing message from another shard.
    pub fn on_share_message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        message: ShareMessage,
    ) {
        match message {
            ShareMessage::Request(wanted) => self.share_idle(cx, from, &wanted),
            ShareMessage::Reply(lent) => self.share_received(cx, lent),
        }
    }

    /// Starts handing the longest-idle connection over to shard `to`.
    fn share_idle<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        to: ShardId,
        wanted: &ConnRequest,
    ) {
        let is_wanted = |backend: &BackendConn| backend.target.address == wanted.address;
        let key = self.backends.pool.oldest(wanted.slot);
        // It leaves the table now, since its index may be reused before the driver has answered.
        let Some(mut backend) = key.and_then(|key| self.h1.backends.take_if(key, is_wanted)) else {
            return self.refuse_share(to, wanted.number);
        };
        self.backends.pool.forget(wanted.slot, backend.key);
        backend.timer.disarm(&mut self.io.wheel);
        let idle_timeout = backend.timer.at().since(self.now.mono);
        self.backends
            .shares
            .leaving
            .push((backend.key, Leaving { to, number: wanted.number, idle_timeout }));
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
        cx.driver.detach(backend.key);
    }

    fn refuse_share(&mut self, to: ShardId, number: u32) {
        let reply = ConnReply { number, socket: None, idle_timeout: Nanos(0) };
        self.backends.shares.out.push((to, ShareMessage::Reply(reply)));
    }

    /// Sends a connection that the driver has detached to the shard that requested it.
    pub(crate) fn released(&mut self, key: ConnKey, socket: Socket) {
        if let Some(Leaving { to, number, idle_timeout }) = self.share_of(key) {
            self.stats.lent.add(1);
            let reply = ConnReply { number, socket: Some(socket), idle_timeout };
            self.backends.shares.out.push((to, ShareMessage::Reply(reply)));
        }
    }

    fn share_of(&mut self, key: ConnKey) -> Option<Leaving> {
        let at = self.backends.shares.leaving.iter().position(|(leaving, ..)| *leaving == key)?;
        Some(self.backends.shares.leaving.swap_remove(at).1)
    }

    /// Handles an event on a connection that the proxy no longer tracks. If the connection was
    /// being handed over to another shard, it has failed meanwhile, so that shard's request is
    /// declined.
    pub(crate) fn share_failed<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(Leaving { to, number, .. }) = self.share_of(key) {
            cx.driver.close(key);
            self.refuse_share(to, number);
        }
    }

    /// Handles another shard's reply to a request for an idle connection, and resumes the waiting
    /// exchange with or without the connection.
    fn share_received<D: Driver>(&mut self, cx: &mut Context<'_, D>, lent: ConnReply) {
        let requested = &mut self.backends.shares.requested;
        let Some(at) = requested.iter().position(|(number, ..)| *number == lent.number) else {
            return;
        };
        let (number, id, target) = requested.swap_remove(at);
        if let Some(socket) = lent.socket {
            self.adopt_connection(cx, socket, target, lent.idle_timeout);
        }
        self.resume_request(cx, id, Wait::SharedConnection(number), Resume::Target(target));
    }

    /// Resumes an exchange whose request for another shard's idle connection has timed out. A
    /// connection that arrives later joins the pool.
    pub(crate) fn share_timed_out<D: Driver>(&mut self, cx: &mut Context<'_, D>, number: u32) {
        if let Some(&(_, id, target)) =
            self.backends.shares.requested.iter().find(|(requested, ..)| *requested == number)
        {
            self.stats.late_loans.add(1);
            self.resume_request(cx, id, Wait::SharedConnection(number), Resume::Target(target));
        }
    }

    /// Adds a connection from another shard to the pool.
    fn adopt_connection<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        target: Target,
        idle_timeout: Nanos,
    ) {
        let Ok(key) = cx.open(socket, Owner::Http) else { return };
        self.stats.borrowed.add(1);
        self.stats.upstreams.set(self.stats.upstreams.get() + 1);
        let backend = BackendConn::new(key, target, State::Idle);
        let Some(endpoint) = self.served.get().find(&target) else {
            return self.close_backend(cx, backend);
        };
        self.backends.pool.hold(target.slot, &endpoint.shared, Some(cx.shard.id));
        self.add_idle_backend(cx, backend, idle_timeout);
    }
}
