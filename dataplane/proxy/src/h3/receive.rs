//! Reads the streams of HTTP/3 clients, and turns them into exchanges.

use driver::{ConnKey, Driver};
use http_codec::Version;
use http_codec::h2::{HeadText, StreamId};
use http_codec::h3::{self, ConnectionError, ErrorCode, Event, Interest, StreamInput};
use http_codec::terms::Transport;
use quinn_proto::crypto::rustls::HandshakeData;
use quinn_proto::{Dir, ReadError, StreamEvent};
use rustls::pki_types::CertificateDer;

use super::connection::{Conn, Stage};
use super::stream::{Stream, quic_id, stream_id};
use super::{Clients, LOG_TARGET, wire_code};
use crate::Context;
use crate::error::ProxyError;
use crate::heavy::{Visit, cost};
use crate::peer::{Peer, QuicHandshake};
use crate::shortage;
use crate::stream_requests::StreamRequest;

/// Bytes that are read from a stream at a time.
const READ_BYTES: usize = 32 << 10;
/// The memory of a received STREAM frame that fills its datagram.
const FRAME_BYTES: usize = 2 << 10;
/// Requests after which a connection is closed, so that 32 bits can number its streams.
const MAX_REQUESTS: u32 = 1 << 30;

/// Why reading from a stream has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadEnd {
    /// More bytes may be waiting.
    Limit,
    Blocked,
    Finished,
    Reset,
    /// We have read the stream's end before, or have stopped it.
    Closed,
}

impl Conn {
    /// Replaces the contents of `buffer` with the next bytes of a stream.
    fn read(&mut self, id: quinn_proto::StreamId, buffer: &mut Vec<u8>) -> ReadEnd {
        buffer.clear();

        let mut stream = self.quic.recv_stream(id);
        let Ok(mut chunks) = stream.read(true) else { return ReadEnd::Closed };

        // Dropping `chunks` gives the client new window.
        while buffer.len() < READ_BYTES {
            match chunks.next(READ_BYTES - buffer.len()) {
                Ok(Some(chunk)) => buffer.extend_from_slice(&chunk.bytes),
                Ok(None) => return ReadEnd::Finished,
                Err(ReadError::Blocked) => return ReadEnd::Blocked,
                Err(ReadError::Reset(_)) => return ReadEnd::Reset,
            }
        }
        ReadEnd::Limit
    }

    fn read_unidirectional_streams(&mut self, buffer: &mut Vec<u8>) -> Result<(), ConnectionError> {
        while let Some(id) = self.control.readable.pop() {
            let end = self.read(id, buffer);
            if end == ReadEnd::Closed {
                continue;
            }

            let is_last = matches!(end, ReadEnd::Finished | ReadEnd::Reset);
            let input = StreamInput { bytes: &buffer[..], is_last };
            match self.control.reader.read(id.into(), input, &mut self.budget)? {
                // The budget ends this loop.
                Interest::Read if end == ReadEnd::Limit => self.control.readable.push(id),
                Interest::Read => {}
                Interest::Stop => {
                    let code = wire_code(ErrorCode::STREAM_CREATION_ERROR);
                    let _ = self.quic.recv_stream(id).stop(code);
                }
            }
        }
        Ok(())
    }
}

