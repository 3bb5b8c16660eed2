//! The resumable request parser of one connection.
//!
//! The parser holds only its position in the current request. Arguments are spans into the input,
//! not copies, and a declared length reserves no memory until its bytes arrive. Requests are arrays
//! of bulk strings (RESP2 and RESP3 alike) or inline commands
//! (<https://valkey.io/topics/protocol/>).
//!
//! ```text
//! Start --"*n"--> Count(n) --"$len"--> Bulk(len) --bytes--> Count(n-1) ... --> complete
//!   \--other-----> inline line ------------------------------------------------^
//! ```

use std::fmt;

use shards::command::{DISCARDED_REQUEST, Span};

use super::inline;

/// Longest inline request, and longest line that announces a length, as in Redis.
const MAX_LINE: usize = 64 << 10;
/// Longest decimal that a count or length may have, sign included.
const MAX_DIGITS: usize = 20;

/// Size limits of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParserLimits {
    /// Maximum number of arguments.
    pub args: u32,
    /// Maximum length of one argument, in bytes.
    pub bulk: u32,
    /// Bulk strings of at least this length are received separately ([`Step::Large`]).
    pub large: u32,
    /// Whether these are the limits of a client that has not authenticated.
    pub unauthenticated: bool,
}

impl ParserLimits {
    /// Limits before authentication: just enough for AUTH and HELLO.
    pub const UNAUTHENTICATED: Self =
        Self { args: 10, bulk: 16 << 10, large: u32::MAX, unauthenticated: true };
}

/// The result of one call to the parser.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// A request is complete; its arguments are in the span list, and the next request begins at
    /// `end`. An empty request (`*0` or a blank line) has no spans and gets no reply.
    Request {
        /// Offset of the first byte after the request.
        end: usize,
    },
    /// An inline request with quotes, whose arguments were copied into a new buffer with the quotes
    /// and escapes resolved.
    Unquoted {
        /// Offset of the first byte after the request.
        end: usize,
        /// The arguments, one after the other.
        bytes: Vec<u8>,
        /// Position of each argument in `bytes`.
        spans: Vec<Span>,
    },
    /// A large bulk string begins at `start`. The caller receives its `len` bytes and the CRLF
    /// separately, then calls [`Parser::large_done`].
    Large {
        /// Offset of the bulk's first byte.
        start: usize,
        /// Length of the bulk string, without the CRLF.
        len: usize,
    },
    /// More bytes are needed.
    More,
}

impl Step {
    /// The stand-in `name` for a request that ends at `end`, and for which there is no memory.
    pub fn discarded(name: &[u8], end: usize) -> Self {
        let spans = vec![Span { start: 0, len: name.len() as u32 }];

        Self::Unquoted { end, bytes: name.to_vec(), spans }
    }
}

/// A malformed request. The server sends the error and closes the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// The argument count is not a number or is out of range.
    MultibulkLength,
    /// More arguments than an unauthenticated client may send.
    UnauthenticatedMultibulk,
    /// An argument length is not a number or is out of range.
    BulkLength,
    /// A longer argument than an unauthenticated client may send.
    UnauthenticatedBulk,
    /// An argument starts with this byte instead of `$`.
    ExpectedDollar(u8),
    /// The line with the argument count exceeds 64 KiB.
    CountTooLong,
    /// The line with an argument length exceeds 64 KiB.
    LengthTooLong,
    /// An inline request longer than 64 KiB.
    InlineTooLong,
    /// An inline request with an open quote.
    UnbalancedQuotes,
    /// A line or an argument is not terminated by CRLF.
    LineEnd,
}

impl ProtocolError {
    /// A short label of the error, for metrics.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::MultibulkLength => "multibulk_length",
            Self::UnauthenticatedMultibulk => "unauthenticated_multibulk",
            Self::BulkLength => "bulk_length",
            Self::UnauthenticatedBulk => "unauthenticated_bulk",
            Self::ExpectedDollar(_) => "expected_dollar",
            Self::CountTooLong => "count_too_long",
            Self::LengthTooLong => "length_too_long",
            Self::InlineTooLong => "inline_too_long",
            Self::UnbalancedQuotes => "unbalanced_quotes",
            Self::LineEnd => "line_end",
        }
    }
}

