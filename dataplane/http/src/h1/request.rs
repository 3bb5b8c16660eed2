//! Parses the request line and validates the request head.

use super::framing::HeadSummary;
use super::scan::{self, HeadScan, Stop};
use crate::authority::{self, Authority};
use crate::bytes::{self, TOKEN};
use crate::fields::{Fields, Span};
use crate::target::{self, Target};
use crate::{Framing, HeadLimits, ParseError, Sender, Version};

/// Maximum length of a method name. The longest registered one has 16 bytes.
const MAX_METHOD: usize = 32;
const _: () = assert!(2 + MAX_METHOD < scan::PREFIX, "a method is judged within the prefix");

/// The methods that the proxy treats specially. Method names are case-sensitive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the method it is called after")]
pub enum Method {
    #[default]
    Get,
    Head,
    Post,
    Put,
    Delete,
    Connect,
    Options,
    Trace,
    Patch,
    /// Any method that has no variant of its own.
    Other,
}

impl Method {
    fn of(name: &[u8]) -> Self {
        match name {
            b"GET" => Self::Get,
            b"HEAD" => Self::Head,
            b"POST" => Self::Post,
            b"PUT" => Self::Put,
            b"DELETE" => Self::Delete,
            b"CONNECT" => Self::Connect,
            b"OPTIONS" => Self::Options,
            b"TRACE" => Self::Trace,
            b"PATCH" => Self::Patch,
            _ => Self::Other,
        }
    }
}

/// A validated request head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// Length of the head in bytes, including a leading empty line. The body starts at this offset.
    pub len: usize,
    /// The method name as received.
    pub name: Span,
    /// The parsed method.
    pub method: Method,
    /// The request target.
    pub target: Target,
    /// The host without the port, from an absolute-form target or else from `Host`. IPv6 addresses
    /// keep their brackets. Empty if an HTTP/1.0 request has none.
    pub host: Span,
    /// The port of the authority.
    pub port: Option<u16>,
    /// Host and port for the forwarded `Host` header.
    pub authority: Span,
    /// The HTTP version of the request.
    pub version: Version,
    /// Framing of the body. Never `UntilClose`.
    pub body: Framing,
    /// Whether the client keeps its connection open after the response.
    pub keep_alive: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
    /// Whether the client accepts trailers (`TE: trailers`).
    pub accepts_trailers: bool,
    /// The protocols offered in `Upgrade`.
    pub upgrade: Option<Span>,
    /// Whether `Connection` lists header names, which must be dropped from trailers too.
    pub names_fields: bool,
    /// The `Max-Forwards` value of a TRACE or OPTIONS request. At 0 the proxy MUST respond itself
    /// (RFC 9110 section 7.6.2).
    pub max_forwards: Option<u32>,
}

/// Parses a request head at the start of `bytes`. Returns `None` while it is incomplete. On success
/// `fields` holds its headers and `scan` is reset.
///
/// # Errors
/// If the request is malformed, ambiguous or exceeds `limits`. The error does not depend on how the
/// input is split.
#[inline]
pub fn request(
    bytes: &[u8],
    scan: &mut HeadScan,
    limits: &HeadLimits,
    fields: &mut Fields,
) -> Result<Option<RequestHead>, ParseError> {
    let mut summary = HeadSummary::new(Sender::Client);
    match scan::head(bytes, scan, limits, fields, &mut summary, request_line)? {
        None => Ok(None),
        Some((line, len)) => conclude(bytes, &line, &summary, len, fields, limits).map(Some),
    }
}

/// A parsed request line.
struct Line {
    name: Span,
    method: Method,
    target: Target,
    authority: Option<Authority>,
    version: Version,
}

/// Combines the request line and the headers into a validated head.
#[inline(always)]
fn conclude(
    window: &[u8],
    line: &Line,
    summary: &HeadSummary,
    len: usize,
    fields: &mut Fields,
    limits: &HeadLimits,
) -> Result<RequestHead, ParseError> {
    let version = line.version;
    let body = summary.framing(version)?;
    let target_host = match summary.host {
        Some(span) => Some(authority::authority(window, span)?),
        // RFC 9112 section 3.2: MUST be answered 400.
        None if version == Version::Http11 => return Err(ParseError::HostMissing),
        None => None,
    };
    // RFC 9112 section 3.2.2: the target's host takes precedence, and Host MUST be regenerated from
    // it.
    let target_host = line.authority.or(target_host);
    if !line.target.plain && !limits.is_lenient {
        target::check_percents(line.target.path.of(window))?;
    }
    summary.drop_connection_fields(window, fields);
    // RFC 9110 section 7.6.2: it MAY be ignored with other methods.
    let counts = matches!(line.method, Method::Trace | Method::Options);
    let max_forwards = summary.max_forwards.filter(|_| counts).transpose()?;
    let nobody = Span::default();
    Ok(RequestHead {
        len,
        name: line.name,
        method: line.method,
        target: line.target,
        host: target_host.map_or(nobody, |it| it.host),
        port: target_host.and_then(|it| it.port),
        authority: target_host.map_or(nobody, |it| it.whole),
        version,
        body,
        keep_alive: summary.persists(version),
        // RFC 9110 section 10.1.1: MUST be ignored in HTTP/1.0.
        expects_continue: summary.expects_continue && version == Version::Http11,
        accepts_trailers: summary.accepts_trailers && version == Version::Http11,
        upgrade: summary.upgrade(version),
        names_fields: summary.names_fields(),
        max_forwards,
    })
}

