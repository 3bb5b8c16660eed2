//! A simulated TLS client that sends requests with known responses and verifies them.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use driver::sim::{Net, Read, Rng};
use rustls::{ClientConfig, ClientConnection};

use super::super::node::{HTTPS, RESP_TLS};
use super::super::trace::Trace;

/// How a client aborts its connection.
#[derive(Clone, Copy, Debug)]
enum BreakOff {
    /// The connection is reset.
    Reset,
    /// The TCP connection closes without `close_notify`, as in a truncation attack.
    Truncate,
    /// The client sends bytes that are not a valid TLS record.
    Garbage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Talking,
    /// The client has sent `close_notify`.
    Ending,
    /// The client has aborted, and reads until EOF.
    Broken,
    Gone,
}

/// The application protocol inside TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Resp,
    Http,
}

/// A simulated RESP or HTTP client over TLS.
pub struct Client {
    number: usize,
    link: usize,
    tls: ClientConnection,
    protocol: Protocol,
    state: State,
    /// Request bytes not yet written to the TLS session.
    unsent: VecDeque<u8>,
    /// Expected responses: a whole RESP reply, or an HTTP body.
    awaited: VecDeque<Vec<u8>>,
    inbox: Vec<u8>,
    break_off: Option<(usize, BreakOff)>,
    has_finished: bool,
    /// Number of correct responses.
    pub replies: usize,
}

/// Adapts a simulated connection to [`io::Write`].
struct Wire<'a>(&'a mut Net, usize);

