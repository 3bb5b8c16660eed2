//! The head of a request to a backend.

use super::{Address, decimal, end_to_end, field, framing, list, via};
use crate::http::fields::Fields;
use crate::http::h1::request::{Method, RequestHead};
use crate::http::names::KnownHeader;
use crate::http::target::Form;

/// What a client's connection spoke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// In the clear.
    Http,
    /// Over TLS.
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

/// How a request is forwarded.
#[derive(Clone, Copy, Debug)]
pub struct RequestRewrite<'a> {
    /// What the request was routed by ([`crate::http1::path::routable`]), or what a rewrite
    /// made of it; `*` for `*`.
    pub path: &'a [u8],
    /// Host as it is to be, where it is rewritten; else as the client had it.
    pub authority: Option<&'a [u8]>,
    /// Who the client is.
    pub client: Address,
    /// What its connection spoke.
    pub scheme: Scheme,
    /// Whether it is a proxy whose X-Forwarded fields, Forwarded, X-Real-IP and X-Request-Id are
    /// believed and added to. From all others they are dropped, since backends believe them.
    pub trusted: bool,
    /// Who a trusted proxy says that it asks for. Proxies send X-Forwarded-For or Forwarded, and
    /// backends read either: the one that is missing begins with this.
    pub origin: Option<&'a Address>,
    /// X-Request-Id, unless a trusted client has one.
    pub request_id: &'a [u8],
    /// Whether the client's Upgrade goes on. h2c had better not: what follows would go past
    /// all routes.
    pub upgrade: bool,
    /// Whole field lines to add.
    pub extra: &'a [u8],
}

/// Of what is written here and was not received.
const OWN_BYTES: usize = 512;

const fn bits(list: &[KnownHeader]) -> u64 {
    let (mut bits, mut at) = (0, 0);
    while at < list.len() {
        bits |= list[at].bit();
        at += 1;
    }
    bits
}

/// Written by us in any case.
const OURS: u64 = bits(&[KnownHeader::Host, KnownHeader::ContentLength, KnownHeader::Expect]);
/// Extended by a gateway.
const HOPS: u64 = bits(&[KnownHeader::Via, KnownHeader::XForwardedFor, KnownHeader::Forwarded]);
/// Believed from a trusted client only.
const TRUSTED_ONLY: u64 = bits(&[
    KnownHeader::XForwardedProto,
    KnownHeader::XForwardedHost,
    KnownHeader::XForwardedPort,
    KnownHeader::XRealIp,
    KnownHeader::XRequestId,
]);

/// Appends the head of `head` as it goes to a backend, in HTTP/1.1 and origin form; the body
/// follows in the framing that `head` says. `bytes` and `fields` are those it was read from.
/// CONNECT cannot be forwarded.
///
/// Written: Host first, the client's end-to-end fields as received and in their order, one
/// framing field, Via, X-Forwarded-For, -Proto, -Host, Forwarded, X-Request-Id. There is no
/// X-Forwarded-Port: X-Forwarded-Host has the port that the client named.
pub fn request(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &RequestHead,
    fields: &Fields,
    rewrite: &RequestRewrite<'_>,
) {
    write::<true>(out, bytes, head, fields, rewrite);
}

/// Like [`request`], for a sidecar: forwarding headers and Via pass unchanged, and only a missing
/// X-Request-Id is added.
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
    // RFC 9112 section 3.2.4: OPTIONS for a whole server, asked in absolute form.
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

/// What concerns our own connection to the backend (RFC 9110 sections 7.6.1, 7.8 and 10.1.4:
/// TE and Upgrade MUST be named in Connection).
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

/// Who the client is and what it asked for.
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
    if !has(KnownHeader::XRequestId) {
        field(out, b"X-Request-Id", rewrite.request_id);
    }
}

/// Who has asked, in Forwarded. RFC 7239 section 6: an IPv6 address has brackets, and so has to be
/// quoted.
fn node(out: &mut Vec<u8>, address: &Address) {
    let is_v6 = address.is_v6();
    out.extend_from_slice(if is_v6 { b"for=\"[" } else { b"for=" });
    out.extend_from_slice(address.text());
    out.extend_from_slice(if is_v6 { b"]\"" } else { b"" });
}

/// One element of Forwarded (RFC 7239 section 4). A host with a port has to be quoted, too.
fn element(out: &mut Vec<u8>, authority: &[u8], rewrite: &RequestRewrite<'_>) {
    node(out, &rewrite.client);
    out.extend_from_slice(b";proto=");
    out.extend_from_slice(rewrite.scheme.name());
    if !authority.is_empty() {
        // What a host can have beside token characters is brackets and colons.
        let quote: &[u8] = if authority.contains(&b':') { b"\"" } else { b"" };
        out.extend_from_slice(b";host=");
        out.extend_from_slice(quote);
        out.extend_from_slice(authority);
        out.extend_from_slice(quote);
    }
    out.extend_from_slice(b"\r\n");
}
