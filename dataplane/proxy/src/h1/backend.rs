//! HTTP/1 connections to backends: their state, how they are opened and reused, and their output.
//!
//! ```text
//! Connecting --> Busy <--response, request--> Idle --lent--> Idle on another shard
//!                  |--101--> Tunnel
//!                  |--early response--> Uploading --> Closing
//!                  \--Connection: close--> Closing
//! ```

use base::time::Nanos;
use driver::conn::{Deadline, Keyed, ReceivePath};
use driver::{ConnKey, Driver, Event, Payload, Remainder};
use http_codec::{Body, HeadScan, Method};

use super::fastcgi::Script;
use crate::Context;
use crate::HttpProxy;
use crate::backend::reuse::Persistence;
use crate::backend::target::Target;
use crate::buffers::Buffers;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, FOREVER, Replay, Request};
use crate::input::BodyData;
use crate::output::Output;
use crate::profile::connect_timeout;
use crate::state::Io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Connecting(ExchangeId),
    Busy(ExchangeId),
    Tunnel(ExchangeId),
    /// The response is complete, and a sidecar still sends the request body.
    Uploading(ExchangeId),
    Idle,
    /// The last response is complete, and the backend is about to close.
    Closing,
}

#[derive(Debug)]
pub(crate) struct BackendConn {
    pub(crate) key: ConnKey,
    pub(crate) target: Target,
    pub(super) state: State,
    pub(super) response: ResponseState,
    /// Unwraps the response, if the connection carries FastCGI.
    pub(super) fastcgi: Option<Box<Script>>,
    pub(crate) out: Output,
    pub(crate) timer: Deadline,
    /// Whether the connection was idle before its current request.
    pub(super) is_reused: bool,
    /// When the connection last became idle.
    pub(crate) idle_since: Nanos,
    /// When the connection leaves the shared pool for good.
    pub(super) reuse_deadline: Option<Nanos>,
    /// The client connection that this one belongs to, if it is private.
    pub(super) client: Option<ConnKey>,
    pub(crate) is_paused: bool,
    /// Whether a large response body is being received in large reads, with a pause after each.
    pub(crate) is_bulk: bool,
    pub(super) path: ReceivePath,
    /// Whether the backend accepts no more bytes: a send has failed, or it has reset its tunnel.
    pub(crate) has_send_failed: bool,
    /// Whether the backend has reset the connection. Its earlier bytes can still be read.
    pub(super) is_reset: bool,
    /// Whether to close with a TCP reset, so that the backend of a tunnel does not take the data of
    /// an aborted client for complete.
    pub(super) needs_reset: bool,
    /// Whether the backend of a tunnel has sent EOF.
    pub(super) has_ended: bool,
    /// Whether the client of an upgraded connection has sent EOF, which is to be forwarded to the
    /// backend once the buffered output has been sent.
    pub(super) shutdown_pending: bool,
    /// Whether a sidecar has forwarded its client's half-close after the current request.
    pub(super) is_half_closed: bool,
}

/// The progress of the current response.
#[derive(Debug, Default)]
pub(super) struct ResponseState {
    /// Whether the connection has been taken from the pool, but no request byte has been sent yet.
    pub(super) is_unrequested: bool,
    /// Bytes of the response that have arrived, including its head.
    pub(super) received_bytes: usize,
    /// What the latest receive or splice has left in the socket.
    pub(super) remainder: Remainder,
    /// Whether a part of the body was long enough to be spliced.
    pub(super) is_long: bool,
    /// Received bytes that could not be parsed yet.
    pub(super) input: Vec<u8>,
    pub(super) scan: HeadScan,
    /// Parser state of the response body, once the final head has arrived.
    pub(super) body: Option<Body>,
    pub(super) persistence: Persistence,
}

