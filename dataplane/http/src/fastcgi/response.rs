//! Turns the records of a response into the text of an HTTP/1.1 response.

use super::{
    END_REQUEST, HEADER_BYTES, REQUEST_ID, STDERR, STDOUT, VERSION, is_one_of, lines, split_header,
};
use crate::bytes::{self, TOKEN};
use crate::write::chunk;

/// Bytes of the error stream that are kept between two calls of [`Decoder::take_errors`].
const MAX_ERROR_BYTES: usize = 2 << 10;
/// Bytes of an invalid header name that are reported.
const MAX_REPORTED_NAME_BYTES: usize = 64;
/// Headers of a script that are not passed on, since the decoder decides about them.
const OWN_HEADERS: [&str; 4] = ["status", "connection", "keep-alive", "transfer-encoding"];
/// The position of `protocolStatus` from the end of an END_REQUEST record.
const PROTOCOL_STATUS_FROM_END: usize = 4;

/// Why the bytes of a backend are no FastCGI response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A record has a wrong version, type, request ID or length.
    #[error("a record is invalid; the backend may speak another protocol")]
    Record,
    /// The head exceeds the limit.
    #[error("the head is too large")]
    HeadTooLarge,
    /// `Status` is not a final status.
    #[error("the Status header is invalid")]
    Status,
    /// END_REQUEST has come before the end of the head.
    #[error("the request has ended without a head")]
    NoHead,
    /// END_REQUEST says that the request was not completed.
    #[error("the backend has rejected the request with the protocol status {0}")]
    Rejected(u8),
}

/// What the next bytes of STDOUT are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Head,
    /// A body with `Content-Length`.
    Sized,
    /// A body that only END_REQUEST completes.
    Chunked,
    /// Output after a head that allows no body.
    Discarded,
    Ended,
}

/// The unread part of the current record.
#[derive(Clone, Copy, Debug, Default)]
struct Record {
    kind: u8,
    content: usize,
    padding: usize,
}

/// The state of one response.
#[derive(Debug)]
pub struct Decoder {
    stage: Stage,
    record: Record,
    /// The first `header_len` bytes of the next record's header.
    header: [u8; HEADER_BYTES],
    header_len: usize,
    /// The CGI head so far (RFC 3875 section 6).
    head: Vec<u8>,
    max_head_bytes: usize,
    is_head_request: bool,
    errors: Vec<u8>,
}

impl Decoder {
    /// A decoder for the response to a request, which may have the method HEAD.
    pub fn new(max_head_bytes: usize, is_head_request: bool) -> Self {
        Self {
            stage: Stage::Head,
            record: Record::default(),
            header: [0; HEADER_BYTES],
            header_len: 0,
            head: Vec::new(),
            max_head_bytes,
            is_head_request,
            errors: Vec::new(),
        }
    }

    /// Consumes all of `input`, and appends the HTTP/1.1 text for it to `out`. Header lines that
    /// HTTP forbids are dropped or repaired, and reported with the script's errors.
    ///
    /// # Errors
    /// See [`DecodeError`]. The decoder must not be used afterwards.
    pub fn decode(&mut self, mut input: &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
        while !input.is_empty() && self.stage != Stage::Ended {
            let consumed = if self.record.content > 0 {
                let content = &input[..input.len().min(self.record.content)];
                self.read_content(content, out)?;
                content.len()
            } else if self.record.padding > 0 {
                let len = input.len().min(self.record.padding);
                self.record.padding -= len;
                len
            } else {
                self.read_header(input)?
            };
            input = &input[consumed..];
        }
        Ok(())
    }

    /// Whether END_REQUEST has arrived.
    pub fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Whether the script may go on working after a body that its length completes.
    pub fn may_outlast_body(&self) -> bool {
        self.stage == Stage::Sized
    }

