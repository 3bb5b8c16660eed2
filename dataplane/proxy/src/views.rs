//! The record of a request, and its two views.
//!
//! ```text
//! received head + caller = ClientRequest --the edits of filters--> BackendRequest
//! ```
//!
//! Both views borrow the same bytes, so neither can be outdated. Policies and templates read the
//! client's view. The checks of a rewrite, and filters that continue one, read the backend's. Only the
//! cache reads the whole [`RequestRecord`].

#![forbid(unsafe_code)]

use http_codec::write::Scheme;
use http_codec::{Fields, KnownHeader, RequestHead};
use routing::identity::Identity;

use super::ActiveConfig;
use super::cache::Lines;
use super::exchange::Exchange;
use super::filter::{RequestEdits, RequestScripts};
use super::phases::{Incoming, Routed};
use super::reroute::Trail;

/// The name and value of a header.
pub(super) type Header<'a> = (&'a [u8], &'a [u8]);

/// Both views of a request.
#[derive(Clone, Copy)]
pub(super) struct RequestRecord<'a> {
    pub(super) client: &'a ClientRequest<'a>,
    pub(super) backend: BackendRequest<'a>,
}

/// A request as its client sent it, with the caller. After it was routed again, its new rule sees it
/// as if the client had sent the new path.
#[derive(Clone, Copy)]
pub(super) struct ClientRequest<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) head: &'a RequestHead,
    pub(super) fields: &'a Fields,
    /// The normalized path.
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
    /// The path and query in the client's spelling, even after the request was routed again.
    pub(super) uri: RequestTarget<'a>,
    /// The scheme of the client's original request, as reported by a trusted proxy if there is one.
    pub(super) scheme: Scheme,
    pub(super) port: Option<u16>,
    pub(super) client_address: &'a [u8],
    /// The names in the client's certificate.
    pub(super) identities: &'a [Box<str>],
    /// The outcome of the handshake, if the server name has its own client CAs.
    pub(super) client_auth: Option<&'a crate::client_auth::ClientAuth>,
    /// The client's identity as established by the AuthPolicies.
    pub(super) identity: &'a Identity,
    /// The route's `namespace/name`.
    pub(super) route: &'a [u8],
    /// The value of `X-Request-Id`.
    pub(super) id: &'a [u8],
    /// The headers of the backend's response that has routed the request again.
    pub(super) previous_response: Option<Lines<'a>>,
    /// The results of the request's Lua filters, once it has reached one.
    pub(super) scripts: Option<&'a RequestScripts>,
}

/// A request as its backend will get it, after the filters that have run so far.
#[derive(Clone, Copy)]
pub(super) struct BackendRequest<'a> {
    client: &'a ClientRequest<'a>,
    edits: &'a RequestEdits,
}

/// The path and query of one view of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestTarget<'a> {
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
}

impl<'a> RequestRecord<'a> {
    pub(super) fn new(client: &'a ClientRequest<'a>, edits: &'a RequestEdits) -> Self {
        Self { client, backend: BackendRequest::new(client, edits) }
    }
}

impl<'a> ClientRequest<'a> {
    /// The values of a header, except for lines that the proxy does not forward.
    pub(super) fn headers(&self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        let bytes = self.bytes;
        self.fields.forwarded(bytes, name).map(move |value| value.of(bytes))
    }

    /// The first value of a header.
    pub(super) fn header(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.headers(name).next()
    }
}

impl<'a> BackendRequest<'a> {
    pub(super) fn new(client: &'a ClientRequest<'a>, edits: &'a RequestEdits) -> Self {
        Self { client, edits }
    }

