//! Backend connections that carry FastCGI. They are HTTP/1 connections whose output is wrapped in
//! records, and whose input is unwrapped before it is parsed.

use base::time::Nanos;
use driver::{ConnKey, Driver, RecvBuffer};
use http_codec::Framing;
use http_codec::fastcgi::{self, Decoder};
use http_codec::write::{Address, decimal};

use super::backend::BackendConn;
use crate::buffers::LARGE_BUFFER_BYTES;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, Replay, Request, Upstream, Wait};
use crate::input::Input;
use crate::state::{Io, Observers};
use crate::{Context, HttpProxy};

const LOG_TARGET: &str = "dataplane::proxy::fastcgi";
/// How long a request waits before it tries a socket with a full backlog again.
const BACKLOG_RETRY_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);
/// Room for the record headers around one part of a body.
const FRAMING_BYTES: usize = 64;

/// The output of the script on one connection.
#[derive(Debug)]
pub(super) struct Script {
    decoder: Decoder,
    /// The ID of the request, if the script has outlasted its exchange.
    request_id: Vec<u8>,
}

impl Script {
    pub(super) fn new(max_head_bytes: usize, is_head_request: bool) -> Box<Self> {
        let decoder = Decoder::new(max_head_bytes, is_head_request);
        Box::new(Self { decoder, request_id: Vec::new() })
    }

    /// Prepares for the end of the exchange. Returns whether the script may still be working. PHP
    /// would end it at its next write to a closed connection.
    pub(super) fn outlasts(&mut self, request: &Request) -> bool {
        let is_working = request.is_complete && self.decoder.may_outlast_body();
        if is_working {
            self.request_id = request.id_text().to_vec();
        }
        is_working
    }

    /// Reads the records that follow the response, and logs their errors. Returns whether they are
    /// valid.
    pub(super) fn read_late_records(
        &mut self,
        bytes: &[u8],
        observers: &mut Observers,
        now: Nanos,
    ) -> bool {
        let decoded = self.decoder.decode(bytes, &mut Vec::new());
        log_script_errors(&self.decoder.take_errors(), &self.request_id, observers, now);
        decoded.is_ok()
    }
}

impl Exchange {
    /// Whether the request has passed a FastCGI filter.
    #[inline]
    pub(crate) fn has_fastcgi_parameters(&self) -> bool {
        self.routing.filters.as_ref().is_some_and(|it| !it.state.fastcgi.parameters.is_empty())
    }
}

impl BackendConn {
    /// Appends a part of the request body, and copies its records to the retry buffer.
    pub(crate) fn write_stdin(&mut self, io: &mut Io, replay: &mut Replay, data: &[u8]) {
        self.write_body(io, replay, |out, buffers| {
            buffers.make_room(&mut out.bytes, data.len() + FRAMING_BYTES, LARGE_BUFFER_BYTES);
            fastcgi::write_body(&mut out.bytes, data);
        });
    }

    pub(crate) fn end_stdin(&mut self, io: &mut Io, replay: &mut Replay) {
        self.write_body(io, replay, |out, _| fastcgi::write_end(&mut out.bytes));
    }
}

impl HttpProxy {
    /// Adds the parameters that describe the client's connection. Scripts read them without testing
    /// whether they exist, so an unknown value is empty.
    pub(crate) fn add_connection_parameters(&mut self, driver: &impl Driver, id: ExchangeId) {
        let client = self.exchanges.client_of(id);
        let Some(exchange) = self.exchanges.get(id) else { return };
        let Some(filters) = &mut exchange.routing.filters else { return };
        let parameters = &mut filters.state.fastcgi.parameters;
        let peer = &exchange.peer;

        let port = match client {
            // The port of a trusted proxy does not belong to the address that it has forwarded.
            _ if exchange.client_ip != peer.ip => None,
            Some(key) if key.is_socketless() => self.h3.remote_port(key),
            _ => Some(peer.port).filter(|port| *port != 0),
        };
        parameters.add_with("REMOTE_PORT", |out| {
            if let Some(port) = port {
                decimal(out, port.into());
            }
        });

        let local_ip = client.and_then(|key| match key.is_socketless() {
            true => self.h3.local_ip(key).or_else(|| self.served.get().bound_ip(peer.listener)),
            false => driver.local_address(key).map(|address| address.ip()),
        });
        let local = local_ip.map(Address::of);
        parameters.add("SERVER_ADDR", local.as_ref().map_or(&[][..], Address::text));
    }

