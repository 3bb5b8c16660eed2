//! Operations on the client's side of an exchange. Each one dispatches on the protocol.

use base::time::Nanos;
use driver::ConnKey;
use http_codec::h2::{ErrorCode, StreamId};
use http_codec::write::ResponseRewrite;
use http_codec::{ResponseHead, Version};

use super::exchange::{Downstream, Exchange, ExchangeId};
use super::h2::{MAX_READ_AHEAD_STREAMS, MAX_STREAM_BACKLOG};
use super::input::BodyData;
use super::state::{Io, Scratch};
use super::{HttpProxy, h1, h2, h3};

/// Body bytes that are buffered because the receiver has not consumed them yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) bytes: usize,
    /// Whether the sender must be paused.
    pub(super) is_full: bool,
}

/// The state of a client connection, used to decide whether one of the request's timeouts has
/// expired.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientStatus {
    /// Whether the proxy has paused reading from the client.
    pub(super) is_paused: bool,
    /// Whether the client has closed its sending side. It may have disconnected entirely.
    pub(super) is_half_closed: bool,
    /// Whether output is blocked because the client is not reading.
    pub(super) is_blocked: bool,
    /// When the client was last seen to read.
    pub(super) last_read: Nanos,
}

/// Writes response bodies to clients of any protocol.
pub(super) struct ClientWriter<'a> {
    pub(super) h1: &'a mut h1::Connections,
    pub(super) h2: &'a mut h2::Connections,
    pub(super) h3: &'a mut h3::Connections,
    pub(super) io: &'a mut Io,
}

impl Backlog {
    /// The response bytes that are buffered for a client and not yet sent.
    #[inline]
    fn of_client(
        to: Downstream,
        h1: &h1::Connections,
        h2: &h2::Connections,
        h3: &h3::Connections,
        io: &Io,
    ) -> Self {
        let (bytes, limit) = match to {
            Downstream::Http1(key) => {
                (h1.clients.peek(key).map_or(0, |it| it.out.pending()), io.credit())
            }
            Downstream::Stream(key, stream) if key.is_socketless() => {
                (h3.backlog(key, stream), MAX_STREAM_BACKLOG)
            }
            Downstream::Stream(key, stream) => (h2.backlog(key, stream), io.stream_credit()),
            _ => (0, 0),
        };
        Self { bytes, is_full: bytes > limit }
    }
}

