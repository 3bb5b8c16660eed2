//! The socket transport for scripted proxy tests: a running node between the test's clients and
//! backends.
//!
//! All sockets are non-blocking and are polled with a timeout.

#![allow(dead_code, unreachable_pub)] // each test uses its own part

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{
    set_socket_linger, set_socket_recv_buffer_size, set_socket_send_buffer_size,
};
use rustix::process::Signal;

use crate::held_port::HeldPort;
use crate::proxy_script::format::{Action, Calls};
use crate::proxy_script::manifests::manifests;
use crate::proxy_script::play::{Conn, State, Transport};
use crate::proxy_script::{Case, Delivery, File, play};
use crate::{Node, Options, http, node};

/// Timeout of each wait.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait when checking that nothing arrives.
const SILENCE: Duration = Duration::from_millis(12);

/// Returns a number of bytes that exceeds the kernel buffers of all sockets between a test client
/// and a test backend, so that sending it causes backpressure.
pub fn long() -> usize {
    let max = |name: &str| {
        let text = fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).expect("a setting");
        text.split_whitespace().last().and_then(|n| n.parse::<usize>().ok()).expect("bytes")
    };
    max("tcp_rmem") + max("tcp_wmem") + 8 * BUFFER
}

/// Send and receive buffer size of the test's sockets.
const BUFFER: usize = 256 << 10;

struct Peer {
    stream: Option<TcpStream>,
    inbox: Vec<u8>,
    outbox: VecDeque<u8>,
    state: State,
    stalled: bool,
}

/// A running node, and the client and backend sockets of the current scripted proxy test case.
pub struct Sockets {
    pub node: Node,
    file: PathBuf,
    generations: usize,
    servers: Vec<(char, HeldPort, Option<TcpListener>)>,
    peers: Vec<Peer>,
    until: Instant,
}

impl Sockets {
    /// Starts a node with the given driver and shard count.
    pub fn start(driver: &str, shards: u16) -> Self {
        let file = node::fresh_dir().join("manifests.yaml");
        fs::write(&file, "").expect("write");
        let options = Options::driver(driver)
            .arg("--config")
            .arg(file.to_string_lossy())
            .arg("--shards")
            .arg(shards.to_string());
        let node = Node::start_with(options); // it asserts the driver
        assert_eq!(node.cluster.len(), usize::from(shards), "as many shards as were asked for");
        let until = Instant::now();
        Self { node, file, generations: 0, servers: Vec::new(), peers: Vec::new(), until }
    }

    /// Plays a scripted proxy test case against fresh backends.
    pub fn play(&mut self, file: &File, case: &Case, delivery: Delivery) -> Result<(), String> {
        self.peers.clear();
        let listen = |name: &char| {
            let port = HeldPort::new();
            let listener = listener(&port);
            (*name, port, Some(listener))
        };
        self.servers = case.servers.iter().map(listen).collect();
        let addresses: Vec<_> = self.servers.iter().map(|(name, at, _)| (*name, at.addr)).collect();
        self.configure(&manifests(file, case, &addresses));
        play(case, self, delivery)
    }

    /// Reloads the node with the manifests in `text`.
    pub fn configure(&mut self, text: &str) {
        fs::write(&self.file, text).expect("write the manifests");
        let before = self.node.errors_after(0).len();
        self.node.signal(Signal::HUP);
        self.generations += 1;
        let end = Instant::now() + TIMEOUT;
        let response = loop {
            let log = self.node.errors_after(before);
            let is_reload_result =
                |l: &&str| l.contains("is published") || l.contains("stays as it was");
            if let Some(line) = log.lines().find(is_reload_result) {
                break line.to_owned();
            }
            assert!(Instant::now() < end, "SIGHUP was not heard:\n{}", self.node.output());
            std::thread::sleep(Duration::from_millis(1));
        };
        let published = response.contains(&format!("configuration {} is", self.generations + 1));
        assert!(published, "refused: {response}\n{text}");
    }

    /// Waits until each shard has handled the socket events that are pending now.
    fn wait_for_shards(&self) {
        for shard in 0..self.node.cluster.len() {
            assert_eq!(self.node.cluster_client(shard).call("PING").text(), "PONG");
        }
    }

    /// Polls the sockets for up to `limit`, then reads and writes as much as possible.
    fn turn(&mut self, limit: Duration) {
        let mut all = Vec::new();
        for peer in &self.peers {
            let Some(stream) = &peer.stream else { continue };
            let mut flags = PollFlags::empty();
            let reads = peer.state == State::Open && !peer.stalled;
            flags.set(PollFlags::IN, reads);
            flags.set(PollFlags::OUT, !peer.outbox.is_empty());
            if !flags.is_empty() {
                all.push(PollFd::new(stream, flags));
            }
        }
        let listeners = self.servers.iter().filter_map(|(.., listener)| listener.as_ref());
        all.extend(listeners.map(|listener| PollFd::new(listener, PollFlags::IN)));
        let limit = Timespec { tv_sec: 0, tv_nsec: limit.as_nanos() as i64 };
        poll(&mut all, Some(&limit)).expect("poll");
        self.peers.iter_mut().for_each(Peer::turn);
    }
}

/// Opens a non-blocking listener on a reserved port.
fn listener(at: &HeldPort) -> TcpListener {
    let listener = at.listen();
    listener.set_nonblocking(true).expect("no blocking");
    listener
}

