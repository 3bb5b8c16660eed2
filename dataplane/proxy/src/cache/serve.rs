//! Writes a stored response to a client.

use std::sync::Arc;

use base::time::{Nanos, Now};
use http_codec::write::decimal;
use http_codec::{Framing, Method, Version, reason_phrase};

use super::body::Body;
use super::conditions;
use super::headers::is_any;
use super::memory::Memory;
use super::reader::{CachedBodyReader, EncodedCopy, Entry};
use super::state::State;
use crate::HttpProxy;
use crate::body_stream::{BodyStream, Source, write_framing};
use crate::exchange::{Downstream, Exchange, ExchangeId, FOREVER};
use crate::filter::compression::Compression;
use crate::filter::{
    BodyFilter, Filtering, Origin, ResponseContext, Selection, Services, push_content_range,
};
use crate::input::{BodyData, SPLICE_FROM_BYTES};
use crate::reroute::FinalResponse;
use crate::responder::Responder;

/// The stored headers that a 304 repeats (RFC 9110 section 15.4.5).
const NOT_MODIFIED_HEADERS: [&str; 9] = [
    "cache-control",
    "cache-status",
    "content-location",
    "date",
    "etag",
    "expires",
    "last-modified",
    "vary",
    "via",
];
/// The only cached headers that are copied into a 416 (Range Not Satisfiable) response, which has
/// no representation and must not be cached itself.
const UNSATISFIABLE_HEADERS: [&str; 2] = ["date", "via"];

/// The status, body and encoder with which a cached response is sent to one client.
struct Reply {
    status: u16,
    /// The body length to declare in the response head; `None` if not known yet.
    len: Option<u64>,
    body: Option<CachedBodyReader>,
    encoder: Option<BodyFilter>,
}

impl HttpProxy {
    /// Responds with the stored response in the request's cache state.
    pub(crate) fn serve_cached(&mut self, id: ExchangeId) {
        if self.responder(id).as_mut().and_then(respond).is_some() {
            self.response_sent(id);
        }
    }
}

#[inline]
fn respond(to: &mut Responder<'_>) -> Option<()> {
    let (exchange, now) = (&mut *to.exchange, to.now.mono);
    let entry = exchange.cache_state()?.entry.take()?;
    let reply = exchange.prepare_reply(&entry, to.services, &to.cache.shared.memory, to.now)?;
    exchange.deadlines.attempt = now.after(FOREVER);
    exchange.holdings.release_backend();
    exchange.routing.wait = None;
    exchange.response.status = reply.status;
    exchange.deadlines.last_progress = now;
    if exchange.has_failed_response_script() {
        to.write_script_failure();
        return Some(());
    }
    write_head(to, &entry, &reply);
    if let Some(body) = reply.body {
        begin_body(to, body, reply.encoder);
    }
    Some(())
}

fn write_head(to: &mut Responder<'_>, entry: &Entry, reply: &Reply) {
    let (exchange, now) = (&mut *to.exchange, to.now.mono);
    let is_http10 = exchange.request.head.version == Version::Http10;
    let framing = match reply.len {
        Some(len) => Framing::Length(len),
        None if is_http10 => Framing::UntilClose,
        None => Framing::Chunked,
    };
    let status = exchange.cache_state().map(|state| state.status).unwrap_or_default();
    exchange.record.cache = Some(status.outcome(entry.object.freshness.is_fresh(now)));
    match exchange.downstream {
        Downstream::Http1(key) => {
            let Some(client) = to.client.h1.clients.get(key) else { return };
            client.decide_reuse(exchange, to.is_draining || framing == Framing::UntilClose);
            client.response.body = framing;
            let connection: &[u8] = match (client.response.keep_alive, is_http10) {
                (false, _) => b"Connection: close\r\n",
                (true, true) => b"Connection: keep-alive\r\n",
                (true, false) => b"",
            };
            let out = client.output(to.client.io);
            exchange.write_stored_headers(out, entry, reply.status, now);
            out.extend_from_slice(connection);
            write_framing(out, reply.status, framing);
        }
        Downstream::Stream(key, stream) => {
            let text = &mut to.scratch.outgoing;
            text.clear();
            exchange.write_stored_headers(text, entry, reply.status, now);
            write_framing(text, reply.status, framing);
            to.client.stream_head(key, stream, text, reply.body.is_none());
        }
        _ => {}
    }
}