impl Keyed for BackendConn {
    #[inline]
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl BackendConn {
    pub(crate) fn new(key: ConnKey, target: Target, state: State) -> Box<Self> {
        Box::new(Self {
            key,
            target,
            state,
            response: ResponseState::default(),
            fastcgi: None,
            out: Output::default(),
            timer: Deadline::default(),
            is_reused: false,
            idle_since: Nanos(0),
            reuse_deadline: None,
            client: None,
            is_paused: false,
            is_bulk: false,
            path: ReceivePath::default(),
            has_send_failed: false,
            is_reset: false,
            needs_reset: false,
            has_ended: false,
            shutdown_pending: false,
            is_half_closed: false,
        })
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Idle
    }

    #[inline]
    pub(crate) fn is_connecting(&self) -> bool {
        matches!(self.state, State::Connecting(_))
    }

    /// Whether the connection is still open in both directions after its complete response.
    pub(super) fn takes_more(&self) -> bool {
        self.response.persistence != Persistence::Unknown
            && !(self.has_send_failed || self.is_reset || self.is_half_closed)
    }

    /// Appends the request head that `write` produces to the connection's output, and starts the
    /// retry buffer `replay` with a copy of it.
    #[inline]
    pub(crate) fn write_head(
        &mut self,
        io: &mut Io,
        replay: Option<&mut Replay>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let out = self.out.prepare(self.key, io);
        write(out);
        if let Some(replay) = replay {
            replay.start(&mut io.buffers, |copy| copy.extend_from_slice(out));
        }
    }

    /// Appends the start of a body that was read for an earlier rule, and its end if `request` is
    /// complete.
    pub(crate) fn write_kept_body(
        &mut self,
        io: &mut Io,
        replay: &mut Replay,
        data: &[u8],
        request: &Request,
    ) {
        self.write_body(io, replay, |out, buffers| {
            if !data.is_empty() {
                out.push_body(buffers, BodyData::copied(data), request.head.is_chunked);
            }
            if request.is_complete && request.head.is_chunked {
                http_codec::write::last_chunk(&mut out.bytes, &[], &[]);
            }
        });
    }

    /// Appends the body bytes that `write` produces to the connection's output, and copies them to
    /// the retry buffer `replay`.
    pub(crate) fn write_body(
        &mut self,
        io: &mut Io,
        replay: &mut Replay,
        write: impl FnOnce(&mut Output, &mut Buffers),
    ) {
        self.out.prepare(self.key, io);
        let start = self.out.mark();
        write(&mut self.out, &mut io.buffers);
        self.out.each_since(start, |bytes| replay.push_body(&mut io.buffers, bytes));
    }
}

impl HttpProxy {
    #[inline]
    pub(crate) fn h1_backend_event<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) {
        match event {
            Event::Detached(key, socket) => self.backends.shares.detached(key, socket, &self.stats),
            Event::Sent(key, payload) => self.h1_backend_sent(cx, key, payload),
            Event::Received(key, _)
            | Event::PeerClosed(key)
            | Event::Reset(key, _)
            | Event::SendFailed(key, _)
                if !self.h1.backends.has(key) =>
            {
                self.backends.shares.failed(cx.driver, key);
            }
            Event::Received(key, recv_buffer) if recv_buffer.is_notification() => {
                self.h1_backend_readable(cx, key)
            }
            Event::Received(key, recv_buffer) => self.h1_backend_received(cx, key, recv_buffer),
            Event::PeerClosed(key) => self.h1_backend_ended(cx, key, ProxyError::UpstreamClosed),
            Event::Reset(key, error) => self.h1_backend_reset(cx, key, &error),
            Event::SendFailed(key, error) => self.h1_backend_send_failed(cx, key, &error),
            Event::Connected(key) => self.h1_backend_connected(key),
            Event::Accepted(..) | Event::AcceptFailed(_) | Event::Datagrams(_) | Event::Woken => {}
        }
    }

