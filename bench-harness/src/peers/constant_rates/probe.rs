//! One polling thread that is both the client and the backend of the measured proxies.
//!
//! It never sleeps, so the only wake-ups in a request's latency are those of the proxy.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
const SUCCESS: &[u8] = b"HTTP/1.1 200";
const BODY_BYTES: usize = 128;
/// The last byte of a response's body. No proxy puts it into a header.
const BODY_END: u8 = 0;
/// Enough for all connections of a proxy, or of the probe itself, to be opened at once.
const BACKLOG: i32 = 1_024;
/// The epoll token of the listener. That of a connection is its index.
const LISTENER: u64 = u64::MAX;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the probe cannot go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it has closed a client's connection")]
    Closed,
    #[error("it has responded with {0:?}")]
    Status(String),
    #[error("it has not responded for {RESPONSE_TIMEOUT:?}")]
    Timeout,
}

/// The load that one server gets before the next has its turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) requests: u32,
    /// The time between two planned sends. With zero, the load is a closed loop.
    pub(super) interval: Duration,
    /// How long the backend holds each request.
    pub(super) backend_time: Duration,
}

/// The probe's idle connections to one server, which are used in rotation.
pub(super) struct Clients(VecDeque<usize>);

struct Connection {
    stream: TcpStream,
    is_client: bool,
    /// When a client's open request should have been sent.
    planned: Instant,
    /// The received part of a message.
    input: Vec<u8>,
}

/// A request that the backend holds.
struct HeldRequest {
    connection: usize,
    due: Instant,
}

/// A response that a client has received completely.
struct Response {
    connection: usize,
    latency: Duration,
}

/// The backend's listener, and all connections of the clients and the backend.
pub(super) struct Probe {
    poller: OwnedFd,
    events: Vec<epoll::Event>,
    listener: TcpListener,
    /// A closed connection keeps its place, so that a held request cannot reach another one.
    connections: Vec<Option<Connection>>,
    held: VecDeque<HeldRequest>,
    response: Vec<u8>,
}

impl Probe {
    /// Opens the backend on a free port of the loopback interface.
    pub(super) fn new() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        rustix::net::listen(&listener, BACKLOG)?;

