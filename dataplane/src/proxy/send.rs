//! What leaves: one send a connection and turn, and who may go on once it has left.

#![forbid(unsafe_code)]

use super::h1::conns::{Client, Stage, Upstream, UpstreamState};
use shards::fault;

use super::{HttpProxy, timers};
use crate::conn::SendList;
use crate::driver::{ConnKey, Driver, Payload};
use crate::shard::Context;

impl HttpProxy {
    /// A client has something to send, or is to be looked at after it had.
    #[inline]
    pub(super) fn make_dirty_client(&mut self, client: &mut Client) {
        client.out.send.enlist(client.key, &mut self.dirty);
    }

    /// The same for a server's connection.
    #[inline]
    pub(super) fn make_dirty_upstream(dirty: &mut SendList, upstream: &mut Upstream) {
        upstream.out.send.enlist(upstream.key, dirty);
    }

    /// Hands all that is new to the kernel.
    pub(super) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        let mut dirty = self.dirty.begin_flush(cx.driver);
        for key in dirty.drain(..) {
            if let Some(upstream) = self.upstreams.get(key) {
                upstream.out.send.unlist();
                if upstream.state == UpstreamState::Connecting || upstream.send_failed {
                    continue;
                }
                let sent = upstream.out.flush(cx.driver, key, now);
                upstream.out.account(&mut self.pending);
                if let Some(payload) = sent {
                    self.sent_to_server(cx, key, payload);
                }
            } else if let Some(client) = self.clients.get(key) {
                client.out.send.unlist();
                let sent = client.out.flush(cx.driver, key, now);
                client.out.account(&mut self.pending);
                if let Some(payload) = sent {
                    self.sent_to_client(cx, key, payload);
                } else if client.out.pending() == 0 {
                    self.client_caught_up(cx, key);
                }
            }
        }
        self.dirty.end_flush(dirty);
    }

    /// A client has taken a payload.
    pub(super) fn sent_to_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        self.buffers.put_payload(payload);
        let Some(client) = self.clients.get(key) else { return };
        client.out.sent(key, self.now.mono, &mut self.pending, &mut self.dirty);
        self.client_caught_up(cx, key);
    }

    /// A server has taken a payload.
    pub(super) fn sent_to_server<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        self.buffers.put_payload(payload);
        let Some(upstream) = self.upstreams.get(key) else { return };
        upstream.out.sent(key, self.now.mono, &mut self.pending, &mut self.dirty);
        if upstream.out.encoded() == 0 && std::mem::take(&mut upstream.finishing) {
            cx.driver.shutdown_write(key);
        }
        if self.exchanges.is_check(upstream.exchange) {
            return self.check_sent(cx, key);
        }
        let (pending, ended) = (upstream.out.pending(), upstream.ended);
        if pending == 0
            && let Some(exchange) = self.exchanges.get(upstream.exchange)
        {
            exchange.await_client(self.now.mono);
        }
        let client = self.exchanges.client(upstream.exchange);
        if pending > self.credit() / 2 {
            return;
        }
        let Some(client) = client else { return };
        // Most have nothing to wait for.
        let waits = |client: &Client| client.paused || client.stage == Stage::Tunnel;
        if let Some(mut client) = self.clients.take_if(client, waits) {
            if client.stage == Stage::Tunnel && ended && client.ended && pending == 0 {
                self.detach(cx, &mut client);
                self.finish_client(&mut client);
            } else if client.paused && client.stage != Stage::Head {
                self.parse_input(cx, &mut client);
            }
            self.clients.put(client);
        }
    }

    /// A client has taken enough: its server may go on, or the connection ends.
    fn client_caught_up<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(client) = self.clients.get(key) else { return };
        let pending = client.out.pending();
        if pending > self.credit() / 2 {
            return;
        }
        let Some(client) = self.clients.get(key) else { return };
        if pending == 0 {
            timers::rest(&mut self.wheel, client, self.now.mono, self.settings.idle_timeout);
            if std::mem::take(&mut client.finishing) {
                cx.driver.shutdown_write(key);
            }
            match client.stage {
                Stage::Closing => return self.linger(cx, key),
                Stage::Head if client.ended && client.input.is_empty() => {
                    return self.close_client(cx, key);
                }
                _ => {}
            }
        }
        if client.paused && !client.waiting {
            // It has taken answers: what it may do now is looked at.
            client.waiting = true;
            self.waiting.push(key);
        }
        let now = self.now.mono;
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        if let Some(upstream) = exchange.server().and_then(|key| self.upstreams.get(key))
            && upstream.paused
            && (!upstream.pieces || pending == 0)
        {
            upstream.paused = fault::is_active("backend_stays_paused");
            if !upstream.paused {
                cx.driver.resume(upstream.key);
            }
            // The time that the client took is not the server's.
            exchange.progress = now;
            if let Some(since) = upstream.held_since.take() {
                exchange.backend_until = exchange.backend_until.after(now.since(since));
            }
            if client.stage == Stage::Exchange {
                let body_timeout = self.settings.body_timeout;
                timers::arm_exchange(&mut self.wheel, &self.exchanges, client, now, body_timeout);
            }
        }
    }

    /// Resets a client once the kernel has delivered the data before the error.
    pub(super) fn reset_when_drained<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut client: Box<Client>,
    ) {
        let deadline = client.out.send.since().after(self.settings.send_timeout);
        if deadline <= self.now.mono || cx.driver.unacknowledged(client.key) == 0 {
            return self.drop_client(cx, client);
        }
        self.alarm_client(&mut client, timers::DRAIN_POLL_INTERVAL);
        self.clients.put(client);
    }

    /// The last answer is out: says so to the client and waits a moment for its end, since
    /// closing over unread bytes would take the answer back (RFC 9112 section 9.6). While the client
    /// still sends, that moment does not end: see [`timers::MAX_LINGER`].
    fn linger<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut client) = self.clients.take(key) else { return };
        if client.broken {
            return self.reset_when_drained(cx, client);
        }
        if client.ended {
            return self.drop_client(cx, client);
        }
        if client.out.send.linger(cx.driver, key) {
            if std::mem::take(&mut client.paused) {
                cx.driver.resume(key);
            }
            client.lingers_since = self.now.mono;
            self.await_end(&mut client);
        }
        self.clients.put(client);
    }
}