impl fmt::Display for ProtocolError {
    /// Formats the error with Valkey's message (networking.c), since clients match on the text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Protocol error: ")?;
        match self {
            Self::MultibulkLength => f.write_str("invalid multibulk length"),
            Self::UnauthenticatedMultibulk => f.write_str("unauthenticated multibulk length"),
            Self::BulkLength => f.write_str("invalid bulk length"),
            Self::UnauthenticatedBulk => f.write_str("unauthenticated bulk length"),
            Self::ExpectedDollar(got) => {
                // A control byte would break the reply's line.
                let displayed = if got.is_ascii_control() { ' ' } else { char::from(*got) };
                write!(f, "expected '$', got '{displayed}'")
            }
            Self::CountTooLong => f.write_str("too big mbulk count string"),
            Self::LengthTooLong => f.write_str("too big bulk count string"),
            Self::InlineTooLong => f.write_str("too big inline request"),
            Self::UnbalancedQuotes => f.write_str("unbalanced quotes in request"),
            Self::LineEnd => f.write_str("invalid CRLF in request"),
        }
    }
}

impl std::error::Error for ProtocolError {}

/// The parser's position in the request grammar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Start,
    /// Expecting this many more arguments.
    Count(u32),
    /// Expecting `len` bytes of an argument, followed by `left` more arguments.
    Bulk { len: u32, left: u32 },
    /// Discarding `bytes` of an argument with its CRLF, and then `left` more arguments.
    Skip { bytes: u64, left: u32 },
    /// A large argument was not terminated by CRLF.
    Broken,
}

/// An incremental parser of RESP requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parser {
    state: State,
    /// Offset of the first unparsed byte.
    at: usize,
}

impl Parser {
    /// A parser that starts at the first byte of a slice.
    pub fn new() -> Self {
        Self::default()
    }

    /// Offset of the first unparsed byte.
    pub fn position(&self) -> usize {
        self.at
    }

    /// Moves the position past bytes that another parser, such as the memcached one, has consumed.
    pub fn skip_to(&mut self, at: usize) {
        self.at = at;
    }

    /// Whether all input is parsed and no request is incomplete.
    #[inline]
    pub fn is_at_end(&self, input: &[u8]) -> bool {
        self.at == input.len() && self.state == State::Start
    }

    /// Adjusts the parser and the current request's `spans` after the first `n` input bytes were
    /// dropped.
    #[inline]
    pub fn rebase(&mut self, n: usize, spans: &mut [Span]) {
        debug_assert!(n <= self.at, "unparsed bytes cannot be dropped");
        self.at -= n;
        for span in spans.iter_mut().filter(|span| **span != Span::ELSEWHERE) {
            span.start -= n as u32;
        }
    }

    /// Resumes at offset `at` after the caller has received the bulk string of a [`Step::Large`].
    /// `has_crlf` is whether a CRLF followed it.
    pub fn large_done(&mut self, at: usize, has_crlf: bool) {
        if let State::Bulk { left, .. } = self.state {
            self.state = if has_crlf { State::Count(left) } else { State::Broken };
        }
        self.at = at;
    }

    /// Gives up the incomplete request, which then yields [`DISCARDED_REQUEST`]. The caller has
    /// received `taken` bytes of a [`Step::Large`] separately. Returns `false` if there is no such request.
    pub fn discard(&mut self, taken: usize) -> bool {
        self.state = match self.state {
            State::Count(left) => State::Skip { bytes: 0, left },
            State::Bulk { len, left } => {
                State::Skip { bytes: u64::from(len) + 2 - taken as u64, left }
            }
            State::Start | State::Skip { .. } | State::Broken => return false,
        };
        true
    }

    /// The announced length of the argument that is being received; 0 between arguments.
    pub fn expected_len(&self) -> usize {
        if let State::Bulk { len, .. } = self.state { len as usize } else { 0 }
    }

    /// Whether the input up to the position is part of a discarded request, and can be dropped.
    #[inline]
    pub fn is_discarding(&self) -> bool {
        matches!(self.state, State::Skip { .. })
    }

    /// Continues parsing `input`, which must start at the same byte as in the last call. Appends
    /// the current request's arguments to `spans`.
    ///
    /// # Errors
    /// If the input is malformed or exceeds `limits`.
    pub fn advance(
        &mut self,
        input: &[u8],
        limits: ParserLimits,
        spans: &mut Vec<Span>,
    ) -> Result<Step, ProtocolError> {
        match self.short_request(input, limits, spans) {
            Some(end) => Ok(Step::Request { end }),
            None => self.any_request(input, limits, spans),
        }
    }

    /// Fast path for a complete, short request. Returns its end offset, or `None` with the state
    /// unchanged, in which case the caller uses [`Parser::any_request`].
    #[inline(always)]
    pub fn short_request(
        &mut self,
        input: &[u8],
        limits: ParserLimits,
        spans: &mut Vec<Span>,
    ) -> Option<usize> {
        if self.state != State::Start {
            return None;
        }
        let end = short_request(&input[self.at..], self.at, limits, spans)?;
        self.at = end;
        Some(end)
    }