    /// The normalized path and the query.
    pub(super) fn target(self) -> RequestTarget<'a> {
        let ClientRequest { path, query, .. } = *self.client;
        self.rewritten_target().unwrap_or(RequestTarget { path, query })
    }

    /// The path and query, if a filter has rewritten them.
    pub(super) fn rewritten_target(self) -> Option<RequestTarget<'a>> {
        (!self.edits.target.is_empty()).then(|| RequestTarget::parse(&self.edits.target))
    }

    /// The query parameters that rewrites have added, each list after a `&`.
    pub(super) fn added_query(self) -> &'a [u8] {
        &self.edits.added_query
    }

    /// The `Host` that a filter has set. Empty if the backend gets the client's.
    pub(super) fn rewritten_authority(self) -> &'a [u8] {
        &self.edits.authority
    }

    /// Whether a filter has removed or replaced the client's header with this name.
    pub(super) fn lacks_client_header(self, name: &[u8]) -> bool {
        self.edits.removes_header(name)
    }

    /// All headers, except for those that the proxy generates.
    pub(super) fn headers(self) -> impl Iterator<Item = Header<'a>> {
        let ClientRequest { fields, bytes, .. } = *self.client;
        let own = fields.iter().filter(|field| !field.hop);
        let own = own.map(move |field| (field.name.of(bytes), field.value.of(bytes)));
        let added = Lines(self.edits.headers.added())
            .iter()
            .map(|(name, line)| (name, line[name.len() + 1..].trim_ascii()));
        own.filter(move |(name, _)| !self.lacks_client_header(name)).chain(added)
    }
}

impl<'a> RequestTarget<'a> {
    /// Splits a path with an optional query.
    pub(super) fn parse(target: &'a [u8]) -> Self {
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        Self { path: parts.next().unwrap_or_default(), query: parts.next() }
    }

    /// The path and query of a head, as they were received.
    #[inline]
    pub(super) fn received(bytes: &'a [u8], head: &RequestHead) -> Self {
        Self { path: head.target.path(bytes), query: head.target.query.map(|it| it.of(bytes)) }
    }

    /// Appends the path, and the query with its question mark.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.path);
        if let Some(query) = self.query {
            out.push(b'?');
            out.extend_from_slice(query);
        }
    }
}

impl<'a> Routed<'a> {
    /// Builds the client's view of the request, with the original scheme and port as a trusted
    /// proxy reports them. A Gateway listener uses its configured port. The `--http` listener uses
    /// the port in `Host`, since its own port may be remapped.
    pub(super) fn client_request(
        &self,
        served: &'a ActiveConfig,
        fields: &'a Fields,
        exchange: &'a Exchange,
    ) -> ClientRequest<'a> {
        let Incoming { peer, bytes, head, .. } = self.incoming;
        let reported =
            |name| fields.all(name).next().filter(|_| peer.is_trusted).map(|it| it.of(bytes));
        let reported_port =
            || std::str::from_utf8(reported(KnownHeader::XForwardedPort)?).ok()?.parse().ok();
        let (scheme, port) = match reported(KnownHeader::XForwardedProto) {
            Some(b"https") => (Scheme::Https, reported_port()),
            Some(b"http") => (Scheme::Http, reported_port()),
            _ if peer.direction.is_some() => (Scheme::Http, None),
            // With --acme, HTTPS may share the routes of a Gateway's HTTP port.
            _ if served.acme.is_some() && peer.scheme == Scheme::Https => (Scheme::Https, None),
            _ => (peer.scheme, served.config.number(self.port)),
        };
        let uri = RequestTarget::received(bytes, head);
        ClientRequest {
            bytes,
            head,
            fields,
            path: self.path,
            query: uri.query,
            uri: exchange.trail().and_then(Trail::client_target).map_or(uri, RequestTarget::parse),
            scheme,
            port: port.or(head.port),
            client_address: exchange.client_address.text(),
            identities: peer.identities(),
            client_auth: peer.client_auth(),
            identity: exchange.identity(),
            route: served.config.rule(self.rule).route_bytes(),
            id: exchange.request.id_text(),
            previous_response: exchange.previous_response(),
            scripts: exchange.holdings.scripts.get(),
        }
    }
}
