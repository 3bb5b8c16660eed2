//! The access log: one JSON line per request or TCP connection.
//!
//! Each shard collects lines in a batch, which goes to the writer thread when it is full or 100 ms
//! old. If the writer's queue is full, the batch is dropped and its lines are counted.
//!
//! ```text
//! {"time":1700000000.123456,"id":"..","client":"192.0.2.7","method":"GET","host":"shop.example",
//!  "path":"/cart?n=1","version":"1.1","agent":"curl/8.5","status":200,"bytes_in":0,
//!  "bytes_out":128,"us":412,"tries":1,"first_us":398,"endpoint":"10.0.0.4:8080","cause":"-"}
//! {"time":1700000000.123456,"id":"..","client":"192.0.2.7","protocol":"tcp","port":5432,
//!  "route":"default/database","bytes_in":71,"bytes_out":390,"us":2041,"tries":1,
//!  "endpoint":"10.0.0.5:5432","cause":"-"}
//! ```

#![forbid(unsafe_code)]

use std::io::Write;
use std::time::Duration;

use base::swar::{HIGH, ONES, mark};
use base::time::Nanos;
use http_codec::Version;
use http_codec::write::{PAIRS, decimal};

use super::access_writer::{LineBatch, LogSender};

/// Size at which a batch of access log lines is sent to the writer thread.
const BATCH_BYTES: usize = 128 << 10;
/// Maximum time that an access log line is buffered before it is sent to the writer thread.
pub(crate) const MAX_LINE_AGE: Nanos = Nanos(100_000_000);
/// How long a stopping shard waits for queue space for its last batch of access log lines.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum logged length of a request value. Longer values are truncated and end in `...`.
const MAX_TEXT_BYTES: usize = 1_024;

/// Formats one shard's log lines and batches them for the writer thread.
#[derive(Default)]
pub(crate) struct AccessLog {
    sender: Option<LogSender>,
    lines: Box<LineBatch>,
    /// When the first line of the batch was added.
    since: Nanos,
    max_age: Nanos,
    /// The cached start of an access log line, with the timestamp of the current second.
    stamp: Vec<u8>,
    second: Option<u64>,
}

impl AccessLog {
    pub(crate) fn new(sender: Option<LogSender>, max_age: Nanos) -> Self {
        let (lines, since, stamp) = (Box::default(), Nanos(0), Vec::new());
        Self { sender, lines, since, max_age, stamp, second: None }
    }

    /// Whether the log is enabled.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.sender.is_some()
    }

    /// Starts an access log line with the fields of the request.
    pub(crate) fn begin(&mut self, line: &mut Vec<u8>, request: &RequestFields<'_>) {
        let second = request.wall_us / 1_000_000;
        if self.second.replace(second) != Some(second) {
            self.stamp.clear();
            number(&mut self.stamp, b"{\"time\":", second);
            self.stamp.push(b'.');
        }
        line.extend_from_slice(&self.stamp);
        padded(line, request.wall_us % 1_000_000);
        put(line, b",\"id\":\"");
        line.extend_from_slice(request.id);
        put(line, b"\",\"client\":\"");
        line.extend_from_slice(request.client);
        put(line, b"\",\"method\":\"");
        plain_text(line, request.method);
        put(line, b"\",\"host\":\"");
        plain_text(line, request.host);
        put(line, b"\",\"path\":\"");
        text(line, request.path);
        put(line, b"\",\"agent\":\"");
        text(line, request.agent);
        match request.version {
            Version::Http10 => put(line, b"\",\"version\":\"1.0\""),
            Version::Http11 => put(line, b"\",\"version\":\"1.1\""),
            Version::Http2 => put(line, b"\",\"version\":\"2\""),
            Version::Http3 => put(line, b"\",\"version\":\"3\""),
        }
    }

    /// Completes a log line started by [`Self::begin`] with the response fields, and adds it to the
    /// batch.
    pub(crate) fn finish(&mut self, line: &[u8], outcome: &ResponseFields<'_>, now: Nanos) {
        self.add(line, now);
        finish(&mut self.lines.bytes, outcome);
    }

    /// Adds a complete log line to the batch.
    pub(crate) fn add(&mut self, line: &[u8], now: Nanos) {
        if self.lines.count == 0 {
            self.since = now;
        }
        self.lines.bytes.extend_from_slice(line);
        self.lines.count += 1;
    }

    /// Moves all lines from `lines` into the batch.
    pub(crate) fn add_all(&mut self, lines: &mut LineBatch, now: Nanos) {
        self.add(&lines.bytes, now);
        self.lines.count += lines.count - 1;
        lines.bytes.clear();
        lines.count = 0;
    }

    /// Sends the batch if it is full or old. Returns the number of lines lost.
    pub(crate) fn send_batch(&mut self, now: Nanos) -> u64 {
        let due = self.lines.bytes.len() >= BATCH_BYTES || self.due().is_some_and(|at| at <= now);
        let Some(sender) = self.sender.as_mut().filter(|_| due) else { return 0 };
        let blank = sender.empty_batch();
        match sender.send(std::mem::replace(&mut self.lines, blank)) {
            Ok(()) => 0,
            Err(mut lost) => {
                lost.bytes.clear();
                let count = std::mem::take(&mut lost.count);
                self.lines = lost;
                count
            }
        }
    }

    /// Lines that the writer failed to write.
    pub(crate) fn failed(&self) -> u64 {
        self.sender.as_ref().map_or(0, LogSender::failed)
    }

    /// Deadline for sending the current batch.
    pub(crate) fn due(&self) -> Option<Nanos> {
        (self.lines.count > 0).then(|| self.since.after(self.max_age))
    }
}

