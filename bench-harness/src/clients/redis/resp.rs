//! The client side of RESP: encodes requests and finds the end of each reply.
//!
//! The scanner examines only lengths and line ends, and keeps each reply's type, length and first
//! bytes. It handles RESP2 and RESP3, with aggregates of any depth.

/// Appends one request, as every client sends it: an array of bulk strings.
pub(crate) fn request(out: &mut Vec<u8>, args: &[&[u8]]) {
    head(out, b'*', args.len());
    args.iter().for_each(|arg| bulk(out, arg));
}

/// Appends one bulk string.
pub(crate) fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    head(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends the line that begins an array or a bulk string.
pub(crate) fn head(out: &mut Vec<u8>, kind: u8, n: usize) {
    let (mut digits, mut at, mut left) = ([0; 20], 20, n);
    loop {
        at -= 1;
        digits[at] = b'0' + (left % 10) as u8;
        left /= 10;
        if left == 0 {
            break;
        }
    }
    out.push(kind);
    out.extend_from_slice(&digits[at..]);
    out.extend_from_slice(b"\r\n");
}

/// Maximum length of a reply line, such as an error message.
const MAX_LINE_BYTES: usize = 64 << 10;
/// Bytes kept of each reply: enough for an error code or a value's key number.
const START_BYTES: usize = 24;

/// Summary of one complete reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reply {
    /// The RESP type byte.
    pub(crate) kind: u8,
    /// Length of a bulk string or aggregate. `None` for null.
    pub(crate) len: Option<u64>,
    start: [u8; START_BYTES],
    start_len: u8,
}

impl Reply {
    /// The first bytes of an error, a simple string or a bulk string.
    pub(crate) fn start(&self) -> &[u8] {
        &self.start[..self.start_len.into()]
    }

    /// The error code (first word), if the reply is an error.
    pub(crate) fn error(&self) -> Option<String> {
        let word = || self.start().split(|byte| *byte == b' ').next().unwrap_or_default();
        matches!(self.kind, b'-' | b'!').then(|| String::from_utf8_lossy(word()).into_owned())
    }

    fn keep(&mut self, bytes: &[u8]) {
        let from = usize::from(self.start_len);
        let n = bytes.len().min(START_BYTES - from);
        self.start[from..from + n].copy_from_slice(&bytes[..n]);
        self.start_len += n as u8;
    }
}

/// Error for input that is not valid RESP.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NotResp;

/// Incremental scanner that finds the ends of replies, however the bytes are split.
#[derive(Debug, Default)]
pub(crate) struct Scanner {
    /// Bytes of an incomplete line.
    line: Vec<u8>,
    /// Bytes left of the current bulk string, including its CRLF.
    skip: u64,
    /// Aggregate elements still expected in the current reply, at all depths.
    elements: u64,
    in_reply: bool,
    reply: Reply,
    /// The whole text of the latest error reply.
    error: Vec<u8>,
}

impl Scanner {
    /// The text of the latest error reply.
    pub(super) fn error(&self) -> &[u8] {
        &self.error
    }

    /// Consumes bytes up to the end of one reply. Returns the number consumed, and the reply if it
    /// is complete.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> Result<(usize, Option<Reply>), NotResp> {
        let mut used = 0;
        while used < bytes.len() {
            let rest = &bytes[used..];
            let ended = if self.skip > 0 {
                let n = self.skip.min(rest.len() as u64) as usize;
                used += n;
                self.pass(&rest[..n])
            } else {
                let end = rest.iter().position(|byte| *byte == b'\n');
                let part = &rest[..end.map_or(rest.len(), |at| at + 1)];
                used += part.len();
                if self.line.len() + part.len() > MAX_LINE_BYTES {
                    return Err(NotResp);
                }
                self.line_part(part, end.is_some())?
            };
            if ended {
                self.in_reply = false;
                return Ok((used, Some(std::mem::take(&mut self.reply))));
            }
        }
        Ok((used, None))
    }

    /// Consumes bytes of a bulk string. Returns whether the reply has ended.
    fn pass(&mut self, bytes: &[u8]) -> bool {
        if self.elements == 0 {
            // Exclude the trailing CRLF.
            let left = usize::try_from(self.skip.saturating_sub(2)).unwrap_or(usize::MAX);
            self.reply.keep(&bytes[..bytes.len().min(left)]);
        }
        self.skip -= bytes.len() as u64;
        self.skip == 0 && self.element()
    }

    fn line_part(&mut self, part: &[u8], whole: bool) -> Result<bool, NotResp> {
        if !whole {
            self.line.extend_from_slice(part);
            return Ok(false);
        }
        if self.line.is_empty() {
            return self.whole_line(part);
        }
        let mut line = std::mem::take(&mut self.line);
        line.extend_from_slice(part);
        let ended = self.whole_line(&line);
        line.clear();
        self.line = line;
        ended
    }

    /// Consumes one complete line. Returns whether it ends the reply.
    fn whole_line(&mut self, line: &[u8]) -> Result<bool, NotResp> {
        let line = line.strip_suffix(b"\r\n").ok_or(NotResp)?;
        let (&kind, rest) = line.split_first().ok_or(NotResp)?;
        let outermost = !self.in_reply;
        self.in_reply = true;
        if outermost {
            self.reply.kind = kind;
            self.error.clear();
        }
        match kind {
            b'+' | b':' | b'_' | b',' | b'#' | b'(' | b'-' => {
                if outermost {
                    self.reply.keep(rest);
                    if kind == b'-' {
                        rest.clone_into(&mut self.error);
                    }
                }
                Ok(self.element())
            }
            b'$' | b'=' | b'!' => {
                let len = length(rest)?;
                if outermost {
                    self.reply.len = len;
                }
                match len {
                    Some(n) => {
                        self.skip = n + 2;
                        Ok(false)
                    }
                    None => Ok(self.element()),
                }
            }
            b'*' | b'~' | b'>' | b'%' => {
                let len = length(rest)?;
                if outermost {
                    self.reply.len = len;
                }
                match len {
                    Some(0) | None => Ok(self.element()),
                    Some(n) => {
                        let added = if kind == b'%' { 2 * n } else { n };
                        self.elements = self.elements.checked_add(added).ok_or(NotResp)?;
                        // The aggregate itself is counted by its last element.
                        self.elements -= u64::from(!outermost);
                        Ok(false)
                    }
                }
            }
            _ => Err(NotResp),
        }
    }

    /// Records that one non-aggregate RESP element is complete. Returns whether it was the last one
    /// of the reply.
    fn element(&mut self) -> bool {
        self.elements = self.elements.saturating_sub(1);
        self.elements == 0
    }
}