impl Peer {
    fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).expect("no delay");
        stream.set_nonblocking(true).expect("no blocking");
        // Keep the test's buffers small, so that backpressure from the proxy is observable.
        set_socket_send_buffer_size(&stream, BUFFER).expect("a send buffer");
        set_socket_recv_buffer_size(&stream, BUFFER).expect("a receive buffer");
        let (inbox, outbox) = (Vec::new(), VecDeque::new());
        Self { stream: Some(stream), inbox, outbox, state: State::Open, stalled: false }
    }

    fn turn(&mut self) {
        let Some(mut stream) = self.stream.as_ref() else { return };
        while !self.outbox.is_empty() {
            match stream.write(self.outbox.as_slices().0) {
                Ok(n) => drop(self.outbox.drain(..n)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => self.outbox.clear(), // the next read reports the error
            }
        }
        let mut buffer = [0; 64 << 10];
        while self.state == State::Open && !self.stalled {
            match stream.read(&mut buffer) {
                Ok(0) => self.state = State::Ended,
                Ok(n) => self.inbox.extend_from_slice(&buffer[..n]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => self.state = State::Reset,
            }
        }
    }
}

impl Transport for Sockets {
    fn connect(&mut self) -> Conn {
        let stream = TcpStream::connect_timeout(&self.node.http[0], TIMEOUT).expect("connect");
        self.peers.push(Peer::new(stream));
        self.peers.len() - 1
    }

    fn accept(&mut self, server: char) -> Option<Conn> {
        let (.., listener) = self.servers.iter().find(|(name, ..)| *name == server)?;
        let (stream, _) = listener.as_ref()?.accept().ok()?;
        self.peers.push(Peer::new(stream));
        Some(self.peers.len() - 1)
    }

    fn calls(&mut self, server: char, calls: Calls) {
        let found = self.servers.iter_mut().find(|(name, ..)| *name == server);
        let (_, at, place) = found.expect("a server of the case");
        place.take().iter().for_each(crate::peer::stop_listening);
        match calls {
            Calls::Taken => *place = Some(listener(at)),
            Calls::Refused => {}
            Calls::Unanswered => panic!("a kernel answers calls by itself"),
        }
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        self.peers[conn].outbox.extend(bytes);
        self.peers[conn].turn();
    }

    fn unsent(&mut self, conn: Conn) -> usize {
        self.peers[conn].outbox.len()
    }

    fn act(&mut self, conn: Conn, action: Action) {
        let peer = &mut self.peers[conn];
        peer.turn();
        let Some(stream) = &peer.stream else { return };
        // Dropping a stream sends nothing while a child that another thread is starting holds a copy.
        match action {
            Action::HalfCloses => {
                // The proxy may have closed the connection already.
                let _ = stream.shutdown(std::net::Shutdown::Write);
                // A shard that finds the EOF and a later response in one poll may handle the response first.
                self.wait_for_shards();
            }
            Action::Resets => {
                set_socket_linger(stream, Some(Duration::ZERO)).expect("linger");
                let _ = rustix::net::connect_unspec(stream);
                peer.stream = None;
            }
            Action::Closes => {
                // With unread bytes, closing must send a reset and no FIN.
                if !peer.stalled {
                    let _ = stream.shutdown(std::net::Shutdown::Both);
                }
                peer.stream = None;
            }
            Action::Stalls => peer.stalled = true,
            Action::Reads => peer.stalled = false,
            other => panic!("{other:?} is nothing to do"),
        }
    }

    fn inbox(&mut self, conn: Conn) -> (&mut Vec<u8>, State) {
        let peer = &mut self.peers[conn];
        (&mut peer.inbox, peer.state)
    }

    fn begin_to_wait(&mut self) {
        self.until = Instant::now() + TIMEOUT;
        self.peers.iter_mut().for_each(Peer::turn);
    }

    fn wait(&mut self) -> bool {
        self.turn(Duration::from_millis(5));
        Instant::now() < self.until
    }

    fn settle(&mut self) {
        let end = Instant::now() + SILENCE;
        while Instant::now() < end {
            self.turn(Duration::from_millis(5));
        }
    }

    fn pass(&mut self, ms: u64) {
        let end = Instant::now() + Duration::from_millis(ms);
        while Instant::now() < end {
            self.turn(Duration::from_millis(5));
        }
    }

    fn metric(&mut self, name: &str) -> u64 {
        let (name, label) = name.split_once('{').unwrap_or((name, "}"));
        let label = label.trim_end_matches('}').replace('=', "=\"");
        let page = http::get(self.node.admin, "/metrics").2;
        let samples = page.lines().filter(|line| {
            let known = line.split(['{', ' ']).next().and_then(|l| l.strip_prefix("corelane_"));
            let same = known.is_some_and(|known| known.trim_end_matches("_total") == name);
            same && (label.is_empty() || line.contains(&format!("{label}\"")))
        });
        let values: Vec<u64> = samples.map(value).collect();
        assert!(!values.is_empty(), "no metric {name} {label} in:\n{page}");
        values.iter().sum()
    }

    fn errors(&mut self) -> BTreeMap<String, u64> {
        errors(&self.node)
    }
}

/// Returns a node's proxy error counts by cause.
pub fn errors(node: &Node) -> BTreeMap<String, u64> {
    let page = http::get(node.admin, "/metrics").2;
    let mut all = BTreeMap::new();
    for line in page.lines().filter(|line| line.starts_with("corelane_http_errors_total{")) {
        let cause = line.split("cause=\"").nth(1).and_then(|rest| rest.split('"').next());
        *all.entry(cause.expect("a cause").to_owned()).or_default() += value(line);
    }
    all
}

fn value(sample: &str) -> u64 {
    sample.rsplit(' ').next().and_then(|v| v.parse::<f64>().ok()).expect("a value") as u64
}

impl Drop for Sockets {
    fn drop(&mut self) {
        let _ = self.file.parent().map(fs::remove_dir_all);
    }
}
