//! Writes the request head that is forwarded to a backend.

use super::{Address, decimal, end_to_end, field, framing, list, via};
use crate::fields::Fields;
use crate::h1::request::{Method, RequestHead};
use crate::names::KnownHeader;
use crate::target::Form;

/// The URI scheme of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// The client connected in plaintext (`http`).
    Http,
    /// The client connected over TLS (`https`).
    Https,
}

impl Scheme {
    /// The scheme as it appears in a URI.
    pub fn name(self) -> &'static [u8] {
        match self {
            Self::Http => b"http",
            Self::Https => b"https",
        }
    }
}

/// The changes and additional headers that the proxy applies to a request head when it forwards the
/// request to a backend.
#[derive(Clone, Copy, Debug)]
pub struct RequestRewrite<'a> {
    /// The normalized ([`crate::path::routable`]) or rewritten path. `*` for the asterisk
    /// form.
    pub path: &'a [u8],
    /// The rewritten `Host`. `None` keeps the client's.
    pub authority: Option<&'a [u8]>,
    /// The address of the connected client.
    pub client: Address,
    /// The scheme of the client's connection.
    pub scheme: Scheme,
    /// Whether the client is a trusted proxy, whose X-Forwarded-*, Forwarded, X-Real-IP and
    /// X-Request-Id are kept and extended. Otherwise they are dropped, because backends trust them.
    pub trusted: bool,
    /// The original client according to a trusted proxy. If that proxy sent only one of
    /// X-Forwarded-For and Forwarded, the other header starts with this address.
    pub origin: Option<&'a Address>,
    /// The `X-Request-Id` to send, unless a trusted client has supplied one.
    pub request_id: &'a [u8],
    /// Whether to forward `Upgrade`. Must be false for h2c, whose later requests would bypass
    /// routing.
    pub upgrade: bool,
    /// Complete header lines to append.
    pub extra: &'a [u8],
}

/// Capacity reserved for the headers that the proxy adds.
const OWN_BYTES: usize = 512;

const fn bits(list: &[KnownHeader]) -> u64 {
    let (mut bits, mut at) = (0, 0);
    while at < list.len() {
        bits |= list[at].bit();
        at += 1;
    }
    bits
}

/// Bit set of the request headers that the proxy always generates itself instead of forwarding
/// them.
const OURS: u64 = bits(&[KnownHeader::Host, KnownHeader::ContentLength, KnownHeader::Expect]);
/// Bit set of the list headers, such as `Via`, to which the proxy appends its own entry.
const HOPS: u64 = bits(&[KnownHeader::Via, KnownHeader::XForwardedFor, KnownHeader::Forwarded]);
/// Bit set of the headers that are forwarded only if the client is a trusted proxy.
const TRUSTED_ONLY: u64 = bits(&[
    KnownHeader::XForwardedProto,
    KnownHeader::XForwardedHost,
    KnownHeader::XForwardedPort,
    KnownHeader::XRealIp,
    KnownHeader::XRequestId,
]);

/// Appends `head` as an HTTP/1.1 request in origin form. The body must follow in the framing of
/// `head`. `bytes` and `fields` are the parser's input and output. CONNECT is not supported.
///
/// The order is: Host, the client's end-to-end headers as received, one framing header, Via,
/// X-Forwarded-For, -Proto, -Host, Forwarded, X-Real-IP, X-Request-Id. X-Forwarded-Port is not sent,
/// since X-Forwarded-Host includes the client's port.
pub fn request(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &RequestHead,
    fields: &Fields,
    rewrite: &RequestRewrite<'_>,
) {
    write::<true>(out, bytes, head, fields, rewrite);
}

/// Appends a request head as a mesh sidecar forwards it. Unlike in [`request`], the forwarding
/// headers and Via pass unchanged, and only a missing X-Request-Id is added.
pub fn sidecar_request(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &RequestHead,
    fields: &Fields,
    rewrite: &RequestRewrite<'_>,
) {
    write::<false>(out, bytes, head, fields, rewrite);
}

#[inline]
fn write<const IS_GATEWAY: bool>(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &RequestHead,
    fields: &Fields,
    rewrite: &RequestRewrite<'_>,
) {
    debug_assert!(head.target.form != Form::Authority, "CONNECT is not forwarded");
    let authority = head.authority.of(bytes);
    let host = rewrite.authority.unwrap_or(authority);
    let more = rewrite.path.len() + rewrite.extra.len() + rewrite.request_id.len();
    out.reserve(head.len + 3 * host.len().max(authority.len()) + more + OWN_BYTES);
    request_line(out, bytes, head, rewrite);
    // RFC 9112 section 3.2: Host ought to be the first field.
    field(out, b"Host", host);

    let mut skip = match (IS_GATEWAY, rewrite.trusted) {
        (true, true) => OURS | HOPS,
        (true, false) => OURS | HOPS | TRUSTED_ONLY,
        (false, _) => OURS,
    };
    if head.max_forwards.is_some() {
        skip |= KnownHeader::MaxForwards.bit();
    }
    end_to_end(out, bytes, fields, skip);
    if head.expects_continue {
        out.extend_from_slice(b"Expect: 100-continue\r\n");
    }
    connection(out, bytes, head, rewrite);
    framing(out, head.body);
    if let Some(count) = head.max_forwards {
        // RFC 9110 section 7.6.2: MUST be one less.
        out.extend_from_slice(b"Max-Forwards: ");
        decimal(out, u64::from(count.saturating_sub(1)));
        out.extend_from_slice(b"\r\n");
    }
    if IS_GATEWAY {
        via(out, bytes, fields, head.version);
        forwarded(out, bytes, authority, fields, rewrite);
    } else if !fields.has(KnownHeader::XRequestId) {
        field(out, b"X-Request-Id", rewrite.request_id);
    }
    out.extend_from_slice(rewrite.extra);
    out.extend_from_slice(b"\r\n");
}

