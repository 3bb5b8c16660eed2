//! Chooses the HTTP/2 connection for a request, and opens its stream.
//!
//! A shard uses as few connections to an endpoint as the backend's limit of streams allows, so that
//! the requests of one event loop iteration leave in one send. A request is only sent once the
//! backend's SETTINGS are known.

use std::sync::Arc;

use base::time::Nanos;
use driver::{ConnKey, Driver};
use http_codec::h2::{ErrorCode, Role, StreamId};
use http_codec::write::Scheme;

use super::{Conn, Side, new_codec};
use crate::Context;
use crate::HttpProxy;
use crate::active_config::EndpointState;
use crate::backend::target::Target;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Upstream};

/// Maximum concurrent streams on one backend connection, even if the backend allows more.
const MAX_BACKEND_STREAMS: usize = 1_024;
/// Unsent bytes above which a connection gets no new stream. Headers have no flow control.
const MAX_UNSENT_BYTES: usize = 1 << 20;
/// The concurrent stream limit assumed for an endpoint before its first SETTINGS (RFC 9113 section
/// 6.5.2).
const ASSUMED_STREAMS: usize = 100;
/// An HTTP/2 backend connection is replaced after this many cancelled requests within
/// [`RESET_WINDOW`]. Backends close connections with many stream resets, which would fail other
/// clients' requests.
const MAX_RESETS: u32 = 100;
const RESET_WINDOW: Nanos = Nanos(10 * Nanos::SECOND.0);
/// An HTTP/2 backend connection is replaced if a request is cancelled after the backend has been
/// silent this long. The backend may have vanished, which TCP would take minutes to notice.
const MAX_SILENCE: Nanos = Nanos::SECOND;

/// The HTTP/2 backend connections that accept new requests, indexed by the endpoint's node-wide
/// number (slot).
#[derive(Debug, Default)]
pub(super) struct Pool(Vec<EndpointConns>);

#[derive(Debug, Default)]
struct EndpointConns {
    keys: Vec<ConnKey>,
    /// The endpoint's most recent SETTINGS_MAX_CONCURRENT_STREAMS.
    max_streams: Option<usize>,
}

/// The state that only a connection to a backend has.
#[derive(Debug)]
pub(super) struct BackendSide {
    pub(super) target: Target,
    /// Holds the endpoint's shared state, so that its node-wide number (slot) is not reassigned to
    /// another endpoint.
    _endpoint: Option<Arc<EndpointState>>,
    pub(super) is_connected: bool,
    /// Whether the connection has left the pool, and closes after its last stream.
    pub(super) is_retired: bool,
    /// When a shared connection is to be retired.
    pub(super) reuse_deadline: Option<Nanos>,
    /// The client connection that this one belongs to, if it is private.
    pub(super) client: Option<ConnKey>,
    /// Exchanges that wait for the backend's SETTINGS.
    pub(super) waiting: Vec<ExchangeId>,
    /// When the oldest request that was sent after the backend's last received bytes went out. Used
    /// to detect a backend that has gone silent.
    pub(super) unanswered_since: Option<Nanos>,
    resets: u32,
    resets_since: Nanos,
}

impl Pool {
    #[inline]
    fn of(&mut self, slot: u32) -> &mut EndpointConns {
        let index = slot as usize;
        if self.0.len() <= index {
            self.0.resize_with(index + 1, EndpointConns::default);
        }
        &mut self.0[index]
    }
}

impl Conn {
    fn max_streams(&self) -> usize {
        (self.codec.peer_max_streams() as usize).min(MAX_BACKEND_STREAMS)
    }

    #[inline]
    fn has_free_stream(&self) -> bool {
        self.codec.open_streams() < self.max_streams()
            && !self.codec.is_exhausted()
            && self.out.pending() < MAX_UNSENT_BYTES
    }
}

impl super::Connections {
    /// Whether a private backend connection has room for another request.
    pub(crate) fn takes_request(&self, key: ConnKey) -> bool {
        self.table.peek(key).is_some_and(|conn| match &conn.side {
            Side::Backend(backend) => {
                !backend.is_retired && conn.codec.is_ready() && conn.has_free_stream()
            }
            Side::Client { .. } => false,
        })
    }
}

