//! Idle connections to servers that travel between the shards of a node.
//!
//! A shard that has none to an endpoint asks another one that has, before it dials. Owns what has
//! been asked and what is being given away. Whose connection is idle is read from counters that
//! each shard writes for itself, and may be out of date: then the answer is none, and the asker
//! dials.
//!
//! ```text
//! asker: head kept --Request--> lender: idle --detach--> Reply(socket) --> asker: idle, head again
//!                                            \--gone----> Reply(none) ---> dialled
//! ```

#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use shards::ids::ShardId;
use shards::time::Nanos;

use super::target::Target;
use crate::driver::{ConnKey, Driver, Socket};
use crate::proxy::HttpProxy;
use crate::proxy::exchange::{ExchangeId, Wait};
use crate::proxy::h1::backend::{BackendConn, State};
use crate::proxy::phases::Resume;
use crate::shard::Context;
use crate::shard::Owner;

/// How long a request waits for a connection of another shard, which may be busy.
const SHARE_TIMEOUT: Nanos = Nanos(2 * Nanos::MILLISECOND.0);

/// A shard wants an idle connection.
#[derive(Debug)]
pub struct ConnRequest {
    /// The endpoint's number on this node.
    pub(crate) slot: u32,
    /// Its address: the number may be another's by now.
    address: SocketAddr,
    /// Which question of the asker's.
    pub(crate) number: u32,
}

/// The answer.
#[derive(Debug)]
pub struct ConnReply {
    number: u32,
    /// The connection, unless there was none any more.
    socket: Option<Socket>,
    /// How long it may still be unused.
    idle_timeout: Nanos,
}

/// What one shard says to another of it.
#[derive(Debug)]
pub enum ShareMessage {
    /// See [`ConnRequest`].
    Request(ConnRequest),
    /// See [`ConnReply`].
    Reply(ConnReply),
}

/// How many idle connections to one endpoint a shard has. Each has a cache line for itself, since
/// it is written with every request.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct IdleCount(AtomicU32);

impl IdleCount {
    pub(crate) fn set(&self, count: usize) {
        // An estimate for others: nothing else hangs on it.
        self.0.store(count as u32, Ordering::Relaxed);
    }

    pub(crate) fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// To whom a connection goes, for which question, and how long it may be unused there.
#[derive(Clone, Copy, Debug)]
struct Leaving {
    to: ShardId,
    number: u32,
    idle_timeout: Nanos,
}

/// What is open with other shards.
#[derive(Debug, Default)]
pub(crate) struct PendingShares {
    /// Own questions: their numbers, who waits, and for what.
    asked: Vec<(u32, ExchangeId, Target)>,
    /// Connections that are being let go.
    leaving: Vec<(ConnKey, Leaving)>,
    /// What is to be said.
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
    /// A shard that has an idle connection to an endpoint, if this one has none.
    #[inline]
    pub(crate) fn shard_with_idle(&self, target: &Target) -> Option<ShardId> {
        if self.draining || self.backends.pool.has(target.slot) {
            return None;
        }
        let endpoint = self.served.get().find(target)?;
        let others = endpoint.shared.idle.iter().zip(0..).filter(|(_, n)| *n != self.shard.0);
        others.filter(|(idle, _)| idle.any()).map(|(_, n)| ShardId(n)).next()
    }

    /// Asks `lender` for an idle connection, and holds the request's head meanwhile.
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
        shares.asked.push((number, id, target));
        let request = ConnRequest { slot: target.slot, address: target.address, number };
        shares.out.push((lender, ShareMessage::Request(request)));
        self.hold_head(id, head, Wait::SharedConnection(number));
        self.exchanges.set_timer(id, self.now.mono.after(SHARE_TIMEOUT));
    }

    /// Another shard has said something.
    pub fn on_share_message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        said: ShareMessage,
    ) {
        match said {
            ShareMessage::Request(wanted) => self.share_idle(cx, from, &wanted),
            ShareMessage::Reply(lent) => self.share_received(cx, lent),
        }
    }

    /// Lets the connection go that has been idle for the longest time.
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

    /// The driver has let a connection go.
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

    /// Something has happened to a connection that is none of ours: if it was to be let go, it
    /// has come to its end before.
    pub(crate) fn share_failed<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(Leaving { to, number, .. }) = self.share_of(key) {
            cx.driver.close(key);
            self.refuse_share(to, number);
        }
    }

    /// The answer to an own question: the client's request goes on, over what has come or not.
    fn share_received<D: Driver>(&mut self, cx: &mut Context<'_, D>, lent: ConnReply) {
        let asked = &mut self.backends.shares.asked;
        let Some(at) = asked.iter().position(|(number, ..)| *number == lent.number) else { return };
        let (number, id, target) = asked.swap_remove(at);
        if let Some(socket) = lent.socket {
            self.take_in(cx, socket, target, lent.idle_timeout);
        }
        self.resume_request(cx, id, Wait::SharedConnection(number), Resume::Target(target));
    }

    /// The other shard takes too long. A connection that it still sends will be idle here.
    pub(crate) fn share_timed_out<D: Driver>(&mut self, cx: &mut Context<'_, D>, number: u32) {
        if let Some(&(_, id, target)) =
            self.backends.shares.asked.iter().find(|(asked, ..)| *asked == number)
        {
            self.stats.late_loans.add(1);
            self.resume_request(cx, id, Wait::SharedConnection(number), Resume::Target(target));
        }
    }

    /// A connection that another shard has had.
    fn take_in<D: Driver>(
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