        let poller = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&poller, &listener, epoll::EventData::new_u64(LISTENER), epoll::EventFlags::IN)?;

        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n");
        let response = [head.as_bytes(), &[b'x'; BODY_BYTES - 1], &[BODY_END]].concat();

        Ok(Self {
            poller,
            events: Vec::with_capacity(1),
            listener,
            connections: Vec::new(),
            held: VecDeque::new(),
            response,
        })
    }

    pub(super) fn backend_port(&self) -> io::Result<u16> {
        Ok(self.listener.local_addr()?.port())
    }

    /// Opens `count` connections to a proxy, or to the backend itself.
    pub(super) fn connect(&mut self, port: u16, count: usize) -> io::Result<Clients> {
        let mut idle = VecDeque::new();
        for _ in 0..count {
            let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
            idle.push_back(self.register(stream, true)?);
        }
        Ok(Clients(idle))
    }

    /// Sends the requests of `turn`, and returns their latencies in microseconds. They count from the
    /// planned send time, as in wrk2, and exclude the backend's time.
    pub(super) fn run(
        &mut self,
        clients: &mut Clients,
        turn: Turn,
    ) -> Result<Vec<f64>, ProbeError> {
        let mut latencies = Vec::with_capacity(turn.requests as usize);
        let mut unsent = turn.requests;
        let mut planned = Instant::now();
        let mut last_send = planned;

        while latencies.len() < turn.requests as usize {
            let now = Instant::now();
            if let Some(request) = self.held.front().filter(|request| request.due <= now) {
                self.respond(request.connection)?;
                self.held.pop_front();
            } else if unsent > 0
                && planned <= now
                && let Some(client) = clients.0.pop_front()
            {
                self.send_request(client, planned)?;
                unsent -= 1;
                planned += turn.interval;
                last_send = now;
            } else if now > last_send + RESPONSE_TIMEOUT {
                return Err(ProbeError::Timeout);
            }

            if let Some(response) = self.poll(turn.backend_time)? {
                let latency = response.latency.saturating_sub(turn.backend_time);
                latencies.push(latency.as_secs_f64() * 1e6);
                clients.0.push_back(response.connection);
            }
        }

        Ok(latencies)
    }

    fn register(&mut self, stream: TcpStream, is_client: bool) -> io::Result<usize> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;

        let index = self.connections.len();
        let token = epoll::EventData::new_u64(index as u64);
        epoll::add(&self.poller, &stream, token, epoll::EventFlags::IN)?;

        let connection =
            Connection { stream, is_client, planned: Instant::now(), input: Vec::new() };
        self.connections.push(Some(connection));
        Ok(index)
    }

    fn send_request(&mut self, client: usize, planned: Instant) -> Result<(), ProbeError> {
        let connection = self.connections[client].as_mut().ok_or(ProbeError::Closed)?;
        connection.planned = planned;
        Ok(connection.stream.write_all(REQUEST)?)
    }

    fn respond(&self, connection: usize) -> io::Result<()> {
        match &self.connections[connection] {
            Some(connection) => (&connection.stream).write_all(&self.response),
            None => Ok(()),
        }
    }

    /// Handles at most one event, so that no planned send waits behind a batch of them.
    fn poll(&mut self, backend_time: Duration) -> Result<Option<Response>, ProbeError> {
        let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
        epoll::wait(&self.poller, spare_capacity(&mut self.events), Some(&no_wait))
            .map_err(io::Error::from)?;
        let Some(event) = self.events.pop() else { return Ok(None) };

        let token = event.data.u64();
        if token != LISTENER {
            return self.receive(token as usize, backend_time);
        }

        let (stream, _) = self.listener.accept()?;
        self.register(stream, false)?;
        Ok(None)
    }

    fn receive(
        &mut self,
        index: usize,
        backend_time: Duration,
    ) -> Result<Option<Response>, ProbeError> {
        let Some(connection) = &mut self.connections[index] else { return Ok(None) };

        let mut buffer = [0; 1_024];
        match connection.stream.read(&mut buffer) {
            Ok(len @ 1..) => connection.input.extend_from_slice(&buffer[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            _ if connection.is_client => return Err(ProbeError::Closed),
            // A proxy may close its idle connections to the backend.
            _ => {
                self.connections[index] = None;
                return Ok(None);
            }
        }

        let now = Instant::now();
        let input = &mut connection.input;
        if !connection.is_client {
            if input.ends_with(b"\r\n\r\n") {
                input.clear();
                self.held.push_back(HeldRequest { connection: index, due: now + backend_time });
            }
            return Ok(None);
        }

        if let Some(status) = input.get(..SUCCESS.len()).filter(|status| *status != SUCCESS) {
            return Err(ProbeError::Status(String::from_utf8_lossy(status).into_owned()));
        }
        if input.last() != Some(&BODY_END) {
            return Ok(None);
        }

        input.clear();
        Ok(Some(Response { connection: index, latency: now - connection.planned }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_REQUEST: Turn =
        Turn { requests: 1, interval: Duration::ZERO, backend_time: Duration::ZERO };

    /// The result of one request to a server that sends `response`, and then closes the connection.
    fn request_with(response: &'static [u8]) -> Result<Vec<f64>, ProbeError> {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut probe = Probe::new().unwrap();
        let mut clients = probe.connect(server.local_addr().unwrap().port(), 1).unwrap();

        std::thread::spawn(move || {
            let (mut stream, _) = server.accept().unwrap();
            stream.read_exact(&mut [0; REQUEST.len()]).unwrap();
            stream.write_all(response).unwrap();
        });
        probe.run(&mut clients, ONE_REQUEST)
    }

    #[test]
    fn a_request_that_waits_for_a_connection_counts_from_its_planned_time() {
        let mut probe = Probe::new().unwrap();
        let mut clients = probe.connect(probe.backend_port().unwrap(), 1).unwrap();
        let turn = Turn { requests: 4, backend_time: Duration::from_millis(2), ..ONE_REQUEST };

        let latencies = probe.run(&mut clients, turn).unwrap();

        assert_eq!(latencies.len(), 4);
        assert!(latencies[3] >= 6_000.0, "it has waited for three others: {latencies:?}");
    }

    #[test]
    fn errors_and_truncated_responses_end_the_measurement() {
        let error = request_with(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").unwrap_err();
        assert_eq!(error.to_string(), "it has responded with \"HTTP/1.1 502\"");

        let error = request_with(b"HTTP/1.1 200 OK\r\nContent-Length: 128\r\n\r\nx").unwrap_err();
        assert!(matches!(error, ProbeError::Closed), "{error}");
    }
}