    /// Continues parsing `input` with the general parser. Same as [`Parser::advance`], but without
    /// the fast path.
    ///
    /// # Errors
    /// If the input is malformed or exceeds `limits`.
    pub fn any_request(
        &mut self,
        input: &[u8],
        limits: ParserLimits,
        spans: &mut Vec<Span>,
    ) -> Result<Step, ProtocolError> {
        loop {
            match self.state {
                State::Start => match input.get(self.at) {
                    None => return Ok(Step::More),
                    Some(b'*') => match self.number(input, ProtocolError::CountTooLong)? {
                        None => return Ok(Step::More),
                        Some((count, next)) => {
                            self.at = next;
                            let count = check_count(count, limits)?;
                            if count == 0 {
                                return Ok(Step::Request { end: next });
                            }
                            self.state = State::Count(count);
                        }
                    },
                    Some(_) => return self.inline(input, spans),
                },
                State::Broken => return Err(ProtocolError::LineEnd),
                State::Skip { bytes: 0, left: 0 } => {
                    self.state = State::Start;
                    return Ok(Step::discarded(DISCARDED_REQUEST, self.at));
                }
                State::Skip { bytes: 0, left } => match self.bulk_length(input, limits)? {
                    None => return Ok(Step::More),
                    Some(len) => {
                        self.state = State::Skip { bytes: u64::from(len) + 2, left: left - 1 };
                    }
                },
                State::Skip { bytes, left } => {
                    let skipped = bytes.min((input.len() - self.at) as u64);
                    if skipped == 0 {
                        return Ok(Step::More);
                    }
                    self.at += skipped as usize;
                    self.state = State::Skip { bytes: bytes - skipped, left };
                }
                State::Count(0) => {
                    self.state = State::Start;
                    return Ok(Step::Request { end: self.at });
                }
                State::Count(left) => {
                    let Some(len) = self.bulk_length(input, limits)? else { return Ok(Step::More) };
                    self.state = State::Bulk { len, left: left - 1 };
                    if len >= limits.large {
                        return Ok(Step::Large { start: self.at, len: len as usize });
                    }
                }
                State::Bulk { len, left } => {
                    let end = self.at + len as usize + 2;
                    if input.len() < end {
                        return Ok(Step::More);
                    }
                    if input[end - 2..end] != *b"\r\n" {
                        return Err(ProtocolError::LineEnd);
                    }
                    spans.push(Span { start: self.at as u32, len });
                    self.at = end;
                    self.state = State::Count(left);
                }
            }
        }
    }

    /// Consumes the line that announces an argument. `None` if it is incomplete.
    #[inline(always)]
    fn bulk_length(
        &mut self,
        input: &[u8],
        limits: ParserLimits,
    ) -> Result<Option<u32>, ProtocolError> {
        let line = match input.get(self.at) {
            None => None,
            Some(b'$') => self.number(input, ProtocolError::LengthTooLong)?,
            Some(other) => return Err(ProtocolError::ExpectedDollar(*other)),
        };
        let Some((len, next)) = line else { return Ok(None) };

        self.at = next;
        check_length(len, limits).map(Some)
    }

