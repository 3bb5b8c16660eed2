//! Finds the boundaries of RESP2 and RESP3 replies, without decoding their values.

use store::number;

/// A byte stream that is not RESP2 or RESP3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed reply")]
pub(crate) struct MalformedReply;

/// Measures one reply after the other, and resumes inside an incomplete one.
#[derive(Debug, Default)]
pub(crate) struct ReplyScanner {
    /// Offset of the next value in the current reply.
    offset: usize,
    /// Values that the current reply still lacks; 0 between replies.
    missing: usize,
}

impl ReplyScanner {
    /// Returns the length of the reply at the start of `input`, or `None` if it is incomplete.
    /// Until then, each call must pass the same bytes and possibly more.
    pub(crate) fn advance(&mut self, input: &[u8]) -> Result<Option<usize>, MalformedReply> {
        if self.missing == 0 {
            (self.offset, self.missing) = (0, 1);
        }
        while self.missing > 0 {
            let rest = &input[self.offset..];
            let Some(newline) = rest.iter().position(|byte| *byte == b'\n') else {
                return Ok(None);
            };
            let (body, children) = extent(rest)?;
            if rest.len() - newline - 1 < body {
                return Ok(None);
            }
            self.offset += newline + 1 + body;
            self.missing = (self.missing - 1).checked_add(children).ok_or(MalformedReply)?;
        }
        Ok(Some(self.offset))
    }
}

/// Finds the ends of the replies in a stream, without keeping their bytes.
#[derive(Debug, Default)]
pub(crate) struct ReplyCounter {
    /// The beginning of the current value's first line.
    line: Vec<u8>,
    /// Bytes that the current string still lacks.
    body: usize,
    /// Values that the current reply still lacks.
    missing: usize,
    type_byte: u8,
}

impl ReplyCounter {
    /// Length of a line's beginning that holds any type and length.
    const HEADER_BYTES: usize = 24;

    /// Whether the stream so far ends with a complete reply.
    pub(crate) fn is_between_replies(&self) -> bool {
        self.line.is_empty() && self.body == 0 && self.missing == 0
    }

    /// Consumes the next bytes of the stream, and calls `on_reply` with the type byte of each reply
    /// that they complete.
    pub(crate) fn advance(
        &mut self,
        mut bytes: &[u8],
        mut on_reply: impl FnMut(u8),
    ) -> Result<(), MalformedReply> {
        while !bytes.is_empty() {
            let mut len = self.body.min(bytes.len());
            if len > 0 {
                self.body -= len;
            } else {
                let newline = bytes.iter().position(|byte| *byte == b'\n');
                len = newline.map_or(bytes.len(), |at| at + 1);
                self.line
                    .extend_from_slice(&bytes[..len.min(Self::HEADER_BYTES - self.line.len())]);
                if newline.is_some() {
                    self.end_line()?;
                }
            }
            bytes = &bytes[len..];
            if self.is_between_replies() {
                on_reply(self.type_byte);
            }
        }
        Ok(())
    }

    fn end_line(&mut self) -> Result<(), MalformedReply> {
        if self.missing == 0 {
            (self.missing, self.type_byte) = (1, self.line[0]);
        }
        let (body, children) = extent(&self.line)?;
        self.body = body;
        self.missing = (self.missing - 1).checked_add(children).ok_or(MalformedReply)?;
        self.line.clear();
        Ok(())
    }
}

/// The numbers of bytes and of nested values that follow the first line of `value`.
#[inline]
fn extent(value: &[u8]) -> Result<(usize, usize), MalformedReply> {
    // A negative length is the null of RESP2.
    let length =
        || split_header(value).map(|(len, _)| usize::try_from(len).ok()).ok_or(MalformedReply);
    Ok(match value[0] {
        b'$' | b'=' | b'!' => (length()?.map_or(0, |len| len + 2), 0),
        b'*' | b'~' | b'>' => (0, length()?.unwrap_or(0)),
        b'%' => (0, 2 * length()?.unwrap_or(0)),
        b'+' | b'-' | b':' | b',' | b'_' | b'#' | b'(' => (0, 0),
        _ => return Err(MalformedReply),
    })
}

/// Splits a value into the number on its first line and the bytes after that line.
pub(crate) fn split_header(frame: &[u8]) -> Option<(i64, &[u8])> {
    let end = frame.iter().position(|byte| *byte == b'\r')?;
    Some((number::integer(frame.get(1..end)?)?, frame.get(end + 2..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_complete_with_its_last_byte_and_no_earlier() {
        let (mut scanner, mut counter) = (ReplyScanner::default(), ReplyCounter::default());
        for reply in [
            "-ERR a line that is longer than any header\r\n",
            "+OK\r\n",
            "$-1\r\n",
            "!3\r\nERR\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$0\r\n\r\n",
            "$4\r\n\r\n*1\r\n",
            "*2\r\n*1\r\n:1\r\n-ERR no\r\n",
            "%2\r\n+a\r\n,1.5\r\n=5\r\ntxt:b\r\n~2\r\n_\r\n#t\r\n",
        ] {
            for len in 0..reply.len() {
                assert_eq!(scanner.advance(&reply.as_bytes()[..len]), Ok(None), "{reply:?} {len}");
            }
            for size in [1, 3, reply.len()] {
                let mut types = Vec::new();
                for piece in reply.as_bytes().chunks(size) {
                    assert!(types.is_empty(), "{reply:?} ended early");
                    counter.advance(piece, |type_byte| types.push(type_byte)).unwrap();
                }
                assert_eq!(types, [reply.as_bytes()[0]], "{reply:?}");
            }
            let followed = format!("{reply}+next\r\n");
            assert_eq!(scanner.advance(followed.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
        }
        for malformed in ["?\r\n", "$x\r\n", "\n", "*1\n"] {
            assert_eq!(ReplyScanner::default().advance(malformed.as_bytes()), Err(MalformedReply));
        }
    }
}
