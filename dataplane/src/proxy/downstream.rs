//! Operations on the client's side of an exchange. Each one dispatches on the protocol.

use shards::time::Nanos;

use super::HttpProxy;
use super::error::ProxyError;
use super::error_response::{self, ResponseContext};
use super::exchange::{Downstream, ExchangeId};
use super::h2::MAX_STREAM_BACKLOG;
use super::input::BodyData;
use super::state::Scratch;
use crate::http::write::ResponseRewrite;
use crate::http::{self, Method, ResponseHead, Version};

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

impl HttpProxy {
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
        match exchange.downstream {
            Downstream::Http1(key) => {
                let Some(client) = self.h1.clients.get(key) else { return };
                let version = exchange.request.head.version;
                if !head.is_interim() {
                    client.decide_reuse(exchange, self.draining);
                } else if version == Version::Http10 {
                    return; // RFC 9110 section 15.2
                }
                let rewrite =
                    ResponseRewrite { version, keep_alive: client.response.keep_alive, extra };
                let sent = http::write::response(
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
            Downstream::Http2(key, stream) => {
                let rewrite = ResponseRewrite { version: Version::Http11, keep_alive: true, extra };
                outgoing.clear();
                http::write::response(outgoing, bytes, head, fields, &rewrite);
                if let Some((codec, out)) = self.h2.writer(&mut self.io, key, outgoing.len()) {
                    codec.send_response(out, stream, outgoing, is_last);
                }
            }
            Downstream::Subrequest(parent) if !head.is_interim() => {
                if let Some(auth) = self.exchanges.authentication(parent) {
                    auth.receive_head(head.status, fields, bytes);
                }
            }
            Downstream::HealthCheck(kind) if !head.is_interim() => {
                self.check_head_received(id, kind, head.status)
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
        match self.exchanges.peek(id).map(|exchange| exchange.downstream) {
            Some(Downstream::Http1(key)) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.write_data(&mut self.io, data);
                }
            }
            Some(Downstream::Http2(key, stream)) => {
                if let Some((codec, out)) = self.h2.writer(&mut self.io, key, data.bytes.len()) {
                    codec.send_data(out, stream, data.bytes, is_last);
                }
            }
            Some(Downstream::HealthCheck(_)) => self.check_data_received(id, data.bytes),
            Some(Downstream::Subrequest(parent)) => {
                if let Some(auth) = self.exchanges.authentication(parent) {
                    auth.receive_data(data.bytes);
                }
            }
            Some(Downstream::CacheFill) => self.fill_data(id, data.bytes),
            Some(Downstream::Mirror) | None => {}
        }
    }

    #[inline]
    pub(super) fn write_response_end(&mut self, id: ExchangeId, trailers: &[u8]) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let hop_headers = &exchange.response.hop_headers;
        match exchange.downstream {
            Downstream::Http1(key) => {
                let trailers = if exchange.request.head.accepts_trailers { trailers } else { &[] };
                if let Some(client) = self.h1.clients.get(key) {
                    client.write_end(&mut self.io, trailers, hop_headers);
                }
            }
            Downstream::Http2(key, stream) => {
                let lines = &mut self.scratch.outgoing;
                lines.clear();
                http::write::trailers(lines, trailers, hop_headers);
                if let Some((codec, out)) = self.h2.writer(&mut self.io, key, lines.len()) {
                    codec.send_end(out, stream, lines);
                }
            }
            Downstream::CacheFill => self.fill_end(id),
            Downstream::HealthCheck(_) | Downstream::Mirror | Downstream::Subrequest(_) => {}
        }
    }

    /// Writes a response that the proxy generates itself: a filter's status, or an error.
    pub(super) fn write_local_response(
        &mut self,
        id: ExchangeId,
        outcome: Result<u16, ProxyError>,
    ) {
        self.write_local_text(id, outcome, b"");
    }