impl Clients<'_> {
    /// Handles what the active connections have received.
    #[inline]
    pub(crate) fn serve<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for index in 0..self.proxy.h3.active.len() {
            self.serve_one(cx, self.proxy.h3.active[index]);
        }
    }

    /// Handles what one connection has received, for one [`Visit`].
    pub(crate) fn serve_one<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let mut buffer = std::mem::take(&mut self.proxy.h3.buffer);
        let mut head = std::mem::take(&mut self.proxy.scratch.incoming);
        let result = self.serve_client(cx, key, &mut buffer, &mut head);
        self.proxy.h3.buffer = buffer;
        self.proxy.scratch.incoming = head;

        if let Err(error) = result {
            self.fail(key, error);
        }
    }

    fn serve_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        buffer: &mut Vec<u8>,
        head: &mut HeadText,
    ) -> Result<(), ConnectionError> {
        while let Some(conn) = self.proxy.h3.table.get(key)
            && let Some(event) = conn.quic.poll()
        {
            conn.budget.advance(self.proxy.now.mono);
            match event {
                quinn_proto::Event::Connected => self.connected(key),
                quinn_proto::Event::Stream(event) => self.stream_event(cx, key, event)?,
                // The reason of a close by the client would be its own text.
                quinn_proto::Event::ConnectionLost {
                    reason: quinn_proto::ConnectionError::TransportError(error),
                } if conn.stage == Stage::Handshake => {
                    let client = conn.address.validated;
                    self.proxy.h3.log_failed_handshake(client, error, self.proxy.now.mono);
                }
                quinn_proto::Event::ConnectionLost { reason } => {
                    tracing::debug!(target: LOG_TARGET, "a QUIC connection has ended: {reason}");
                }
                _ => {}
            }
        }

        let Some(conn) = self.proxy.h3.table.get(key).filter(|conn| !conn.quic.is_closed()) else {
            return Ok(());
        };
        conn.read_unidirectional_streams(buffer)?;

        // Queued frames take the room that acknowledgements have made before new responses can.
        let mut drained = Vec::new();
        conn.pump(self.proxy.now.mono, &mut drained);
        for exchange in drained {
            self.proxy.resume_upstream(cx, exchange, 0);
        }

        let mut visit = Visit::new();
        while !visit.is_over()
            && let Some(id) =
                self.proxy.h3.table.get(key).and_then(|it| it.streams.readable.pop_front())
        {
            buffer.clear();
            self.read_request(cx, key, id, buffer, head)?;
            base::spend(cost::of_forwarding(buffer.len()));
        }
        Ok(())
    }

    fn connected(&mut self, key: ConnKey) {
        let Some(conn) = self.proxy.h3.table.get(key).filter(|it| it.stage == Stage::Handshake)
        else {
            return;
        };
        let Some(endpoint) = &self.proxy.h3.endpoints[conn.home.endpoint] else { return };

        let session = conn.quic.crypto_session();
        let data = session.handshake_data().and_then(|it| it.downcast::<HandshakeData>().ok());
        let server_name = data.and_then(|data| data.server_name);
        let chain = session.peer_identity();
        let chain = chain.and_then(|it| it.downcast::<Vec<CertificateDer<'static>>>().ok());

        let handshake = QuicHandshake {
            server_name: server_name.as_deref(),
            certificate: chain.as_ref().and_then(|chain| chain.first()).map(|der| &der[..]),
            needs_tcp: endpoint.needs_tcp(server_name.as_deref()),
        };
        let ip = conn.address.validated.ip().to_canonical();
        let is_trusted = self.proxy.served.get().trusted().trusts(ip, Transport::Quic);
        conn.peer = Some(Peer::over_quic(endpoint.listener, ip, is_trusted, handshake));
        conn.amplification = None;

        h3::write::control_stream(&mut conn.control.unsent, self.proxy.limits.head_bytes);
        conn.enter(Stage::Open, self.proxy.now.mono);
        if self.proxy.draining || !endpoint.is_configured {
            conn.announce_shutdown(self.proxy.now.mono);
        }

        self.proxy.h3.handshakes -= 1;
        self.proxy.stats.http3_connections.add(1);
    }

    fn stream_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: StreamEvent,
    ) -> Result<(), ConnectionError> {
        let Some(conn) = self.proxy.h3.table.get(key) else { return Ok(()) };

        match event {
            StreamEvent::Opened { dir: Dir::Uni } => {
                while let Some(id) = conn.quic.streams().accept(Dir::Uni) {
                    conn.control.readable.push(id);
                }
            }
            StreamEvent::Opened { dir: Dir::Bi } => self.accept_streams(key)?,
            StreamEvent::Readable { id } if id.dir() == Dir::Uni => conn.control.readable.push(id),
            StreamEvent::Readable { id } => {
                let Some(stream) = conn.streams.get(stream_id(id)) else { return Ok(()) };
                stream.has_input = true;

                let is_paused = stream.credit == 0;
                let is_buffered = is_paused || stream.awaits_head();
                let exchange = stream.exchange;

                // A stream without credit is not read, but its reset must not wait.
                if is_paused && matches!(conn.quic.recv_stream(id).received_reset(), Ok(Some(_))) {
                    return self.stream_cancelled(cx, key, stream_id(id));
                }
                conn.streams.list_if_readable(stream_id(id));

                // QUIC has buffered the frame without asking, and does so up to the stream's window.
                if is_buffered && let Err(error) = shortage::admit_message(FRAME_BYTES) {
                    match exchange {
                        Some(exchange) => self.proxy.abort_exchange(cx, exchange, error),
                        None if !is_paused => self.proxy.refuse_stream(key, stream_id(id)),
                        None => {}
                    }
                }
            }
            StreamEvent::Stopped { id, .. } if id.dir() == Dir::Uni => {
                return Err(ConnectionError::ClosedCriticalStream);
            }
            StreamEvent::Stopped { id, .. } => self.stream_cancelled(cx, key, stream_id(id))?,
            StreamEvent::Writable { .. }
            | StreamEvent::Finished { .. }
            | StreamEvent::Available { .. } => {}
        }
        Ok(())
    }

    fn accept_streams(&mut self, key: ConnKey) -> Result<(), ConnectionError> {
        let Some(conn) = self.proxy.h3.table.get(key) else { return Ok(()) };

        while let Some(id) = conn.quic.streams().accept(Dir::Bi).map(stream_id) {
            if conn.stage == Stage::Exhausted {
                conn.reset_stream(id, ErrorCode::REQUEST_REJECTED);
                conn.budget.charge_reset()?;
                continue;
            }

            // As with HTTP/2, a head that is only somewhat too long gets 431.
            let mut stream = Stream::new(id, 2 * self.proxy.limits.head_bytes);
            stream.has_input = true;
            conn.streams.open.push(stream);
            conn.streams.next = id.0 + 1;
            conn.streams.list_if_readable(id);
            conn.timers.idle_since = None;
            conn.timers.last_request = self.proxy.now.mono;

            if conn.streams.next >= MAX_REQUESTS {
                conn.exhaust(self.proxy.now.mono);
            }
        }

        conn.reserve_streams(&self.proxy.terms.http3);
        Ok(())
    }

    /// Reads one portion of a request, and passes its parts to the exchange.
    fn read_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: StreamId,
        buffer: &mut Vec<u8>,
        head: &mut HeadText,
    ) -> Result<(), ConnectionError> {
        let Some(conn) = self.proxy.h3.table.get(key) else { return Ok(()) };
        let Some(position) = conn.streams.position(id) else { return Ok(()) };

        let end = conn.read(quic_id(id), buffer);
        if conn.streams.open[position].lingering.is_some()
            && !matches!(end, ReadEnd::Limit | ReadEnd::Blocked)
        {
            conn.stop_request(id);
            return Ok(());
        }
        if end == ReadEnd::Reset {
            return self.stream_cancelled(cx, key, id);
        }
        if !buffer.is_empty() {
            conn.streams.open[position].begun_at.get_or_insert(self.proxy.now.mono);
        }
        // It stays marked as listed until its credit for this portion is known.
        conn.streams.open[position].has_input = end == ReadEnd::Limit;

        let mut input = StreamInput { bytes: &buffer[..], is_last: end == ReadEnd::Finished };
        while let Some(conn) = self.proxy.h3.table.get(key)
            && let Some(reader) = conn.streams.get(id).and_then(|stream| stream.reader.as_mut())
        {
            match reader.next(&mut input, head, &mut conn.budget) {
                Ok(Some(event)) => self.request_event(cx, key, id, event, &head.text),
                Ok(None) => break,
                Err(h3::Error::Connection(error)) => return Err(error),
                Err(h3::Error::Stream(code)) => {
                    return self.abort_stream(cx, key, id, code, ProxyError::StreamError);
                }
            }
        }

        if let Some(conn) = self.proxy.h3.table.get(key)
            && let Some(stream) = conn.streams.get(id)
        {
            stream.is_listed = false;

            // The exchange may have ended in the middle of the request's last portion.
            if end == ReadEnd::Finished && stream.lingering.is_some() {
                conn.stop_request(id);
            }
            conn.streams.list_if_readable(id);
        }
        Ok(())
    }

    /// `text` holds the event's head or trailers.
    fn request_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: StreamId,
        event: Event<'_>,
        text: &[u8],
    ) {
        let Some(conn) = self.proxy.h3.table.get(key) else { return };
        let Some(stream) = conn.streams.get(id) else { return };

        let (data, trailers) = match event {
            Event::Head { end } => {
                let Some(peer) = conn.peer.clone() else { return };
                let request = StreamRequest {
                    key,
                    stream: id,
                    peer,
                    version: Version::Http3,
                    is_complete: end,
                };
                return self.proxy.begin_stream_request(cx, request, text);
            }
            Event::Data { bytes, end } => (bytes, end.then_some(&b""[..])),
            Event::Trailers => (&b""[..], Some(text)),
        };

        stream.credit = stream.credit.saturating_sub(data.len());
        conn.uploads.bytes += data.len() as u64;
        conn.uploads.at = self.proxy.now.mono;

        let Some(exchange) = stream.exchange else { return };
        if let Err(error) = self.proxy.request_body_received(exchange, data, trailers) {
            self.proxy.abort_exchange(cx, exchange, error);
        }
    }

    fn stream_cancelled<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: StreamId,
    ) -> Result<(), ConnectionError> {
        self.abort_stream(cx, key, id, ErrorCode::REQUEST_CANCELLED, ProxyError::ClientGone)
    }

    /// Resets a stream through the client's fault, and ends its exchange with `error`.
    fn abort_stream<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: StreamId,
        code: ErrorCode,
        error: ProxyError,
    ) -> Result<(), ConnectionError> {
        let Some(conn) = self.proxy.h3.table.get(key) else { return Ok(()) };

        // A client may cancel both directions, or a response that we have sent in full.
        let was_open = conn.streams.position(id).is_some();
        let charged = if was_open { conn.budget.charge_reset() } else { Ok(()) };

        if let Some(exchange) = conn.reset_stream(id, code) {
            self.proxy.cancel_exchange(cx, exchange, error);
        }
        charged
    }

    /// Closes a connection with an error.
    #[cold]
    fn fail(&mut self, key: ConnKey, error: ConnectionError) {
        let now = self.proxy.h3.clock.instant(self.proxy.now.mono);
        let Some(conn) = self.proxy.h3.table.get(key).filter(|conn| !conn.quic.is_closed()) else {
            return;
        };

        let client = conn.quic.remote_address();
        tracing::debug!(target: LOG_TARGET, %client, "closing an HTTP/3 connection: {error}");
        match error {
            ConnectionError::Limit(_) => self.proxy.stats.http3_limits.add(1),
            _ => self.proxy.stats.http3_errors.add(1),
        }

        conn.close(now, error.code(), error.to_string());
    }
}
