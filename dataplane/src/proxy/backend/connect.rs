//! How a request gets a connection to its server, and another one when that has failed.

#![forbid(unsafe_code)]

use std::sync::Arc;

use routing::breaker::Breaker;
use shards::ids::ShardId;
use shards::time::Nanos;

use super::balancer::Balancer;
use super::dial::dial;
use super::endpoint_failure::Failure;
use crate::driver::{ConnKey, Driver, RetainedBuffer};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::StreamId;
use crate::proxy::exchange_slab::ExchangeId;
use crate::proxy::h1::conns::{Client, Target, Upstream, UpstreamState};
use crate::shard::{Context, Owner};
use crate::tls::UpstreamTls;

/// Connections begun for one request before it is given up.
const MAX_CONNECTS: u8 = 3;
/// Idle connections that are closed when there is no descriptor left.
const IDLE_CLOSED_FOR_ROOM: usize = 8;

/// Why a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Again {
    /// Its connection has ended.
    Died,
    /// Its answer had a status that a policy names.
    Status,
    /// It was not answered in the time of one try.
    TimedOut,
}

impl HttpProxy {
    /// A connection to an endpoint for a request: an idle one, or one that is begun.
    pub(crate) fn connect_upstream<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        exchange: Option<ExchangeId>,
        target: Target,
    ) -> Result<ConnKey, ProxyError> {
        let mut target = target;
        loop {
            if let Some(key) = self.reuse(exchange, target) {
                return Ok(key);
            }
            match self.open_connection(cx, exchange, target) {
                Ok(key) => {
                    self.note_attached(cx.shard.id, exchange, target, key);
                    return Ok(key);
                }
                Err(ProxyError::ConnectFailed) => {
                    self.note_try(exchange);
                    let (failed, cause) = (target, ProxyError::ConnectFailed);
                    target = self.next_after(exchange, failed, cause).ok_or(cause)?;
                }
                Err(cause) => return Err(cause),
            }
        }
    }

    /// Which endpoint a request goes to after one could not be reached, if there is one.
    fn next_after(
        &mut self,
        id: Option<ExchangeId>,
        failed: Target,
        cause: ProxyError,
    ) -> Option<Target> {
        self.attempt_failed(id, failed, cause);
        let exchange = self.exchanges.get(id)?;
        exchange.endpoint = Some(failed);
        if exchange.tries >= MAX_CONNECTS {
            return None;
        }
        let next = self.balancer().choose_again(failed)?;
        self.stats.retries_connect.add(1);
        Some(next)
    }

    fn note_try(&mut self, exchange: Option<ExchangeId>) {
        if let Some(exchange) = self.exchanges.get(exchange) {
            exchange.tries = exchange.tries.saturating_add(1);
        }
    }

    fn note_attached(
        &mut self,
        me: ShardId,
        exchange: Option<ExchangeId>,
        target: Target,
        key: ConnKey,
    ) {
        self.pool.begin(target.slot);
        if let Some(endpoint) = self.served.get().find(&target) {
            self.pool.hold(target.slot, &endpoint.shared, Some(me));
        }
        self.begin_try(exchange, target, key);
    }

    /// A request goes out over that connection.
    fn begin_try(&mut self, exchange: Option<ExchangeId>, target: Target, key: ConnKey) {
        if let Some(exchange) = self.exchanges.get(exchange) {
            exchange.upstream = Some((key, StreamId::HTTP1));
            exchange.endpoint = Some(target);
            exchange.tries = exchange.tries.saturating_add(1);
            exchange.backend_until = self.now.mono.after(exchange.backend);
            exchange.client_awaited = None;
            exchange.backend_failed = None;
        }
    }

    /// An idle connection to an endpoint for a request, if there is one.
    pub(crate) fn reuse(
        &mut self,
        exchange: Option<ExchangeId>,
        target: Target,
    ) -> Option<ConnKey> {
        let key = self.pool.take(target.slot)?;
        let upstream = self.upstreams.get(key)?;
        debug_assert_eq!(upstream.state, UpstreamState::Idle, "the pool has idle ones only");
        (upstream.state, upstream.exchange, upstream.target) =
            (UpstreamState::Busy, exchange, target);
        upstream.reused = true;
        self.pool.begin(target.slot);
        self.stats.reused.add(1);
        self.stats.idle_upstreams.set(self.pool.idle() as u64);
        self.begin_try(exchange, target, key);
        Some(key)
    }

    pub(crate) fn open_connection<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        exchange: Option<ExchangeId>,
        target: Target,
    ) -> Result<ConnKey, ProxyError> {
        self.open_connection_with(cx, exchange, target, Vec::new())
    }

    /// Opens a connection that sends `preface` in the clear before its TLS handshake.
    pub(crate) fn open_connection_with<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        exchange: Option<ExchangeId>,
        target: Target,
        preface: Vec<u8>,
    ) -> Result<ConnKey, ProxyError> {
        let security = |tls: &UpstreamTls, to| Some(tls.for_http(to, preface));
        let key = dial(cx, self.served.get(), &target, Owner::Http, security);
        if key == Err(ProxyError::NoDescriptor) {
            self.make_room(cx);
        }
        let key = key?;
        self.stats.dialled.add(1);
        self.stats.upstreams.set(self.stats.upstreams.get() + 1);
        let mut upstream = Box::new(Upstream::new(key, target, UpstreamState::Connecting));
        upstream.exchange = exchange;
        self.alarm_upstream(&mut upstream, self.settings.connect_timeout);
        self.upstreams.put(upstream);
        Ok(key)
    }

    /// Some connections that nobody uses make room for others.
    pub fn make_room<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..IDLE_CLOSED_FOR_ROOM {
            let Some(key) = self.pool.any() else { return };
            self.close_idle(cx, key);
        }
    }

    /// A server could not be reached. Nothing of the request has been sent, so that it can go
    /// to another one, whatever it is.
    pub(crate) fn connect_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        cause: ProxyError,
    ) {
        if self.fail_check(cx, key, cause) {
            return;
        }
        let Some(mut upstream) = self.upstreams.take(key) else { return };
        let unsent = upstream.out.take();
        let kept = std::mem::take(&mut upstream.kept);
        let (failed, replayable) = (upstream.target, upstream.replayable);
        let client = self.take_asker(&upstream);
        self.drop_upstream(cx, upstream);
        let Some(mut client) = client else { return self.endpoint_failed(failed, cause) };
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.upstream = None;
        }
        let next = self.next_after(client.exchange, failed, cause);
        match next.map(|next| self.connect_upstream(cx, client.exchange, next)) {
            Some(Ok(key)) => {
                self.give(key, unsent, kept, replayable);
                self.alarm_exchange(&mut client);
            }
            Some(Err(cause)) => self.abandon(cx, &mut client, cause),
            None => self.abandon(cx, &mut client, cause),
        }
        self.clients.put(client);
    }

    /// There is no answer that can be passed on. What is idempotent and was kept whole is sent
    /// again, over a fresh connection, to another endpoint if there is one: the whole server may
    /// have died. Without a policy that happens once, and what was the first on its connection goes
    /// to another endpoint or nowhere. Says whether that went well.
    pub(crate) fn send_again<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        upstream: &mut Upstream,
        client: &mut Client,
        why: Again,
    ) -> bool {
        let policy = self.retry_policy(&upstream.target);
        let Some(exchange) = self.exchanges.get(client.exchange) else { return false };
        let most = policy.as_ref().map_or(1, |(attempts, _)| *attempts);
        if !upstream.replayable || exchange.resent >= most {
            return false;
        }
        // The retry that a Service gets without a policy is not charged to the budget.
        let is_free = why == Again::Died && exchange.resent == 0;
        if !is_free && policy.as_ref().is_some_and(|(_, it)| !it.retry_budget.withdraw()) {
            self.stats.retries_denied.add(1);
            return false;
        }
        exchange.resent += 1;
        exchange.progress = self.now.mono;
        let more = exchange.resent < most;
        let target = match self.balancer().choose_again(upstream.target) {
            Some(other) if other.slot != upstream.target.slot => other,
            _ if upstream.reused || policy.is_some() => upstream.target,
            _ => return false,
        };
        let id = client.exchange;
        let key = match self.open_connection(cx, id, target) {
            Ok(key) => {
                self.note_attached(cx.shard.id, id, target, key);
                Some(key)
            }
            Err(ProxyError::ConnectFailed) => {
                self.note_try(id);
                let next = self.next_after(id, target, ProxyError::ConnectFailed);
                next.and_then(|next| self.connect_upstream(cx, id, next).ok())
            }
            Err(_) => None,
        };
        let Some(key) = key else { return false };
        let counter = match why {
            Again::Died => &self.stats.retries_died,
            Again::Status => &self.stats.retries_status,
            Again::TimedOut => &self.stats.retries_timeout,
        };
        counter.add(1);
        let kept = std::mem::take(&mut upstream.kept);
        let mut bytes = self.buffers.take();
        bytes.extend_from_slice(&kept);
        self.give(key, (bytes, Vec::new()), kept, more);
        self.alarm_exchange(client);
        true
    }

    /// One try has taken as long as it may. Says whether there is another, which only a policy brings.
    pub(crate) fn try_later<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
    ) -> bool {
        let Some(exchange) = self.exchanges.peek(client.exchange) else { return false };
        let is_over = exchange.backend_until <= self.now.mono;
        let Some(key) = exchange.server().filter(|_| is_over) else { return false };
        let Some(mut upstream) = self.upstreams.take(key) else { return false };
        let again = self.retry_policy(&upstream.target).is_some()
            && self.send_again(cx, &mut upstream, client, Again::TimedOut);
        if again {
            self.drop_upstream(cx, upstream);
        } else {
            self.upstreams.put(upstream);
        }
        again
    }

    /// How often a request to this endpoint may be sent again, and who counts that, if a policy says
    /// so.
    fn retry_policy(&self, target: &Target) -> Option<(u32, Arc<Breaker>)> {
        let served = self.served.get();
        let (backend, breaker) = served.policy(target)?;
        Some((backend.retry_attempts()?, breaker.clone()))
    }

    /// Whether an answer of that status is none that the client should get, if another try brings a
    /// better one.
    pub(crate) fn retries_status(&self, target: &Target, status: u16) -> bool {
        status >= 400
            && self.served.get().policy(target).is_some_and(|(it, _)| it.retries_status(status))
    }

    /// The client that a server's connection answers, out of its table.
    pub(crate) fn take_asker(&mut self, upstream: &Upstream) -> Option<Box<Client>> {
        let client = self.exchanges.client(upstream.exchange)?;
        self.clients.take(client)
    }

    /// Bytes of a request for its next connection.
    fn give(
        &mut self,
        key: ConnKey,
        unsent: (Vec<u8>, Vec<(usize, RetainedBuffer)>),
        kept: Vec<u8>,
        replayable: bool,
    ) {
        let Some(upstream) = self.upstreams.get(key) else { return };
        upstream.out.put_back(unsent);
        (upstream.kept, upstream.replayable) = (kept, replayable);
        Self::make_dirty_upstream(&mut self.dirty, upstream);
    }

    /// What chooses endpoints.
    pub(crate) fn balancer(&mut self) -> Balancer<'_> {
        Balancer {
            served: self.served.get(),
            pool: &self.pool,
            turns: &mut self.turns,
            random: &mut self.random,
            now: self.now.mono,
        }
    }

    /// Blames the endpoint for the failure of an exchange's current attempt.
    pub(crate) fn attempt_failed(
        &mut self,
        id: Option<ExchangeId>,
        target: Target,
        error: ProxyError,
    ) {
        if let Some(exchange) = self.exchanges.get(id) {
            exchange.backend_failed = Some(true);
        }
        self.endpoint_failed(target, error);
    }

    /// An endpoint has failed; enough of that, and others get its requests for a while.
    pub(crate) fn endpoint_failed(&mut self, target: Target, failure: impl Into<Failure>) {
        let is_ejected = self.served.get().endpoint_failed(&target, failure.into(), self.now.mono);
        self.stats.ejections.add(is_ejected.into());
    }

    /// An endpoint has answered a request that had come by then.
    pub(crate) fn endpoint_succeeded(&self, target: &Target, asked: Nanos) {
        self.served.get().endpoint_succeeded(target, asked);
    }
}