impl ClientWriter<'_> {
    /// Makes the client's connection or stream refer to the exchange `id`.
    #[inline]
    pub(super) fn attach(&mut self, to: Downstream, id: ExchangeId) {
        match to {
            Downstream::Http1(key) => {
                self.h1.clients.get(key).into_iter().for_each(|it| it.move_to(id))
            }
            Downstream::Stream(key, stream) if key.is_socketless() => {
                self.h3.attach(key, stream, id)
            }
            Downstream::Stream(key, stream) => self.h2.attach(key, stream, id),
            _ => {}
        }
    }

    /// Sends an interim or final response head, given as HTTP/1.1 text, on a stream.
    #[inline]
    pub(super) fn stream_head(
        &mut self,
        key: ConnKey,
        stream: StreamId,
        text: &[u8],
        is_last: bool,
    ) {
        if key.is_socketless() {
            self.h3.send_head(key, stream, text, is_last);
        } else if let Some((codec, out)) = self.h2.writer(self.io, key, text.len()) {
            codec.send_response(out, stream, text, is_last);
        }
    }

    /// Sends a complete response on a stream. The last `body_len` bytes of `text` are its body.
    pub(super) fn stream_response(
        &mut self,
        key: ConnKey,
        stream: StreamId,
        text: &[u8],
        body_len: u64,
    ) {
        if !key.is_socketless() {
            return self.h2.send_whole_response(self.io, (key, stream), text, body_len);
        }

        let (head, body) = text.split_at(text.len() - body_len as usize);
        self.h3.send_head(key, stream, head, false);
        self.h3.send_data(key, stream, body, true);
    }

    /// Separates a stream from its exchange. A complete response is still sent, and an incomplete
    /// one is reset.
    #[inline]
    pub(super) fn detach_stream(&mut self, key: ConnKey, stream: StreamId) {
        if key.is_socketless() {
            self.h3.detach(key, stream);
        } else if let Some((codec, out)) = self.h2.writer(self.io, key, 0) {
            codec.detach(out, stream, ErrorCode::INTERNAL_ERROR);
        }
    }

    #[inline]
    pub(super) fn data(&mut self, to: Downstream, data: BodyData<'_>, is_last: bool) {
        match to {
            Downstream::Http1(key) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.write_data(self.io, data);
                }
            }
            Downstream::Stream(key, stream) if key.is_socketless() => {
                self.h3.send_data(key, stream, data.bytes, is_last)
            }
            Downstream::Stream(key, stream) => {
                self.h2.send_data(self.io, (key, stream), data, is_last)
            }
            _ => {}
        }
    }

    /// Ends the body. `lines` is a scratch buffer.
    #[inline]
    pub(super) fn end(&mut self, exchange: &Exchange, trailers: &[u8], lines: &mut Vec<u8>) {
        let hop_headers = &exchange.response.hop_headers;
        match exchange.downstream {
            Downstream::Http1(key) => {
                // A program sends its trailers also to clients without `TE`, and so does its sidecar.
                let is_forwarded =
                    exchange.request.head.accepts_trailers || exchange.peer.direction.is_some();
                let trailers = if is_forwarded { trailers } else { &[] };
                if let Some(client) = self.h1.clients.get(key) {
                    client.write_end(self.io, trailers, hop_headers);
                }
            }
            Downstream::Stream(key, stream) => {
                lines.clear();
                http_codec::write::trailers(lines, trailers, hop_headers);
                if key.is_socketless() {
                    self.h3.send_end(key, stream, lines);
                } else if let Some((codec, out)) = self.h2.writer(self.io, key, lines.len()) {
                    codec.send_end(out, stream, lines);
                }
            }
            _ => {}
        }
    }

    /// Sends `100 Continue`.
    pub(super) fn write_continue(&mut self, to: Downstream) {
        const HEAD: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
        match to {
            Downstream::Http1(key) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.output(self.io).extend_from_slice(HEAD);
                }
            }
            Downstream::Stream(key, stream) => self.stream_head(key, stream, HEAD, false),
            _ => {}
        }
    }

    /// Lets a multiplexed client send more of its body.
    pub(super) fn grant_credit(&mut self, to: Downstream) {
        match to {
            Downstream::Stream(key, stream) if key.is_socketless() => {
                self.h3.grant_credit(key, stream)
            }
            Downstream::Stream(key, stream) => self.h2.grant_credit(self.io, key, stream),
            _ => {}
        }
    }

    /// The number of response bytes that are buffered for a client and not yet sent.
    pub(super) fn unsent_bytes(&self, to: Downstream) -> usize {
        Backlog::of_client(to, self.h1, self.h2, self.h3, self.io).bytes
    }
}