/// Parses a length. Returns `None` for the RESP2 null.
fn length(digits: &[u8]) -> Result<Option<u64>, NotResp> {
    if digits == b"-1" {
        return Ok(None);
    }
    if digits.is_empty() || digits.len() > 12 || !digits.iter().all(u8::is_ascii_digit) {
        return Err(NotResp);
    }
    Ok(Some(digits.iter().fold(0, |n, digit| n * 10 + u64::from(digit - b'0'))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn scan(pieces: &[&[u8]]) -> Result<Vec<Reply>, NotResp> {
        let (mut scanner, mut found) = (Scanner::default(), Vec::new());
        for piece in pieces {
            let mut rest = *piece;
            while !rest.is_empty() {
                let (used, reply) = scanner.take(rest)?;
                found.extend(reply);
                rest = &rest[used..];
            }
        }
        Ok(found)
    }

    /// Scans `bytes` and asserts that the replies found have the type bytes in `kinds`.
    #[track_caller]
    fn check(bytes: &[u8], kinds: &str) {
        let found: String = scan(&[bytes]).unwrap().iter().map(|r| char::from(r.kind)).collect();
        assert_eq!(found, kinds, "{}", bytes.escape_ascii());
    }

    #[test]
    fn finds_the_end_of_each_reply_type() {
        check(b"+OK\r\n:1\r\n$3\r\nabc\r\n$-1\r\n*-1\r\n_\r\n", "+:$$*_");
        check(b"-ERR no\r\n+OK\r\n", "-+");
        check(b"*2\r\n$1\r\na\r\n*2\r\n:1\r\n-ERR inside\r\n+next\r\n", "*+");
        check(b"*0\r\n*2\r\n*0\r\n*1\r\n*0\r\n+x\r\n", "**+");
        check(b"%1\r\n+a\r\n$2\r\n\r\n\r\n~1\r\n#t\r\n,1.5\r\n", "%~,");
        check(b"$5\r\n+\r\n-\n\r\n!3\r\nERR\r\n", "$!");
        check(b"$3\r\nab", "");
    }

    #[test]
    fn keeps_length_prefix_and_error_code() {
        let long = b"$30\r\nabcdefghijklmnopqrstuvwxyz0123\r\n$2\r\nab\r\n$0\r\n\r\n$-1\r\n";
        let found = scan(&[long]).unwrap();
        assert_eq!(found[0].start(), b"abcdefghijklmnopqrstuvwx");
        assert_eq!((found[0].len, found[1].start()), (Some(30), &b"ab"[..]));
        assert_eq!((found[2].len, found[2].start(), found[3].len), (Some(0), &b""[..], None));
        let errors = scan(&[b"-WRONGTYPE no\r\n!6\r\nOOM no\r\n+OK\r\n"]).unwrap();
        let errors: Vec<_> = errors.iter().map(Reply::error).collect();
        assert_eq!(errors, [Some("WRONGTYPE".into()), Some("OOM".into()), None]);
    }

    #[test]
    fn malformed_replies_are_errors() {
        for bytes in [&b"HTTP/1.1 200 OK\r\n"[..], b"$x\r\n", b"\r\n", b"+OK\n", b"*-2\r\n"] {
            assert_eq!(scan(&[bytes]), Err(NotResp), "{}", bytes.escape_ascii());
        }
        assert_eq!(scan(&[&[b'+'; MAX_LINE_BYTES + 1]]), Err(NotResp));
    }

    proptest! {
        #[test]
        fn parsing_is_independent_of_chunking(cuts in proptest::collection::vec(0usize..80, 0..8)) {
            let whole: &[u8] = b"*2\r\n$4\r\nab\r\n\r\n%1\r\n+k\r\n*2\r\n:1\r\n*0\r\n-ERR x\r\n$-1\r\n$3\r\nabc\r\n+OK\r\n";
            let mut cuts: Vec<usize> = cuts.into_iter().map(|c| c.min(whole.len())).collect();
            cuts.extend([0, whole.len()]);
            cuts.sort_unstable();
            let pieces: Vec<&[u8]> = cuts.windows(2).map(|w| &whole[w[0]..w[1]]).collect();
            prop_assert_eq!(scan(&pieces), scan(&[whole]));
        }
    }
}
