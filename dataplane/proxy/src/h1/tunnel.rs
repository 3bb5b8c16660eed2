//! Connections that speak another protocol after `101 Switching Protocols` (RFC 9110 section 7.8).
//!
//! Bytes pass unchanged in both directions, and each side may end on its own. A reset follows the
//! data that came before it; see [`crate::relay_end`].

use std::io;

use base::time::Nanos;
use driver::conn::Delivery;
use driver::{ConnKey, Driver};

use super::backend::{BackendConn, State};
use super::client::{ClientConn, Stage};
use crate::Context;
use crate::HttpProxy;
use crate::dead_peers;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, ExchangeId, Upstream};
use crate::relay_end::{self, IdleTimeouts};
use crate::state::Io;
use crate::timers::{DRAIN_POLL_INTERVAL, MAX_CHECK_INTERVAL};

/// Mutable borrows of an upgraded (`101 Switching Protocols`) exchange and of its two connections.
struct Tunnel<'a> {
    exchange: &'a mut Exchange,
    client: &'a mut ClientConn,
    backend: &'a mut BackendConn,
    io: &'a mut Io,
    now: Nanos,
    timeout: Nanos,
}

impl Tunnel<'_> {
    fn idle_timeouts(&self) -> IdleTimeouts {
        let is_half_closed = self.client.input.has_ended || self.backend.has_ended;
        let is_mesh = self.client.peer.direction.is_some();

        if is_half_closed && !is_mesh {
            IdleTimeouts::half_closed(self.timeout)
        } else {
            IdleTimeouts::uniform(self.timeout)
        }
    }

    fn restart_timer(&mut self) {
        let delay = match self.have_both_ended() {
            true => DRAIN_POLL_INTERVAL,
            false => self.idle_timeouts().delivered,
        };
        self.client.set_timer(self.io, self.now.after(delay));
    }

    /// Checks the delivery in both directions, except to a client that has reset the connection.
    fn poll_delivery(&mut self, driver: &impl Driver) -> Delivery {
        let to_backend = self.backend.out.poll_delivery(driver, self.backend.key, self.now);
        if self.client.close.is_reset {
            return to_backend;
        }

        to_backend.merge(self.client.out.poll_delivery(driver, self.client.key, self.now))
    }

    /// Whether the client has reset the connection, and all its data has been read.
    fn is_client_gone(&self) -> bool {
        self.client.close.is_reset && self.client.input.has_ended
    }

    /// Sends EOF to the backend, after the data that precedes it.
    fn forward_client_eof(&mut self, driver: &mut impl Driver) {
        if self.backend.out.pending() == 0 {
            driver.shutdown_write(self.backend.key);
        } else {
            self.backend.shutdown_pending = true;
        }
    }

    /// Sends EOF to the client, after the data that precedes it.
    fn forward_backend_eof(&mut self) {
        self.client.close.shutdown_pending = true;
        self.client.output(self.io);
    }

    /// Whether both sides have ended in order.
    fn have_both_ended(&self) -> bool {
        self.client.input.has_ended && !self.client.close.is_reset && self.backend.has_ended
    }

    /// Whether both sides have ended in order, and the backend has the client's last data. After a
    /// close, the kernel would give up on a paused reader within minutes.
    fn is_finished(&self, driver: &impl Driver) -> bool {
        self.have_both_ended()
            && self.backend.out.pending() == 0
            && (self.exchange.request.body_bytes <= relay_end::MIN_WINDOW_BYTES
                || driver.unacknowledged(self.backend.key) == 0)
    }
}