/// Flushes the last batch when a shard stops.
impl Drop for AccessLog {
    fn drop(&mut self) {
        self.since = Nanos(0);
        let end = Nanos(u64::MAX);
        if let Some(sender) = &mut self.sender
            && self.lines.count > 0
        {
            sender.await_room(CLOSE_TIMEOUT);
            self.send_batch(end);
        }
    }
}

/// The log fields that are known once the request head has arrived.
#[derive(Default)]
pub(crate) struct RequestFields<'a> {
    pub(crate) wall_us: u64,
    pub(crate) id: &'a [u8],
    pub(crate) client: &'a [u8],
    /// The method, which is a token and needs no escaping.
    pub(crate) method: &'a [u8],
    /// The validated authority, which needs no escaping.
    pub(crate) host: &'a [u8],
    pub(crate) path: &'a [u8],
    pub(crate) version: Version,
    pub(crate) agent: &'a [u8],
}

/// The log fields that are known when the request has ended.
#[derive(Default)]
pub(crate) struct ResponseFields<'a> {
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<u8>,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) us: u64,
    pub(crate) first_us: Option<u64>,
    pub(crate) tries: u8,
    pub(crate) endpoint: &'a [u8],
    pub(crate) cause: &'a str,
}

/// Appends a JSON string field to an access log line. `opening` holds the leading comma, the
/// field's name and the value's opening quote.
#[inline]
pub(crate) fn text_field<const N: usize>(line: &mut Vec<u8>, opening: &[u8; N], value: &[u8]) {
    put(line, opening);
    text(line, value);
    line.push(b'"');
}

/// Replaces the path in a line that [`AccessLog::begin`] has begun.
pub(crate) fn replace_path(line: &mut Vec<u8>, path: &[u8]) {
    // Quotes in values are escaped, so no value contains one of these texts.
    const BEFORE: &[u8] = b"\",\"path\":\"";
    const AFTER: &[u8] = b"\",\"agent\":\"";
    let find = |text: &[u8]| line.windows(text.len()).position(|window| window == text);
    let (Some(start), Some(end)) = (find(BEFORE), find(AFTER)) else { return };
    line.drain(start + BEFORE.len()..end);
    let old_len = line.len();
    text(line, path);
    let added = line.len() - old_len;
    line[start + BEFORE.len()..].rotate_right(added);
}

/// The name by which a client is logged: the first URI in its certificate, or else the first name.
pub(crate) fn main_identity(identities: &[Box<str>]) -> Option<&str> {
    identities.iter().find(|name| name.contains(':')).or(identities.first()).map(|name| &**name)
}

/// Completes an access log line with the fields of the response.
fn finish(line: &mut Vec<u8>, outcome: &ResponseFields<'_>) {
    number(line, b",\"status\":", outcome.status.into());
    if let Some(code) = outcome.grpc_status {
        number(line, b",\"grpc_status\":", code.into());
    }
    number(line, b",\"bytes_in\":", outcome.bytes_in);
    number(line, b",\"bytes_out\":", outcome.bytes_out);
    number(line, b",\"us\":", outcome.us);
    number(line, b",\"tries\":", outcome.tries.into());
    if let Some(first) = outcome.first_us {
        number(line, b",\"first_us\":", first);
    }
    finish_with(line, outcome.endpoint, outcome.cause);
}

