//! Finds the boundaries of RESP2 and RESP3 replies, without decoding their values.

use shards::number;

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
            // A negative length is the null of RESP2.
            let length = || {
                split_header(rest).map(|(len, _)| usize::try_from(len).ok()).ok_or(MalformedReply)
            };
            let (body, children) = match rest[0] {
                b'$' | b'=' | b'!' => (length()?.map_or(0, |len| len + 2), 0),
                b'*' | b'~' | b'>' => (0, length()?.unwrap_or(0)),
                b'%' => (0, 2 * length()?.unwrap_or(0)),
                b'+' | b'-' | b':' | b',' | b'_' | b'#' | b'(' => (0, 0),
                _ => return Err(MalformedReply),
            };
            if rest.len() - newline - 1 < body {
                return Ok(None);
            }
            self.offset += newline + 1 + body;
            self.missing = (self.missing - 1).checked_add(children).ok_or(MalformedReply)?;
        }
        Ok(Some(self.offset))
    }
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
        let mut scanner = ReplyScanner::default();
        for reply in [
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
            let followed = format!("{reply}+next\r\n");
            assert_eq!(scanner.advance(followed.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
        }
        for malformed in ["?\r\n", "$x\r\n", "\n", "*1\n"] {
            assert_eq!(ReplyScanner::default().advance(malformed.as_bytes()), Err(MalformedReply));
        }
    }
}
