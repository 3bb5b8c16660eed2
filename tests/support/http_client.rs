//! A blocking HTTP/1.1 client with timeouts, and deterministic bodies generated from a name.
//!
//! Responses are parsed strictly: anything malformed is a descriptive error.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Timeout for connecting, reading and writing.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a generated body that is cached. Tests are built without optimization, and load
/// tests request the same few bodies thousands of times.
const KEPT_BYTES: usize = 1 << 20;
/// Maximum number of generated bodies that are cached.
const KEPT_NAMES: usize = 200;

/// Returns a cached prefix of at least `len` bytes of the deterministic test body that is generated
/// from `name`.
fn beginning(name: &str, len: usize) -> Arc<[u8]> {
    static KNOWN: Mutex<BTreeMap<String, Arc<[u8]>>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock().expect("nobody has failed");
    if let Some(known) = known().get(name).filter(|known| known.len() >= len) {
        return known.clone();
    }
    let mut bytes = vec![0; len.next_power_of_two()];
    make(name, 0, &mut bytes);
    let bytes: Arc<[u8]> = bytes.into();
    let mut known = known();
    if known.len() == KEPT_NAMES {
        known.clear();
    }
    known.insert(name.to_owned(), bytes.clone());
    bytes
}

/// Fills `out` with the deterministic test body that is generated from `name`, starting at offset
/// `at`. Any range can be verified on its own.
pub fn fill(name: &str, at: u64, out: &mut [u8]) {
    let (from, to) = (at as usize, at as usize + out.len());
    if to <= KEPT_BYTES {
        out.copy_from_slice(&beginning(name, to)[from..to]);
    } else {
        make(name, at, out);
    }
}

