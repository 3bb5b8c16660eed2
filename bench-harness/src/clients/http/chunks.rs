//! Incremental parser of the chunked transfer coding (RFC 9112 section 7.1).

use super::super::ProtocolError;

const NO_CHUNK: ProtocolError = ProtocolError("invalid chunk size in an HTTP response");

/// Parser state within a chunked body.
#[derive(Debug)]
pub(super) struct Chunks {
    state: State,
    size: u64,
    digits: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Reading the chunk size.
    Size,
    /// Skipping the chunk extension, up to the end of the line.
    Extension,
    Data,
    /// Reading the CRLF after the chunk data.
    DataEnd,
    /// Reading a trailer line, with the number of bytes received so far, excluding CR.
    Trailer(u32),
}

impl Default for Chunks {
    fn default() -> Self {
        Self { state: State::Size, size: 0, digits: 0 }
    }
}

impl Chunks {
    /// Consumes bytes up to the end of the body. Returns the number consumed, and whether the body
    /// has ended.
    pub(super) fn take(
        &mut self,
        bytes: &[u8],
        content: &mut impl FnMut(&[u8]),
    ) -> Result<(usize, bool), ProtocolError> {
        let mut used = 0;
        while let Some(&byte) = bytes.get(used) {
            if self.state == State::Data {
                let rest = &bytes[used..];
                let n = self.size.min(rest.len() as u64) as usize;
                content(&rest[..n]);
                self.size -= n as u64;
                used += n;
                if self.size == 0 {
                    self.state = State::DataEnd;
                }
                continue;
            }
            used += 1;
            if self.step(byte)? {
                return Ok((used, true));
            }
        }
        Ok((used, false))
    }

    /// Consumes one framing byte. Returns whether it ends the body.
    fn step(&mut self, byte: u8) -> Result<bool, ProtocolError> {
        self.state = match (self.state, byte) {
            (State::Size, b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F') if self.digits < 15 => {
                let digit = char::from(byte).to_digit(16).unwrap_or_default();
                (self.size, self.digits) = (self.size * 16 + u64::from(digit), self.digits + 1);
                State::Size
            }
            (State::Size, b';' | b' ' | b'\t' | b'\r') if self.digits > 0 => State::Extension,
            (State::Size, b'\n') if self.digits > 0 => self.line_ended(),
            (State::Extension, b'\n') => self.line_ended(),
            (State::Extension, _) => State::Extension,
            (State::DataEnd, b'\r') => State::DataEnd,
            (State::DataEnd, b'\n') => State::Size,
            (State::Trailer(0), b'\n') => return Ok(true),
            (State::Trailer(_), b'\n') => State::Trailer(0),
            (State::Trailer(n), b'\r') => State::Trailer(n),
            (State::Trailer(n), _) => State::Trailer(n.saturating_add(1)),
            _ => return Err(NO_CHUNK),
        };
        Ok(false)
    }

    fn line_ended(&mut self) -> State {
        self.digits = 0;
        if self.size == 0 { State::Trailer(0) } else { State::Data }
    }
}
