//! Single-pass, resumable scanner for header lines.
//!
//! A line is validated only once its LF has arrived, so the result does not depend on how the input
//! is split. No byte is scanned more than a few times, so a head that arrives byte by byte costs
//! linear time.

use super::framing::HeadSummary;
use crate::bytes::{self, TOKEN, UNDERSCORE};
use crate::fields::{Field, Fields, Span};
use crate::names::KnownHeader;
use crate::{HeadLimits, ParseError, Sender};

/// Scan progress in an incomplete head, kept per connection. Reset when a head is parsed or
/// rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadScan {
    /// The offset in the buffered HTTP head of its first incomplete line, where scanning resumes.
    at: u32,
    /// Offset up to which the incomplete line has been searched for its LF.
    looked: u32,
    /// Number of complete header lines scanned so far.
    fields: u32,
}

#[cfg(test)]
thread_local! {
    /// Number of bytes that the HTTP head scanner has examined on this thread, including rescans.
    static LOOKED_AT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[inline(always)]
fn count_scanned(_bytes: &[u8]) {
    #[cfg(test)]
    LOOKED_AT.set(LOOKED_AT.get() + _bytes.len());
}

/// Why the scanner stopped before the end of a head.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// More input is needed: the line that starts at `at` has no LF yet.
    Short {
        at: usize,
    },
    Bad(ParseError),
}

impl From<ParseError> for Stop {
    fn from(error: ParseError) -> Self {
        Self::Bad(error)
    }
}

/// Number of leading bytes of a request or status line that are checked for errors even before the
/// line is complete.
pub(super) const PREFIX: usize = 64;

/// Scans a head. `start_line` parses the first line and returns it with the offset after its LF.
/// Returns that line and the length of the head, and fills `fields` and `summary`.
#[inline(always)]
pub(super) fn head<L>(
    bytes: &[u8],
    scan: &mut HeadScan,
    limits: &HeadLimits,
    fields: &mut Fields,
    summary: &mut HeadSummary,
    start_line: impl Fn(&[u8], &HeadLimits) -> Result<(L, usize), Stop>,
) -> Result<Option<(L, usize)>, ParseError> {
    let window = &bytes[..bytes.len().min(limits.head_bytes)];
    if scan.looked != 0 && !resume(window, scan, limits, fields, summary.sender())? {
        return Ok(None);
    }
    fields.clear();
    count_scanned(window);
    let stop = match start_line(window, limits) {
        Ok((line, at)) => match field_lines(window, at, 0, limits, fields, summary) {
            Ok(len) => {
                *scan = HeadScan::default();
                return Ok(Some((line, len)));
            }
            Err(stop) => stop,
        },
        Err(stop) => stop,
    };
    stopped(stop, window, scan, 0, limits, fields).map(|()| None)
}

/// Continues scanning an incomplete head. Returns true if the caller should rescan `window` from
/// the start to collect the headers.
#[cold]
fn resume(
    window: &[u8],
    scan: &mut HeadScan,
    limits: &HeadLimits,
    fields: &mut Fields,
    sender: Sender,
) -> Result<bool, ParseError> {
    let looked = scan.looked as usize;
    if looked > window.len() {
        // A configuration change has lowered the limit.
        *scan = HeadScan::default();
        return Err(ParseError::HeadTooLarge);
    }
    let in_start = scan.at == 0;
    count_scanned(&window[looked..]);
    let watched = window.len() >= limits.head_bytes
        || in_start && (looked < PREFIX || window.len() >= limits.line_bytes);
    if !watched && !window[looked.min(window.len())..].contains(&b'\n') {
        scan.looked = window.len() as u32;
        return Ok(false);
    }
    if in_start {
        return Ok(true);
    }
    fields.clear();
    let (at, before) = (scan.at as usize, scan.fields as usize);
    count_scanned(&window[at..]);
    match field_lines(window, at, before, limits, fields, &mut HeadSummary::new(sender)) {
        Ok(_) => Ok(true),
        Err(stop) => stopped(stop, window, scan, before, limits, fields).map(|()| false),
    }
}

/// Saves the scan position of an incomplete head, or returns its error.
#[cold]
fn stopped(
    stop: Stop,
    window: &[u8],
    scan: &mut HeadScan,
    before: usize,
    limits: &HeadLimits,
    fields: &Fields,
) -> Result<(), ParseError> {
    let error = match stop {
        Stop::Short { at } if window.len() < limits.head_bytes => {
            let fields = (before + fields.len()) as u32;
            *scan = HeadScan { at: at as u32, looked: window.len() as u32, fields };
            return Ok(());
        }
        Stop::Short { .. } => ParseError::HeadTooLarge,
        Stop::Bad(error) => error,
    };
    *scan = HeadScan::default();
    Err(error)
}

