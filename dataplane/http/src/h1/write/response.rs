//! Writes the response head that is forwarded to a client.

use super::{decimal, end_to_end, field, framing, via};
use crate::fields::Fields;
use crate::h1::response::ResponseHead;
use crate::names::KnownHeader;
use crate::{Framing, Version, reason_phrase};

/// Options for forwarding a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseRewrite<'a> {
    /// The version of the client's request.
    pub version: Version,
    /// Whether both the client and the proxy want to keep the connection open.
    pub keep_alive: bool,
    /// Whether `Via` gets an entry for the proxy.
    pub adds_via: bool,
    /// Complete header lines to append.
    pub extra: &'a [u8],
}

/// The framing that a written response head announces to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseFraming {
    /// How the body must be written.
    pub body: Framing,
    /// Whether the connection stays open after the response.
    pub keep_alive: bool,
}

/// Capacity reserved for the headers that the proxy adds.
const OWN_BYTES: usize = 256;

/// Appends `head` for the client and returns the framing that its body must use. `bytes` and
/// `fields` are the parser's input and output. An interim response must not be sent to an HTTP/1.0
/// client (RFC 9110 section 15.2).
///
/// A body of unknown length is chunked for HTTP/1.1 and close-delimited for HTTP/1.0.
pub fn response(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &ResponseHead,
    fields: &Fields,
    rewrite: &ResponseRewrite<'_>,
) -> ResponseFraming {
    debug_assert!(!head.is_interim() || rewrite.version == Version::Http11, "no 1xx to HTTP/1.0");
    out.reserve(head.len + rewrite.extra.len() + OWN_BYTES);
    // RFC 9112 section 2.3: our own version, whatever the client's is.
    out.extend_from_slice(b"HTTP/1.1 ");
    decimal(out, u64::from(head.status));
    out.push(b' ');
    out.extend_from_slice(match head.reason {
        Some(reason) => reason.of(bytes),
        None => reason_phrase(head.status),
    });
    out.extend_from_slice(b"\r\n");
    let own_via = if rewrite.adds_via { KnownHeader::Via.bit() } else { 0 };
    end_to_end(out, bytes, fields, KnownHeader::ContentLength.bit() | own_via);
    let body = match head.body {
        Framing::Chunked | Framing::UntilClose if rewrite.version == Version::Http11 => {
            Framing::Chunked
        }
        Framing::Chunked => Framing::UntilClose,
        framing => framing,
    };
    framing(out, body);
    // RFC 9110 section 8.6: for HEAD and 304, Content-Length describes the body of a GET. It MUST
    // NOT appear in 1xx and 204.
    let silent = head.status < 200 || head.status == 204;
    if let (Framing::None, Some(length), false) = (body, head.length, silent) {
        framing(out, Framing::Length(length));
    }
    let keep_alive = rewrite.keep_alive && body != Framing::UntilClose && head.status != 101;
    connection(out, bytes, head, fields, rewrite.version, keep_alive);
    if rewrite.adds_via {
        via(out, bytes, fields, head.version);
    }
    out.extend_from_slice(rewrite.extra);
    out.extend_from_slice(b"\r\n");
    ResponseFraming { body, keep_alive }
}

/// Appends the hop-by-hop headers for the client connection (RFC 9112 section 9.3, RFC 9110 section
/// 7.8).
fn connection(
    out: &mut Vec<u8>,
    bytes: &[u8],
    head: &ResponseHead,
    fields: &Fields,
    version: Version,
    keep_alive: bool,
) {
    // RFC 9110 section 15.5.22: 426 MUST say what to upgrade to.
    let offered = fields.all(KnownHeader::Upgrade).next().filter(|_| head.status == 426);
    let upgrade = head.upgrade.or(offered);
    let close = !keep_alive && head.status >= 200;
    let connection_header: &[u8] = match (upgrade.is_some(), close) {
        (true, false) => b"Connection: Upgrade\r\n",
        (true, true) => b"Connection: close, Upgrade\r\n",
        (false, true) => b"Connection: close\r\n",
        (false, false) if version == Version::Http10 => b"Connection: keep-alive\r\n",
        (false, false) => b"",
    };
    out.extend_from_slice(connection_header);
    if let Some(upgrade) = upgrade {
        field(out, b"Upgrade", upgrade.of(bytes));
    }
}