    /// Returns the start of what the script has written to its error stream since the last call.
    pub fn take_errors(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.errors)
    }

    fn read_header(&mut self, input: &[u8]) -> Result<usize, DecodeError> {
        let len = input.len().min(HEADER_BYTES - self.header_len);
        self.header[self.header_len..][..len].copy_from_slice(&input[..len]);
        self.header_len = (self.header_len + len) % HEADER_BYTES;
        if self.header_len > 0 {
            return Ok(len);
        }

        let [version, kind, id_high, id_low, high, low, padding, _] = self.header;
        let content = usize::from(u16::from_be_bytes([high, low]));
        let is_known = matches!((kind, content), (STDOUT | STDERR, _) | (END_REQUEST, 8));
        if version != VERSION || [id_high, id_low] != REQUEST_ID || !is_known {
            return Err(DecodeError::Record);
        }

        self.record = Record { kind, content, padding: padding.into() };
        Ok(len)
    }

    fn read_content(&mut self, content: &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
        let unread = self.record.content;
        self.record.content -= content.len();

        match self.record.kind {
            STDOUT if self.stage == Stage::Head => self.read_head(content, out)?,
            STDOUT => self.write_body(content, out),
            STDERR => self.report(content),
            _ => {
                let position = unread.checked_sub(PROTOCOL_STATUS_FROM_END);
                if let Some(status @ 1..) = position.and_then(|at| content.get(at).copied()) {
                    return Err(DecodeError::Rejected(status));
                }
                if self.record.content == 0 {
                    self.end(out)?;
                }
            }
        }
        Ok(())
    }

    fn read_head(&mut self, content: &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
        let mut rest = content;
        while !rest.is_empty() {
            let len = rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |at| at + 1);
            if self.head.len() + len > self.max_head_bytes {
                return Err(DecodeError::HeadTooLarge);
            }
            self.head.extend_from_slice(&rest[..len]);
            rest = &rest[len..];

            if matches!(
                self.head[..],
                [b'\n'] | [b'\r', b'\n'] | [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']
            ) {
                self.repair_head();
                self.stage = self.write_head(out)?;
                self.write_body(rest, out);
                break;
            }
        }
        Ok(())
    }

    fn report(&mut self, text: &[u8]) {
        let room = MAX_ERROR_BYTES - self.errors.len();
        self.errors.extend_from_slice(&text[..text.len().min(room)]);
    }

    /// Drops the lines without a valid name, and turns control characters into spaces (RFC 9110
    /// section 5.5). Other servers pass such lines on, so the mistakes of scripts go unnoticed. A
    /// header such as `Content-Disposition` must not be lost for a byte of its value.
    fn repair_head(&mut self) {
        let is_name = |name: &[u8]| !name.is_empty() && bytes::all(name, TOKEN);
        let is_text = |line: &[u8]| line.iter().copied().all(bytes::in_value);
        let has_name = |line: &[u8]| split_header(line).is_some_and(|(name, _)| is_name(name));
        if lines(&self.head).all(|line| has_name(line) && is_text(line)) {
            return;
        }

        let head = std::mem::take(&mut self.head);
        let mut is_kept = false;
        for line in lines(&head) {
            // RFC 9112 section 5.1: a proxy removes whitespace before the colon.
            let colon = line.iter().position(|byte| *byte == b':').unwrap_or(line.len());
            let line = &[line[..colon].trim_ascii_end(), &line[colon..]].concat()[..];

            let is_continuation = is_kept && line.first().copied().is_some_and(bytes::is_ows);
            is_kept = is_continuation || has_name(line);

            if !is_kept || !is_text(line) {
                // The value may be a secret.
                let name = split_header(line).map_or(line, |(name, _)| name);
                self.report(b"invalid header line '");
                self.report(&name[..name.len().min(MAX_REPORTED_NAME_BYTES)]);
                self.report(b"' ");
            }
            if is_kept {
                let repaired = |byte: &u8| if bytes::in_value(*byte) { *byte } else { b' ' };
                self.head.extend(line.iter().map(repaired));
                self.head.push(b'\n');
            }
        }
    }

    /// Writes the complete head, and returns the stage of its body.
    fn write_head(&self, out: &mut Vec<u8>) -> Result<Stage, DecodeError> {
        let header = |wanted: &[u8]| {
            let mut headers = lines(&self.head).filter_map(split_header);
            headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value)
        };
        let status: &[u8] = match header(b"status") {
            Some(status) => status,
            None if header(b"location").is_some() => b"302 Found",
            None => b"200 OK",
        };
        if !matches!(status, [b'2'..=b'9', b'0'..=b'9', b'0'..=b'9', ..]) {
            return Err(DecodeError::Status);
        }

        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(status);
        out.extend_from_slice(b"\r\nConnection: close\r\n");
        for line in lines(&self.head) {
            if !split_header(line).is_some_and(|(name, _)| is_one_of(name, &OWN_HEADERS)) {
                out.extend_from_slice(line);
                out.extend_from_slice(b"\r\n");
            }
        }

        let stage = if self.is_head_request || matches!(&status[..3], b"204" | b"304") {
            Stage::Discarded
        } else if header(b"content-length").is_some() {
            Stage::Sized
        } else {
            out.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
            Stage::Chunked
        };
        out.extend_from_slice(b"\r\n");
        Ok(stage)
    }

    fn write_body(&self, data: &[u8], out: &mut Vec<u8>) {
        match self.stage {
            Stage::Sized => out.extend_from_slice(data),
            Stage::Chunked if !data.is_empty() => chunk(out, data),
            _ => {}
        }
    }

    fn end(&mut self, out: &mut Vec<u8>) -> Result<(), DecodeError> {
        match std::mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Head => return Err(DecodeError::NoHead),
            Stage::Chunked => out.extend_from_slice(b"0\r\n\r\n"),
            _ => {}
        }
        Ok(())
    }
}