fn make(name: &str, at: u64, out: &mut [u8]) {
    let seed = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let mut n = 0;
    while n < out.len() {
        let place = at + n as u64;
        // splitmix64 of the index of the 8-byte word.
        let mut word = seed.wrapping_add((place / 8).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let bytes = (word ^ (word >> 31)).to_le_bytes();
        let bytes = &bytes[(place % 8) as usize..];
        let len = bytes.len().min(out.len() - n);
        out[n..n + len].copy_from_slice(&bytes[..len]);
        n += len;
    }
}

/// Returns the first `len` bytes of the deterministic test body that is generated from `name`.
pub fn content(name: &str, len: usize) -> Vec<u8> {
    let mut all = vec![0; len];
    fill(name, 0, &mut all);
    all
}

/// A complete HTTP response.
#[derive(Clone, Debug, Default)]
pub struct Response {
    pub status: u16,
    /// Status line and headers.
    pub head: String,
    pub body: Vec<u8>,
    pub trailers: String,
    /// Status codes of the preceding 1xx responses.
    pub interim: Vec<u16>,
}

impl Response {
    pub fn field(&self, name: &str) -> Option<&str> {
        super::http::header(&self.head, name)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns whether the response has `Connection: close`.
    pub fn closes(&self) -> bool {
        self.field("connection").is_some_and(|v| v.eq_ignore_ascii_case("close"))
    }
}

/// An HTTP/1.1 client connection.
pub struct HttpClient {
    pub stream: TcpStream,
    unread: Vec<u8>,
}

fn wrong(what: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what.into())
}

impl HttpClient {
    #[track_caller]
    pub fn connect(addr: SocketAddr) -> Self {
        Self::try_connect(addr).unwrap_or_else(|error| panic!("connect to {addr}: {error}"))
    }

    pub fn try_connect(addr: SocketAddr) -> io::Result<Self> {
        Ok(Self::over(TcpStream::connect_timeout(&addr, TIMEOUT)?))
    }

    /// Wraps an established connection.
    #[track_caller]
    pub fn over(stream: TcpStream) -> Self {
        stream.set_nodelay(true).expect("TCP_NODELAY");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a limit");
        Self { stream, unread: Vec::new() }
    }

    #[track_caller]
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.try_send(bytes).expect("send");
    }

    pub fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.stream.write_all(bytes.as_ref())
    }

    #[track_caller]
    pub fn get(&mut self, path: &str) -> Response {
        self.try_get(path).unwrap_or_else(|error| panic!("GET {path}: {error}"))
    }

    pub fn try_get(&mut self, path: &str) -> io::Result<Response> {
        self.stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes())?;
        self.try_answer(false)
    }

    /// Reads the next final response, skipping 1xx responses.
    #[track_caller]
    pub fn response(&mut self) -> Response {
        self.try_answer(false).unwrap_or_else(|error| panic!("no answer: {error}"))
    }

    pub fn try_answer(&mut self, to_head: bool) -> io::Result<Response> {
        let mut interim = Vec::new();
        let mut response = loop {
            let response = self.head()?;
            if response.status >= 200 || response.status == 101 {
                break response;
            }
            interim.push(response.status);
        };
        response.interim = interim;
        if to_head || matches!(response.status, 101 | 204 | 304) {
            return Ok(response);
        }
        let chunked =
            response.field("transfer-encoding").is_some_and(|v| v.eq_ignore_ascii_case("chunked"));
        match response.field("content-length").map(str::parse::<usize>) {
            Some(_) if chunked => return Err(wrong(format!("two lengths:\n{}", response.head))),
            Some(Ok(len)) => response.body = self.take(len)?,
            Some(Err(error)) => return Err(wrong(format!("{error}:\n{}", response.head))),
            None if chunked => self.chunks(&mut response)?,
            None => while self.more()? {},
        }
        if !chunked && response.field("content-length").is_none() {
            response.body = std::mem::take(&mut self.unread);
        }
        Ok(response)
    }

    /// Reads only the status line and headers of a response.
    pub fn head(&mut self) -> io::Result<Response> {
        let end = loop {
            if let Some(at) = self.unread.windows(4).position(|four| four == b"\r\n\r\n") {
                break at + 4;
            }
            if self.unread.len() > 64 << 10 {
                return Err(wrong("a head without an end"));
            }
            self.need_more()?;
        };
        let head = first(&mut self.unread, end);
        let head = String::from_utf8(head).map_err(|error| wrong(error.to_string()))?;
        let code = head.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3));
        let status = code.and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| wrong(format!("no status line:\n{head}")))?;
        Ok(Response { status, head, ..Response::default() })
    }

    fn chunks(&mut self, response: &mut Response) -> io::Result<()> {
        loop {
            let line = self.line()?;
            let size = usize::from_str_radix(&line, 16)
                .map_err(|error| wrong(format!("chunk size {line:?}: {error}")))?;
            if size == 0 {
                break;
            }
            response.body.extend(self.take(size)?);
            if !self.line()?.is_empty() {
                return Err(wrong("no line end after a chunk"));
            }
        }
        loop {
            let line = self.line()?;
            if line.is_empty() {
                return Ok(());
            }
            response.trailers.push_str(&line);
            response.trailers.push('\n');
        }
    }

    fn line(&mut self) -> io::Result<String> {
        loop {
            if let Some(line) = line_of(&mut self.unread) {
                return Ok(line);
            }
            self.need_more()?;
        }
    }

    /// Reads exactly `len` bytes.
    pub fn take(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let known = len.min(self.unread.len());
        let mut all = vec![0; len];
        all[..known].copy_from_slice(&self.unread[..known]);
        self.unread.drain(..known);
        self.stream.read_exact(&mut all[known..])?;
        Ok(all)
    }

    /// Reads more bytes into the buffer. Returns `false` at EOF.
    fn more(&mut self) -> io::Result<bool> {
        let mut part = [0; 16 << 10];
        match self.stream.read(&mut part) {
            Ok(len) => {
                self.unread.extend_from_slice(&part[..len]);
                Ok(len > 0)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => self.more(),
            Err(error) => Err(error),
        }
    }

    fn need_more(&mut self) -> io::Result<()> {
        if self.more()? { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// Frees the receive buffer, to save memory in tests with many clients.
    pub fn forget_buffer(&mut self) {
        assert!(self.unread.is_empty(), "nothing is unread");
        self.unread = Vec::new();
    }

    /// Makes dropping the client send a TCP reset.
    pub fn reset_on_drop(&self) {
        let linger = Some(Duration::ZERO);
        rustix::net::sockopt::set_socket_linger(&self.stream, linger).expect("SO_LINGER");
    }

    /// Reads until EOF or a reset. Panics if a read takes longer than [`BUSY`](super::BUSY) times
    /// `limit`.
    #[track_caller]
    pub fn until_closed(&mut self, limit: Duration) -> Vec<u8> {
        self.stream.set_read_timeout(Some(limit * super::BUSY)).expect("a limit");
        loop {
            match self.more() {
                Ok(true) => {}
                Ok(false) => return std::mem::take(&mut self.unread),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                    return std::mem::take(&mut self.unread);
                }
                Err(error) => panic!("the server does not close: {error}"),
            }
        }
    }
}

/// Describes the first difference between two byte strings, if any.
pub fn difference(expected: &[u8], got: &[u8]) -> Option<String> {
    if expected == got {
        return None;
    }
    let at = expected.iter().zip(got).position(|(a, b)| a != b);
    match at {
        Some(at) => Some(format!("another byte at {at} of {}", expected.len())),
        None if expected.len() != got.len() => {
            Some(format!("{} bytes instead of {}", got.len(), expected.len()))
        }
        None => None,
    }
}

/// Removes and returns the first `len` bytes. Copies in bulk, since tests are not optimized.
pub fn first(unread: &mut Vec<u8>, len: usize) -> Vec<u8> {
    let rest = unread.split_off(len);
    std::mem::replace(unread, rest)
}

/// Removes the first line, if it is complete, and returns it without the CRLF.
pub fn line_of(unread: &mut Vec<u8>) -> Option<String> {
    let at = unread.windows(2).position(|two| two == b"\r\n")?;
    let line = first(unread, at + 2);
    Some(String::from_utf8_lossy(&line[..at]).into_owned())
}