    /// Parses the decimal after the type byte, and returns it with the offset after its CRLF.
    /// `None` means incomplete, and `Some((None, _))` not a number.
    fn number(
        &self,
        input: &[u8],
        too_long: ProtocolError,
    ) -> Result<Option<(Option<i64>, usize)>, ProtocolError> {
        let line = &input[self.at + 1..];
        // The common case: one or two digits.
        match line {
            [a @ b'0'..=b'9', b'\r', b'\n', ..] => {
                return Ok(Some((Some(i64::from(a - b'0')), self.at + 4)));
            }
            [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => {
                let value = i64::from(a - b'0') * 10 + i64::from(b - b'0');
                return Ok(Some((Some(value), self.at + 5)));
            }
            _ => {}
        }
        let window = &line[..line.len().min(MAX_LINE)];
        match find(window, b'\r') {
            Some(end) if end + 1 < line.len() => match line[end + 1] {
                b'\n' => Ok(Some((decimal(&line[..end]), self.at + 1 + end + 2))),
                _ => Err(ProtocolError::LineEnd),
            },
            Some(_) => Ok(None),
            None if window.len() == MAX_LINE => Err(too_long),
            None => Ok(None),
        }
    }

    fn inline(&mut self, input: &[u8], spans: &mut Vec<Span>) -> Result<Step, ProtocolError> {
        let line = &input[self.at..];
        let window = &line[..line.len().min(MAX_LINE)];
        let Some(newline) = find(window, b'\n') else {
            return if window.len() == MAX_LINE {
                Err(ProtocolError::InlineTooLong)
            } else {
                Ok(Step::More)
            };
        };
        let text = line[..newline].strip_suffix(b"\r").unwrap_or(&line[..newline]);
        let start = self.at;
        self.at += newline + 1;
        let end = self.at;
        match inline::split(text, start, spans) {
            Ok(None) => Ok(Step::Request { end }),
            Ok(Some((bytes, spans))) => Ok(Step::Unquoted { end, bytes, spans }),
            Err(inline::Unbalanced) => Err(ProtocolError::UnbalancedQuotes),
        }
    }
}

/// Finds the first `wanted` byte. A long line that arrives byte by byte is rescanned each time, so
/// the tail uses `contains`, which scans by words.
fn find(bytes: &[u8], wanted: u8) -> Option<usize> {
    let position = |bytes: &[u8]| bytes.iter().position(|byte| *byte == wanted);
    let (near, far) = bytes.split_at(bytes.len().min(MAX_DIGITS + 1));
    position(near).or_else(|| {
        let at = far.contains(&wanted).then(|| position(far))??;
        Some(near.len() + at)
    })
}

/// Parses a complete request of at most nine arguments of at most 99 bytes each. Anything else,
/// including errors, is left to the general parser.
#[inline(always)]
fn short_request(
    input: &[u8],
    offset: usize,
    limits: ParserLimits,
    spans: &mut Vec<Span>,
) -> Option<usize> {
    let [b'*', count @ b'1'..=b'9', ..] = input else { return None };
    let count = u32::from(count - b'0');
    if count > limits.args || limits.large <= 99 {
        return None;
    }
    let before = spans.len();
    let mut end = 2;
    for _ in 0..count {
        let Some((len, head)) = input.get(end..).and_then(short_head) else {
            spans.truncate(before);
            return None;
        };
        let start = end + head;
        spans.push(Span { start: (offset + start) as u32, len: len as u32 });
        end = start + len;
    }
    if input.get(end..end + 2) != Some(b"\r\n") {
        spans.truncate(before);
        return None;
    }
    Some(offset + end + 2)
}

/// Matches the CRLF before a RESP argument and its `$len` line, for a `len` up to 99. Returns `len`
/// and the number of bytes matched. Reads them as one 64-bit word, which is safe because at least
/// eight bytes follow even if the last argument is empty.
#[inline]
fn short_head(input: &[u8]) -> Option<(usize, usize)> {
    const fn word(text: &[u8; 8]) -> u64 {
        u64::from_le_bytes(*text)
    }
    let head = word(input.first_chunk()?);
    let digit = |at: u32| usize::from((head >> (8 * at)) as u8 ^ b'0');
    let (first, second) = (digit(3), digit(4));
    if head & word(b"\xff\xff\xff\0\xff\xff\0\0") == word(b"\r\n$\0\r\n\0\0") && first < 10 {
        return Some((first, 6));
    }
    let is_long = head & word(b"\xff\xff\xff\0\0\xff\xff\0") == word(b"\r\n$\0\0\r\n\0");
    (is_long && (1..10).contains(&first) && second < 10).then(|| (first * 10 + second, 7))
}

/// Validates an argument count. Zero and negative counts are empty requests, as in Redis.
fn check_count(count: Option<i64>, limits: ParserLimits) -> Result<u32, ProtocolError> {
    match count {
        None => Err(ProtocolError::MultibulkLength),
        Some(n) if n <= 0 => Ok(0),
        Some(n) if n > i64::from(limits.args) => Err(if limits.unauthenticated {
            ProtocolError::UnauthenticatedMultibulk
        } else {
            ProtocolError::MultibulkLength
        }),
        Some(n) => Ok(n as u32),
    }
}

fn check_length(len: Option<i64>, limits: ParserLimits) -> Result<u32, ProtocolError> {
    match len {
        Some(n) if n < 0 => Err(ProtocolError::BulkLength),
        Some(n) if n <= i64::from(limits.bulk) => Ok(n as u32),
        Some(_) if limits.unauthenticated => Err(ProtocolError::UnauthenticatedBulk),
        _ => Err(ProtocolError::BulkLength),
    }
}

/// A decimal as Redis' string2ll reads it: no plus, no leading zeros, no spaces.
fn decimal(text: &[u8]) -> Option<i64> {
    if text.len() > MAX_DIGITS {
        return None;
    }
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let leading_zero = digits.len() > 1 && digits[0] == b'0';
    if leading_zero || text == b"-0" || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
