//! Counts requests in a byte stream without parsing them, and supplies constant replies.

/// Maximum number of canned replies per send, which limits the pipeline depth that the server
/// supports.
const MAX_REPLIES: usize = 4096;
/// Maximum size of the replies in one send, which limits the pipeline depth for large replies.
const MAX_REPLY_BYTES: usize = 16 << 20;
/// Maximum size of a connection's first RESP command, which is the only one that is buffered and
/// parsed.
const MAX_REQUEST_BYTES: usize = 16 << 20;

/// Counts one connection's requests and supplies their replies.
pub(super) struct Counter {
    how: How,
    reply_len: usize,
    /// Repeated copies of the reply, so that any batch of replies is one slice. It grows with the
    /// largest batch.
    replies: Vec<u8>,
}

enum How {
    /// RESP parser state before the first command is complete.
    First { seen: Vec<u8>, value_bytes: usize },
    /// RESP parser state for commands of `len` bytes each; `into` bytes of the current one have
    /// been received.
    Fixed { len: usize, into: usize },
    /// HTTP parser state, in which each empty line ends a request. Holds the last four bytes
    /// received.
    HeadEnd(u32),
}

impl Counter {
    /// Counts RESP commands. Only the first is parsed, so all must have the same name and length.
    pub(super) fn resp(value_bytes: usize) -> Self {
        let how = How::First { seen: Vec::new(), value_bytes };
        Self { how, reply_len: 0, replies: Vec::new() }
    }

    /// Creates a counter of HTTP request heads, which answers each with a body of `body_bytes`
    /// bytes. The body consists of its own byte offsets in hex, so that a client notices if a proxy
    /// reorders it.
    pub(super) fn http(body_bytes: usize) -> Self {
        let mut body: String = (0..body_bytes).step_by(8).map(|at| format!("{at:08x}")).collect();
        body.truncate(body_bytes);
        let reply = format!("HTTP/1.1 200 OK\r\nContent-Length: {body_bytes}\r\n\r\n{body}");
        let mut counter = Self { how: How::HeadEnd(0), reply_len: 0, replies: Vec::new() };
        counter.answer_with(reply.as_bytes());
        counter
    }

    fn answer_with(&mut self, reply: &[u8]) {
        (self.reply_len, self.replies) = (reply.len(), reply.to_vec());
    }

    /// Returns the replies to the requests that end within `bytes`.
    pub(super) fn replies(&mut self, bytes: &[u8]) -> Result<&[u8], &'static str> {
        let count = match &mut self.how {
            How::First { seen, value_bytes } => {
                seen.extend_from_slice(bytes);
                let Some((len, name)) = first_command(seen)? else { return Ok(b"") };
                let (count, into) = (seen.len() / len, seen.len() % len);
                let reply = match name.to_ascii_uppercase().as_slice() {
                    b"GET" => format!("${value_bytes}\r\n{}\r\n", "x".repeat(*value_bytes)),
                    b"PING" => "+PONG\r\n".into(),
                    b"INCR" => ":1\r\n".into(),
                    _ => "+OK\r\n".into(),
                };
                self.answer_with(reply.as_bytes());
                self.how = How::Fixed { len, into };
                count
            }
            How::Fixed { len, into } => {
                let total = *into + bytes.len();
                // Two spot checks per receive soon detect commands of different lengths.
                let first = if *into == 0 { 0 } else { *len - *into };
                *into = total % *len;
                let last = bytes.len().saturating_sub(*into);
                let begins = |at: usize| bytes.get(at).is_none_or(|byte| *byte == b'*');
                if !begins(first) || (last >= first && !begins(last)) {
                    return Err("expected commands of one length on each connection");
                }
                total / *len
            }
            How::HeadEnd(last) => {
                let end = u32::from_be_bytes(*b"\r\n\r\n");
                let mut count = 0;
                for byte in bytes {
                    *last = *last << 8 | u32::from(*byte);
                    count += usize::from(*last == end);
                }
                count
            }
        };
        let length = count * self.reply_len;
        if count > MAX_REPLIES || (count > 1 && length > MAX_REPLY_BYTES) {
            return Err("the pipeline is too deep");
        }
        while self.replies.len() < length {
            self.replies.extend_from_within(..self.reply_len);
        }
        Ok(&self.replies[..length])
    }
}

/// Parses the length and name of the first command, once it is complete.
fn first_command(bytes: &[u8]) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
    const NO_COMMAND: &str = "expected commands as clients send them, in arrays";
    if bytes.len() > MAX_REQUEST_BYTES {
        return Err("expected commands of at most 16 MiB");
    }
    let mut at = 0;
    let mut line = |kind: u8| -> Result<Option<(usize, usize)>, &'static str> {
        let Some(end) = bytes[at..].iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        let text = std::str::from_utf8(&bytes[at..at + end]).map_err(|_| NO_COMMAND)?;
        let number =
            text.strip_prefix(char::from(kind)).and_then(|text| text.trim_end().parse().ok());
        let number: usize = number.ok_or(NO_COMMAND)?;
        at += end + 1;
        let begin = at;
        if kind == b'$' {
            at = at.saturating_add(number).saturating_add(2);
        }
        Ok((at <= bytes.len()).then_some((number, begin)))
    };
    let Some((words, _)) = line(b'*')? else { return Ok(None) };
    let mut name = Vec::new();
    for word in 0..words {
        let Some((len, begin)) = line(b'$')? else { return Ok(None) };
        if word == 0 {
            name = bytes[begin..begin + len].to_vec();
        }
    }
    Ok(Some((at, name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$2\r\nab\r\n";

    /// Collects the replies to a stream that arrives in reads of `piece` bytes.
    fn response(mut counter: Counter, stream: &[u8], piece: usize) -> Vec<u8> {
        stream.chunks(piece).flat_map(|part| counter.replies(part).unwrap().to_vec()).collect()
    }

    #[test]
    fn request_count_is_independent_of_chunking() {
        let heads = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".repeat(5);
        let http = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n0000000000".repeat(5);
        for piece in 1..80 {
            let got = response(Counter::resp(3), &GET.repeat(5), piece);
            assert_eq!(got, b"$3\r\nxxx\r\n".repeat(5), "pieces of {piece}");
            assert_eq!(response(Counter::http(10), &heads, piece), http, "pieces of {piece}");
        }
    }

    #[test]
    fn the_first_command_decides_the_reply() {
        for (command, reply) in [
            (&b"*1\r\n$4\r\nping\r\n"[..], &b"+PONG\r\n"[..]),
            (b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n", b":1\r\n"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$3\r\n\r\n\r\r\n", b"+OK\r\n"),
        ] {
            assert_eq!(response(Counter::resp(3), &command.repeat(2), 7), reply.repeat(2));
        }
    }

    #[test]
    fn a_value_of_one_mebibyte_is_counted() {
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{}\r\n", "x".repeat(1 << 20));
        let replies = response(Counter::resp(3), set.repeat(2).as_bytes(), 100_000);
        assert_eq!(replies, b"+OK\r\n+OK\r\n");
    }

    #[test]
    fn uncountable_streams_are_errors() {
        let mut counter = Counter::resp(3);
        counter.replies(GET).unwrap();
        assert!(counter.replies(b"*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n").is_err());
        assert!(Counter::resp(3).replies(b"PING\r\n").is_err());
        let mut counter = Counter::resp(3);
        assert!(counter.replies(&GET.repeat(MAX_REPLIES + 1)).is_err());
    }
}