    /// Sends a request whose `head` is in the text of HTTP/1.1, and has this `framing`.
    ///
    /// # Errors
    /// If the length of the body is not known, or a parameter is too long.
    pub(crate) fn write_fastcgi_head(
        &mut self,
        id: ExchangeId,
        head: &[u8],
        framing: Framing,
    ) -> Result<(), ProxyError> {
        let Some(exchange) = self.exchanges.get(id) else { return Ok(()) };
        let Exchange { request, routing, attempt, .. } = exchange;
        let Some(Upstream::Http1(key)) = attempt.upstream else { return Ok(()) };
        let Some(backend) = self.h1.backends.get(key) else { return Ok(()) };
        let Some(filters) = &mut routing.filters else { return Ok(()) };

        let kept_body = routing.reroute.as_ref().map_or(&[][..], |it| it.kept_body());
        let body_len = body_len(request, framing, kept_body.len())?;
        let parameters = &mut filters.state.fastcgi.parameters;

        let io = &mut self.io;
        let replay = &mut attempt.replay;
        let mut written = Ok(());
        backend.write_head(io, request.head.is_idempotent.then_some(&mut *replay), |out| {
            written = fastcgi::write_head(out, parameters, head, body_len);
        });
        written.map_err(|_| ProxyError::ParameterTooLong)?;

        if !kept_body.is_empty() {
            backend.write_stdin(io, replay, kept_body);
        }
        if request.is_complete {
            backend.end_stdin(io, replay);
        }
        Ok(())
    }

    /// Decides how a request goes on after it has found the backlog of its backend full, which means
    /// that all workers are busy.
    ///
    /// # Errors
    /// Once `connectTimeout` has passed.
    pub(crate) fn await_backlog(&mut self, id: ExchangeId) -> Result<Wait, ProxyError> {
        let now = self.now.mono;
        let filters = self.exchanges.get(id).and_then(|it| it.routing.filters.as_mut());
        let state = &mut filters.ok_or(ProxyError::BacklogFull)?.state.fastcgi;

        if now.since(*state.queued_since.get_or_insert(now)) >= self.settings.connect_timeout {
            return Err(ProxyError::ConnectTimeout);
        }
        Ok(Wait::Delay(now.after(BACKLOG_RETRY_INTERVAL)))
    }

    pub(super) fn fastcgi_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        recv_buffer: RecvBuffer,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        let Some(Script { decoder, .. }) = backend.fastcgi.as_deref_mut() else { return };
        let address = backend.target.address;
        let response = &mut backend.response;
        let had_head = response.body.is_some();
        let is_first = response.received_bytes == 0;
        response.received_bytes += recv_buffer.len();
        response.remainder = recv_buffer.remainder;

        let mut text = std::mem::take(&mut response.input);
        self.io.buffers.fill(&mut text);
        let decoded = decoder.decode(cx.driver.bytes(recv_buffer), &mut text);
        if is_first && !decoder.has_ended() {
            cx.driver.end_ack_delay(key);
        }

        let request_id = self.exchanges.peek(id).map_or(&[][..], |it| it.request.id_text());
        log_script_errors(&decoder.take_errors(), request_id, &mut self.observers, self.now.mono);

        if let Err(error) = decoded {
            if self.observers.may_warn(self.now.mono) {
                tracing::warn!(target: LOG_TARGET, %address, "a backend's response is not valid FastCGI: {error}");
            }
            self.io.buffers.put(&mut text);
            let error = if had_head { ProxyError::Truncated } else { ProxyError::BadResponse };
            return self.response_invalid(cx, id, error);
        }

        let input = Input::Copied(text, 0);
        self.parse_response(cx, key, id, &input, had_head);
        if let Input::Copied(mut text, _) = input {
            self.io.buffers.put(&mut text);
        }
    }
}

fn log_script_errors(errors: &[u8], request_id: &[u8], observers: &mut Observers, now: Nanos) {
    let errors = errors.trim_ascii();
    if errors.is_empty() || !observers.may_warn(now) {
        return;
    }

    let request_id = request_id.escape_ascii();
    tracing::warn!(target: LOG_TARGET, %request_id, "a script reports: {}", errors.escape_ascii());
}

/// The value of `CONTENT_LENGTH`. Without it, a script would see an empty body and no error.
fn body_len(
    request: &Request,
    framing: Framing,
    kept_bytes: usize,
) -> Result<Option<u64>, ProxyError> {
    match framing {
        Framing::None => Ok(None),
        Framing::Length(len) => Ok(Some(len)),
        _ if request.is_complete || request.early_body.holds_end() => {
            Ok(Some(kept_bytes as u64 + request.early_body.pending_bytes()))
        }
        _ => Err(ProxyError::LengthRequired),
    }
}