    /// Writes a response that the proxy generates itself, with a short text `body`.
    pub(super) fn write_local_text(
        &mut self,
        id: ExchangeId,
        outcome: Result<u16, ProxyError>,
        body: &[u8],
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let mut context = ResponseContext {
            id: exchange.request.id_text(),
            is_head: exchange.request.head.method == Method::Head,
            close: false,
            old: exchange.request.head.version == Version::Http10,
            extra: &exchange.response.extra_headers,
            changes: exchange.routing.filters.as_ref().map(|filters| &filters.state.response),
            rejection: exchange
                .response
                .parse_error
                .filter(|_| outcome == Err(ProxyError::BadResponse)),
            has_grpc_deadline_passed: exchange.deadlines.client <= self.now.mono,
            date: self.date.at(self.now.unix_seconds()),
        };
        let Scratch { text, outgoing, .. } = &mut self.scratch;
        let mut write = |out: &mut Vec<u8>, context: &ResponseContext<'_>| match (
            outcome,
            exchange.response.grpc_status,
        ) {
            (Ok(_), Some(status)) => error_response::write_grpc_abort(out, status, context),
            (Ok(status), None) => error_response::write_text(out, status, body, context),
            (Err(error), Some(status)) => error_response::write_grpc(out, status, error, context),
            (Err(error), None) => error_response::write(out, text, error, context),
        };
        exchange.response.body_bytes = match exchange.downstream {
            Downstream::Http1(key) => {
                let Some(client) = self.h1.clients.get(key) else { return };
                client.decide_reuse(
                    exchange,
                    self.draining || outcome.is_err_and(ProxyError::loses_framing),
                );
                context.close = !client.response.keep_alive;
                write(client.output(&mut self.io), &context)
            }
            Downstream::Http2(key, stream) => {
                outgoing.clear();
                let body_bytes = write(outgoing, &context);
                self.h2.send_whole_response(&mut self.io, (key, stream), outgoing, body_bytes);
                body_bytes
            }
            Downstream::HealthCheck(_)
            | Downstream::Mirror
            | Downstream::Subrequest(_)
            | Downstream::CacheFill => 0,
        };
    }

    /// The backend's response bytes that the body filter or the client has not consumed yet.
    #[inline]
    pub(super) fn response_backlog(&self, id: ExchangeId) -> Backlog {
        let stream = self.exchanges.peek(id).and_then(|exchange| exchange.stream());
        stream.map_or_else(|| self.client_backlog(id), |stream| stream.backlog())
    }

    /// The response bytes that are buffered for the client and not yet sent.
    #[inline]
    pub(super) fn client_backlog(&self, id: ExchangeId) -> Backlog {
        let (bytes, limit) = match self.exchanges.peek(id).map(|exchange| exchange.downstream) {
            Some(Downstream::Http1(key)) => {
                (self.h1.clients.peek(key).map_or(0, |it| it.out.pending()), self.credit())
            }
            Some(Downstream::Http2(key, stream)) => {
                (self.h2.backlog(key, stream), MAX_STREAM_BACKLOG)
            }
            Some(Downstream::CacheFill) => return self.fill_backlog(id),
            _ => (0, 0),
        };
        Backlog { bytes, is_full: bytes > limit }
    }

    /// Resumes reading the request body, later in this event loop iteration or in the next.
    #[inline]
    pub(super) fn resume_downstream(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        match exchange.downstream {
            Downstream::Http1(key) => {
                if let Some(client) =
                    self.h1.clients.get(key).filter(|it| it.is_paused || it.has_input())
                {
                    client.schedule(&mut self.h1.resumed);
                }
            }
            Downstream::Http2(..) if !exchange.request.is_complete => self.h2.resumed.push(id),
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
            Downstream::Http2(key, stream) => ClientStatus {
                is_paused: exchange.request.is_credit_withheld,
                is_half_closed: false,
                is_blocked: self.h2.backlog(key, stream) > 0,
                last_read: self.now.mono,
            },
            Downstream::CacheFill => ClientStatus {
                is_blocked: self.fill_backlog(id).is_full,
                last_read: self.now.mono,
                ..ClientStatus::default()
            },
            Downstream::HealthCheck(_) | Downstream::Mirror | Downstream::Subrequest(_) => {
                ClientStatus::default()
            }
        }
    }
}