impl HttpProxy {
    fn tunnel(&mut self, id: ExchangeId) -> Option<Tunnel<'_>> {
        let exchange = self.exchanges.get(id)?;
        let (Downstream::Http1(client), Some(Upstream::Http1(backend))) =
            (exchange.downstream, exchange.attempt.upstream)
        else {
            return None;
        };
        let (client, backend) = (self.h1.clients.get(client)?, self.h1.backends.get(backend)?);
        let timeout = self.profiles.of(&client.peer).tunnel_timeout;
        Some(Tunnel { exchange, client, backend, io: &mut self.io, now: self.now.mono, timeout })
    }

    /// The tunnel that a client connection carries, if any.
    pub(crate) fn tunnel_of_client(&self, key: ConnKey) -> Option<ExchangeId> {
        match self.h1.clients.peek(key)?.stage {
            Stage::Tunnel(id) => Some(id),
            _ => None,
        }
    }

    pub(super) fn is_tunnel_finished(&mut self, driver: &impl Driver, id: ExchangeId) -> bool {
        self.tunnel(id).is_some_and(|tunnel| tunnel.is_finished(driver))
    }

    /// Whether one side of a tunnel takes no more data.
    pub(super) fn is_tunnel_broken(&self, client: ConnKey, backend: ConnKey) -> bool {
        self.h1.clients.peek(client).is_some_and(|client| client.close.is_reset)
            || self.h1.backends.peek(backend).is_some_and(|backend| backend.has_send_failed)
    }

    pub(super) fn begin_tunnel<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        backend: ConnKey,
        id: ExchangeId,
    ) {
        self.stats.tunnels.add(1);
        let Some(mut tunnel) = self.tunnel(id) else { return };
        (tunnel.client.stage, tunnel.backend.state) = (Stage::Tunnel(id), State::Tunnel(id));
        tunnel.client.close.was_tunnel = true;
        tunnel.restart_timer();
        if std::mem::take(&mut tunnel.backend.is_bulk) {
            cx.driver.set_bulk_receive(backend, None);
            tunnel.backend.is_paused = false;
            cx.driver.resume(backend);
        }
        let (client, has_ended) = (tunnel.client.key, tunnel.client.input.has_ended);
        if tunnel.client.has_input() {
            self.parse_buffered(cx, client); // the client has not waited for the response
        }
        if has_ended {
            self.tunnel_client_ended(cx, id);
        }
    }

    pub(super) fn tunnel_to_backend(&mut self, id: ExchangeId, bytes: &[u8]) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if tunnel.backend.has_send_failed {
            return;
        }

        tunnel.backend.out.prepare(tunnel.backend.key, tunnel.io).extend_from_slice(bytes);
        tunnel.exchange.request.body_bytes += bytes.len() as u64;
        tunnel.restart_timer();
        self.watch_tunnel(id);
    }

    pub(super) fn tunnel_to_client(&mut self, id: ExchangeId, bytes: &[u8]) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if tunnel.client.close.is_reset {
            return;
        }

        tunnel.client.output(tunnel.io).extend_from_slice(bytes);
        tunnel.exchange.response.body_bytes += bytes.len() as u64;
        tunnel.restart_timer();
        self.watch_tunnel(id);
    }

    pub(super) fn restart_tunnel_timer(&mut self, id: ExchangeId) {
        if let Some(mut tunnel) = self.tunnel(id) {
            tunnel.restart_timer();
            self.watch_tunnel(id);
        }
    }

    /// Schedules a dead-peer check for an upgraded connection, to verify that the client and the
    /// backend acknowledge the TCP data sent to them.
    fn watch_tunnel(&mut self, id: ExchangeId) {
        let at = dead_peers::next_check(self.exchanges.timer(id), self.now.mono);
        self.exchanges.set_timer(id, at);
    }

    /// Schedules another dead-peer check while a tunnel has undelivered data. An idle tunnel needs
    /// none, since TCP keep-alive covers it.
    pub(crate) fn watch_undelivered_tunnel(&mut self, driver: &impl Driver, id: ExchangeId) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if !tunnel.poll_delivery(driver).is_complete() {
            self.watch_tunnel(id);
        }
    }

    pub(super) fn tunnel_client_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if tunnel.is_client_gone() {
            return self.tunnel_client_gone(cx, id);
        }
        if tunnel.is_finished(cx.driver) {
            return self.finish_tunnel(cx, id);
        }

        tunnel.forward_client_eof(cx.driver);
        tunnel.restart_timer();
    }

    /// Handles a reset by the client, whose earlier data may still be unread.
    pub(super) fn tunnel_client_reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: &io::Error,
    ) {
        let Some(tunnel) = self.tunnel(id) else { return };
        let client = tunnel.client;
        client.close.reset_follows_eof |= relay_end::follows_eof(error);

        let may_have_input =
            relay_end::has_unread_input(cx.driver, client.key, client.is_paused, error);
        if !may_have_input && !client.input.has_ended {
            // The driver reports no EOF now. The input of this turn is still queued before it.
            tunnel.io.arrivals.push((client.key, None));
        }

        self.drop_tunnel_client_output(cx, id);
    }

    /// Handles a failed send to the client. The driver still reports its data, and then the end.
    pub(super) fn tunnel_client_send_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) {
        let Some(tunnel) = self.tunnel(id) else { return };
        tunnel.client.out.send.settle(tunnel.now);
        self.drop_tunnel_client_output(cx, id);
    }

    fn drop_tunnel_client_output<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(tunnel) = self.tunnel(id) else { return };
        tunnel.client.close.is_reset = true;
        tunnel.client.out.release(tunnel.io);
        tunnel.backend.needs_reset |= tunnel.client.is_paused || tunnel.backend.out.pending() > 0;
        if tunnel.is_client_gone() {
            return self.tunnel_client_gone(cx, id);
        }

        // A backend that is blocked in a write might never read the client's data.
        self.resume_backend(cx, id, 0);
    }

    /// Ends a tunnel whose client has reset it, once the backend has all the client's data.
    fn tunnel_client_gone<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        let client = tunnel.client.key;
        let delivery = tunnel.poll_delivery(cx.driver);
        if tunnel.client.close.reset_follows_eof {
            tunnel.forward_client_eof(cx.driver);
            tunnel.backend.needs_reset = false;
        } else if tunnel.client.peer.direction.is_some() {
            tunnel.backend.needs_reset = true; // as over a direct connection
        }
        if delivery.is_complete() {
            return self.close_h1_client(cx, client, Some(ProxyError::ClientGone));
        }

        tunnel.backend.needs_reset = true;
        tunnel.client.set_timer(tunnel.io, relay_end::next_drain_check(delivery, tunnel.now));
        self.resume_backend(cx, id, 0);
    }

    pub(super) fn tunnel_backend_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        is_orderly: bool,
    ) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        tunnel.backend.has_ended = true;
        if !is_orderly || tunnel.backend.has_send_failed {
            // The client gets the data and the EOF that came before the reset, and then a reset.
            if is_orderly {
                tunnel.forward_backend_eof();
            }
            tunnel.client.close.needs_reset = true;
            self.recorder().note_error(id, ProxyError::UpstreamReset);
            self.finish_tunnel(cx, id);
        } else if tunnel.is_finished(cx.driver) {
            self.finish_tunnel(cx, id);
        } else if !tunnel.is_client_gone() {
            tunnel.forward_backend_eof();
            tunnel.restart_timer();
        }
    }

    /// Closes a tunnel whose idle timeout has expired, or that has delivered the last data of a
    /// client that has ended.
    pub(super) fn tunnel_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if tunnel.is_finished(cx.driver) {
            return self.finish_tunnel(cx, id);
        }

        let client = tunnel.client.key;
        let delivery = tunnel.poll_delivery(cx.driver);
        let deadline = tunnel.idle_timeouts().deadline(delivery);

        if tunnel.is_client_gone() {
            if !delivery.is_complete() && deadline > tunnel.now {
                let check = relay_end::next_drain_check(delivery, tunnel.now);
                return tunnel.client.set_timer(tunnel.io, check);
            }

            return self.close_h1_client(cx, client, Some(ProxyError::ClientGone));
        }

        if deadline > tunnel.now {
            // The shorter timeout of a half-closed tunnel begins when its data is delivered.
            let check = match tunnel.have_both_ended() {
                true => relay_end::next_drain_check(delivery, tunnel.now),
                false => tunnel.now.after(MAX_CHECK_INTERVAL),
            };
            let at = if delivery.is_complete() { deadline } else { deadline.min(check) };
            return tunnel.client.set_timer(tunnel.io, at);
        }

        if !delivery.is_complete() {
            tunnel.client.close.needs_reset = true;
            tunnel.backend.needs_reset = true;
        }

        if tunnel.client.out.send.in_flight() > 0 {
            self.observers.errors.add(ProxyError::SlowReader);
            self.close_h1_client(cx, client, None);
        } else {
            self.close_h1_client(cx, client, Some(ProxyError::Stalled));
        }
    }

    /// Closes the client of a finished tunnel once it has acknowledged the last data, or has made no
    /// progress for `tunnelTimeout`.
    pub(super) fn drain_tunnel_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let now = self.now.mono;
        let Some(client) = self.h1.clients.get(key) else { return };

        let delivery = client.out.poll_delivery(cx.driver, key, now);
        if delivery.is_complete() || dead_peers::is_client_dead(cx.driver, key) {
            return self.close_h1_client(cx, key, None);
        }

        if delivery.last_progress.after(self.profiles.of(&client.peer).tunnel_timeout) <= now {
            self.observers.errors.add(ProxyError::SlowReader);
            return self.close_h1_client(cx, key, None);
        }

        // A client that is blocked in a write might never read.
        if std::mem::take(&mut client.is_paused) && !client.input.has_ended {
            cx.driver.resume(key);
        }
        client.set_timer(&mut self.io, relay_end::next_drain_check(delivery, now));
    }

    /// Resets both connections of a tunnel. Returns `false` if the exchange is none.
    pub(crate) fn reset_tunnel<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) -> bool {
        let is_switched = |it: &Tunnel<'_>| it.client.stage == Stage::Tunnel(id);
        let Some(tunnel) = self.tunnel(id).filter(is_switched) else { return false };
        tunnel.client.close.needs_reset = true;
        tunnel.backend.needs_reset = true;

        let client = tunnel.client.key;
        self.close_h1_client(cx, client, Some(error));
        true
    }

    pub(super) fn finish_tunnel<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        self.detach_upstream(cx, id);
        self.finish_exchange(id);
    }
}