fn begin_body(to: &mut Responder<'_>, reader: CachedBodyReader, encoder: Option<BodyFilter>) {
    if let Some(bytes) =
        reader.contiguous().filter(|it| it.len() < SPLICE_FROM_BYTES && encoder.is_none())
    {
        return to.write_data(BodyData::copied(bytes), true);
    }
    if let Some(progress) = reader.followed() {
        to.cache.follow(to.id, progress);
    }
    if let Some(filtering) = &mut to.exchange.routing.filters {
        filtering.stream = Some(BodyStream::new(Source::Cached(reader)).with_filter(encoder));
    }
    to.start_stream();
}

impl Exchange {
    /// Applies the client's preconditions, range and encodings to a stored response.
    fn prepare_reply(
        &mut self,
        entry: &Entry,
        services: &mut Services,
        memory: &Arc<Memory>,
        now: Now,
    ) -> Option<Reply> {
        let Filtering { plan, backend, state, .. } = self.routing.filters.as_deref_mut()?;
        let (object, is_get) = (&*entry.object, self.request.head.method == Method::Get);
        let (len, extra) =
            (object.content.identity.progress.len(), &mut self.response.extra_headers);
        let (status, body) =
            match conditions::select(state.cache.request.headers(), object, len, is_get) {
                Selection::Whole | Selection::PreconditionFailed => {
                    (object.status, Some(entry.read(None)))
                }
                Selection::NotModified => (304, None),
                Selection::Partial(range) => {
                    push_content_range(extra, Some(&range), len?);
                    (206, Some(entry.read(Some(range))))
                }
                Selection::Unsatisfiable => {
                    push_content_range(extra, None, len?);
                    (416, None)
                }
            };
        let adjusted = (self.routing.reroute.as_mut())
            .map(|it| it.adjust_response(&mut state.response, status, FinalResponse::Backend));
        let mut reply = Reply {
            status: adjusted.unwrap_or(status),
            len: body.as_ref().map_or(Some(0), CachedBodyReader::remaining),
            body,
            encoder: None,
        };
        let (origin, length) = (Origin::Cache(object.headers()), reply.len);
        let mut cx = ResponseContext { status: reply.status, origin, length, state, services };
        plan.edit_response(*backend, &mut cx, now);
        if cx.state.scripts.has_failed() {
            return Some(reply);
        }
        if let Some(compression) = plan.compression(*backend) {
            cx.status = status;
            if let Some(encoding) = compression.negotiate(&mut cx) {
                if let Some(stored) = entry.read_encoded(encoding) {
                    Compression::mark_encoded(&mut cx, encoding);
                    (reply.len, reply.body) = (stored.remaining(), Some(stored));
                } else if let Some(encoder) = Compression::encode(&mut cx, encoding) {
                    (reply.len, reply.encoder) = (None, Some(BodyFilter::Compress(encoder)));
                    let copy = Body::begin(memory, None, object.rule.config.max_object_bytes);
                    if let (Some(reader), Some(body)) = (&mut reply.body, copy) {
                        let (content, url_hash) = (object.content.clone(), object.url_hash);
                        reader.keep_encoded(EncodedCopy { content, url_hash, encoding, body });
                    }
                }
            }
        }
        reply.body.take_if(|_| !is_get || reply.len == Some(0));
        Some(reply)
    }

    /// Writes the status line and all stored headers, except connection and framing headers.
    fn write_stored_headers(&self, out: &mut Vec<u8>, entry: &Entry, status: u16, now: Nanos) {
        let (object, Some(filters)) = (&*entry.object, &self.routing.filters) else { return };
        let (edits, State { status: cache_status, .. }) =
            (&filters.state.response, &filters.state.cache);
        if status == object.status && !edits.has_removals() {
            out.extend_from_slice(&object.head);
        } else {
            out.extend_from_slice(b"HTTP/1.1 ");
            decimal(out, status.into());
            [b" ", reason_phrase(status), b"\r\n"]
                .iter()
                .for_each(|part| out.extend_from_slice(part));
            let applies = |name: &[u8]| match status {
                304 => is_any(name, &NOT_MODIFIED_HEADERS),
                416 => is_any(name, &UNSATISFIABLE_HEADERS),
                _ => status != 206 || !is_any(name, &["content-digest", "content-range"]),
            };
            object.headers().copy_if(out, |name| applies(name) && !edits.removes(name));
        }
        out.extend_from_slice(edits.added());
        out.extend_from_slice(&self.response.extra_headers);
        let age = object.freshness.age_ms(now) / 1_000;
        let is_first_hand =
            cache_status.forward.is_some() && !cache_status.is_collapsed && age == 0;
        if !is_first_hand && !edits.removes(b"age") {
            out.extend_from_slice(b"Age: ");
            decimal(out, age);
            out.extend_from_slice(b"\r\n");
        }
        if !edits.removes(b"cache-status") {
            cache_status.write(out, Some(object.freshness.ttl(now)));
        }
    }
}
