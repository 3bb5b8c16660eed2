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

use base::ids::ShardId;
use base::time::Nanos;
use driver::net::endpoint::EndpointAddress;
use driver::telemetry::ProxyStats;
use driver::{ConnKey, Driver, Owner, Socket};

use super::lenders::Lenders;
use super::target::Target;
use crate::Context;
use crate::exchange::{ExchangeId, Wait};
use crate::h1::backend::{BackendConn, State};
use crate::phases::Resume;
use crate::state::Backends;
use crate::{ActiveConfig, HttpProxy};

/// How long a request waits for a connection of another shard, which may be busy.
pub(crate) const SHARE_TIMEOUT: Nanos = Nanos(2 * Nanos::MILLISECOND.0);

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
    idle: IdlePeriod,
}

/// The time for which a backend connection is idle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdlePeriod {
    pub(crate) since: Nanos,
    /// When the proxy closes the connection.
    pub(crate) deadline: Nanos,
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
    #[inline]
    pub(crate) fn set(&self, count: usize) {
        // Only a hint for other shards, so no ordering is needed.
        self.0.store(count as u32, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// An idle backend connection that is being handed to another shard: the destination shard, the
/// sequence number of its request, and its idle period.
#[derive(Clone, Copy, Debug)]
struct Leaving {
    to: ShardId,
    number: u32,
    idle: IdlePeriod,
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
    lenders: Lenders,
}

impl PendingShares {
    /// The next message for another shard.
    #[inline]
    pub(crate) fn next_message(&mut self) -> Option<(ShardId, ShareMessage)> {
        self.out.pop()
    }

    /// Asks the shard `lender` for an idle connection to `target`. Returns the wait of the request,
    /// which ends after [`SHARE_TIMEOUT`] at the latest.
    pub(crate) fn request(&mut self, id: ExchangeId, target: Target, lender: ShardId) -> Wait {
        self.number = self.number.wrapping_add(1);
        let number = self.number;
        self.requested.push((number, id, target));
        let request = ConnRequest { slot: target.slot, address: target.address, number };
        self.out.push((lender, ShareMessage::Request(request)));
        Wait::SharedConnection(number)
    }

    /// The endpoint of a request that has no reply yet.
    pub(crate) fn requested_target(&self, number: u32) -> Option<Target> {
        self.requested.iter().find(|(own, ..)| *own == number).map(|(.., target)| *target)
    }

    /// Sends a connection that the driver has detached to the shard that requested it.
    pub(crate) fn detached(&mut self, key: ConnKey, socket: Socket, stats: &ProxyStats) {
        if let Some(Leaving { to, number, idle }) = self.take_leaving(key) {
            stats.lent.add(1);
            let reply = ConnReply { number, socket: Some(socket), idle };
            self.out.push((to, ShareMessage::Reply(reply)));
        }
    }

    /// Handles an event on a connection that the proxy no longer tracks. If the connection was
    /// being handed over to another shard, it has failed meanwhile, so that shard's request is
    /// declined.
    pub(crate) fn failed(&mut self, driver: &mut impl Driver, key: ConnKey) {
        if let Some(Leaving { to, number, .. }) = self.take_leaving(key) {
            driver.close(key);
            self.decline(to, number);
        }
    }

    fn decline(&mut self, to: ShardId, number: u32) {
        let reply = ConnReply { number, socket: None, idle: IdlePeriod::default() };
        self.out.push((to, ShareMessage::Reply(reply)));
    }

    fn take_leaving(&mut self, key: ConnKey) -> Option<Leaving> {
        let at = self.leaving.iter().position(|(leaving, ..)| *leaving == key)?;
        Some(self.leaving.swap_remove(at).1)
    }

    fn take_request(&mut self, number: u32) -> Option<(ExchangeId, Target)> {
        let at = self.requested.iter().position(|(own, ..)| *own == number)?;
        let (_, id, target) = self.requested.swap_remove(at);
        Some((id, target))
    }
}

impl Backends {
    /// Finds a shard from which the shard `me` should borrow a connection to `target`, if it has no
    /// idle one.
    #[inline(always)]
    pub(crate) fn lender(
        &mut self,
        served: &ActiveConfig,
        target: &Target,
        me: ShardId,
        now: Nanos,
    ) -> Option<ShardId> {
        if self.pool.has(target.slot) {
            return None;
        }

        let lender = self.shares.lenders.find(&served.find(target)?.shared.idle, me)?;
        self.pool.admit_loan(target.slot, now).then_some(lender)
    }
}

impl HttpProxy {
    /// Handles a connection-sharing message from another shard.
    pub fn on_share_message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        message: ShareMessage,
    ) {
        match message {
            ShareMessage::Request(wanted) => self.share_idle(cx, from, &wanted),
            // The request resumes with or without a connection. If it has timed out, a connection
            // still joins the pool.
            ShareMessage::Reply(ConnReply { number, socket, idle }) => {
                let Some((id, target)) = self.backends.shares.take_request(number) else { return };
                if let Some(socket) = socket {
                    self.adopt_connection(cx, socket, target, idle);
                }
                self.resume_request(cx, id, Wait::SharedConnection(number), Resume::Target(target));
            }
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
        let key = self.backends.pool.oldest_usable(wanted.slot, self.now.mono);
        // It leaves the table now, since its index may be reused before the driver has answered.
        let Some(mut backend) = key.and_then(|key| self.h1.backends.take_if(key, is_wanted)) else {
            return self.backends.shares.decline(to, wanted.number);
        };
        self.backends.pool.forget(wanted.slot, backend.key);
        backend.timer.disarm(&mut self.io.wheel);
        let idle = IdlePeriod { since: backend.idle_since, deadline: backend.timer.at() };
        self.backends
            .shares
            .leaving
            .push((backend.key, Leaving { to, number: wanted.number, idle }));
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
        cx.driver.detach(backend.key);
    }

    /// Adds a connection from another shard to the pool.
    fn adopt_connection<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        target: Target,
        idle: IdlePeriod,
    ) {
        let Ok(key) = cx.open(socket, Owner::Http) else { return };
        self.stats.borrowed.add(1);
        self.stats.upstreams.set(self.stats.upstreams.get() + 1);
        let backend = BackendConn::new(key, target, State::Idle);
        let Some(endpoint) = self.served.get().find(&target) else {
            return self.close_backend(cx, backend);
        };
        self.backends.pool.hold(target.slot, &endpoint.shared, Some(cx.shard));
        self.add_idle_backend(cx, backend, idle);
    }
}