impl HttpProxy {
    /// Keeps a backend connection from all clients but that of exchange `id`. A connection that
    /// other clients may have used is retired instead.
    pub(crate) fn claim_h2_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        key: ConnKey,
    ) {
        let Some(conn) = self.h2.table.peek(key) else { return };
        let Side::Backend(backend) = &conn.side else { return };
        let is_new = backend.is_retired && !backend.is_connected;
        let target = backend.target;

        let may_claim = is_new || backend.client.is_some();
        let client = may_claim.then(|| self.claim_connection(cx, id, key, &target)).flatten();
        if client.is_none() {
            return self.retire_h2_backend(key);
        }

        if let Some(Side::Backend(backend)) = self.h2.table.get(key).map(|conn| &mut conn.side) {
            backend.client = client;
            backend.is_retired = false;
        }
    }

    /// A connection to the endpoint with room for one more request. It may still be connecting.
    #[inline]
    pub(crate) fn h2_backend_for<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        target: Target,
    ) -> Result<ConnKey, ProxyError> {
        let request = self.exchanges.peek(id).map(|exchange| &exchange.request);
        let has_body = request.is_some_and(|it| !it.is_complete || it.body_bytes > 0);
        let conns = self.h2.pool.of(target.slot);
        let has_room = |conn: &Conn| match &conn.side {
            Side::Backend(backend) if !conn.codec.is_ready() => {
                backend.waiting.len() < conns.max_streams.unwrap_or(ASSUMED_STREAMS)
            }
            // Some backends stop all uploads of a connection while one handler does not read.
            _ => conn.has_free_stream() && !(has_body && conn.codec.is_send_blocked()),
        };
        if let Some(key) =
            conns.keys.iter().find(|key| self.h2.table.peek(**key).is_some_and(has_room))
        {
            self.stats.reused.add(1);
            return Ok(*key);
        }
        let is_shared = self.served.get().find(&target).is_some();
        self.open_h2_backend(cx, target, Vec::new(), None, is_shared)
    }

    /// Opens an HTTP/2 backend connection. Unless `is_shared` is set, it closes after its first
    /// request.
    pub(crate) fn open_h2_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        target: Target,
        preface: Vec<u8>,
        caller: Option<std::net::IpAddr>,
        is_shared: bool,
    ) -> Result<ConnKey, ProxyError> {
        let (key, mut out) = self.dial_backend(cx, &target, preface, caller)?;
        let codec = new_codec(Role::Client, &self.profiles.members, out.prepare(key, &mut self.io));
        let backend = BackendSide {
            target,
            _endpoint: self.served.get().find(&target).map(|endpoint| endpoint.shared.clone()),
            is_connected: false,
            is_retired: !is_shared,
            reuse_deadline: self
                .served
                .get()
                .reuse_deadline(&target, self.now.mono)
                .filter(|_| is_shared),
            client: None,
            waiting: Vec::new(),
            unanswered_since: None,
            resets: 0,
            resets_since: self.now.mono,
        };
        self.h2.table.put(Conn::new(key, codec, Side::Backend(backend.into()), out, self.now.mono));
        if is_shared {
            self.h2.pool.of(target.slot).keys.push(key);
        }
        Ok(key)
    }

    /// Sends an exchange's buffered request on a new stream, or queues it until the backend's
    /// SETTINGS arrive.
    pub(crate) fn open_h2_stream(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let Some(Upstream::Http2Pending(key)) = exchange.attempt.upstream else { return };
        let Some(conn) = self.h2.table.get(key) else { return };
        let Side::Backend(backend) = &mut conn.side else { return };
        if !conn.codec.is_ready() {
            return backend.waiting.push(id);
        }
        let scheme = if backend.target.uses_tls { Scheme::Https } else { Scheme::Http };
        let ([head, body, trailers], is_complete) =
            (exchange.attempt.replay.parts(), exchange.request.is_complete);
        if !conn.codec.accepts_request(head, scheme) {
            return self.reject_large_head(id, key);
        }
        backend.unanswered_since.get_or_insert(self.now.mono);
        conn.idle_since = None;
        let (codec, out) = conn.writer(&mut self.io, head.len() + body.len());
        let is_head_only = is_complete && body.is_empty() && trailers.is_empty();
        let stream = codec.send_request(out, id, head, scheme, is_head_only);
        if !body.is_empty() {
            codec.send_data(out, stream, body, is_complete && trailers.is_empty());
        }
        if !trailers.is_empty() {
            codec.send_end(out, stream, trailers);
        }
        exchange.attempt.upstream = Some(Upstream::Http2(key, stream));
        exchange.attempt.connected = self.now.mono;
        exchange.restart_body_check(self.now.mono);
        exchange.await_client(self.now.mono);
    }

    /// Rejects a request whose headers exceed the backend's limit, since the backend might close
    /// the shared connection in response.
    #[cold]
    fn reject_large_head(&mut self, id: ExchangeId, key: ConnKey) {
        let error = ProxyError::BackendHeaderLimit;
        self.cancel_h2_attempt(id, key, None);
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.attempt.upstream = None;
        if exchange.is_health_check() {
            return self.backends.checks.report(id, Err(error.into()));
        }
        self.respond_with_error(id, error);
    }

    /// Handles the backend's first SETTINGS. Requests beyond its stream limit move to other
    /// connections.
    pub(super) fn h2_backend_ready<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.h2.table.get(key) else { return };
        let max_streams = conn.max_streams();
        let Side::Backend(backend) = &mut conn.side else { return };
        if max_streams == 0 {
            return self.close_h2(cx, key, ProxyError::ConnectFailed);
        }
        self.h2.pool.of(backend.target.slot).max_streams = Some(max_streams);
        for (index, id) in std::mem::take(&mut backend.waiting).into_iter().enumerate() {
            let Some(mut target) = self.exchanges.peek(id).and_then(|it| it.attempt.target) else {
                continue;
            };
            if index >= max_streams {
                match (self.acquire(cx, id, &mut target, true), self.exchanges.get(id)) {
                    (Ok(other), Some(exchange)) => exchange.attempt.upstream = Some(other),
                    (result, _) => self.abort_exchange(
                        cx,
                        id,
                        result.err().unwrap_or(ProxyError::ConnectFailed),
                    ),
                }
            }
            self.open_h2_stream(id);
            self.resume_downstream(id);
            self.arm_exchange(id);
        }
    }

    /// Ends an attempt, and resets its stream if that is still open.
    pub(crate) fn cancel_h2_attempt(
        &mut self,
        id: ExchangeId,
        key: ConnKey,
        stream: Option<StreamId>,
    ) {
        let now = self.now.mono;
        let Some(conn) = self.h2.table.get(key) else { return };
        let (codec, out) = conn.writer(&mut self.io, 0);
        let is_reset = stream.is_some_and(|stream| codec.reset(out, stream, ErrorCode::CANCEL));
        let Side::Backend(backend) = &mut conn.side else { return };
        backend.waiting.retain(|other| *other != id);
        let must_retire = is_reset && backend.count_reset(now);
        let target = backend.target;
        self.attempts().end_at(&target);
        if must_retire {
            self.retire_h2_backend(key);
        }
    }

    /// Takes a connection out of the pool.
    pub(crate) fn retire_h2_backend(&mut self, key: ConnKey) {
        let Some(conn) = self.h2.table.get(key) else { return };
        let Side::Backend(backend) = &mut conn.side else { return };
        if let Some(client) = backend.client.take() {
            self.backends.private.remove(client, key);
        }
        if !std::mem::replace(&mut backend.is_retired, true) {
            self.h2.pool.of(backend.target.slot).keys.retain(|other| *other != key);
            conn.out.send.enlist(key, &mut self.io.dirty);
        }
    }

    /// Retires the connections to endpoints that have left the configuration.
    pub(crate) fn retire_removed_h2_backends(&mut self) {
        let removed = (0..).zip(&self.h2.pool.0).filter(|(slot, _)| !self.served.get().has(*slot));
        for key in removed.flat_map(|(_, conns)| conns.keys.clone()).collect::<Vec<_>>() {
            self.retire_h2_backend(key);
        }
    }
}

impl BackendSide {
    /// Counts a cancelled request. Returns whether the connection is to be replaced.
    fn count_reset(&mut self, now: Nanos) -> bool {
        if self.resets_since.after(RESET_WINDOW) <= now {
            (self.resets, self.resets_since) = (0, now);
        }
        self.resets += 1;
        self.resets >= MAX_RESETS
            || self.unanswered_since.is_some_and(|since| since.after(MAX_SILENCE) <= now)
    }
}
