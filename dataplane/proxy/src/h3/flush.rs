//! Sends the datagrams of HTTP/3 connections, applies their timeouts, and removes them at their end.

use std::time::Instant;

use base::time::Nanos;
use driver::quic::MAX_SEGMENTS;
use driver::telemetry::ProxyStats;
use driver::{ConnKey, Driver};
use http_codec::h3::ErrorCode;
use routing::config::ProxySettings;

use super::Connections;
use super::connection::{Conn, Delivery, Stage};
use super::endpoint::Endpoint;
use super::path::proves_validation;
use crate::error::ProxyError;
use crate::exchange::FOREVER;
use crate::timers::OUTPUT_CHECK_INTERVAL;
use crate::{Context, HttpProxy};

/// Sends of one connection in one event loop iteration, each of up to 58 KB.
const SENDS_PER_TURN: usize = 4;
const HANDSHAKE_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);
/// Time between the two GOAWAY frames, in which requests that are on their way arrive.
const GOAWAY_INTERVAL: Nanos = Nanos::SECOND;
/// Time that a client gets to read the final GOAWAY and its last response before we close.
const CLOSE_DELAY: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// Silence of a client with open requests after which we send PING, so that neither QUIC's idle
/// timeout nor a NAT ends the connection.
const PING_INTERVAL: Nanos = Nanos(5 * Nanos::SECOND.0);
/// Time for which the rest of an upload is discarded after its response.
const LINGERING_TIME: Nanos = Nanos(30 * Nanos::SECOND.0);

impl Conn {
    /// When the connection leaves its stage, unless something happens before.
    fn stage_deadline(&mut self, settings: &ProxySettings) -> Option<Nanos> {
        match self.stage {
            Stage::Handshake => Some(self.stage_since.after(HANDSHAKE_TIMEOUT)),
            Stage::Open => Some(self.timers.idle_since?.after(settings.idle_timeout)),
            Stage::Announced => Some(self.stage_since.after(GOAWAY_INTERVAL)),
            Stage::Exhausted => {
                let since = self.timers.idle_since?.max(self.stage_since);
                let delay =
                    if self.has_delivered_all() { CLOSE_DELAY } else { settings.send_timeout };
                Some(since.after(delay))
            }
            Stage::Closed => None,
        }
    }

    /// Starts the idle time of a connection without streams, and restarts it while responses still
    /// move. A stream closes once QUIC has buffered its response, long before a slow client has it.
    fn update_idle_time(&mut self, now: Nanos) {
        let current = (!self.has_delivered_all()).then(|| {
            let stats = self.quic.stats();
            Delivery {
                stream_frames_sent: stats.frame_tx.stream,
                acks_received: stats.frame_rx.acks,
            }
        });

        let has_progressed = match (self.timers.delivery, current) {
            (Some(last), Some(current)) => {
                current.stream_frames_sent > last.stream_frames_sent
                    && current.acks_received > last.acks_received
            }
            (last, current) => last.is_some() != current.is_some(),
        };
        if has_progressed || self.timers.idle_since.is_none() {
            self.timers.idle_since = Some(now);
            self.timers.delivery = current;
        }
    }

    fn advance_stage(&mut self, settings: &ProxySettings, now: Nanos, instant: Instant) {
        if self.streams.open.is_empty() {
            self.update_idle_time(now);
        }
        if self.stage_deadline(settings).is_none_or(|deadline| now < deadline) {
            return;
        }

        match self.stage {
            Stage::Open | Stage::Announced => self.exhaust(now),
            _ => self.close(instant, ErrorCode::NO_ERROR, String::new()),
        }
    }

    /// Exchanges connection IDs with the endpoint. Returns whether the connection has drained.
    fn report_to(&mut self, endpoint: &mut Endpoint) -> bool {
        while let Some(event) = self.quic.poll_endpoint_events() {
            let is_drained = event.is_drained();
            if let Some(reply) = endpoint.quic.handle_event(self.home.handle, event) {
                self.quic.handle_event(reply);
            }
            if is_drained {
                return true;
            }
        }
        false
    }
}

impl Connections {
    /// Sends the datagrams of a connection. Returns whether it has more.
    fn transmit(
        &mut self,
        driver: &mut impl Driver,
        key: ConnKey,
        now: Nanos,
        stats: &ProxyStats,
    ) -> bool {
        let Some(conn) = self.table.get(key) else { return false };
        let Some(endpoint) = &self.endpoints[conn.home.endpoint] else { return false };

        let now = self.clock.instant(now);
        let max_segments = if conn.amplification.is_some() { 1 } else { MAX_SEGMENTS };

        for _ in 0..SENDS_PER_TURN {
            if conn.amplification.as_ref().is_some_and(|limit| !limit.allows_datagram(&conn.quic)) {
                return false;
            }
            let remote = conn.quic.remote_address();
            let before = (remote != conn.address.validated).then(|| conn.quic.stats().frame_tx);

            self.buffer.clear();
            let Some(transmit) = conn.quic.poll_transmit(now, max_segments, &mut self.buffer)
            else {
                return false;
            };

            if let Some(before) = before
                && !conn.quic.is_closed()
                && proves_validation(&before, &conn.quic.stats().frame_tx)
            {
                conn.address.validated = remote;
            }
            if conn.address.admits(&transmit) {
                endpoint.send(driver, &transmit, &self.buffer, stats);
            }
        }
        true
    }

    /// Sends CONNECTION_CLOSE without waiting for the open requests.
    pub(super) fn close_at_once(
        &mut self,
        driver: &mut impl Driver,
        key: ConnKey,
        now: Nanos,
        stats: &ProxyStats,
    ) {
        // Responses that are complete go first.
        self.transmit(driver, key, now, stats);

        let instant = self.clock.instant(now);
        if let Some(conn) = self.activate(key) {
            conn.close(instant, ErrorCode::NO_ERROR, String::new());
        }
        self.transmit(driver, key, now, stats);
    }
}