impl HttpProxy {
    #[inline]
    pub(super) fn client_writer(&mut self) -> ClientWriter<'_> {
        ClientWriter { h1: &mut self.h1, h2: &mut self.h2, h3: &mut self.h3, io: &mut self.io }
    }

    /// Whether a client has so many streams that their backends may read only a little ahead.
    #[inline]
    pub(super) fn has_many_streams(&self, key: ConnKey) -> bool {
        if key.is_socketless() {
            self.h3.open_streams(key) > MAX_READ_AHEAD_STREAMS
        } else {
            self.h2.has_many_streams(key)
        }
    }

    /// Writes the backend's response head to the client, adding the header lines in `scratch.text`.
    #[inline]
    pub(super) fn write_response_head(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
        is_last: bool,
    ) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let Scratch { fields, text: extra, outgoing, .. } = &mut self.scratch;
        let adds_via = exchange.adds_response_via();

        match exchange.downstream {
            Downstream::Http1(key) => {
                let Some(client) = self.h1.clients.get(key) else { return };
                let version = exchange.request.head.version;
                if head.is_interim() && version == Version::Http10 {
                    return; // RFC 9110 section 15.2
                }

                // Many clients abort their upload when they see `Connection: close`.
                let keeps_uploading = !exchange.request.is_complete
                    && head.keep_alive
                    && exchange.upload_may_outlast_response();
                if !head.is_interim() && !keeps_uploading {
                    client.decide_reuse(exchange, self.draining);
                }

                let rewrite = ResponseRewrite {
                    version,
                    keep_alive: client.response.keep_alive,
                    adds_via,
                    extra,
                };
                let sent = http_codec::write::response(
                    client.output(&mut self.io),
                    bytes,
                    head,
                    fields,
                    &rewrite,
                );
                if !head.is_interim() {
                    client.response = sent;
                }
            }
            Downstream::Stream(key, stream) => {
                let rewrite =
                    ResponseRewrite { version: Version::Http11, keep_alive: true, adds_via, extra };
                outgoing.clear();
                http_codec::write::response(outgoing, bytes, head, fields, &rewrite);

                let mut client = ClientWriter {
                    h1: &mut self.h1,
                    h2: &mut self.h2,
                    h3: &mut self.h3,
                    io: &mut self.io,
                };
                client.stream_head(key, stream, outgoing, is_last);
            }
            Downstream::Subrequest(parent) if !head.is_interim() => {
                if let Some(auth) = self.exchanges.authentication(parent) {
                    auth.receive_head(head.status, fields, bytes);
                }
            }
            Downstream::HealthCheck(kind) if !head.is_interim() => {
                self.backends.checks.head_received(id, kind, head.status)
            }
            Downstream::HealthCheck(_)
            | Downstream::Mirror
            | Downstream::Subrequest(_)
            | Downstream::CacheFill => {}
        }
    }

    #[inline]
    pub(super) fn write_response_data(
        &mut self,
        id: ExchangeId,
        data: BodyData<'_>,
        is_last: bool,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        match exchange.downstream {
            Downstream::Http1(_) | Downstream::Stream(..) => {
                let downstream = exchange.downstream;
                self.client_writer().data(downstream, data, is_last);
            }
            Downstream::HealthCheck(_) => exchange.receive_check_data(data.bytes),
            Downstream::Subrequest(parent) => {
                if let Some(auth) = self.exchanges.authentication(parent) {
                    auth.receive_data(data.bytes);
                }
            }
            Downstream::CacheFill => self.cache.fill_data(id, exchange, data.bytes, self.now.mono),
            Downstream::Mirror => {}
        }
    }

    #[inline]
    pub(super) fn write_response_end(&mut self, id: ExchangeId, trailers: &[u8]) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.downstream == Downstream::CacheFill {
            return self.cache.fill_end(exchange);
        }
        let mut client =
            ClientWriter { h1: &mut self.h1, h2: &mut self.h2, h3: &mut self.h3, io: &mut self.io };
        client.end(exchange, trailers, &mut self.scratch.outgoing);
    }

    /// The backend's response bytes that the body filter or the client has not consumed yet.
    #[inline]
    pub(super) fn response_backlog(&self, id: ExchangeId) -> Backlog {
        let Some(exchange) = self.exchanges.peek(id) else { return Backlog::default() };
        match exchange.stream() {
            Some(stream) => stream.backlog(),
            None if exchange.downstream == Downstream::CacheFill => exchange.fill_backlog(),
            None => Backlog::of_client(exchange.downstream, &self.h1, &self.h2, &self.h3, &self.io),
        }
    }

    /// Resumes reading the request body, later in this event loop iteration or in the next.
    #[inline]
    pub(super) fn resume_downstream(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        if exchange.response.is_early && exchange.request.is_complete {
            self.h2.resumed.push(id);
        }

        match exchange.downstream {
            // The buffered start of the body comes first.
            Downstream::Http1(_)
                if exchange.request.early_body.is_pending() && !exchange.is_buffering() =>
            {
                self.h2.resumed.push(id)
            }
            Downstream::Http1(key) => {
                if let Some(client) =
                    self.h1.clients.get(key).filter(|it| it.is_paused || it.has_input())
                {
                    client.schedule(&mut self.h1.resumed);
                }
            }
            Downstream::Stream(..) if !exchange.request.is_complete => self.h2.resumed.push(id),
            _ => {}
        }
    }

    #[inline]
    pub(super) fn client_status(&self, id: ExchangeId) -> ClientStatus {
        let Some(exchange) = self.exchanges.peek(id) else { return ClientStatus::default() };
        match exchange.downstream {
            Downstream::Http1(key) => {
                self.h1.clients.peek(key).map(|client| client.status()).unwrap_or_default()
            }
            // The connection enforces `sendTimeout`, since a stream can outlive its exchange.
            Downstream::Stream(key, stream) => ClientStatus {
                is_paused: exchange.request.is_credit_withheld,
                is_half_closed: false,
                is_blocked: if key.is_socketless() {
                    self.h3.backlog(key, stream) > 0
                } else {
                    self.h2.backlog(key, stream) > 0 || self.h2.is_piece_waiting(key, id)
                },
                last_read: self.now.mono,
            },
            Downstream::CacheFill => ClientStatus {
                is_blocked: exchange.fill_backlog().is_full,
                last_read: self.now.mono,
                ..ClientStatus::default()
            },
            Downstream::HealthCheck(_) | Downstream::Mirror | Downstream::Subrequest(_) => {
                ClientStatus::default()
            }
        }
    }
}
