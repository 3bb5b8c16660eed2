//! Finds where the replies in a byte stream end, without decoding them.

#![forbid(unsafe_code)]

/// A byte stream that is not RESP2 or RESP3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MalformedReply;

/// The progress within an incomplete reply, so that each byte is examined once.
#[derive(Debug, Default)]
pub(crate) struct ReplyEnds {
    position: usize,
    /// Values that the reply still lacks, beyond the one at `position`.
    missing: usize,
}

impl ReplyEnds {
    /// The length of the reply at the start of `bytes`, once it is complete. Until then, each call
    /// must pass the same bytes and possibly more.
    pub(crate) fn next(&mut self, bytes: &[u8]) -> Result<Option<usize>, MalformedReply> {
        loop {
            let rest = &bytes[self.position..];
            let Some(end) = rest.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
            let length = || {
                let digits = rest.get(1..end.saturating_sub(1)).ok_or(MalformedReply)?;
                let number = std::str::from_utf8(digits).ok().and_then(|it| it.parse::<i32>().ok());
                number.map(|it| usize::try_from(it).ok()).ok_or(MalformedReply)
            };
            let (body, elements) = match rest[0] {
                b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(' => (0, 0),
                b'$' | b'=' | b'!' => (length()?.map_or(0, |len| len + 2), 0),
                b'*' | b'~' | b'>' => (0, length()?.unwrap_or(0)),
                b'%' => (0, 2 * length()?.unwrap_or(0)),
                _ => return Err(MalformedReply),
            };
            if rest.len() < end + 1 + body {
                return Ok(None);
            }
            self.position += end + 1 + body;
            match (self.missing + elements).checked_sub(1) {
                Some(missing) => self.missing = missing,
                None => return Ok(Some(std::mem::take(&mut self.position))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_ends_at_its_last_byte() {
        let mut ends = ReplyEnds::default();
        for reply in [
            "+OK\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$4\r\n\r\n*1\r\n",
            "*3\r\n:1\r\n*2\r\n$0\r\n\r\n_\r\n-ERR x\r\n",
            "%1\r\n=5\r\ntxt:a\r\n~1\r\n,1.5\r\n",
        ] {
            let bytes = [reply, "+next\r\n"].concat().into_bytes();
            (0..reply.len()).for_each(|len| assert_eq!(ends.next(&bytes[..len]), Ok(None)));
            assert_eq!(ends.next(&bytes), Ok(Some(reply.len())), "{reply}");
        }
        for bytes in ["\n", "?\r\n", "$\n", "*x\r\n"] {
            assert_eq!(ReplyEnds::default().next(bytes.as_bytes()), Err(MalformedReply));
        }
    }
}
