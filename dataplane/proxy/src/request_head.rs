//! Writes the head of a request for its backend.

#![forbid(unsafe_code)]

use http_codec::write::RequestRewrite;
use http_codec::{Fields, Form, Framing, KnownHeader, RequestHead, Version};

use super::HttpProxy;
use super::backend::reuse::Scope;
use super::backend::target::AddressText;
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, HeadInfo, Upstream};
use super::filter::{FilterState, RequestEdits};
use super::mesh::{self, Direction};
use super::observe::traces;
use super::phases::Destination;
use super::state::Scratch;

impl HttpProxy {
    /// Writes the request head for the backend connection, with the changes made by the rule's
    /// filters.
    pub(super) fn write_request_head(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &RequestHead,
        destination: &Destination,
    ) -> Result<(), ProxyError> {
        let Some(exchange) = self.exchanges.get(id) else { return Ok(()) };
        let Scratch { fields, path, text, .. } = &mut self.scratch;
        exchange.edit_headers(fields, bytes, self.observers.traces.spans.is_on(), text);
        if exchange.attempt.reuse.scope() == Scope::OneRequest
            && !destination.target.is_http2
            && !exchange.request.head.wants_upgrade
        {
            text.extend_from_slice(b"Connection: close\r\n");
        }
        let filters = exchange.routing.filters.as_ref().map(|filters| &filters.state);
        let edits = filters.map(|filters| &filters.request);
        let path: &[u8] = match edits {
            Some(edits) if !edits.target.is_empty() => &edits.target,
            _ if destination.is_path_normalized => path,
            _ => head.target.path(bytes),
        };
        // RFC 9112 section 3.2: an HTTP/1.0 client may omit Host, but we must send one.
        let lacks_host = head.authority.is_empty() && head.version == Version::Http10;
        let address = lacks_host.then(|| self.served.get().host_text(&destination.target));
        let authority = edits.map(|it| &it.authority[..]).filter(|it| !it.is_empty());
        let authority = authority.or(address.as_ref().map(AddressText::get));
        let is_chunked = exchange.request.head.is_chunked && !destination.target.is_http2;
        let changed = changed_head(head, edits, &exchange.request.head, is_chunked);
        let head = changed.as_ref().unwrap_or(head);
        let (peer, request) = (&exchange.peer, &exchange.request);
        let rewrite = RequestRewrite {
            path,
            authority,
            client: peer.address,
            scheme: peer.scheme,
            trusted: peer.is_trusted,
            origin: (exchange.client_ip != peer.ip).then_some(&exchange.client_address),
            request_id: request.id_text(),
            upgrade: request.head.wants_upgrade,
            extra: text,
        };
        let write = |out: &mut Vec<u8>| {
            let start = out.len();
            match peer.direction {
                None => http_codec::write::request(out, bytes, head, fields, &rewrite),
                Some(_) => http_codec::write::sidecar_request(out, bytes, head, fields, &rewrite),
            }
            if let Some(edits) = edits {
                edits.headers.remove_generated(out, start, rewrite.extra);
            }
        };
        let kept_body = exchange.routing.reroute.as_ref().map_or(&[][..], |it| it.kept_body());
        if filters.is_some_and(|filters| filters.mirror.is_some()) && kept_body.is_empty() {
            write(&mut self.mirrors.head);
            self.mirrors.is_chunked = head.body == Framing::Chunked;
        }
        if exchange.attempt.reuse.is_fastcgi() {
            let mut lines = Vec::new();
            self.io.buffers.fill(&mut lines);
            write(&mut lines);
            text.clear();

            let result = self.write_fastcgi_head(id, &lines, head.body);
            self.io.buffers.put(&mut lines);
            return result;
        }
        let keeps_replay = request.head.is_idempotent || exchange.may_call_sidecar();
        let (io, replay) = (&mut self.io, &mut exchange.attempt.replay);
        let Some(Upstream::Http1(key)) = exchange.attempt.upstream else {
            replay.start(&mut io.buffers, write);
            replay.push_unsent_body(kept_body);
            text.clear();
            self.open_h2_stream(id);
            return Ok(());
        };
        if let Some(backend) = self.h1.backends.get(key) {
            backend.write_head(io, keeps_replay.then_some(&mut *replay), write);
            if exchange.routing.reroute.is_some() {
                backend.write_kept_body(io, replay, kept_body, request);
            }
        }
        text.clear();
        Ok(())
    }
}

impl Exchange {
    /// Omits the client's headers that filters, the cache, late charges, the mesh and tracing remove
    /// or replace, and appends their own lines to `text`.
    #[inline]
    fn edit_headers(&self, fields: &mut Fields, bytes: &[u8], is_traced: bool, text: &mut Vec<u8>) {
        if let Some(filters) = &self.routing.filters {
            let FilterState { request: edits, cache, .. } = &filters.state;
            edits.omit_headers(fields, bytes);
            cache.edit_request(fields, text);
            text.extend_from_slice(edits.headers.added());
        }
        if self.reads_response_body() {
            fields.omit(bytes, b"accept-encoding");
            text.extend_from_slice(b"Accept-Encoding: identity\r\n");
        }
        if self.peer.direction == Some(Direction::Inbound) {
            mesh::set_client_cert(&self.peer, fields, bytes, text);
        }
        if is_traced {
            let received = traces::received(fields, bytes);
            fields.omit_known(KnownHeader::TraceParent);
            if received.is_none() {
                fields.omit_known(KnownHeader::TraceState);
            }
            text.extend_from_slice(&self.record.traceparent(&self.request.id, received));
        }
    }
}

/// The head for the backend, if its target or its framing differs from the client's.
#[inline]
fn changed_head(
    head: &RequestHead,
    edits: Option<&RequestEdits>,
    info: &HeadInfo,
    is_chunked: bool,
) -> Option<RequestHead> {
    let is_rewritten = edits.is_some_and(|edits| !edits.target.is_empty());
    if !is_rewritten && !is_chunked && !info.has_requested_body && info.buffered_len.is_none() {
        return None;
    }
    Some(RequestHead {
        target: match is_rewritten {
            // The new path includes the query.
            true => http_codec::Target { form: Form::Origin, query: None, ..head.target },
            false => head.target,
        },
        body: match info.buffered_len {
            Some(len) => Framing::Length(len),
            None if is_chunked => Framing::Chunked,
            None => head.body,
        },
        expects_continue: head.expects_continue && !info.has_requested_body,
        ..*head
    })
}
