//! Connections that speak another protocol after `101 Switching Protocols` (RFC 9110 section 7.8).
//!
//! Bytes pass unchanged in both directions, and each side may end on its own.

use base::time::Nanos;
use driver::{ConnKey, Driver};

use super::backend::{BackendConn, State};
use super::client::{ClientConn, Stage};
use crate::Context;
use crate::HttpProxy;
use crate::dead_peers;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, ExchangeId, Upstream};
use crate::state::Io;
use crate::timers::HALF_CLOSED_TUNNEL_TIMEOUT;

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
    /// The idle timeout of the tunnel.
    fn timeout(&self) -> Nanos {
        let is_half_closed = self.client.input.has_ended || self.backend.has_ended;
        if is_half_closed { self.timeout.min(HALF_CLOSED_TUNNEL_TIMEOUT) } else { self.timeout }
    }

    fn restart_timer(&mut self) {
        let deadline = self.now.after(self.timeout());
        self.client.set_timer(self.io, deadline);
    }

    fn is_finished(&self) -> bool {
        self.client.input.has_ended && self.backend.has_ended && self.backend.out.pending() == 0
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
        Some(Tunnel {
            exchange,
            client,
            backend,
            io: &mut self.io,
            now: self.now.mono,
            timeout: self.settings.tunnel_timeout,
        })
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
        tunnel.backend.out.prepare(tunnel.backend.key, tunnel.io).extend_from_slice(bytes);
        tunnel.exchange.request.body_bytes += bytes.len() as u64;
        tunnel.restart_timer();
        self.watch_tunnel(id);
    }

    pub(super) fn tunnel_to_client(&mut self, id: ExchangeId, bytes: &[u8]) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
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

    /// Schedules another dead-peer check while a tunnel has unacknowledged data. An idle tunnel
    /// needs none, since TCP keep-alive covers it.
    pub(crate) fn watch_unacknowledged_tunnel(&mut self, driver: &impl Driver, id: ExchangeId) {
        let Some(tunnel) = self.tunnel(id) else { return };
        if [tunnel.client.key, tunnel.backend.key].iter().any(|it| driver.unacknowledged(*it) > 0) {
            self.watch_tunnel(id);
        }
    }

    pub(super) fn tunnel_client_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
    ) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        if tunnel.is_finished() {
            return self.finish_tunnel(cx, id);
        }
        if tunnel.backend.out.pending() == 0 {
            cx.driver.shutdown_write(tunnel.backend.key);
        } else {
            tunnel.backend.shutdown_pending = true;
        }
        tunnel.restart_timer();
    }

    pub(super) fn tunnel_backend_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        is_orderly: bool,
    ) {
        let Some(mut tunnel) = self.tunnel(id) else { return };
        tunnel.backend.has_ended = true;
        if !is_orderly {
            // The client gets the data that came before the reset, and then a reset.
            tunnel.client.close.needs_reset = true;
            self.recorder().note_error(id, ProxyError::UpstreamReset);
            self.finish_tunnel(cx, id);
        } else if tunnel.is_finished() {
            self.finish_tunnel(cx, id);
        } else if !tunnel.client.input.has_ended {
            tunnel.client.close.shutdown_pending = true;
            tunnel.client.output(tunnel.io);
            tunnel.restart_timer();
        }
    }

    /// Closes a tunnel whose idle timeout has expired. It is not idle while one side still reads
    /// earlier data.
    pub(super) fn tunnel_due<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: ConnKey,
        id: ExchangeId,
    ) {
        let Some(tunnel) = self.tunnel(id) else { return };
        let send = &mut tunnel.backend.out.send;
        if send.in_flight() > 0 {
            send.look(cx.driver, tunnel.backend.key, tunnel.now);
        }
        let deadline = send.since().max(tunnel.client.out.send.since()).after(tunnel.timeout());
        if deadline > tunnel.now {
            return tunnel.client.set_timer(tunnel.io, deadline);
        }
        self.close_h1_client(cx, client, Some(ProxyError::Stalled));
    }

    pub(super) fn finish_tunnel<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        self.detach_upstream(cx, id);
        self.finish_exchange(id);
    }
}
