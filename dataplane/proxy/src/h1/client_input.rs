//! Parses the requests of HTTP/1 clients, and applies backpressure to clients that send too fast.

use std::io;

use driver::{ConnKey, Driver, Event, RecvBuffer};
use http_codec::write::{ResponseFraming, Scheme};
use http_codec::{Body, BodyEvent, Framing, RequestHead, Sender, Version};

use super::client::Stage;
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId};
use crate::heavy::{Task, Visit};
use crate::input::{BodyData, Input, Located};
use crate::phases::Resume;
use crate::relay_end;

/// Bytes of pipelined input that may be buffered behind the current request, in addition to one
/// head of the maximum size.
const MAX_UNREAD_BYTES: usize = 8 << 10;
/// The part of the HTTP/2 preface that looks like a request line.
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0\r\n";

impl HttpProxy {
    #[inline]
    pub(crate) fn h1_client_event<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) {
        match event {
            Event::Received(key, recv_buffer) => self.io.arrivals.push((key, Some(recv_buffer))),
            Event::PeerClosed(key) => self.io.arrivals.push((key, None)),
            Event::Sent(key, payload) => self.h1_client_sent(cx, key, payload),
            Event::Reset(key, error) => match self.tunnel_of_client(key) {
                Some(id) => self.tunnel_client_reset(cx, id, &error),
                None if has_unread_upload(self, cx.driver, key, &error) => {}
                None => self.close_h1_client(cx, key, Some(ProxyError::ClientGone)),
            },
            Event::SendFailed(key, _) => match self.tunnel_of_client(key) {
                Some(id) => self.tunnel_client_send_failed(cx, id),
                None => self.close_h1_client(cx, key, Some(ProxyError::ClientGone)),
            },
            _ => {}
        }
    }

    pub(crate) fn h1_client_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) {
        if recv_buffer.is_notification() {
            return self.h1_client_readable(cx, key);
        }
        if let Some(Stage::Tunnel(id)) = self.h1.clients.peek(key).map(|client| client.stage) {
            self.note_tunnel_buffer(cx, id, key, recv_buffer.len());
        } else if let Some(client) = self.h1.clients.get(key) {
            client.path.note_buffer(cx.driver, key);

            // The shard asks for room before this copy exists, so each upload asks again.
            if let Stage::Exchange(id) = client.stage
                && !client.body.is_done()
                && let Err(error) = self.admit_request_data(id, recv_buffer.len())
            {
                self.abort_exchange(cx, id, error);
            }
        }
        let Some(client) = self.h1.clients.get(key) else { return };
        self.stats.received_bytes.add(recv_buffer.len() as u64);
        if self.io.read_ahead.must_pace(recv_buffer.len(), self.exchanges.open_count()) {
            client.path.pace(cx.driver, key);
        }
        if client.stage == Stage::Closing {
            client.close.has_sent_more = true;
        } else if !client.has_input() {
            let input =
                Input::new(cx.driver, recv_buffer, matches!(client.stage, Stage::Exchange(_)));
            self.parse(cx, key, input);
        } else {
            let max_bytes = 2 * (self.limits.head_bytes + MAX_UNREAD_BYTES);
            self.io.buffers.make_room(&mut client.input.bytes, recv_buffer.len(), max_bytes);
            client.input.bytes.extend_from_slice(cx.driver.bytes(recv_buffer));
            if !client.input.is_scheduled {
                self.parse_buffered(cx, key);
            } else if client.input.bytes.len() > max_bytes / 2 {
                // The client may wait for many turns, so it must be paused now.
                self.after_parsing(cx, key, self.credit());
            }
        }
    }

    /// Resumes parsing for clients with buffered input. Each gets one visit per event loop iteration,
    /// so that a long pipeline cannot starve other clients.
    pub(crate) fn resume_h1_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let count = self.h1.resumed.len();
        for index in 0..count {
            self.resume_h1_client(cx, self.h1.resumed[index]);
        }
        self.h1.resumed.drain(..count);
    }

    pub(crate) fn resume_h1_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(client) = self.h1.clients.get(key) else { return };

        client.input.is_scheduled = false;
        if client.stage != Stage::Closing {
            self.parse_buffered(cx, key);
        }
    }

    pub(super) fn parse_buffered<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(input) = self.h1.clients.get(key).map(|client| &mut client.input) else { return };
        let input =
            Input::Copied(std::mem::take(&mut input.bytes), std::mem::take(&mut input.consumed));
        self.parse(cx, key, input);
    }

    /// Parses as much of a client's input as is possible now, and buffers the rest.
    fn parse<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, input: Input) {
        let credit = self.credit();
        let len = input.bytes(cx.driver).len();
        let mut visit = Visit::new();
        let mut at = 0;

        while at < len {
            let Some(client) = self.h1.clients.get(key) else { return };
            let data = input.data(cx.driver, at);
            match client.stage {
                Stage::Head if client.out.pending() > credit => break, // it reads no responses
                Stage::Head
                    if !client.input.has_had_request
                        && client.peer.is_member()
                        && self.served.get().distrusts_caller(cx.driver, key) =>
                {
                    return crate::trust::reset(self, cx, key);
                }
                Stage::Head if at > 0 && visit.is_over() => {
                    if !std::mem::replace(&mut client.input.is_scheduled, true) {
                        self.heavy.push(Task::Pipeline(key));
                    }
                    break;
                }
                Stage::Head => {
                    let head = http_codec::request(
                        data.bytes,
                        &mut client.input.scan,
                        &self.profiles.of(&client.peer).head,
                        &mut self.scratch.fields,
                    );
                    if !client.input.has_had_request && speaks_http2(cx.driver, key, data.bytes) {
                        return self.switch_to_http2(cx, key, input.locate(at));
                    }
                    match head {
                        Ok(None) => break,
                        Ok(Some(head)) => {
                            client.input.has_more = len > at + head.len;
                            self.begin_request(cx, key, input.locate(at), &head);
                            at += head.len;
                        }
                        Err(error) => self.reject_h1_client(key, ProxyError::Malformed(error)),
                    }
                }
                Stage::Exchange(_) if client.body.is_done() => break, // the next request
                Stage::Exchange(id) => match self.read_request_body(key, id, data) {
                    Ok(0) => break,
                    Ok(consumed) => at += consumed,
                    Err(error) => self.abort_exchange(cx, id, error),
                },
                Stage::Tunnel(id) => {
                    self.tunnel_to_backend(id, data.bytes);
                    at = len;
                }
                Stage::Closing => at = len,
            }
        }
        self.keep_unparsed(cx, key, input, at);
        self.choose_request_path(cx, key);
        self.after_parsing(cx, key, credit);
    }

    #[inline]
    fn begin_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        source: Located<'_>,
        head: &RequestHead,
    ) {
        let Some(client) = self.h1.clients.get(key) else { return };
        if !std::mem::replace(&mut client.input.has_had_request, true)
            && client.peer.scheme == Scheme::Https
        {
            client.peer.read_handshake(cx.driver, key);
        }
        client.body = Body::new(head.body, &self.profiles.of(&client.peer).head, Sender::Client);
        client.response = ResponseFraming { body: Framing::None, keep_alive: head.keep_alive };
        let (origin, is_complete) =
            ((Downstream::Http1(key), client.peer.clone()), client.body.is_done());

        let has_room = self.admit_request(head.len);
        let id = self.open_exchange(origin, source.get(cx.driver), head, is_complete);
        if let Some(client) = self.h1.clients.get(key) {
            client.stage = Stage::Exchange(id);
        }

        if !has_room {
            return self.respond_with_error(id, ProxyError::NoMemory);
        }
        self.route_request(cx, id, source, head, Resume::Start);
    }

    /// Forwards request body bytes while the backend accepts them. Returns the number consumed.
    fn read_request_body(
        &mut self,
        key: ConnKey,
        id: ExchangeId,
        input: BodyData<'_>,
    ) -> Result<usize, ProxyError> {
        let mut at = 0;
        let Some(exchange) = self.exchanges.get(id) else { return Ok(0) };
        if exchange.is_waiting() || exchange.request.early_body.is_pending() {
            let Some(client) = self.h1.clients.get(key) else { return Ok(0) };
            if exchange.is_buffering() {
                exchange.deadlines.last_progress = self.now.mono;
            }
            let (source, shard) =
                ((&mut client.body, input.bytes), (&mut self.io.buffers, &*self.stats));
            return self.bodies.read((id, exchange), source, shard);
        }
        while !self.request_backlog(id).is_full
            && let Some(client) = self.h1.clients.get(key)
        {
            let rest = input.slice(at..input.bytes.len());
            let (consumed, event) = client.body.next(rest.bytes).map_err(ProxyError::Malformed)?;
            let is_done = client.body.is_done();
            at += consumed;
            let trailers = match event {
                BodyEvent::More => break,
                BodyEvent::Data(range) => {
                    self.forward_request_data(id, rest.slice(range), is_done).map(|()| 0..0)?
                }
                BodyEvent::End { trailers } => trailers,
            };
            if is_done {
                self.forward_request_end(id, &rest.bytes[trailers]);
                break;
            }
        }
        Ok(at)
    }

    #[inline]
    fn keep_unparsed<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        key: ConnKey,
        input: Input,
        at: usize,
    ) {
        let Some(kept) = self.h1.clients.get(key).map(|client| &mut client.input) else { return };
        kept.has_more = false;
        let Input::Copied(bytes, consumed) = input else {
            let rest = input.locate(at).get(cx.driver);
            if !rest.is_empty() {
                self.io.buffers.fill(&mut kept.bytes);
                kept.bytes.extend_from_slice(rest);
            }
            return;
        };
        (kept.bytes, kept.consumed) = (bytes, consumed + at);
        if kept.consumed == kept.bytes.len() {
            kept.consumed = 0;
            self.io.buffers.put(&mut kept.bytes);
        } else if kept.consumed > kept.bytes.len() / 2 {
            kept.bytes.drain(..std::mem::take(&mut kept.consumed));
        }
    }

    /// After a client's input has been parsed, sets the timeout for an incomplete request head, and
    /// pauses or resumes reading from the client.
    fn after_parsing<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, credit: usize) {
        let now = self.now.mono;
        let Some(client) = self.h1.clients.get(key) else { return };
        let reads_nothing = client.stage == Stage::Head && client.out.pending() > credit;
        match client.stage {
            Stage::Head if client.has_input() && !client.input.is_scheduled && !reads_nothing => {
                if client.input.has_ended {
                    return client.close_after_output(&mut self.io, now); // the head stays incomplete
                }
                if !std::mem::replace(&mut client.input.is_within_head, true) {
                    let timeout = self.profiles.of(&client.peer).head_timeout;
                    client.set_timer(&mut self.io, now.after(timeout));
                }
            }
            Stage::Exchange(id) if client.is_last() && !client.body.is_done() => {
                self.abort_exchange(cx, id, ProxyError::ClientGone);
            }
            _ => {}
        }
        let exchange = self.h1.clients.peek(key).and_then(|client| client.exchange());
        let is_backend_full = exchange.is_some_and(|id| self.request_backlog(id).is_full);
        let Some(client) = self.h1.clients.get(key) else { return };
        let unread = client.input.bytes.len() - client.input.consumed;
        let is_ahead =
            reads_nothing || is_backend_full || unread > self.limits.head_bytes + MAX_UNREAD_BYTES;
        let must_pause = is_ahead && client.stage != Stage::Closing;
        if std::mem::replace(&mut client.is_paused, must_pause) == must_pause {
            return;
        }
        if must_pause {
            self.stats.pauses.add(1);
            return cx.driver.pause(key);
        }
        if let Some(exchange) = exchange.and_then(|id| self.exchanges.get(id)) {
            exchange.restart_body_check(now); // the client could not send until now
        }
        if !client.input.has_ended {
            cx.driver.resume(key);
        }
    }

    /// Sends an error response for input that is not a valid request, then closes the connection.
    pub(super) fn reject_h1_client(&mut self, key: ConnKey, error: ProxyError) {
        let Some(peer) = self.h1.clients.peek(key).map(|client| client.peer.clone()) else {
            return;
        };
        self.recorder().reject_unparsed(&peer, Version::Http11, error);
        let Some(client) = self.h1.clients.get(key) else { return };
        client.output(&mut self.io).extend_from_slice(&self.scratch.outgoing);
        client.close_after_output(&mut self.io, self.now.mono);
    }

    #[cold]
    fn switch_to_http2<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        source: Located<'_>,
    ) {
        let Some(mut client) = self.h1.clients.take(key) else { return };
        client.timer.disarm(&mut self.io.wheel);
        if client.peer.scheme == Scheme::Https {
            client.peer.read_handshake(cx.driver, key);
        }
        self.serve_http2(cx, key, client.peer, source);
    }
}

/// Whether a client that has closed its socket after an early response has left a part of its upload
/// in the kernel. The driver still reports that, and then the EOF.
fn has_unread_upload(
    proxy: &HttpProxy,
    driver: &impl Driver,
    key: ConnKey,
    error: &io::Error,
) -> bool {
    let Some(client) = proxy.h1.clients.peek(key) else { return false };
    let exchange = client.exchange().and_then(|id| proxy.exchanges.peek(id));

    exchange.is_some_and(|exchange| exchange.response.is_early)
        && relay_end::has_unread_input(driver, key, client.is_paused, error)
}

/// Whether a new client has chosen HTTP/2, by ALPN or by prior knowledge.
fn speaks_http2(driver: &impl Driver, key: ConnKey, bytes: &[u8]) -> bool {
    bytes.starts_with(PREFACE_LINE) || driver.alpn_protocol(key) == Some(b"h2")
}