    /// Gives the idle connection `key` to an exchange.
    #[inline]
    pub(crate) fn reuse_h1_backend(
        &mut self,
        driver: &mut impl Driver,
        id: ExchangeId,
        key: ConnKey,
        target: &Target,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        debug_assert_eq!(backend.state, State::Idle, "the pool has only idle connections");
        backend.state = State::Busy(id);
        backend.target = *target;
        backend.is_reused = true;
        backend.response.is_unrequested = true;

        // The receive mode follows the current load, not that of an earlier request.
        let streams = self.exchanges.open_count();
        if backend.path.is_paced() && !self.io.read_ahead.is_pacing(streams) {
            backend.path.stop_pacing(driver, key);
        }
        // The other modes already limit the first receive.
        if !self.io.read_ahead.can_afford(streams) && backend.path.is_default() {
            backend.path.begin_stepwise(driver, key);
        }

        if let Some(exchange) = self.exchanges.get(id) {
            exchange.attempt.connected = self.now.mono;
        }

        self.stats.reused.add(1);
        self.stats.idle_upstreams.set(self.backends.pool.idle() as u64);
    }

    /// Opens an HTTP/1 backend connection for an exchange. `preface` is sent first, even before the
    /// TLS handshake.
    pub(crate) fn open_h1_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        target: Target,
        preface: Vec<u8>,
        caller: Option<std::net::IpAddr>,
    ) -> Result<ConnKey, ProxyError> {
        let (key, out) = self.dial_backend(cx, &target, preface, caller)?;
        let mut backend = BackendConn::new(key, target, State::Connecting(id));
        backend.out = out;
        self.backends.handshakes.begin(&target);
        backend.reuse_deadline = self.served.get().reuse_deadline(&target, self.now.mono);

        // Many requests dial at once, and their bodies would take all receive buffers before a pause
        // takes effect. FastCGI never leaves this slower mode, so it uses it only to save memory.
        let lacks_memory = !self.io.read_ahead.can_afford(self.exchanges.open_count());
        if !target.is_fastcgi || lacks_memory {
            backend.path.begin_stepwise(cx.driver, key);
        }
        if target.is_fastcgi {
            let method = self.exchanges.peek(id).map(|it| it.request.head.method);
            backend.fastcgi =
                Some(Script::new(self.limits.head_bytes, method == Some(Method::Head)));
        }
        backend.timer.set(
            &mut self.io.wheel,
            key,
            self.now.mono.after(connect_timeout(&self.settings, &target)),
        );
        self.h1.backends.put(backend);
        Ok(key)
    }

    fn h1_backend_connected(&mut self, key: ConnKey) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        let State::Connecting(id) = backend.state else { return };
        backend.state = State::Busy(id);
        self.backends.handshakes.end(&backend.target);
        backend.timer.set(&mut self.io.wheel, key, FOREVER);
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.attempt.connected = self.now.mono;
        if backend.out.pending() == 0 {
            return self.backends.checks.request_sent(id, exchange);
        }
        backend.out.send.enlist(key, &mut self.io.dirty);
    }

    #[inline]
    pub(crate) fn flush_h1_backend<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        backend.out.send.unlist();
        if backend.is_connecting() || backend.has_send_failed {
            return;
        }
        backend.response.is_unrequested = false;
        let sent = backend.out.flush(cx.driver, key, self.now.mono);
        backend.out.account(&mut self.io.pending);
        if let Some(payload) = sent {
            self.h1_backend_sent(cx, key, payload);
        }
    }

    fn h1_backend_sent<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        self.io.buffers.put_payload(payload);
        let Some(backend) = self.h1.backends.get(key) else { return };
        backend.out.sent(key, self.now.mono, &mut self.io.pending, &mut self.io.dirty);
        if backend.out.encoded() == 0 && std::mem::take(&mut backend.shutdown_pending) {
            cx.driver.shutdown_write(key);
        }
        let (State::Busy(id) | State::Tunnel(id) | State::Uploading(id)) = backend.state else {
            return;
        };
        let (pending, has_ended) = (backend.out.pending(), backend.has_ended);
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.is_health_check() {
            return self.backends.checks.request_sent(id, exchange);
        }
        if pending == 0 {
            exchange.await_client(self.now.mono);
        }
        if has_ended && self.is_tunnel_finished(cx.driver, id) {
            self.finish_tunnel(cx, id);
        } else if pending <= self.credit() / 2 {
            self.resume_downstream(id);
        }
    }
}
