//! Incremental parser of HTTP/1.1 responses.
//!
//! Bodies are not stored. A head identical to the previous one is not parsed again.

use super::super::{ProtocolError, ReplyDetails};
use super::chunks::Chunks;

/// Maximum size of a response head.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Maximum number of headers in a response.
pub(super) const MAX_FIELDS: usize = 128;

/// The parts of a response head that the load generator needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) status: u16,
    pub(super) closes: bool,
    framing: Framing,
}

/// How the body's end is found (RFC 9112 section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    None,
    Length(u64),
    Chunked,
    UntilClose,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Head,
    Length(u64),
    Chunked(Chunks),
    UntilClose,
}

/// Response parser state of one connection.
#[derive(Debug, Default)]
pub(crate) struct ResponseParser {
    state: State,
    head: Option<Head>,
    /// Bytes of an incomplete head.
    partial: Vec<u8>,
    /// The previous head's bytes, whether its request was HEAD, and its parsed form.
    last: Option<(Vec<u8>, bool, Head)>,
    /// The `Server-Timing` values of the previous head.
    server_timing: Vec<u8>,
}

impl ResponseParser {
    /// Consumes bytes up to the end of one response. Returns the number consumed, and the head once
    /// the response is complete. `bodiless` is set for HEAD requests, and `content` receives the
    /// body.
    pub(super) fn take(
        &mut self,
        bytes: &[u8],
        bodiless: bool,
        mut content: impl FnMut(&[u8]),
    ) -> Result<(usize, Option<Head>), ProtocolError> {
        let mut used = 0;
        while used < bytes.len() {
            let rest = &bytes[used..];
            match &mut self.state {
                State::Head => {
                    let Some((n, head)) = self.take_head(rest, bodiless)? else {
                        return Ok((bytes.len(), None));
                    };
                    used += n;
                    // Skip interim responses (RFC 9110 section 15.2).
                    if matches!(head.status, 100 | 102..=199) {
                        continue;
                    }
                    self.head = Some(head);
                    self.state = match head.framing {
                        Framing::None | Framing::Length(0) => return Ok((used, self.finish())),
                        Framing::Length(n) => State::Length(n),
                        Framing::Chunked => State::Chunked(Chunks::default()),
                        Framing::UntilClose => State::UntilClose,
                    };
                }
                State::Length(left) => {
                    let n = (*left).min(rest.len() as u64) as usize;
                    content(&rest[..n]);
                    (used, *left) = (used + n, *left - n as u64);
                    if *left == 0 {
                        return Ok((used, self.finish()));
                    }
                }
                State::Chunked(chunks) => {
                    let (n, ended) = chunks.take(rest, &mut content)?;
                    used += n;
                    if ended {
                        return Ok((used, self.finish()));
                    }
                }
                State::UntilClose => {
                    content(rest);
                    used = bytes.len();
                }
            }
        }
        Ok((used, None))
    }

    /// Completes a response whose body is delimited by the server's close.
    pub(super) fn end(&mut self) -> Option<Head> {
        matches!(self.state, State::UntilClose).then(|| self.finish()).flatten()
    }

    /// The bytes of the most recent head.
    pub(super) fn last_head(&self) -> &[u8] {
        self.last.as_ref().map_or(&[], |(bytes, ..)| bytes)
    }

    /// The status and the server's timing of the most recent response.
    pub(super) fn details(&self) -> ReplyDetails<'_> {
        let status = self.last.as_ref().map(|(.., head)| head.status);
        ReplyDetails { status, server_timing: &self.server_timing, ..ReplyDetails::default() }
    }

    fn finish(&mut self) -> Option<Head> {
        self.state = State::Head;
        self.head.take()
    }

    /// Parses a complete head, and returns it with the number of `bytes` consumed.
    fn take_head(
        &mut self,
        bytes: &[u8],
        bodiless: bool,
    ) -> Result<Option<(usize, Head)>, ProtocolError> {
        if self.partial.is_empty() {
            if let Some((last, as_bodiless, head)) = &self.last
                && *as_bodiless == bodiless
                && bytes.starts_with(last)
            {
                return Ok(Some((last.len(), *head)));
            }
            let Some((n, head)) = parse(bytes, bodiless, &mut self.server_timing)? else {
                self.partial.extend_from_slice(bytes);
                return Ok(None);
            };
            let mut last = self.last.take().map(|(bytes, ..)| bytes).unwrap_or_default();
            bytes[..n].clone_into(&mut last);
            self.last = Some((last, bodiless, head));
            return Ok(Some((n, head)));
        }
        let before = self.partial.len();
        self.partial.extend_from_slice(bytes);
        let parsed = parse(&self.partial, bodiless, &mut self.server_timing)?;
        if parsed.is_none() && self.partial.len() > MAX_HEAD_BYTES {
            return Err(ProtocolError("the head of an HTTP response is longer than 64 KiB"));
        }
        Ok(parsed.map(|(n, head)| {
            self.last = Some((self.partial[..n].to_vec(), bodiless, head));
            self.partial.clear();
            (n - before, head)
        }))
    }
}

/// Returns a parser that accepts folded headers, as a user agent must (RFC 9112 section 5.2).
pub(super) fn parser() -> httparse::ParserConfig {
    let mut parser = httparse::ParserConfig::default();
    parser
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_multiple_spaces_in_response_status_delimiters(true);
    parser
}

/// Parses a head, and stores its `Server-Timing` values. Returns `None` while it is incomplete.
fn parse(
    bytes: &[u8],
    bodiless: bool,
    server_timing: &mut Vec<u8>,
) -> Result<Option<(usize, Head)>, ProtocolError> {
    const NOT_HTTP: ProtocolError = ProtocolError("the response is not HTTP/1.1");
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let mut response = httparse::Response::new(&mut fields);
    let n = match parser().parse_response(&mut response, bytes).map_err(|_| NOT_HTTP)? {
        httparse::Status::Complete(n) => n,
        httparse::Status::Partial => return Ok(None),
    };
    let status = response.code.ok_or(NOT_HTTP)?;
    let mut closes = response.version == Some(0);
    let (mut length, mut chunked) = (None, false);
    server_timing.clear();
    for field in response.headers.iter() {
        let value = field.value.trim_ascii();
        if field.name.eq_ignore_ascii_case("content-length") {
            let number = std::str::from_utf8(value).ok().and_then(|text| text.parse::<u64>().ok());
            if number.is_none() || length.is_some_and(|other| Some(other) != number) {
                return Err(ProtocolError("invalid Content-Length in an HTTP response"));
            }
            length = number;
        } else if field.name.eq_ignore_ascii_case("transfer-encoding") {
            chunked = value.to_ascii_lowercase().ends_with(b"chunked");
        } else if field.name.eq_ignore_ascii_case("server-timing") {
            server_timing.extend_from_slice(value);
            server_timing.push(b',');
        } else if field.name.eq_ignore_ascii_case("connection") {
            let mut tokens = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
            closes = tokens.clone().any(|token| token.eq_ignore_ascii_case(b"close"))
                || closes && !tokens.any(|token| token.eq_ignore_ascii_case(b"keep-alive"));
        }
    }
    let framing = match (bodiless || matches!(status, 100..=199 | 204 | 304), chunked, length) {
        (true, _, _) => Framing::None,
        (_, true, _) => Framing::Chunked,
        (_, _, Some(length)) => Framing::Length(length),
        _ => Framing::UntilClose,
    };
    // After 101 the connection switches to another protocol.
    closes |= framing == Framing::UntilClose || status == 101;
    Ok(Some((n, Head { status, closes, framing })))
}
