//! A blocking RESP client with a timeout on every operation.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::resp::{self, Value};

/// Timeout for connecting, reading and writing.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Size of the read buffer in bytes.
const READ: usize = 16 << 10;

/// A RESP connection.
pub struct Client {
    pub stream: TcpStream,
    received: Vec<u8>,
    /// Number of bytes of `received` that have been parsed.
    read: usize,
}

impl Client {
    pub fn connect(addr: SocketAddr) -> Self {
        Self::try_connect(addr).unwrap_or_else(|error| panic!("connect to {addr}: {error}"))
    }

    pub fn try_connect(addr: SocketAddr) -> io::Result<Self> {
        Self::over(TcpStream::connect_timeout(&addr, TIMEOUT)?)
    }

    pub fn over(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, received: Vec::new(), read: 0 })
    }

    /// Sends one command, given as space-separated words, and waits for its reply.
    #[track_caller]
    pub fn call(&mut self, words: &str) -> Value {
        let args: Vec<_> = words.split_whitespace().collect();
        self.command(&args)
    }

    /// Sends one command and waits for its reply.
    #[track_caller]
    pub fn command<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Value {
        self.send(&resp::request(args));
        self.reply()
    }

    /// Frees the receive buffer, to save memory in tests with many clients.
    pub fn forget_buffer(&mut self) {
        assert!(self.unread().is_empty(), "nothing is unread");
        (self.received, self.read) = (Vec::new(), 0);
    }

    #[track_caller]
    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("send to the server");
    }

    /// Returns whether the peer's kernel has acknowledged all sent bytes.
    pub fn is_received(&self) -> bool {
        let port = |addr: io::Result<SocketAddr>| {
            format!(":{:04X}", addr.expect("an address of the connection").port())
        };
        let (own, other) = (port(self.stream.local_addr()), port(self.stream.peer_addr()));
        let table = std::fs::read_to_string("/proc/net/tcp").expect("the kernel's table");
        table.lines().any(|line| {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let [_, from, to, _, queues, ..] = columns[..] else { return false };
            from.ends_with(&own) && to.ends_with(&other) && queues.starts_with("00000000:")
        })
    }

    #[track_caller]
    pub fn reply(&mut self) -> Value {
        self.try_reply().expect("read a reply").expect("a reply before the server closes")
    }

    /// Reads the next reply. Returns `None` if the server has closed the connection.
    pub fn try_reply(&mut self) -> io::Result<Option<Value>> {
        let mut tried = 0;
        loop {
            let known = self.unread().len();
            // Avoid parsing a long reply again after every read.
            if known >= 2 * tried || !self.more_is_there() {
                if let Some(value) = self.whole() {
                    return Ok(Some(value));
                }
                tried = known;
            }
            let mut part = [0; READ];
            match self.stream.read(&mut part) {
                Ok(0) => return Ok(self.whole()),
                Ok(len) => {
                    self.received.drain(..std::mem::take(&mut self.read));
                    self.received.extend_from_slice(&part[..len]);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(self.whole()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Parses the next buffered reply, if it is complete.
    fn whole(&mut self) -> Option<Value> {
        let (value, len) = resp::parse(self.unread())?;
        self.read += len;
        Some(value)
    }

    fn unread(&self) -> &[u8] {
        &self.received[self.read..]
    }

    /// Returns whether the socket is readable without blocking.
    fn more_is_there(&self) -> bool {
        let mut this = [PollFd::new(&self.stream, PollFlags::IN)];
        poll(&mut this, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    #[track_caller]
    pub fn replies(&mut self, count: usize) -> Vec<Value> {
        (0..count).map(|_| self.reply()).collect()
    }

    /// Reads until the server closes the connection. Panics on timeout.
    #[track_caller]
    pub fn until_closed(&mut self) -> Vec<u8> {
        let mut all = std::mem::take(&mut self.received).split_off(std::mem::take(&mut self.read));
        let mut part = vec![0; 64 << 10];
        loop {
            match self.stream.read(&mut part) {
                Ok(0) => return all,
                Ok(len) => all.extend_from_slice(&part[..len]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return all,
                Err(error) => panic!("the server does not close: {error}"),
            }
        }
    }

    /// Closes the connection, and waits until the server no longer counts it as a client.
    #[track_caller]
    pub fn close(mut self) {
        if self.stream.shutdown(Shutdown::Write).is_ok() {
            self.until_closed();
        }
    }

    /// Asserts that no bytes arrive during `pause`.
    #[track_caller]
    pub fn expect_silence(&mut self, pause: Duration) {
        assert!(self.unread().is_empty(), "unread: {:?}", String::from_utf8_lossy(self.unread()));
        self.stream.set_read_timeout(Some(pause)).expect("set a time limit");
        let mut byte = [0];
        let got = self.stream.read(&mut byte);
        self.stream.set_read_timeout(Some(TIMEOUT)).expect("set a time limit");
        match got {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            other => panic!("not silent: {other:?} {byte:?}"),
        }
    }

    /// Measures the round-trip time of one request.
    #[track_caller]
    pub fn timed(&mut self, request: &[u8]) -> Duration {
        let start = Instant::now();
        self.send(request);
        self.reply();
        start.elapsed()
    }
}