/// The log fields that are known when a TCP connection is accepted.
pub(crate) struct Connection<'a> {
    pub(crate) wall_us: u64,
    pub(crate) id: &'a [u8],
    pub(crate) client: &'a [u8],
    /// The listener's port.
    pub(crate) port: u16,
    pub(crate) route: &'a str,
}

/// The log fields that are known when a TCP connection has ended.
pub(crate) struct ConnectionEnd<'a> {
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) us: u64,
    pub(crate) tries: u8,
    pub(crate) endpoint: &'a [u8],
    pub(crate) cause: &'a str,
}

/// Starts a TCP connection's access log line with the fields known at accept.
pub(crate) fn begin_connection(line: &mut Vec<u8>, it: &Connection<'_>) {
    number(line, b"{\"time\":", it.wall_us / 1_000_000);
    line.push(b'.');
    padded(line, it.wall_us % 1_000_000);
    put(line, b",\"id\":\"");
    line.extend_from_slice(it.id);
    put(line, b"\",\"client\":\"");
    line.extend_from_slice(it.client);
    put(line, b"\",\"protocol\":\"tcp\"");
    number(line, b",\"port\":", it.port.into());
    put(line, b",\"route\":\"");
    text(line, it.route.as_bytes());
    line.push(b'"');
}

/// Completes a TCP connection's access log line with the fields known at close.
pub(crate) fn finish_connection(line: &mut Vec<u8>, end: &ConnectionEnd<'_>) {
    number(line, b",\"bytes_in\":", end.bytes_in);
    number(line, b",\"bytes_out\":", end.bytes_out);
    number(line, b",\"us\":", end.us);
    number(line, b",\"tries\":", end.tries.into());
    finish_with(line, end.endpoint, end.cause);
}

/// Ends an access log line with the backend endpoint, if any, and the `cause` field.
fn finish_with(line: &mut Vec<u8>, endpoint: &[u8], cause: &str) {
    if !endpoint.is_empty() {
        put(line, b",\"endpoint\":\"");
        line.extend_from_slice(endpoint);
        line.push(b'"');
    }
    put(line, b",\"cause\":\"");
    line.extend_from_slice(cause.as_bytes());
    put(line, b"\"}\n");
}

/// Appends a fixed-size byte string to a log line. With a known length, the copy compiles to a few
/// moves.
#[inline(always)]
fn put<const N: usize>(line: &mut Vec<u8>, bytes: &[u8; N]) {
    line.extend_from_slice(bytes);
}

#[inline(always)]
fn number<const N: usize>(line: &mut Vec<u8>, name: &[u8; N], n: u64) {
    put(line, name);
    decimal(line, n);
}

/// Appends `n` as six zero-padded digits.
fn padded(line: &mut Vec<u8>, n: u64) {
    let pair = |power: u64| PAIRS[(n / power % 100) as usize];
    line.extend_from_slice([10_000, 100, 1].map(pair).as_flattened());
}

/// Appends text that needs no escaping, truncated to the maximum length.
fn plain_text(line: &mut Vec<u8>, bytes: &[u8]) {
    match bytes.get(..MAX_TEXT_BYTES) {
        Some(displayed) if displayed.len() < bytes.len() => {
            line.extend_from_slice(displayed);
            put(line, b"...");
        }
        _ => line.extend_from_slice(bytes),
    }
}

/// Appends JSON-escaped text (RFC 8259 section 7). Non-ASCII bytes are escaped as Latin-1
/// (`\u00e9`), so that the line is valid for any input.
pub(crate) fn text(line: &mut Vec<u8>, bytes: &[u8]) {
    let displayed = &bytes[..bytes.len().min(MAX_TEXT_BYTES)];
    let plain = |b: &u8| (0x20..0x7f).contains(b) && *b != b'"' && *b != b'\\';
    // The last eight bytes may be looked at twice.
    let all_plain = match displayed.last_chunk::<8>() {
        Some(last) => {
            let words = displayed.as_chunks::<8>().0.iter().chain([last]);
            words.fold(true, |all, word| all & is_plain(u64::from_le_bytes(*word)))
        }
        None => displayed.iter().all(plain),
    };
    if all_plain {
        return plain_text(line, bytes);
    }
    for byte in displayed {
        match byte {
            b if plain(b) => line.push(*b),
            b'"' | b'\\' => put(line, &[b'\\', *byte]),
            // Writing into memory does not fail.
            _ => drop(write!(line, "\\u{byte:04x}")),
        }
    }
    if displayed.len() < bytes.len() {
        put(line, b"...");
    }
}

