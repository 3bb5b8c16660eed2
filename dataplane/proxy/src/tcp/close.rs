//! Ends TCP relays: by half-close, reset or timeout.

#![forbid(unsafe_code)]

use std::io;

use base::time::Now;
use driver::{ConnKey, Driver};

use super::TcpProxy;
use super::relay::{CloseReason, Relay, Side};
use crate::Context;
use crate::backend::dial::connect_error;
use crate::observe::access_log;
use crate::{ProxyError, dead_peers, relay_end, timers};

impl TcpProxy {
    /// Handles EOF from one side.
    pub(super) fn ended<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some((mut relay, side)) = self.relay_of(key) else { return };
        let connected = relay.is_connected;
        let (from, to) = relay.sides(side);
        from.ended = true;

        if !from.broken || from.reset_follows_eof {
            if to.out.pending() > 0 || side == Side::Client && !connected {
                to.finishing = true;
            } else {
                cx.driver.shutdown_write(to.key);
            }
        }

        if from.broken {
            // All data before the reset has now been read.
            return self.propagate_reset(cx, relay, side);
        }
        if relay.is_over() {
            return self.close_when_delivered(cx, relay);
        }
        if connected {
            self.restart_idle_timer(&mut relay);
        }
        self.relays.put(relay);
    }

    /// Closes a relay in which both sides have ended, once they have acknowledged all data. After a
    /// close, the kernel would give up on a paused reader within minutes.
    pub(super) fn close_when_delivered<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
    ) {
        if relay.client.received.max(relay.server.received) <= relay_end::MIN_WINDOW_BYTES {
            return self.close(cx, relay, CloseReason::Done);
        }

        let now = self.now.mono;
        let delivery = relay.poll_delivery(cx.driver, now);
        if delivery.is_complete() {
            return self.close(cx, relay, CloseReason::Done);
        }
        if delivery.last_progress.after(self.tunnel_timeout(&relay)) <= now {
            return self.reset(cx, relay, CloseReason::Idle);
        }
        if let Some(side) = self.dead_peer(cx.driver, &relay) {
            return self.reset(cx, relay, side.reset());
        }

        let check = relay_end::next_drain_check(delivery, now);
        relay.alarm.set(&mut self.wheel, relay.client.key, check);
        self.relays.put(relay);
    }

    /// Handles a reset or a failed connection attempt.
    pub(super) fn failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &io::Error,
    ) {
        let Some((mut relay, side)) = self.relay_of(key) else { return };
        if relay.accepted.is_some() {
            return self.close(cx, relay, CloseReason::ClientTls); // no reset, so that the client can read the TLS alert
        }
        if side == Side::Server && !relay.is_connected {
            let cause = match relay.target.map(|target| connect_error(error, target.address)) {
                Some(ProxyError::UpstreamTls) => CloseReason::UpstreamTls,
                Some(ProxyError::NoPort) => CloseReason::NoPort,
                _ => CloseReason::ConnectFailed,
            };
            return self.connect_failed(cx, relay, cause);
        }
        let (from, _) = relay.sides(side);
        if !from.ended && relay_end::has_unread_input(cx.driver, key, from.paused, error) {
            from.broken = true; // what has come before is still to be read
            from.reset_follows_eof |= relay_end::follows_eof(error);
            return self.relays.put(relay);
        }
        from.ended = true;
        self.propagate_reset(cx, relay, side);
    }

    /// Propagates a reset to the other side, after the data that preceded it.
    fn propagate_reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        side: Side,
    ) {
        let waits = side == Side::Client && !relay.is_connected;
        if waits
            && relay.tries == 1
            && relay.started.after(timers::SLOW_CONNECT) <= self.now.mono
            && let Some(target) = &relay.target
        {
            self.endpoint_failed(target, ProxyError::ConnectTimeout);
        }
        let (from, to) = relay.sides(side);
        (from.broken, from.ended) = (true, true);
        if to.out.pending() > 0 && !waits {
            return self.relays.put(relay);
        }
        self.reset_when_drained(cx, relay, side);
    }

    /// Resets the other side of a relay whose side `broken` was reset, once the kernel has
    /// delivered the data that preceded the reset.
    pub(super) fn reset_when_drained<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        broken: Side,
    ) {
        let now = self.now.mono;
        let is_connected = relay.is_connected;
        let (_, to) = relay.sides(broken);
        if !is_connected || to.broken {
            return self.reset(cx, relay, broken.reset());
        }

        let delivery = to.out.poll_delivery(cx.driver, to.key, now);
        let deadline = delivery.last_progress.after(self.tunnel_timeout(&relay));
        if delivery.is_complete() || deadline <= now || self.dead_peer(cx.driver, &relay).is_some()
        {
            return self.reset(cx, relay, broken.reset());
        }

        relay.pending_reset = Some(broken);
        let check = relay_end::next_drain_check(delivery, now);
        relay.alarm.set(&mut self.wheel, relay.client.key, check);
        self.relays.put(relay);
    }

    /// Handles a send error. The side's earlier data and its EOF are still read, since a server may
    /// respond before it has read everything.
    pub(super) fn send_failed<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some((mut relay, side)) = self.relay_of(key) else { return };
        let (end, other) = relay.sides(side);
        (end.send_failed, end.broken, end.finishing) = (true, true, false);
        drop(end.out.take());
        end.out.send.settle(self.now.mono);
        end.out.account(&mut self.pending);

        // A peer that is blocked in a write might never read the data that waits for it.
        if std::mem::take(&mut other.paused) && !other.ended {
            cx.driver.resume(other.key);
        }
        if end.ended {
            return self.propagate_reset(cx, relay, side);
        }
        self.restart_idle_timer(&mut relay);
        self.relays.put(relay);
    }

    /// Handles a relay's timer: a pending reset, the wait for a handshake, the connect timeout, the idle
    /// timeout, or the check for vanished peers.
    pub(super) fn timer_fired<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
    ) {
        if let Some(broken) = relay.pending_reset {
            return self.reset_when_drained(cx, relay, broken);
        }
        if let Some(target) = relay.target.filter(|_| !relay.has_server) {
            relay.server.reset_for_retry();
            return self.connect_in_turn(cx, relay, target);
        }
        if relay.has_server && !relay.is_connected {
            return self.connect_failed(cx, relay, CloseReason::ConnectTimeout);
        }
        if relay.is_over() {
            return self.close_when_delivered(cx, relay);
        }

        let now = self.now.mono;
        let delivery = relay.poll_delivery(cx.driver, now);
        let timeouts = relay.idle_timeouts(self.tunnel_timeout(&relay));
        let mut deadline = timeouts.deadline(delivery);
        if deadline <= now {
            return self.reset(cx, relay, CloseReason::Idle);
        }
        if let Some(side) = self.dead_peer(cx.driver, &relay) {
            return self.reset(cx, relay, side.reset());
        }

        if !delivery.is_complete() {
            deadline = deadline.min(now.after(timers::MAX_CHECK_INTERVAL));
        }
        relay.alarm.set(&mut self.wheel, relay.client.key, deadline);
        self.relays.put(relay);
    }

    /// The side of a connected relay whose peer has vanished, if any.
    fn dead_peer(&self, driver: &impl Driver, relay: &Relay) -> Option<Side> {
        if dead_peers::is_client_dead(driver, relay.client.key) {
            return Some(Side::Client);
        }

        let is_removed =
            !relay.is_pinned && relay.target.is_some_and(|it| self.served.get().is_removed(&it));
        dead_peers::is_backend_dead(driver, relay.server.key, is_removed).then_some(Side::Server)
    }

    /// Aborts a relay and resets both connections.
    pub(super) fn reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        relay: Box<Relay>,
        cause: CloseReason,
    ) {
        cx.driver.reset(relay.client.key);
        if relay.has_server {
            cx.driver.reset(relay.server.key);
        }
        self.close(cx, relay, cause);
    }

    /// Closes both connections of a TCP relay, and records `cause` as the reason.
    pub(super) fn close<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        cause: CloseReason,
    ) {
        self.drop_server(cx, &mut relay);
        for end in [&mut relay.client, &mut relay.server] {
            end.out.send.account(0, &mut self.pending);
            self.buffers.put(&mut end.out.bytes);
        }
        relay.alarm.disarm(&mut self.wheel);
        cx.driver.close(relay.client.key);
        self.stats.connections.set(self.stats.connections.get() - 1);
        self.count_departure();
        if let Some(accepted) = relay.accepted.take() {
            self.begin_record(&mut relay, &accepted, None);
        }
        let stats = &self.stats;
        let counter = match cause {
            CloseReason::ClientTls => &stats.closed_client_tls,
            CloseReason::Done => &stats.closed_done,
            CloseReason::NoRoute => &stats.closed_no_route,
            CloseReason::Denied => &stats.closed_denied,
            CloseReason::NoEndpoint => &stats.closed_no_endpoint,
            CloseReason::Overloaded => &stats.closed_overloaded,
            CloseReason::CircuitOpen => &stats.closed_circuit_open,
            CloseReason::NoDescriptor => &stats.closed_no_descriptor,
            CloseReason::NoMemory => &stats.closed_no_memory,
            CloseReason::NoPort => &stats.closed_no_port,
            CloseReason::ConnectFailed => &stats.closed_connect_failed,
            CloseReason::UpstreamTls => &stats.closed_upstream_tls,
            CloseReason::ConnectTimeout => &stats.closed_connect_timeout,
            CloseReason::ClientReset => &stats.closed_client_reset,
            CloseReason::UpstreamReset => &stats.closed_upstream_reset,
            CloseReason::Idle => &stats.closed_idle,
        };
        counter.add(1);
        self.log_connection(&mut relay, cause.label());
    }

    /// Logs the relays that are still open when the shard stops, and resets each connection whose
    /// peer has not been sent the whole stream.
    pub fn abort_unfinished(&mut self, driver: &mut impl Driver, now: Now) {
        self.now = now;
        let keys: Vec<_> = self.relays.iter().map(|relay| relay.client.key).collect();
        for key in keys {
            if let Some(mut relay) = self.relays.take(key).filter(|it| it.accepted.is_none()) {
                for side in [Side::Client, Side::Server] {
                    let (end, other) = relay.sides(side);
                    if !other.ended || other.broken || end.out.pending() > 0 {
                        driver.reset(end.key);
                    }
                }
                self.log_connection(&mut relay, ProxyError::Draining.label());
            }
        }
    }

    fn log_connection(&mut self, relay: &mut Relay, cause: &'static str) {
        if self.logs {
            let endpoint = relay.target.as_ref().map(|it| self.served.get().address_text(it));
            let end = access_log::ConnectionEnd {
                bytes_in: relay.client.received,
                bytes_out: relay.server.received,
                us: self.now.mono.since(relay.started).0 / 1_000,
                tries: relay.tries,
                endpoint: endpoint.as_ref().map_or(b"", |text| text.get()),
                cause,
            };
            access_log::finish_connection(&mut relay.record, &end);
            self.lines.bytes.extend_from_slice(&relay.record);
            self.lines.count += 1;
            self.buffers.put(&mut relay.record);
        }
    }

    /// Closes the TCP relay's connection to its backend endpoint, if there is one.
    pub(super) fn drop_server<D: Driver>(&mut self, cx: &mut Context<'_, D>, relay: &mut Relay) {
        if !std::mem::take(&mut relay.has_server) {
            return;
        }
        let was_connected = std::mem::take(&mut relay.is_connected);
        self.links.take(relay.server.key);
        cx.driver.close(relay.server.key);
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        if let Some(target) = &relay.target {
            if !was_connected {
                self.handshakes.end(target);
            }
            self.pool.end(target.slot);
            if self.served.get().find(target).is_none() {
                self.pool.release(target.slot);
            }
        }
    }
}
