//! Parses the status line and validates the response head.

use super::framing::HeadSummary;
use super::request::{Method, version};
use super::scan::{self, HeadScan, Stop};
use crate::bytes;
use crate::fields::{Fields, Span};
use crate::{Framing, HeadLimits, ParseError, Sender, Version};

/// Properties of the request that affect how its response is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestInfo {
    /// The request method. A response to HEAD has no body.
    pub method: Method,
    /// Whether the request was forwarded with `Upgrade`, so that status 101 is allowed.
    pub upgrade: bool,
}

/// A validated response head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseHead {
    /// Length of the head in bytes. The body starts at this offset.
    pub len: usize,
    /// The status code, from 100 to 999.
    pub status: u16,
    /// The reason phrase, which may be empty. `None` stands for the usual phrase of `status`, for a
    /// caller that has replaced the status.
    pub reason: Option<Span>,
    /// The HTTP version of the response.
    pub version: Version,
    /// Framing of the body.
    pub body: Framing,
    /// The `Content-Length`. For HEAD and 304 it describes a body that is not sent.
    pub length: Option<u64>,
    /// Whether the connection can carry another request when the body has ended.
    pub keep_alive: bool,
    /// Whether `Connection` lists header names, which must be dropped from trailers too.
    pub names_fields: bool,
    /// The protocol switched to by status 101.
    pub upgrade: Option<Span>,
}

impl ResponseHead {
    /// Whether another head follows for the same request (RFC 9110 section 15.2).
    pub fn is_interim(&self) -> bool {
        self.status < 200 && self.status != 101
    }
}

/// Parses a response head at the start of `bytes`. Returns `None` while it is incomplete. On
/// success `fields` holds its headers and `scan` is reset.
///
/// # Errors
/// If the response is malformed, ambiguous or exceeds `limits`. The error does not depend on how
/// the input is split.
#[inline]
pub fn response(
    bytes: &[u8],
    scan: &mut HeadScan,
    limits: &HeadLimits,
    fields: &mut Fields,
    to: RequestInfo,
) -> Result<Option<ResponseHead>, ParseError> {
    let mut summary = HeadSummary::new(Sender::Server);
    match scan::head(bytes, scan, limits, fields, &mut summary, status_line)? {
        None => Ok(None),
        Some((line, len)) => conclude(bytes, &line, &summary, len, fields, to).map(Some),
    }
}

/// A parsed status line.
struct Line {
    version: Version,
    status: u16,
    reason: Span,
}

#[inline(always)]
fn conclude(
    window: &[u8],
    line: &Line,
    summary: &HeadSummary,
    len: usize,
    fields: &mut Fields,
    to: RequestInfo,
) -> Result<ResponseHead, ParseError> {
    // RFC 9112 section 6.3, item 1: no body, whatever the fields say.
    let bare = line.status < 200 || matches!(line.status, 204 | 304) || to.method == Method::Head;
    let body = if bare {
        summary.check()?;
        Framing::None
    } else {
        match summary.framing(line.version)? {
            Framing::None => Framing::UntilClose, // item 8
            framing => framing,
        }
    };
    let switches = line.status == 101;
    let upgrade = summary.upgrade(line.version).filter(|_| switches);
    if switches && (!to.upgrade || upgrade.is_none()) {
        return Err(ParseError::SwitchUnasked);
    }
    summary.drop_connection_fields(window, fields);
    let keep_alive = summary.persists(line.version) && body != Framing::UntilClose && !switches;
    Ok(ResponseHead {
        len,
        status: line.status,
        reason: Some(line.reason),
        version: line.version,
        body,
        length: summary.length(),
        keep_alive,
        names_fields: summary.names_fields(),
        upgrade,
    })
}

/// Parses `version SP status SP reason CRLF` (RFC 9112 section 4).
#[inline(always)]
fn status_line(window: &[u8], limits: &HeadLimits) -> Result<(Line, usize), Stop> {
    let Some(
        [b'H', b'T', b'T', b'P', b'/', b'1', b'.', minor @ (b'0' | b'1'), b' ', a, b, c, b' '],
    ) = window.first_chunk::<13>()
    else {
        return slow_line(window, limits);
    };
    let end = bytes::value_end(window, 13);
    let (Some(status), Some(b"\r\n")) = (status([*a, *b, *c]), window.get(end..end + 2)) else {
        return slow_line(window, limits);
    };
    if end + 2 > limits.line_bytes {
        return slow_line(window, limits);
    }
    let version = if *minor == b'1' { Version::Http11 } else { Version::Http10 };
    Ok((Line { version, status, reason: Span::new(13, end) }, end + 2))
}

fn status(digits: [u8; 3]) -> Option<u16> {
    // RFC 9110 section 15: clients treat a status above 599 as 5xx. Below 100 is invalid.
    let all = digits.iter().all(u8::is_ascii_digit);
    let number = digits.iter().fold(0, |number, digit| number * 10 + u16::from(digit & 0x0f));
    Some(number).filter(|number| all && *number >= 100)
}

/// Slow path: parses any form of status line, or diagnoses the error.
#[cold]
#[inline(never)]
fn slow_line(window: &[u8], limits: &HeadLimits) -> Result<(Line, usize), Stop> {
    const PREFIX: &[u8] = b"HTTP/";
    let known = window.len().min(PREFIX.len());
    // Reject a peer that does not speak HTTP at its first bytes.
    if window[..known] != PREFIX[..known] {
        return Err(ParseError::VersionSyntax.into());
    }
    let within = &window[..window.len().min(limits.line_bytes)];
    let Some(line) = scan::until_lf(within, 0) else {
        let full = within.len() == limits.line_bytes;
        return Err(if full { ParseError::LineTooLong.into() } else { Stop::Short { at: 0 } });
    };
    // RFC 9112 section 2.2: a recipient MAY take LF alone for the end of a line.
    let text = line.strip_suffix(b"\r").unwrap_or(line);
    let space = text.iter().position(|byte| *byte == b' ').ok_or(ParseError::StatusLine)?;
    let version = version(&text[..space])?;
    // RFC 9112 section 4: a recipient MAY take any white space for the one space.
    let blanks = text[space..].iter().take_while(|byte| **byte == b' ').count();
    let rest = &text[space + blanks..];
    let digits = rest.first_chunk::<3>().ok_or(ParseError::Status)?;
    let status = status(*digits).ok_or(ParseError::Status)?;
    let reason = match &rest[3..] {
        // RFC 9112 section 4 requires the space even before an empty reason, but many servers omit
        // it, which is harmless.
        [] => Span::new(text.len(), text.len()),
        [b' ', reason @ ..] if reason.iter().all(|byte| bytes::in_value(*byte)) => {
            Span::new(space + blanks + 4, text.len())
        }
        [b' ', ..] => return Err(ParseError::Reason.into()),
        _ => return Err(ParseError::Status.into()),
    };
    Ok((Line { version, status, reason }, line.len() + 1))
}