/// Whether none of the eight bytes in `word` needs JSON escaping: all are printable ASCII, and none
/// is a quote or a backslash.
#[inline]
fn is_plain(word: u64) -> bool {
    // Nothing borrows where no byte is below a space, so that none is marked.
    let below_space = word.wrapping_sub(ONES * 0x20) & HIGH;
    let odd = mark(word, b'"') | mark(word, b'\\') | mark(word, 0x7f);
    (word & HIGH) | below_space | odd == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_bytes_are_plain_when_each_is() {
        for (byte, at) in (0..=255u8).flat_map(|byte| (0..8).map(move |at| (byte, at))) {
            for other in *b" ~!#[]" {
                let mut word = [other; 8];
                word[at] = byte;
                let expected = (0x20..0x7f).contains(&byte) && byte != b'"' && byte != b'\\';
                assert_eq!(is_plain(u64::from_le_bytes(word)), expected, "{byte} among {other}");
            }
        }
    }

    #[test]
    fn timestamp_is_the_start_of_the_request() {
        let mut log = AccessLog::default();
        for (wall_us, expect) in [
            (1_700_000_000_999_999, "{\"time\":1700000000.999999,"),
            (1_700_000_001_000_000, "{\"time\":1700000001.000000,"),
            (12_345_678, "{\"time\":12.345678,"),
        ] {
            let mut line = Vec::new();
            log.begin(&mut line, &RequestFields { wall_us, ..RequestFields::default() });
            assert!(line.starts_with(expect.as_bytes()), "{}", line.escape_ascii());
        }
    }

    #[test]
    fn a_quote_is_escaped_at_every_offset() {
        for len in 0..=17 {
            for at in 0..len {
                let mut bytes = vec![b'x'; len];
                bytes[at] = b'"';
                assert_eq!(displayed(&bytes).matches("\\\"").count(), 1, "at {at} of {len}");
            }
        }
    }

    fn displayed(bytes: &[u8]) -> String {
        let mut line = Vec::new();
        text(&mut line, bytes);
        String::from_utf8(line).unwrap()
    }

    #[test]
    fn client_text_is_escaped_and_truncated() {
        assert_eq!(displayed(b"/a?b=c"), "/a?b=c");
        assert_eq!(displayed(b"a\"b\\c\x01\xff"), "a\\\"b\\\\c\\u0001\\u00ff");
        assert_eq!(displayed(&[b'x'; 1_030]), "x".repeat(1_024) + "...");
    }

    #[test]
    fn a_line_is_json() {
        let mut line = Vec::new();
        AccessLog::default().begin(
            &mut line,
            &RequestFields {
                wall_us: 1_700_000_000_000_042,
                id: b"ab",
                client: b"192.0.2.7",
                method: b"GET",
                host: b"shop.example",
                path: b"/x",
                version: Version::Http11,
                agent: b"curl/8.5",
            },
        );
        finish(
            &mut line,
            &ResponseFields {
                status: 200,
                grpc_status: None,
                bytes_in: 0,
                bytes_out: 128,
                us: 10_412,
                first_us: Some(398),
                tries: 1,
                endpoint: b"[::1]:80",
                cause: "-",
            },
        );
        assert_eq!(
            String::from_utf8(line).unwrap(),
            "{\"time\":1700000000.000042,\"id\":\"ab\",\"client\":\"192.0.2.7\",\"method\":\"GET\",\
             \"host\":\"shop.example\",\"path\":\"/x\",\"agent\":\"curl/8.5\",\"version\":\"1.1\",\
             \"status\":200,\"bytes_in\":0,\"bytes_out\":128,\"us\":10412,\"tries\":1,\
             \"first_us\":398,\"endpoint\":\"[::1]:80\",\"cause\":\"-\"}\n"
        );
    }
}
