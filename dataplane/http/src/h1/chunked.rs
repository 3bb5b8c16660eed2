//! Incremental parser of the chunked transfer coding (RFC 9112 section 7.1).
//!
//! Buffers nothing: the caller retains an incomplete trailer section. Chunk extensions are
//! validated and dropped (section 7.1.1).
//!
//! ```text
//! Size --CR--> SizeLf --LF, size > 0--> Data --> DataCr --CR--> DataLf --LF--> Size
//!   \--;--> extension --CR--^    \--LF, size 0--> Trailers --empty line--> Done
//! ```

use super::scan::{self, Line, Stop};
use crate::body::BodyEvent;
use crate::bytes::{self, TOKEN};
use crate::{HeadLimits, ParseError, Sender};

/// Maximum hex digits of a chunk size, including leading zeros. 16 digits hold any u64.
const MAX_DIGITS: u8 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Size,
    SizeLf,
    Extension(Extension),
    Data,
    DataCr,
    DataLf,
    Trailers,
    Done,
}

/// Parser state within the chunk extensions,
/// `*( BWS ";" BWS name [ BWS "=" BWS ( token / quoted-string ) ] )`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extension {
    /// Whitespace after the chunk size or an extension value, which a semicolon must follow.
    BeforeSemicolon,
    BeforeName,
    Name,
    AfterName,
    BeforeValue,
    Value,
    Quoted,
    Escaped,
    AfterQuoted,
}

/// Parser state of one chunked body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunked {
    state: State,
    sender: Sender,
    digits: u8,
    /// The current chunk's size while it is parsed, then its remaining bytes.
    left: u64,
    /// Number of bytes that chunk extensions and trailers may still take up.
    budget: u32,
    /// Number of trailer lines that may still follow.
    lines: u32,
    /// While the trailer section is incomplete: the offset of its first incomplete line, where
    /// parsing resumes.
    at: u32,
    looked: u32,
}

impl Chunked {
    /// Starts parsing a chunked body.
    pub fn new(limits: &HeadLimits, sender: Sender) -> Self {
        Self {
            state: State::Size,
            sender,
            digits: 0,
            left: 0,
            budget: limits.head_bytes as u32,
            lines: limits.fields as u32,
            at: 0,
            looked: 0,
        }
    }

    /// Whether the chunked body is complete, including its trailers.
    pub fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// The bytes that are left of the current chunk's data.
    pub fn data_left(&self) -> u64 {
        if self.state == State::Data { self.left } else { 0 }
    }

    /// Consumes `len` bytes of chunk data without reading them. `len` must be between 1 and
    /// [`Self::data_left`].
    #[inline]
    pub fn skip(&mut self, len: u64) {
        self.left -= len;
        if self.left == 0 {
            self.state = State::DataCr;
        }
    }

    /// Decodes the next part of a chunked body; see [`crate::Body::next`].
    ///
    /// # Errors
    /// If the chunked coding is malformed or exceeds the limits.
    pub fn next(&mut self, bytes: &[u8]) -> Result<(usize, BodyEvent), ParseError> {
        let mut at = 0;
        loop {
            match self.state {
                State::Data => {
                    let rest = (bytes.len() - at) as u64;
                    if rest == 0 {
                        return Ok((at, BodyEvent::More));
                    }
                    let end = at + self.left.min(rest) as usize;
                    self.skip((end - at) as u64);
                    return Ok((end, BodyEvent::Data(at..end)));
                }
                State::Trailers => return self.trailers(&bytes[at..], at),
                State::Done => return Ok((at, BodyEvent::End { trailers: at..at })),
                _ => match bytes.get(at) {
                    Some(byte) => self.state = self.step(*byte)?,
                    None => return Ok((at, BodyEvent::More)),
                },
            }
            at += 1;
        }
    }

    /// Consumes one framing byte.
    #[inline]
    fn step(&mut self, byte: u8) -> Result<State, ParseError> {
        match (self.state, byte) {
            (State::Size, _) => self.size(byte),
            (State::SizeLf, b'\n') if self.left == 0 => Ok(State::Trailers),
            (State::SizeLf, b'\n') => Ok(State::Data),
            (State::SizeLf, _) => Err(ParseError::BareCr),
            (State::DataCr, b'\r') => Ok(State::DataLf),
            (State::DataLf, b'\n') => {
                (self.digits, self.left) = (0, 0);
                Ok(State::Size)
            }
            (State::Extension(extension), _) => self.extension(extension, byte),
            _ => Err(ParseError::ChunkEnd),
        }
    }