/// Parses `method SP target SP version CRLF`, preceded by at most one empty line (RFC 9112 sections
/// 3 and 2.2).
#[inline(always)]
fn request_line(window: &[u8], limits: &HeadLimits) -> Result<(Line, usize), Stop> {
    let start = if window.starts_with(b"\r\n") { 2 } else { 0 };
    let space = match window.get(start..start + 4) {
        Some(b"GET ") => start + 3,
        _ => bytes::run(window, start, TOKEN).0,
    };
    let after = space + 1;
    if space == start
        || space - start > MAX_METHOD
        || window.get(space) != Some(&b' ')
        || window.get(after) != Some(&b'/')
    {
        return slow_line(window, start, limits);
    }
    let (target, end) = target::origin(window, after);
    let version = match window.get(end..).and_then(|rest| rest.first_chunk::<11>()) {
        Some(b" HTTP/1.1\r\n") => Version::Http11,
        Some(b" HTTP/1.0\r\n") => Version::Http10,
        _ => return slow_line(window, start, limits),
    };
    let next = end + 11;
    let method = Method::of(&window[start..space]);
    if next - start > limits.line_bytes || method == Method::Connect {
        return slow_line(window, start, limits);
    }
    let name = Span::new(start, space);
    Ok((Line { name, method, target, authority: None, version }, next))
}

/// Slow path: parses any form of request line, or diagnoses the error.
#[cold]
#[inline(never)]
fn slow_line(window: &[u8], start: usize, limits: &HeadLimits) -> Result<(Line, usize), Stop> {
    let name = method(window, start)?;
    let within = &window[..window.len().min(start + limits.line_bytes)];
    let Some(line) = scan::until_lf(within, start) else {
        let full = within.len() == start + limits.line_bytes;
        return Err(if full { ParseError::LineTooLong.into() } else { Stop::Short { at: 0 } });
    };
    let next = start + line.len() + 1;
    let text = scan::line_text(line)?;
    let from = start + name.len as usize + 1;
    let Some(rest) = text.get(from - start..) else { return Err(ParseError::RequestLine.into()) };
    let space = rest.iter().position(|byte| *byte == b' ').ok_or(ParseError::RequestLine)?;
    if space == 0 {
        return Err(ParseError::EmptyTarget.into());
    }
    let method = Method::of(name.of(window));
    let span = Span::new(from, from + space);
    let (connect, options) = (method == Method::Connect, method == Method::Options);
    let version = version(&rest[space + 1..])?;
    let (target, authority) = match target::lenient_origin(window, span) {
        Some(target) if limits.is_lenient && !connect => (target, None),
        _ => target::any(window, span, connect, options)?,
    };
    Ok((Line { name, method, target, authority, version }, next))
}

/// Parses the method and the following space. Works on partial input, so that a non-HTTP client is
/// rejected at its first bytes.
fn method(window: &[u8], start: usize) -> Result<Span, Stop> {
    let (end, _) = bytes::run(&window[..window.len().min(start + MAX_METHOD + 1)], start, TOKEN);
    if end - start > MAX_METHOD {
        return Err(ParseError::MethodTooLong.into());
    }
    match window.get(end) {
        None => Err(Stop::Short { at: 0 }),
        Some(b' ') if end > start => Ok(Span::new(start, end)),
        Some(b'\n') => Err(ParseError::BareLf.into()),
        // A CR may still be the first half of the empty line that is allowed.
        Some(b'\r') if end == 0 && window.len() == 1 => Err(Stop::Short { at: 0 }),
        Some(b'\r') if end > start => Err(ParseError::RequestLine.into()),
        Some(_) => Err(ParseError::Method.into()),
    }
}

/// Parses the case-sensitive HTTP version (RFC 9112 section 2.3).
///
/// RFC 9110 section 2.5 would treat 1.2 to 1.9 as 1.1. No client sends them and backends disagree
/// on them, so they get 505, like 2.0.
pub(super) fn version(text: &[u8]) -> Result<Version, ParseError> {
    match text {
        b"HTTP/1.1" => Ok(Version::Http11),
        b"HTTP/1.0" => Ok(Version::Http10),
        [b'H', b'T', b'T', b'P', b'/', major, b'.', minor]
            if major.is_ascii_digit() && minor.is_ascii_digit() =>
        {
            Err(ParseError::VersionUnsupported)
        }
        _ if text.iter().any(|byte| bytes::is_ows(*byte)) => Err(ParseError::RequestLine),
        _ => Err(ParseError::VersionSyntax),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Option<RequestHead>, ParseError> {
        let limits = HeadLimits::default();
        request(bytes, &mut HeadScan::default(), &limits, &mut Fields::new(&limits))
    }

    #[test]
    fn a_plain_request_is_read() {
        let bytes = b"GET /a/b?c=d HTTP/1.1\r\nHost: example.com:8080\r\nAccept: */*\r\n\r\nrest";
        let head = read(bytes).unwrap().unwrap();
        assert_eq!(head.len, bytes.len() - 4);
        assert_eq!((head.method, head.version), (Method::Get, Version::Http11));
        assert_eq!(head.target.path(bytes), b"/a/b");
        assert_eq!(head.target.query.unwrap().of(bytes), b"c=d");
        assert_eq!((head.host.of(bytes), head.port), (b"example.com".as_slice(), Some(8080)));
        assert_eq!((head.body, head.keep_alive), (Framing::None, true));
    }
}