fn request_line(out: &mut Vec<u8>, bytes: &[u8], head: &RequestHead, rewrite: &RequestRewrite<'_>) {
    out.extend_from_slice(head.name.of(bytes));
    out.push(b' ');
    let target = &head.target;
    // RFC 9112 section 3.2.4: a server-wide OPTIONS request in absolute form.
    let server = head.method == Method::Options
        && target.form == Form::Absolute
        && target.path.is_empty()
        && target.query.is_none();
    out.extend_from_slice(if server { b"*" } else { rewrite.path });
    if let Some(query) = target.query {
        out.push(b'?');
        out.extend_from_slice(query.of(bytes));
    }
    out.extend_from_slice(b" HTTP/1.1\r\n");
}

/// Appends the hop-by-hop headers for the backend connection. TE and Upgrade MUST be listed in
/// Connection (RFC 9110 sections 7.6.1, 7.8 and 10.1.4).
fn connection(out: &mut Vec<u8>, bytes: &[u8], head: &RequestHead, rewrite: &RequestRewrite<'_>) {
    let upgrade = head.upgrade.filter(|_| rewrite.upgrade);
    match (head.accepts_trailers, upgrade.is_some()) {
        (false, false) => return,
        (true, false) => out.extend_from_slice(b"Connection: TE\r\n"),
        (false, true) => out.extend_from_slice(b"Connection: Upgrade\r\n"),
        (true, true) => out.extend_from_slice(b"Connection: TE, Upgrade\r\n"),
    }
    if head.accepts_trailers {
        out.extend_from_slice(b"TE: trailers\r\n");
    }
    if let Some(upgrade) = upgrade {
        field(out, b"Upgrade", upgrade.of(bytes));
    }
}

/// Appends the X-Forwarded-*, Forwarded, X-Real-IP and X-Request-Id headers.
fn forwarded(
    out: &mut Vec<u8>,
    bytes: &[u8],
    authority: &[u8],
    fields: &Fields,
    rewrite: &RequestRewrite<'_>,
) {
    let has = |known| rewrite.trusted && fields.has(known);
    let earlier = |known| fields.all(known).filter(|_| rewrite.trusted);
    list(out, b"X-Forwarded-For", bytes, earlier(KnownHeader::XForwardedFor));
    let origin = |known| rewrite.origin.filter(|_| !fields.has(known));
    if let Some(origin) = origin(KnownHeader::XForwardedFor) {
        out.extend_from_slice(origin.text());
        out.extend_from_slice(b", ");
    }
    out.extend_from_slice(rewrite.client.text());
    out.extend_from_slice(b"\r\n");
    if !has(KnownHeader::XForwardedProto) {
        field(out, b"X-Forwarded-Proto", rewrite.scheme.name());
    }
    if !has(KnownHeader::XForwardedHost) && !authority.is_empty() {
        field(out, b"X-Forwarded-Host", authority);
    }
    list(out, b"Forwarded", bytes, earlier(KnownHeader::Forwarded));
    if let Some(origin) = origin(KnownHeader::Forwarded) {
        node(out, origin);
        out.extend_from_slice(b", ");
    }
    element(out, authority, rewrite);
    if !has(KnownHeader::XRealIp) {
        field(out, b"X-Real-IP", rewrite.origin.unwrap_or(&rewrite.client).text());
    }
    if !has(KnownHeader::XRequestId) {
        field(out, b"X-Request-Id", rewrite.request_id);
    }
}

/// Appends the `for=` parameter of Forwarded. IPv6 addresses are bracketed and quoted (RFC 7239
/// section 6).
fn node(out: &mut Vec<u8>, address: &Address) {
    if address.is_v6() {
        out.extend_from_slice(b"for=\"[");
        out.extend_from_slice(address.text());
        out.extend_from_slice(b"]\"");
    } else {
        out.extend_from_slice(b"for=");
        out.extend_from_slice(address.text());
    }
}

/// Appends one element of the Forwarded header (RFC 7239 section 4). A host with a port is quoted.
fn element(out: &mut Vec<u8>, authority: &[u8], rewrite: &RequestRewrite<'_>) {
    node(out, &rewrite.client);
    out.extend_from_slice(b";proto=");
    out.extend_from_slice(rewrite.scheme.name());
    if !authority.is_empty() {
        // The only non-token characters of an authority are colons and brackets.
        let quote: &[u8] = if authority.contains(&b':') { b"\"" } else { b"" };
        out.extend_from_slice(b";host=");
        out.extend_from_slice(quote);
        out.extend_from_slice(authority);
        out.extend_from_slice(quote);
    }
    out.extend_from_slice(b"\r\n");
}
