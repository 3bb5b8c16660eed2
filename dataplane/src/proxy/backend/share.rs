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

use crate::conn::Deadline;
use crate::driver::{ConnKey, Driver, Socket};
use crate::http::Scan;
use crate::proxy::HttpProxy;
use crate::proxy::h1::conns::{Client, Target, Upstream, UpstreamState};
use crate::proxy::output::Output;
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
    asked: Vec<(u32, ConnKey, Target)>,
    /// Connections that are being let go.
    leaving: Vec<(ConnKey, Leaving)>,
    /// What is to be said.
    out: Vec<(ShardId, ShareMessage)>,
    number: u32,
}

impl HttpProxy {
    /// A shard that has an idle connection to an endpoint, if this one has none.
    pub(crate) fn shard_with_idle(&self, target: &Target, me: ShardId) -> Option<ShardId> {
        if self.draining || self.pool.has(target.slot) {
            return None;
        }
        let endpoint = self.served.get().find(target)?;
        let others = endpoint.shared.idle.iter().zip(0..).filter(|(_, n)| *n != me.0);
        others.filter(|(idle, _)| idle.any()).map(|(_, n)| ShardId(n)).next()
    }

    /// Asks for it; the client's head is kept meanwhile.
    pub(crate) fn request_share(&mut self, client: &mut Client, target: Target, from: ShardId) {
        let shares = &mut self.shares;
        shares.number = shares.number.wrapping_add(1);
        shares.asked.push((shares.number, client.key, target));
        let wanted =
            ConnRequest { slot: target.slot, address: target.address, number: shares.number };
        shares.out.push((from, ShareMessage::Request(wanted)));
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            (exchange.borrowing, exchange.borrowed) = (Some(shares.number), true);
        }
    }

    /// How long a request waits for another shard.
    pub(crate) fn await_share(&mut self, client: &mut Client) {
        self.alarm_client(client, SHARE_TIMEOUT);
    }

    /// The next thing to be said to another shard.
    pub fn next_share_message(&mut self) -> Option<(ShardId, ShareMessage)> {
        self.shares.out.pop()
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
        let wants = |one: &&mut Upstream| one.target.address == wanted.address;
        let key = self.pool.oldest(wanted.slot);
        let key = key.filter(|key| self.upstreams.get(*key).as_ref().is_some_and(wants));
        let Some(mut upstream) = key.and_then(|key| self.upstreams.take(key)) else {
            return self.refuse_share(to, wanted.number);
        };
        self.pool.forget(wanted.slot, upstream.key);
        // Out of the table: its place there may serve again before the driver has answered.
        self.disarm(&mut upstream.alarm);
        let idle_timeout = upstream.alarm.at().since(self.now.mono);
        self.shares
            .leaving
            .push((upstream.key, Leaving { to, number: wanted.number, idle_timeout }));
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.pool.idle() as u64);
        cx.driver.detach(upstream.key);
    }

    fn refuse_share(&mut self, to: ShardId, number: u32) {
        let reply = ConnReply { number, socket: None, idle_timeout: Nanos(0) };
        self.shares.out.push((to, ShareMessage::Reply(reply)));
    }

    /// The driver has let a connection go.
    pub(crate) fn released(&mut self, key: ConnKey, socket: Socket) {
        if let Some(Leaving { to, number, idle_timeout }) = self.share_of(key) {
            self.stats.lent.add(1);
            let reply = ConnReply { number, socket: Some(socket), idle_timeout };
            self.shares.out.push((to, ShareMessage::Reply(reply)));
        }
    }

    fn share_of(&mut self, key: ConnKey) -> Option<Leaving> {
        let at = self.shares.leaving.iter().position(|(leaving, ..)| *leaving == key)?;
        Some(self.shares.leaving.swap_remove(at).1)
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
        let asked = &mut self.shares.asked;
        let Some(at) = asked.iter().position(|(number, ..)| *number == lent.number) else { return };
        let (number, client, target) = asked.swap_remove(at);
        if let Some(socket) = lent.socket {
            self.take_in(cx, socket, target, lent.idle_timeout);
        }
        let Some(mut client) = self.clients.take(client) else { return };
        if let Some(exchange) = self.exchanges.get(client.exchange)
            && exchange.borrowing == Some(number)
            && !exchange.held.is_empty()
        {
            self.stop_waiting(cx, &mut client, target);
        }
        self.clients.put(client);
    }

    /// A request goes on, over what has come meanwhile or else over a connection of its own.
    fn stop_waiting<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        target: Target,
    ) {
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        exchange.borrowing = None;
        let held = std::mem::take(&mut exchange.held);
        self.resume_request(cx, client, held, Resume::Target(target));
        // What came behind the head waits in the client's input.
        if !client.input.is_empty() {
            self.parse_input(cx, client);
        }
    }

    /// The other shard takes too long; what it still sends will be idle here.
    pub(crate) fn share_timed_out<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
    ) -> bool {
        let waits =
            self.exchanges.peek(client.exchange).filter(|exchange| !exchange.held.is_empty());
        let Some(number) = waits.and_then(|exchange| exchange.borrowing) else { return false };
        let asked = self.shares.asked.iter().find(|(asked, ..)| *asked == number);
        let Some((.., target)) = asked else { return false };
        self.stats.late_loans.add(1);
        self.stop_waiting(cx, client, *target);
        true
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
        let mut upstream = Box::new(Upstream::new(key, target, UpstreamState::Idle));
        let endpoint = self.served.get().find(&target);
        let kept = endpoint.is_some_and(|endpoint| {
            self.pool.hold(target.slot, &endpoint.shared, Some(cx.shard.id));
            self.pool.put(target.slot, key)
        });
        if self.draining || !kept {
            return self.close_server(cx, upstream);
        }
        self.alarm_upstream(&mut upstream, idle_timeout);
        self.stats.idle_upstreams.set(self.pool.idle() as u64);
        self.upstreams.put(upstream);
    }
}

impl Upstream {
    /// A connection without a request.
    pub(crate) fn new(key: ConnKey, target: Target, state: UpstreamState) -> Self {
        Self {
            key,
            target,
            state,
            exchange: None,
            answering: false,
            reused: false,
            replayable: false,
            kept: Vec::new(),
            input: Vec::new(),
            scan: Scan::default(),
            response: None,
            keep_alive: false,
            idle_timeout: Nanos(0), // until it has answered
            out: Output::default(),
            alarm: Deadline::default(),
            paused: false,
            held_since: None,
            pieces: false,
            send_failed: false,
            broken: false,
            ended: false,
            finishing: false,
        }
    }
}