/// Parses the header lines from `at` through the empty line, and returns the offset after it.
/// `before` is the number of lines parsed earlier.
#[inline(always)]
fn field_lines(
    window: &[u8],
    mut at: usize,
    before: usize,
    limits: &HeadLimits,
    fields: &mut Fields,
    summary: &mut HeadSummary,
) -> Result<usize, Stop> {
    loop {
        let (field, next) = match field_line(window, at, summary.sender())? {
            Line::Field { field, next } => (field, next),
            Line::End { next } => return Ok(next),
            Line::Fold { value, next } => {
                // In a resumed head the folded header may precede `at`.
                if before + fields.len() == 0 {
                    return Err(ParseError::ObsFold.into());
                }
                if let Some(known) = fields.fold((value.start + value.len) as usize) {
                    summary.note_fold(known);
                }
                at = next;
                continue;
            }
        };
        if before + fields.len() == limits.fields {
            return Err(ParseError::TooManyFields.into());
        }
        summary.note(window, &field);
        fields.push(field);
        at = next;
    }
}

/// One line of a head or of trailers.
pub(super) enum Line {
    Field {
        field: Field,
        /// Offset after the line's LF.
        next: usize,
    },
    /// A continuation of the previous value (obs-fold), in a response.
    Fold {
        value: Span,
        /// Offset after the line's LF.
        next: usize,
    },
    /// The empty line that ends the head or the trailers.
    End { next: usize },
}

/// Parses the header line that starts at offset `at`.
#[inline(always)]
pub(super) fn field_line(window: &[u8], at: usize, sender: Sender) -> Result<Line, Stop> {
    let (colon, classes) = bytes::token_run(window, at);
    if colon == at || window.get(colon) != Some(&b':') {
        if window.get(at..at + 2) == Some(b"\r\n") {
            return Ok(Line::End { next: at + 2 });
        }
        return irregular_line(window, at, sender);
    }
    let mut start = colon + 1;
    while window.get(start).is_some_and(|byte| bytes::is_ows(*byte)) {
        start += 1;
    }
    let cr = bytes::value_end(window, start);
    if window.get(cr..cr + 2) != Some(b"\r\n") {
        return irregular_line(window, at, sender);
    }
    let mut end = cr;
    while end > start && bytes::is_ows(window[end - 1]) {
        end -= 1;
    }
    let name = &window[at..colon];
    let known = KnownHeader::of(window, at, colon);
    if classes & UNDERSCORE != 0 {
        check_underscore_alias(name, sender)?;
    }
    let (name, value) = (Span::new(at, colon), Span::new(start, end));
    let field = Field { name, value, known, hop: known.is_hop(), folded: false };
    Ok(Line::Field { field, next: cr + 2 })
}

/// Rejects names that CGI-style servers, which map '-' to '_', would confuse with a special header
/// (RFC 9110 section 17.10). In responses only framing headers are checked.
#[cold]
fn check_underscore_alias(name: &[u8], sender: Sender) -> Result<(), ParseError> {
    let is_safe = match KnownHeader::mistaken_for(name) {
        KnownHeader::Other => true,
        KnownHeader::ContentLength | KnownHeader::TransferEncoding => false,
        _ => sender == Sender::Server,
    };
    if is_safe { Ok(()) } else { Err(ParseError::UnderscoreTwin) }
}

/// Handles a line at `at` that violates the grammar. In a response, unambiguous violations are
/// repaired.
#[cold]
fn irregular_line(window: &[u8], at: usize, sender: Sender) -> Result<Line, Stop> {
    if sender == Sender::Client {
        return Err(fault(window, at));
    }
    let Some(line) = until_lf(window, at) else { return Err(Stop::Short { at }) };
    let next = at + line.len() + 1;
    let text = match line.strip_suffix(b"\r") {
        Some(text) => text,
        // RFC 9112 section 2.2: a recipient MAY accept a bare LF as a line end. A bare LF among
        // CRLF lines suggests header injection.
        None if until_lf(window, 0).is_some_and(|first| !first.ends_with(b"\r")) => line,
        None => return Err(ParseError::BareLf.into()),
    };
    if text.is_empty() {
        return Ok(Line::End { next });
    }
    if !text.iter().all(|byte| bytes::in_value(*byte)) {
        return Err(fault(window, at));
    }
    let span = |part: &[u8]| {
        let start = part.as_ptr().addr() - window.as_ptr().addr();
        Span::new(start, start + part.len())
    };
    if bytes::is_ows(text[0]) {
        // Section 5.2: a gateway MUST reject the response or replace the fold with spaces.
        return Ok(Line::Fold { value: span(bytes::trim(text)), next });
    }
    let colon = text.iter().position(|byte| *byte == b':').ok_or(ParseError::NoColon)?;
    // Section 5.1: a proxy MUST remove white space before the colon.
    let name = bytes::trim(&text[..colon]);
    if name.is_empty() || !bytes::all(name, TOKEN) {
        return Err(fault(window, at));
    }
    if name.contains(&b'_') {
        check_underscore_alias(name, sender)?;
    }
    let known = KnownHeader::of(name, 0, name.len());
    let value = span(bytes::trim(&text[colon + 1..]));
    let field = Field { name: span(name), value, known, hop: known.is_hop(), folded: false };
    Ok(Line::Field { field, next })
}

