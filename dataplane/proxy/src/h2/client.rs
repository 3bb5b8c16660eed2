//! Turns the streams of HTTP/2 clients into exchanges.

use std::rc::Rc;

use base::time::Nanos;
use driver::{ConnKey, Driver, PACKET_BODY_BYTES};
use http_codec::h2::{ErrorCode, Event, Role, StreamId};
use http_codec::{HeadScan, ParseError, RequestHead, Version};

use super::{Codec, Conn, Side};
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::upload_credit::UploadProgress;
use crate::exchange::{Downstream, ExchangeId};
use crate::input::{BodyData, Located};
use crate::output::Output;
use crate::peer::Peer;
use crate::phases::Resume;
use crate::spool::SMALL_PIECE_BYTES;

/// Number of open exchanges of a shard above which spooled responses are read one buffer at a time.
const MAX_READ_AHEAD_SPOOLS: usize = 32;
/// How long a client may take to acknowledge the PING of a graceful shutdown.
const SHUTDOWN_PING_TIMEOUT: Nanos = Nanos::SECOND;

impl HttpProxy {
    /// Serves a connection as HTTP/2. `input` is all that the client has sent so far.
    pub(crate) fn serve_http2<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        peer: Rc<Peer>,
        input: Located<'_>,
    ) {
        let mut out = Output::default();
        let codec =
            Codec::new(Role::Server, self.limits.head_bytes, out.prepare(key, &mut self.io));
        let side = Side::Client { peer, goaway_deadline: None, uploads: UploadProgress::default() };
        self.h2.table.put(Conn::new(key, codec, side, out, self.now.mono));
        self.read_frames(cx, key, input);
    }

    /// Handles a codec event of a client connection. `text` holds the event's head or trailers.
    #[inline]
    pub(super) fn h2_client_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event<ExchangeId>,
        input: Located<'_>,
        text: &[u8],
    ) {
        match event {
            Event::Request { stream, end } => self.begin_h2_request(cx, (key, stream), text, end),
            Event::Data { context: id, range, end } => {
                let data = &input.get(cx.driver)[range];
                self.h2.count_upload(key, data.len(), self.now.mono);
                if let Err(error) = self.request_body_received(id, data, end.then_some(&[])) {
                    self.abort_exchange(cx, id, error);
                }
                self.continue_rls_request(cx, id);
            }
            Event::Trailers { context: id } => {
                if let Err(error) = self.request_body_received(id, &[], Some(text)) {
                    self.abort_exchange(cx, id, error);
                }
                self.continue_rls_request(cx, id);
            }
            Event::Reset { context: id, by_peer: true, .. } => {
                self.cancel_exchange(cx, id, ProxyError::ClientGone)
            }
            Event::Reset { context: id, .. } => {
                self.cancel_exchange(cx, id, ProxyError::StreamError)
            }
            Event::Response { .. } | Event::Ready | Event::GoAway => {}
        }
    }

    fn begin_h2_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        (key, stream): (ConnKey, StreamId),
        text: &[u8],
        end: bool,
    ) {
        let Some(Conn { side: Side::Client { peer, .. }, idle_since, .. }) = self.h2.table.get(key)
        else {
            return;
        };
        *idle_since = None;
        let peer = peer.clone();
        let parsed = http_codec::request(
            text,
            &mut HeadScan::default(),
            &self.limits,
            &mut self.scratch.fields,
        );
        let head = match parsed.and_then(|head| head.ok_or(ParseError::HeadTooLarge)) {
            Ok(head) => RequestHead { version: Version::Http2, ..head },
            Err(error) => return self.reject_h2_request((key, stream), &peer, text, error),
        };
        self.stats.http2_requests.add(1);
        let id = self.open_exchange((Downstream::Http2(key, stream), peer), text, &head, end);
        if let Some(conn) = self.h2.table.get(key) {
            conn.codec.attach(stream, id);
        }
        self.route_request(cx, id, Located::Memory(text), &head, Resume::Start);
    }

    /// Responds with an error to a request that is well-formed HTTP/2 but fails the
    /// version-independent validation.
    #[cold]
    fn reject_h2_request(
        &mut self,
        (key, stream): (ConnKey, StreamId),
        peer: &Peer,
        text: &[u8],
        error: ParseError,
    ) {
        let mut body_len =
            self.recorder().reject_unparsed(peer, Version::Http2, ProxyError::Malformed(error));
        let response = &mut self.scratch.outgoing;
        if text.starts_with(b"HEAD ") {
            response.truncate(response.len() - std::mem::take(&mut body_len) as usize);
        }
        self.h2.send_whole_response(&mut self.io, (key, stream), response, body_len);
        if let Some((codec, out)) = self.h2.writer(&mut self.io, key, 0) {
            codec.detach(out, stream, ErrorCode::INTERNAL_ERROR);
        }
    }

    /// Forwards request body data, or buffers it while the exchange waits. `trailers` is `Some`,
    /// possibly empty, if the request ends here.
    fn request_body_received(
        &mut self,
        id: ExchangeId,
        data: &[u8],
        trailers: Option<&[u8]>,
    ) -> Result<(), ProxyError> {
        // A request that was routed again without its body is complete before its stream ends.
        let exchange = self.exchanges.get(id).filter(|it| !it.request.is_complete);
        let Some(exchange) = exchange else { return Ok(()) };
        let is_waiting = exchange.is_waiting();
        let early = &mut exchange.request.early_body;
        if !is_waiting && early.data.is_empty() {
            return self.forward_stream_body(id, data, trailers);
        }
        early.push(&mut self.io.buffers, data, trailers);
        if exchange.is_buffering() {
            exchange.deadlines.last_progress = self.now.mono;
            self.bodies.received((id, exchange), &self.stats)?;
            self.request_more_body(id);
        }
        Ok(())
    }

    /// Lets an HTTP/2 client send more of a body that is being buffered, unless the disk is behind.
    pub(crate) fn request_more_body(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id).filter(|it| it.is_buffering()) else { return };
        let Downstream::Http2(key, stream) = exchange.downstream else { return };

        let must_wait = exchange.awaits_disk();
        if std::mem::replace(&mut exchange.request.is_credit_withheld, must_wait) != must_wait {
            exchange.restart_body_check(self.now.mono);
        }
        if !must_wait {
            self.h2.grant_credit(&mut self.io, key, stream);
        }
    }

    fn forward_stream_body(
        &mut self,
        id: ExchangeId,
        data: &[u8],
        trailers: Option<&[u8]>,
    ) -> Result<(), ProxyError> {
        if !data.is_empty() {
            self.forward_request_data(
                id,
                BodyData::copied(data),
                trailers.is_some_and(<[u8]>::is_empty),
            )?;
        }
        if let Some(trailers) = trailers {
            self.forward_request_end(id, trailers);
            return Ok(());
        }
        let is_full = self.request_backlog(id).is_full;
        let Some(exchange) = self.exchanges.get(id) else { return Ok(()) };
        if std::mem::replace(&mut exchange.request.is_credit_withheld, is_full) != is_full {
            exchange.restart_body_check(self.now.mono);
            self.stats.pauses.add(is_full.into());
        }
        if let Downstream::Http2(key, stream) = exchange.downstream
            && !is_full
        {
            self.h2.grant_credit(&mut self.io, key, stream);
        }
        Ok(())
    }

    /// Forwards the request bodies that were buffered while their exchanges waited, and sends the
    /// withheld WINDOW_UPDATE frames.
    pub(crate) fn resume_h2_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some(id) = self.h2.resumed.pop() {
            let Some(exchange) = self.exchanges.get(id) else { continue };
            if exchange.is_waiting() || exchange.request.is_complete {
                continue;
            }
            if exchange.attempt.upstream.is_none() {
                exchange.drop_upload();
            } else if exchange.request.early_body.spooled.is_some() {
                if let Err(error) = self.forward_upload(cx, id) {
                    self.abort_exchange(cx, id, error);
                }
                continue;
            }
            let mut early = std::mem::take(&mut exchange.request.early_body);
            let is_http1 = matches!(exchange.downstream, Downstream::Http1(_));
            if exchange.attempt.upstream.is_none() && exchange.request.head.has_requested_body {
                // The client has sent this part in full, so it does not count as discarded.
                exchange.request.body_bytes += early.data.len() as u64;
                early.data.clear();
            }
            let trailers = early.has_ended.then_some(&early.trailers[..]);
            if let Err(error) = self.forward_stream_body(id, &early.data, trailers) {
                self.abort_exchange(cx, id, error);
            }
            self.io.buffers.put(&mut early.data);
            if is_http1 {
                self.resume_downstream(id);
            }
        }
    }

    /// Makes an HTTP/1 backend connection receive one buffer at a time if its HTTP/2 client has
    /// many open streams, or if many responses may be spooled, to bound memory. A multishot receive would drain each backend's socket
    /// buffer before a pause takes effect, even if the client is not reading.
    #[inline]
    pub(crate) fn limit_read_ahead<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        backend_key: ConnKey,
    ) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let max_bytes = match exchange.downstream {
            _ if exchange.may_spool_response()
                && self.exchanges.open_count() > MAX_READ_AHEAD_SPOOLS =>
            {
                SMALL_PIECE_BYTES
            }
            Downstream::Http2(key, _) if self.h2.has_many_streams(key) => PACKET_BODY_BYTES,
            _ => return,
        };

        if let Some(backend) = self.h1.backends.get(backend_key) {
            backend.is_bulk = cx.driver.set_bulk_receive(backend_key, Some(max_bytes));
        }
    }

    /// Starts the graceful shutdown (GOAWAY) of an HTTP/2 client connection.
    pub(crate) fn shut_down_h2_client(&mut self, key: ConnKey) {
        let Some(conn) = self.h2.table.get(key) else { return };
        if let Side::Client { goaway_deadline: deadline @ None, .. } = &mut conn.side {
            *deadline = Some(self.now.mono.after(SHUTDOWN_PING_TIMEOUT));
            let (codec, out) = conn.writer(&mut self.io, 0);
            codec.announce_shutdown(out);
        }
    }

    /// Begins the graceful shutdown of all client connections.
    pub(crate) fn shut_down_h2_clients(&mut self) {
        let open = self
            .h2
            .table
            .iter()
            .filter(|it| matches!(it.side, Side::Client { goaway_deadline: None, .. }));
        for key in open.map(|conn| conn.key).collect::<Vec<_>>() {
            self.shut_down_h2_client(key);
        }
    }
}