impl io::Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.0.write(self.1, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the response body for the path `/LENGTH`.
pub fn content(length: usize) -> Vec<u8> {
    (0..length).map(|n| ((n * n) >> 3) as u8 ^ length as u8).collect()
}

impl Client {
    /// Connects a client and queues its random requests.
    pub fn new(number: usize, config: &Arc<ClientConfig>, net: &mut Net, rng: &mut Rng) -> Self {
        let protocol = *rng.pick(&[Protocol::Resp, Protocol::Http]);
        let listener = if protocol == Protocol::Resp { RESP_TLS } else { HTTPS };
        let name = "localhost".try_into().unwrap();
        let ways = [BreakOff::Reset, BreakOff::Truncate, BreakOff::Garbage];
        let mut client = Self {
            number,
            link: net.connect_to(listener).expect("the node listens"),
            tls: ClientConnection::new(config.clone(), name).unwrap(),
            protocol,
            state: State::Talking,
            unsent: VecDeque::new(),
            awaited: VecDeque::new(),
            inbox: Vec::new(),
            break_off: rng.chance(25).then(|| (rng.between(1, 40), *rng.pick(&ways))),
            has_finished: false,
            replies: 0,
        };
        for _ in 0..rng.between(1, 12) {
            let length = *rng.pick(&[0, 1, 100, 5_000, 17_000, 70_000]);
            client.ask(length);
        }
        client
    }

    fn ask(&mut self, length: usize) {
        let content = content(length);
        if self.protocol == Protocol::Http {
            let head = format!("GET /{length} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            self.unsent.extend(head.into_bytes());
            self.awaited.push_back(content);
            return;
        }
        let key = format!("key:{}", self.number);
        let bulk =
            |bytes: &[u8]| [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
        let value = bulk(&content);
        let key = bulk(key.as_bytes());
        self.unsent.extend([b"*3\r\n", &bulk(b"SET")[..], &key, &value].concat());
        self.unsent.extend([b"*2\r\n", &bulk(b"GET")[..], &key].concat());
        self.awaited.extend([b"+OK\r\n".to_vec(), value]);
    }

    pub fn is_gone(&self) -> bool {
        self.state == State::Gone
    }

    pub fn has_broken_off(&self) -> bool {
        self.break_off.is_some_and(|(acts, _)| acts == 0)
    }

    /// Returns whether the simulated TLS client can do anything now.
    pub fn can_act(&self, net: &Net) -> bool {
        match self.state {
            State::Gone => false,
            State::Broken => net.is_readable(self.link),
            State::Talking | State::Ending => {
                net.is_readable(self.link)
                    || self.tls.wants_write() && net.room(self.link) > 0
                    || !self.tls.wants_write() && !self.unsent.is_empty()
                    || !self.tls.wants_write() && self.may_end()
            }
        }
    }

    fn may_end(&self) -> bool {
        let is_answered = self.state == State::Talking && self.awaited.is_empty();
        is_answered || self.state == State::Ending && !self.has_finished
    }

    /// Makes the simulated TLS client perform one of its currently possible actions, chosen at
    /// random.
    pub fn act(&mut self, net: &mut Net, rng: &mut Rng, trace: &mut Trace) -> Result<(), String> {
        if let Some((acts, way)) = &mut self.break_off
            && *acts > 0
        {
            *acts -= 1;
            if *acts == 0 {
                let way = *way;
                trace.notify(format_args!("client {} breaks off: {way:?}", self.number));
                self.break_off_by(way, net, rng);
                return Ok(());
            }
        }
        let writes = self.tls.wants_write() && net.room(self.link) > 0;
        if net.is_readable(self.link) && (!writes || rng.chance(50)) {
            return self.read(net, rng, trace);
        }
        if writes {
            let n = self.tls.write_tls(&mut Wire(net, self.link)).map_err(|e| e.to_string())?;
            trace.mix(&[n as u64]);
            trace.notify(format_args!("client {} writes {n}", self.number));
        } else if !self.unsent.is_empty() {
            let max = rng.between(1, self.unsent.len());
            let bytes = &self.unsent.make_contiguous()[..max];
            let n = self.tls.writer().write(bytes).map_err(|e| e.to_string())?;
            self.unsent.drain(..n);
        } else if self.state == State::Talking {
            self.tls.send_close_notify();
            self.state = State::Ending;
        } else {
            net.finish(self.link);
            self.has_finished = true;
        }
        Ok(())
    }

    fn break_off_by(&mut self, way: BreakOff, net: &mut Net, rng: &mut Rng) {
        self.state = State::Broken;
        match way {
            BreakOff::Reset => {
                net.reset(self.link, rng.chance(50));
                self.state = State::Gone;
            }
            BreakOff::Truncate => net.finish(self.link),
            BreakOff::Garbage => {
                net.write(self.link, &[0x17, 3, 3, 0, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]);
                net.write(self.link, b"this is no record of any kind");
                net.finish(self.link);
            }
        }
    }

    fn read(&mut self, net: &mut Net, rng: &mut Rng, trace: &mut Trace) -> Result<(), String> {
        let max = if rng.chance(60) { usize::MAX } else { rng.between(1, 4_000) };
        let mut bytes = Vec::new();
        let end = net.read(self.link, max, &mut bytes);
        trace.mix(&[bytes.len() as u64]);
        trace.notify(format_args!("client {} reads {} ({end:?})", self.number, bytes.len()));
        if self.state != State::Broken {
            let mut arrived = VecDeque::from(bytes);
            while !arrived.is_empty() {
                self.tls.read_tls(&mut arrived).map_err(|error| format!("read: {error}"))?;
                let state = self.tls.process_new_packets().map_err(|error| error.to_string())?;
                // Read the available plaintext. An unclean close is detected below.
                let _ = self.tls.reader().read_to_end(&mut self.inbox);
                if state.peer_has_closed() {
                    break;
                }
            }
            while self.take_answer()? {}
        }
        if end == Read::Open {
            return Ok(());
        }
        if self.state != State::Broken && (end == Read::Reset || !self.awaited.is_empty()) {
            return Err(format!("{end:?}, and {} answers are missing", self.awaited.len()));
        }
        if self.state != State::Broken && !self.has_finished {
            net.finish(self.link);
        }
        self.state = State::Gone;
        Ok(())
    }

    /// Verifies the next response. Returns `false` if it is not complete yet.
    fn take_answer(&mut self) -> Result<bool, String> {
        let Some(expected) = self.awaited.front() else {
            return if self.inbox.is_empty() { Ok(false) } else { Err("nobody asked".into()) };
        };
        let start = match self.protocol {
            Protocol::Resp => 0,
            Protocol::Http => {
                let head = self.inbox.windows(4).position(|part| part == b"\r\n\r\n");
                let Some(end) = head else { return Ok(false) };
                if !self.inbox.starts_with(b"HTTP/1.1 200 OK\r\n") {
                    return Err(String::from_utf8_lossy(&self.inbox[..end]).into_owned());
                }
                end + 4
            }
        };
        let end = start + expected.len();
        if self.inbox.len() < end {
            return Ok(false);
        }
        if self.inbox[start..end] != expected[..] {
            return Err(format!("other bytes than the {} expected ones", expected.len()));
        }
        self.inbox.drain(..end);
        self.awaited.pop_front();
        self.replies += 1;
        Ok(true)
    }
}
