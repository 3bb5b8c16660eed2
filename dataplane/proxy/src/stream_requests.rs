//! Turns the streams of multiplexed clients into exchanges, whatever their HTTP version.

use std::rc::Rc;

use driver::{ConnKey, Driver, PACKET_BODY_BYTES};
use http_codec::h2::{ErrorCode, StreamId};
use http_codec::{HeadScan, ParseError, RequestHead, Version};

use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId};
use crate::input::{BodyData, Located};
use crate::peer::Peer;
use crate::phases::Resume;
use crate::spool::SMALL_PIECE_BYTES;
use crate::{Context, HttpProxy, early_response};

/// Number of open exchanges of a shard above which spooled responses are read one buffer at a time.
const MAX_READ_AHEAD_SPOOLS: usize = 32;

/// A stream whose request head has just arrived.
pub(crate) struct StreamRequest {
    pub(crate) key: ConnKey,
    pub(crate) stream: StreamId,
    pub(crate) peer: Rc<Peer>,
    pub(crate) version: Version,
    /// Whether the stream ends with the head.
    pub(crate) is_complete: bool,
}

impl HttpProxy {
    /// Opens and routes the exchange of a stream. `text` is its head as HTTP/1.1 text.
    #[inline]
    pub(crate) fn begin_stream_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        request: StreamRequest,
        text: &[u8],
    ) {
        if !self.admit_request(text.len()) {
            return self.refuse_stream(request.key, request.stream);
        }

        let parsed = http_codec::request(
            text,
            &mut HeadScan::default(),
            &self.profiles.of(&request.peer).head,
            &mut self.scratch.fields,
        );
        let head = match parsed.and_then(|head| head.ok_or(ParseError::HeadTooLarge)) {
            Ok(head) => RequestHead { version: request.version, ..head },
            Err(error) => return self.reject_stream_request(&request, text, error),
        };
        match request.version {
            Version::Http3 => self.stats.http3_requests.add(1),
            _ => self.stats.http2_requests.add(1),
        }

        let needs_tcp = request.peer.needs_tcp();
        let downstream = Downstream::Stream(request.key, request.stream);
        let id = self.open_exchange((downstream, request.peer), text, &head, request.is_complete);
        self.client_writer().attach(downstream, id);

        if needs_tcp {
            return self.respond_with_error(id, ProxyError::Misdirected);
        }
        self.route_request(cx, id, Located::Memory(text), &head, Resume::Start);
    }

    /// Resets a new stream for which there is no room, with the code that allows a retry. Error
    /// responses for thousands of streams would take megabytes themselves.
    #[cold]
    pub(crate) fn refuse_stream(&mut self, key: ConnKey, stream: StreamId) {
        self.observers.errors.add(ProxyError::NoMemory);

        if key.is_socketless() {
            self.h3.refuse(key, stream);
        } else if let Some((codec, out)) = self.h2.writer(&mut self.io, key, 0) {
            codec.reset(out, stream, ErrorCode::REFUSED_STREAM);
        }
    }

    /// Responds with an error to a request that is well-formed in its own version, but fails the
    /// version-independent validation.
    #[cold]
    fn reject_stream_request(&mut self, request: &StreamRequest, text: &[u8], error: ParseError) {
        let error = ProxyError::Malformed(error);
        let mut body_len = self.recorder().reject_unparsed(&request.peer, request.version, error);

        let mut response = std::mem::take(&mut self.scratch.outgoing);
        if text.starts_with(b"HEAD ") {
            response.truncate(response.len() - std::mem::take(&mut body_len) as usize);
        }

        let mut client = self.client_writer();
        client.stream_response(request.key, request.stream, &response, body_len);
        client.detach_stream(request.key, request.stream);
        self.scratch.outgoing = response;
    }

    /// Forwards request body data, or buffers it while the exchange waits. `trailers` is `Some`,
    /// possibly empty, if the request ends here.
    #[inline]
    pub(crate) fn request_body_received(
        &mut self,
        id: ExchangeId,
        data: &[u8],
        trailers: Option<&[u8]>,
    ) -> Result<(), ProxyError> {
        self.admit_request_data(id, data.len())?;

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

    /// Lets a multiplexed client send more of a body that is being buffered, unless the disk is behind.
    pub(crate) fn request_more_body(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id).filter(|it| it.is_buffering()) else { return };
        let downstream @ Downstream::Stream(..) = exchange.downstream else { return };

        let must_wait = exchange.awaits_disk();
        if std::mem::replace(&mut exchange.request.is_credit_withheld, must_wait) != must_wait {
            exchange.restart_body_check(self.now.mono);
        }
        if !must_wait {
            self.client_writer().grant_credit(downstream);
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
        let downstream = exchange.downstream;
        if !is_full {
            self.client_writer().grant_credit(downstream);
        }
        Ok(())
    }

    /// Forwards the request bodies that were buffered while their exchanges waited, and grants the
    /// withheld flow-control credit.
    pub(crate) fn resume_request_bodies<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some(id) = self.h2.resumed.pop() {
            let Some(exchange) = self.exchanges.get(id) else { continue };
            if exchange.response.is_early && exchange.request.is_complete {
                if !early_response::is_uploading(self, id) {
                    early_response::end_upload(self, cx, id);
                }
                continue;
            }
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

    /// Makes an HTTP/1 backend connection receive one buffer at a time if its multiplexed client has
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
            Downstream::Stream(key, _) if self.has_many_streams(key) => PACKET_BODY_BYTES,
            _ => return,
        };

        if let Some(backend) = self.h1.backends.get(backend_key) {
            backend.is_bulk = cx.driver.set_bulk_receive(backend_key, Some(max_bytes));
        }
    }
}
