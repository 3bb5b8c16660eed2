//! A RESP connection that survives idling and detects a silent peer.
//!
//! A background thread sends PING while the connection is unused, so that neither the server's
//! `timeout` nor a firewall closes it. A request fails once no byte has moved for the timeout.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use redis::{Parser, RedisError, Value};

/// How long a peer may accept and send nothing before the transfer fails.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of keepalive pings, well below one second, the shortest `timeout` of a Redis server.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("no response for {} s", SILENCE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the server has closed the connection")]
    Closed,
    #[error(transparent)]
    Io(io::Error),
    #[error(transparent)]
    Reply(RedisError),
}

impl ConnectionError {
    /// Whether the server has closed or reset the connection.
    pub(super) fn is_closed(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match self {
            Self::Closed => true,
            Self::Io(error) => matches!(error.kind(), BrokenPipe | ConnectionReset),
            Self::Timeout | Self::Reply(_) => false,
        }
    }
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::Timeout,
            io::ErrorKind::UnexpectedEof => Self::Closed,
            _ => Self::Io(error),
        }
    }
}

/// A TCP, TLS or Unix stream with read and write timeouts.
pub(super) trait Transport: Read + Write + Send {}

impl<T: Read + Write + Send> Transport for T {}

/// Connects to the first address of `host` that accepts, and sets [`SILENCE_TIMEOUT`].
pub(super) fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let stream = result?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SILENCE_TIMEOUT))?;
    stream.set_write_timeout(Some(SILENCE_TIMEOUT))?;
    Ok(stream)
}

/// Adapts a transport for the reply parser, which neither retries after a signal nor returns the
/// original I/O error.
struct ParserInput<'a> {
    transport: &'a mut dyn Transport,
    error: Option<io::Error>,
}

impl Read for ParserInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let error = match self.transport.read(buffer) {
                Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                Ok(len) => return Ok(len),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => error,
            };
            return Err(self.error.insert(error).kind().into());
        }
    }
}

struct State {
    transport: Box<dyn Transport>,
    parser: Parser,
    last_used: Instant,
    /// The payloads of the Pub/Sub messages that [`Self::ping`] has read.
    messages: Vec<Value>,
    /// The connection's first error. Later replies would not match their requests, so every later
    /// request fails too.
    failure: Option<Arc<ConnectionError>>,
}

impl State {
    fn exchange(
        &mut self,
        requests: &[u8],
        count: usize,
    ) -> Result<Vec<Value>, Arc<ConnectionError>> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let replies = self.send_and_receive(requests, count);
        self.last_used = Instant::now();
        replies.map_err(|error| self.failure.insert(Arc::new(error)).clone())
    }

    /// Sends PING, and keeps the messages that a subscriber gets before the reply.
    fn ping(&mut self) -> Result<(), Arc<ConnectionError>> {
        let mut replies = self.exchange(b"*1\r\n$4\r\nPING\r\n", 1)?;

        while let Some(Value::Array(reply)) = replies.pop()
            && let [_kind, _channel, payload] = &reply[..]
        {
            self.messages.push(payload.clone());
            replies = self.exchange(&[], 1)?;
        }
        Ok(())
    }

    fn send_and_receive(
        &mut self,
        requests: &[u8],
        count: usize,
    ) -> Result<Vec<Value>, ConnectionError> {
        self.transport.write_all(requests)?;
        self.transport.flush()?;
        let mut input = ParserInput { transport: &mut *self.transport, error: None };
        let replies: Result<_, _> =
            (0..count).map(|_| self.parser.parse_value(&mut input)).collect();
        replies.map_err(|error| input.error.map_or(ConnectionError::Reply(error), Into::into))
    }
}

/// A connection and its keepalive thread, which ends after the connection is dropped.
pub(super) struct Connection(Arc<Mutex<State>>);

impl Connection {
    pub(super) fn new(transport: Box<dyn Transport>) -> io::Result<Self> {
        let state = State {
            transport,
            parser: Parser::new(),
            last_used: Instant::now(),
            messages: Vec::new(),
            failure: None,
        };
        let state = Arc::new(Mutex::new(state));
        let weak = Arc::downgrade(&state);
        std::thread::Builder::new().name("keepalive".into()).spawn(move || keep_alive(&weak))?;
        Ok(Self(state))
    }

    /// Sends `count` encoded commands and returns their replies, which may be error replies.
    pub(super) fn exchange(
        &self,
        requests: &[u8],
        count: usize,
    ) -> Result<Vec<Value>, Arc<ConnectionError>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).exchange(requests, count)
    }

    /// The payloads of all messages that this subscriber has been sent so far.
    pub(super) fn messages(&self) -> Result<Vec<Value>, Arc<ConnectionError>> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.ping()?;

        Ok(state.messages.clone())
    }
}

fn keep_alive(state: &Weak<Mutex<State>>) {
    loop {
        std::thread::sleep(KEEPALIVE_INTERVAL);
        let Some(state) = state.upgrade() else { return };
        if let Ok(mut state) = state.try_lock()
            && state.last_used.elapsed() >= KEEPALIVE_INTERVAL
            && state.ping().is_err()
        {
            return; // the next request reports the failure
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_silent_server_fails_this_and_every_later_request() {
        let (client, mut server) = UnixStream::pair().unwrap();
        client.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        let connection = Connection::new(Box::new(client)).unwrap();
        for _ in 0..2 {
            let error = connection.exchange(b"GET k\r\n", 1).unwrap_err();
            assert!(matches!(*error, ConnectionError::Timeout), "{error}");
            server.write_all(b"+late\r\n").unwrap();
        }
    }

    #[test]
    fn an_idle_connection_sends_ping() {
        let (client, mut server) = UnixStream::pair().unwrap();
        let _connection = Connection::new(Box::new(client)).unwrap();
        let mut request = [0; 14];
        server.read_exact(&mut request).unwrap();
        assert_eq!(&request, b"*1\r\n$4\r\nPING\r\n");
    }
}
