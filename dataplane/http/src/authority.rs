//! Parses the authority (host and port) of a request.
//!
//! Narrower than RFC 3986 section 3.2.2 on purpose: no percent encoding and no sub-delimiters
//! (`Host: a,b` is what two Host fields look like after they were joined), no IPvFuture, no
//! zone. DNS names and addresses need none of them.

use std::net::Ipv6Addr;

use super::ParseError;
use super::bytes;
use super::fields::Span;

/// An authority without user information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Authority {
    /// The host without its port. An IPv6 address keeps its brackets.
    pub(crate) host: Span,
    pub(crate) port: Option<u16>,
    /// Host and port, in the form that is forwarded.
    pub(crate) whole: Span,
}

/// Parses `host [":" port]`. An empty host is rejected (RFC 9110 section 4.2.1).
#[inline]
pub(crate) fn authority(window: &[u8], span: Span) -> Result<Authority, ParseError> {
    let text = span.of(window);
    let start = span.start as usize;
    let host = match text.first() {
        Some(b'[') => bracketed(text)?,
        // The scan may run past the span, but the next byte is never a host character.
        _ => (bytes::host_run(window, start) - start).min(text.len()),
    };
    if host == 0 {
        return Err(ParseError::Host);
    }
    let (port, end) = match &text[host..] {
        [] => (None, host),
        // RFC 3986 section 3.2.3: an empty port is the default one, and is not written.
        [b':'] => (None, host),
        [b':', digits @ ..] => (Some(port(digits)?), text.len()),
        _ => return Err(ParseError::Host),
    };
    Ok(Authority {
        host: Span::new(start, start + host),
        port,
        whole: Span::new(start, start + end),
    })
}

/// Length of the bracketed IPv6 address at the start of `text`.
#[cold]
fn bracketed(text: &[u8]) -> Result<usize, ParseError> {
    let end = text.iter().position(|byte| *byte == b']').ok_or(ParseError::Host)?;
    let address = std::str::from_utf8(&text[1..end]).map_err(|_| ParseError::Host)?;
    address.parse::<Ipv6Addr>().map_err(|_| ParseError::Host)?;
    Ok(end + 1)
}

fn port(digits: &[u8]) -> Result<u16, ParseError> {
    if digits.len() > 5 || !digits.iter().all(u8::is_ascii_digit) {
        return Err(ParseError::Host);
    }
    let number = digits.iter().fold(0, |number, digit| number * 10 + u32::from(digit - b'0'));
    match u16::try_from(number) {
        Ok(0) | Err(_) => Err(ParseError::Host),
        Ok(port) => Ok(port),
    }
}