    fn size(&mut self, byte: u8) -> Result<State, ParseError> {
        if let Some(digit) = bytes::hex(byte) {
            if self.digits == MAX_DIGITS {
                return Err(ParseError::ChunkSizeTooLarge);
            }
            self.digits += 1;
            self.left = self.left << 4 | u64::from(digit);
            return Ok(State::Size);
        }
        match byte {
            _ if self.digits == 0 => Err(ParseError::ChunkSize),
            b'\r' => Ok(State::SizeLf),
            b'\n' => Err(ParseError::BareLf),
            b';' => self.extended(Extension::BeforeName),
            // White space that no extension follows is not in the grammar.
            b' ' | b'\t' => self.extended(Extension::BeforeSemicolon),
            _ => Err(ParseError::ChunkSize),
        }
    }

    /// Counts one byte of a chunk extension against the size limit. RFC 9112 section 7.1.1 asks
    /// servers to limit extensions.
    fn extended(&mut self, next: Extension) -> Result<State, ParseError> {
        self.budget = self.budget.checked_sub(1).ok_or(ParseError::ChunkExtensionsTooLarge)?;
        Ok(State::Extension(next))
    }

    fn extension(&mut self, state: Extension, byte: u8) -> Result<State, ParseError> {
        use Extension::{
            AfterName, AfterQuoted, BeforeName, BeforeSemicolon, BeforeValue, Escaped, Name,
            Quoted, Value,
        };
        let token = bytes::class(byte) & TOKEN != 0;
        let next = match (state, byte) {
            (_, b'\n') => return Err(ParseError::BareLf),
            (Name | Value | AfterQuoted, b'\r') => return Ok(State::SizeLf),
            // Some servers pad chunk sizes with spaces.
            (BeforeSemicolon, b'\r') if self.sender == Sender::Server => return Ok(State::SizeLf),
            (BeforeSemicolon, b'\r') => return Err(ParseError::ChunkSize),
            (Quoted, b'"') => AfterQuoted,
            (Quoted, b'\\') => Escaped,
            (Quoted | Escaped, _) if bytes::in_value(byte) => Quoted,
            (Name, _) if token => Name,
            (Value, _) if token => Value,
            (BeforeName, _) if token => Name,
            (BeforeValue, _) if token => Value,
            (BeforeValue, b'"') => Quoted,
            (Name | AfterName, b'=') => BeforeValue,
            (Name | AfterName | Value | AfterQuoted | BeforeSemicolon, b';') => BeforeName,
            (Name | AfterName, b' ' | b'\t') => AfterName,
            (Value | AfterQuoted | BeforeSemicolon, b' ' | b'\t') => BeforeSemicolon,
            (BeforeName | BeforeValue, b' ' | b'\t') => state,
            _ => return Err(ParseError::ChunkExtension),
        };
        self.extended(next)
    }

    /// Parses the trailer section once it is complete in `rest`, which starts at offset `from`.
    fn trailers(&mut self, rest: &[u8], from: usize) -> Result<(usize, BodyEvent), ParseError> {
        let window = &rest[..rest.len().min(self.budget as usize)];
        let full = window.len() == self.budget as usize;
        let unread = window.get(self.looked as usize..).unwrap_or_default();
        if self.looked != 0 && !full && !unread.contains(&b'\n') {
            self.looked = window.len() as u32;
            return Ok((from, BodyEvent::More));
        }
        loop {
            match scan::field_line(window, self.at as usize, self.sender) {
                Ok(Line::Fold { .. }) if self.at == 0 => return Err(ParseError::ObsFold),
                Ok(Line::Field { next, .. } | Line::Fold { next, .. }) => {
                    self.lines = self.lines.checked_sub(1).ok_or(ParseError::TooManyFields)?;
                    self.at = next as u32;
                }
                Ok(Line::End { next }) => {
                    self.state = State::Done;
                    return Ok((from + next, BodyEvent::End { trailers: from..from + next }));
                }
                Err(Stop::Short { .. }) if full => return Err(ParseError::TrailersTooLarge),
                Err(Stop::Short { .. }) => {
                    self.looked = window.len() as u32;
                    return Ok((from, BodyEvent::More));
                }
                Err(Stop::Bad(error)) => return Err(error),
            }
        }
    }
}