impl HttpProxy {
    #[inline]
    pub(crate) fn flush_h3_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        // Connections that stay active are appended, and wait for the next iteration.
        let count = self.h3.active.len();
        if count == 0 {
            return;
        }

        for index in 0..count {
            self.flush_h3(cx, self.h3.active[index]);
        }
        self.h3.active.drain(..count);
    }

    fn flush_h3<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let now = self.now.mono;
        let Some(conn) = self.h3.table.get(key) else { return };
        let Some(endpoint) = &mut self.h3.endpoints[conn.home.endpoint] else { return };

        conn.is_active = false;
        let next_reset = conn.reset_truncated(now);
        conn.advance_stage(&self.settings, now, self.h3.clock.instant(now));
        conn.send_control();
        if conn.report_to(endpoint) {
            return self.remove_h3(cx, key);
        }

        let has_more = self.h3.transmit(cx.driver, key, now, &self.stats);
        if !self.h3.is_open(key) {
            self.end_h3_exchanges(cx, key);
        }
        let Some(conn) = self.h3.table.get(key) else { return };

        let ip = conn.address.validated.ip().to_canonical();
        if conn.peer.as_ref().is_some_and(|peer| peer.ip != ip) {
            let is_trusted = self.served.get().trusted().has_quic_peer(ip);
            conn.peer = conn.peer.take().map(|peer| peer.moved_to(ip, is_trusted));
        }

        let deadlines = [
            conn.quic.poll_timeout().map(|at| self.h3.clock.nanos(at)),
            conn.stage_deadline(&self.settings),
            next_reset,
            (conn.streams.open.capacity() > 0).then_some(conn.timers.next_check),
        ];
        let at = deadlines.into_iter().flatten().min().unwrap_or(now.after(FOREVER));
        conn.timers.deadline.set(&mut self.io.wheel, key, at.max(now));

        if has_more || !conn.streams.readable.is_empty() || conn.quic.is_drained() {
            self.h3.activate(key);
        }
    }

    pub(crate) fn h3_timer_fired<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let now = self.now.mono;
        let Some(conn) = self.h3.table.get(key) else { return };
        if !conn.timers.deadline.has_expired(&mut self.io.wheel, key, now) {
            return;
        }

        conn.quic.handle_timeout(self.h3.clock.instant(now));
        if conn.timers.next_check <= now {
            conn.timers.next_check = now.after(OUTPUT_CHECK_INTERVAL);
            self.check_h3_streams(cx, key);
        }
        self.h3.activate(key);
    }

    /// Applies `headTimeout` and `sendTimeout`, and frees the memory of an idle connection.
    fn check_h3_streams<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let now = self.now.mono;
        let Some(conn) = self.h3.table.get(key) else { return };

        if conn.streams.open.is_empty() {
            conn.streams.shrink();
            return;
        }
        if conn.timers.last_received.after(PING_INTERVAL) <= now {
            conn.quic.ping();
        }

        let mut late_heads = Vec::new();
        let mut stalled = Vec::new();
        let mut endless_uploads = Vec::new();
        for stream in &mut conn.streams.open {
            if stream.awaits_head() && stream.opened_at.after(self.settings.head_timeout) <= now {
                late_heads.push(stream.id);
            } else if stream.output.queued_bytes > 0
                && stream.output.moved_at.get_or_insert(now).after(self.settings.send_timeout)
                    <= now
            {
                stalled.push(stream.id);
            } else if let Some(lingering) = &mut stream.lingering
                && lingering.since.get_or_insert(now).after(LINGERING_TIME) <= now
            {
                endless_uploads.push(stream.id);
            }
        }

        for id in endless_uploads {
            conn.stop_request(id);
        }
        for id in late_heads {
            conn.reset_stream(id, ErrorCode::REQUEST_REJECTED);
        }
        for id in stalled {
            let Some(conn) = self.h3.table.get(key) else { return };
            match conn.reset_stream(id, ErrorCode::REQUEST_CANCELLED) {
                Some(exchange) => self.cancel_exchange(cx, exchange, ProxyError::SlowReader),
                None => self.observers.errors.add(ProxyError::SlowReader),
            }
        }
    }

    /// Ends the exchanges of a closed connection, and stops counting it as a client.
    fn end_h3_exchanges<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.h3.table.get(key).filter(|conn| conn.stage != Stage::Closed) else {
            return;
        };

        if conn.stage == Stage::Handshake {
            self.h3.handshakes -= 1;
            self.stats.http3_failed_handshakes.add(1);
        }
        conn.enter(Stage::Closed, self.now.mono);

        let streams = std::mem::take(&mut conn.streams);
        for exchange in streams.open.into_iter().filter_map(|stream| stream.exchange) {
            self.cancel_exchange(cx, exchange, ProxyError::ClientGone);
        }
        self.end_private_connections(cx, key);

        // Not `count_departure`: its counter balances the clients that were assigned to the shard.
        self.stats.connections.set(self.stats.connections.get() - 1);
        self.admission.departed += 1;
    }

    fn remove_h3<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        self.end_h3_exchanges(cx, key);

        let Some(mut conn) = self.h3.table.take(key) else { return };
        conn.timers.deadline.disarm(&mut self.io.wheel);
        self.h3.free_keys.push(key);

        if let Some(endpoint) = &mut self.h3.endpoints[conn.home.endpoint] {
            endpoint.remove_connection(conn.home.handle);
            self.h3.has_endpoint_work |= endpoint.is_finished();
        }
    }
}
