//! Writes the request to a forward authentication service.
//!
//! It has the headers that nginx's `auth_request` and Traefik's `forwardAuth` are usually configured
//! to send, so services that are written for either of them work.

use http_codec::KnownHeader;
use http_codec::write::is_same_name;
use routing::config::auth::Forward;

use super::url::write_url;
use crate::filter::{Syntax, push_line, remove_lines, render};
use crate::mesh::{self, Direction};
use crate::peer::Peer;
use crate::views::ClientRequest;
use crate::views::RequestTarget;

/// Client headers that are not sent to the authentication service: the subrequest sets its own, or
/// they describe the client's body or the requested resource. A name that ends with a dash is a
/// prefix.
const WITHHELD: [&str; 10] = [
    "host",
    "expect",
    "range",
    "if-",
    "content-",
    "forwarded",
    "x-forwarded-",
    "x-original-",
    "x-real-ip",
    "x-request-id",
];

fn is_withheld(name: &[u8]) -> bool {
    WITHHELD.iter().any(|own| {
        let len = if own.ends_with('-') { own.len().min(name.len()) } else { name.len() };
        is_same_name(&name[..len], own.as_bytes())
    })
}

pub(super) fn write_subrequest(
    out: &mut Vec<u8>,
    forward: &Forward,
    request: &ClientRequest<'_>,
    (peer, target): (&Peer, RequestTarget<'_>),
    is_rewritten: bool,
) {
    let ClientRequest { bytes, head, fields, .. } = *request;
    let start = out.len();
    let (verb, length) =
        if forward.is_post { ("POST ", "Content-Length: 0\r\n") } else { ("GET ", "") };
    [verb, &forward.target].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    write_url(&forward.target_rest, request, out);
    for part in [" HTTP/1.1\r\nHost: ", &forward.host, "\r\n", length] {
        out.extend_from_slice(part.as_bytes());
    }
    for field in fields.iter() {
        let name = field.name.of(bytes);
        // The service needs the client's credentials, even if it replaces them for the backend.
        let is_credential =
            field.known == KnownHeader::Authorization || is_same_name(name, b"cookie");
        if is_credential || !field.hop && !is_withheld(name) {
            [name, b": ", field.value.of(bytes), b"\r\n"]
                .iter()
                .for_each(|it| out.extend_from_slice(it));
        }
    }
    let (method, authority) = (head.name.of(bytes), head.authority.of(bytes));
    for (name, value) in [
        ("X-Forwarded-Method", method),
        ("X-Original-Method", method),
        ("X-Forwarded-Proto", request.scheme.name()),
        ("X-Forwarded-Host", authority),
        ("X-Forwarded-For", request.client_address),
        ("X-Real-IP", request.client_address),
        ("X-Request-Id", request.id),
        // A service behind this proxy must not be asked in an endless loop.
        ("Via", b"1.1 corelane"),
    ] {
        push_line(out, name, value);
    }
    if peer.direction == Some(Direction::Inbound) {
        mesh::write_client_cert(peer, out);
    }
    let write_target = |out: &mut Vec<u8>| {
        target.write(out);
        out.extend_from_slice(b"\r\n");
    };
    for name in ["X-Forwarded-Uri: ", "X-Original-URI: "] {
        out.extend_from_slice(name.as_bytes());
        write_target(out);
    }
    for part in [b"X-Original-URL: ", request.scheme.name(), b"://", authority] {
        out.extend_from_slice(part);
    }
    // The URL of `OPTIONS *` has no path (RFC 9112 section 3.3).
    if target.path == b"*" {
        out.extend_from_slice(b"\r\n");
    } else {
        write_target(out);
    }
    // After a rewrite, templates must describe the new URL, like the headers that they replace.
    let rewritten =
        ClientRequest { path: target.path, query: target.query, uri: target, ..*request };
    write_own_headers(out, start, forward, if is_rewritten { &rewritten } else { request });
    out.extend_from_slice(b"\r\n");
}

/// Puts the policy's `requestHeaders` in place of those in the head that begins at `start`.
fn write_own_headers(
    out: &mut Vec<u8>,
    start: usize,
    forward: &Forward,
    request: &ClientRequest<'_>,
) {
    for (name, template) in &forward.request_headers {
        remove_lines(out, start, 0, |other| is_same_name(other, name.as_bytes()));
        let (line, is_host) = (out.len(), name.eq_ignore_ascii_case("host"));
        [name, ": "].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
        let (value, syntax) =
            (out.len(), if is_host { Syntax::Authority } else { Syntax::HeaderValue });
        render(template, (request, syntax), |_| b"", out);
        if out.len() == value && is_host {
            out.extend_from_slice(forward.host.as_bytes());
        }
        if out.len() == value {
            out.truncate(line);
        } else {
            out.extend_from_slice(b"\r\n");
        }
    }
}