/// Diagnoses the malformed header line at `at`.
#[cold]
fn fault(window: &[u8], at: usize) -> Stop {
    let Some(line) = until_lf(window, at) else { return Stop::Short { at } };
    let text = match line_text(line) {
        Ok(text) => text,
        Err(error) => return error.into(),
    };
    // RFC 9112 section 5.2: a server MUST refuse it or replace it. Section 2.2 says the same of
    // white space before the first field line.
    if text.first().is_some_and(|byte| bytes::is_ows(*byte)) {
        return ParseError::ObsFold.into();
    }
    let Some(colon) = text.iter().position(|byte| *byte == b':') else {
        return ParseError::NoColon.into();
    };
    let name = &text[..colon];
    let error = match name.last() {
        None => ParseError::EmptyName,
        // RFC 9112 section 5.1: a server MUST refuse it with 400.
        Some(last) if bytes::is_ows(*last) => ParseError::SpaceBeforeColon,
        Some(_) if !bytes::all(name, TOKEN) => ParseError::FieldName,
        Some(_) => ParseError::FieldValue,
    };
    error.into()
}

/// The line that starts at `at`, without its LF. `None` until the LF has arrived.
pub(super) fn until_lf(window: &[u8], at: usize) -> Option<&[u8]> {
    let rest = window.get(at..)?;
    Some(&rest[..rest.iter().position(|byte| *byte == b'\n')?])
}

/// A line without its CRLF. `line` ends before the LF.
pub(super) fn line_text(line: &[u8]) -> Result<&[u8], ParseError> {
    // RFC 9112 section 2.2: a recipient MAY accept a bare LF as a line end. We do not, because
    // parsers that disagree on it enable request smuggling.
    let text = line.strip_suffix(b"\r").ok_or(ParseError::BareLf)?;
    // Same section: a bare CR is invalid, or is replaced by SP.
    if text.contains(&b'\r') { Err(ParseError::BareCr) } else { Ok(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request;

    /// Feeds a head with `times` copies of `line` byte by byte. Returns the bytes scanned and the
    /// head's length.
    fn drip(line: &[u8], times: usize) -> (usize, usize) {
        let limits = HeadLimits {
            head_bytes: 2 << 20,
            line_bytes: 1 << 20,
            fields: 1 << 20,
            is_lenient: false,
        };
        let bytes = [b"GET / HTTP/1.1\r\nHost: a\r\n", &*line.repeat(times), b"\r\n"].concat();
        let (mut fields, mut scan) = (Fields::new(&limits), HeadScan::default());
        LOOKED_AT.set(0);
        for end in 0..bytes.len() {
            let head = request(&bytes[..end], &mut scan, &limits, &mut fields);
            assert_eq!(head, Ok(None), "at {end} of {}", bytes.len());
        }
        let head = request(&bytes, &mut scan, &limits, &mut fields).unwrap();
        assert!(head.is_some(), "it ends at its last byte");
        (LOOKED_AT.get(), bytes.len())
    }

    #[test]
    fn limit_can_shrink_during_a_head() {
        let limits = |head_bytes| HeadLimits { line_bytes: 1 << 10, ..HeadLimits::of(head_bytes) };
        let head = [b"GET / HTTP/1.1\r\nHost: a\r\nX: ", &[b'a'; 200][..], b"\r\n\r\n"].concat();
        let (mut fields, mut scan) = (Fields::new(&limits(1 << 10)), HeadScan::default());
        assert_eq!(request(&head[..200], &mut scan, &limits(1 << 10), &mut fields), Ok(None));
        let later = request(&head, &mut scan, &limits(100), &mut fields);
        assert_eq!((later, scan), (Err(ParseError::HeadTooLarge), HeadScan::default()));
    }

    #[test]
    fn a_trickled_head_costs_linear_time() {
        let long = format!("X: {}\r\n", "a".repeat(100_000));
        for (line, times) in [(long.as_bytes(), 1), (b"X: aaaaaaaaaaaaaaaaaaaaaaaa\r\n", 4_000)] {
            let (looked_at, len) = drip(line, times);
            assert!(looked_at <= 4 * len + PREFIX * PREFIX, "{looked_at} for {len} bytes");
        }
    }
}
