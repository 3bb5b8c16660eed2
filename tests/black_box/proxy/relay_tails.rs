//! A slow consumer gets all data that a relay has accepted, however its producer has ended.
//!
//! These cases lie in the kernel's queues, so they need real sockets.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use rustix::net::sockopt::{set_socket_linger, set_socket_send_buffer_size};
use support::http_client::{content, difference};
use support::http_node::{Folder, proxy};
use support::peer::free_address;
use support::sidecar::{Sidecar, instances};
use support::{BUSY, Node, Options, eventually};

use super::misbehaving_peers::unacknowledged;
use crate::control::control_plane::start;

const TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Upgraded,
}

/// A way from a client through one or more relays to `backend`.
struct Path {
    entry: SocketAddr,
    backend: TcpListener,
    protocol: Protocol,
}

/// The two ends of a relayed connection.
struct Transfer {
    producer: TcpStream,
    consumer: TcpStream,
    sent: Vec<u8>,
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let address = listener.local_addr().expect("an address");
    (listener, address)
}

fn through_node(driver: &str, protocol: Protocol) -> (Node, Path) {
    let (backend, address) = listen();
    if protocol == Protocol::Upgraded {
        let node = proxy(driver, &[address]);
        let entry = node.http[0];
        return (node, Path { entry, backend, protocol });
    }

    let entry = free_address();
    let route = format!(":{}=tcp://{address}", entry.port());
    let node = Node::start_with(Options::driver(driver).arg("--proxy").arg(route));
    (node, Path { entry, backend, protocol })
}

/// Reads an HTTP head. Returns `false` if the connection ends first.
fn skip_head(stream: &mut TcpStream) -> bool {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        if stream.read_exact(&mut byte).is_err() {
            return false;
        }
        head.push(byte[0]);
    }
    true
}

impl Path {
    /// Opens a connection, and returns the client's and the backend's end.
    fn connect(&self) -> (TcpStream, TcpStream) {
        let upgrade = "Host: api\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n";
        let mut client = TcpStream::connect(self.entry).expect("connect");
        client.set_read_timeout(Some(TIMEOUT * BUSY)).expect("a timeout");
        write!(client, "GET / HTTP/1.1\r\n{upgrade}").expect("send the request");

        // A sidecar's health checks connect, too, but send nothing.
        let mut server = loop {
            let (mut stream, _) = self.backend.accept().expect("accept");
            stream.set_read_timeout(Some(TIMEOUT * BUSY)).expect("a timeout");
            if skip_head(&mut stream) {
                break stream;
            }
        };

        if self.protocol == Protocol::Upgraded {
            write!(server, "HTTP/1.1 101 Switching\r\n{upgrade}").expect("send the response");
            assert!(skip_head(&mut client), "the response arrives");
        }
        (client, server)
    }

    /// Starts an upload and a download whose consumers do not read.
    fn stalled_transfers(&self) -> [Transfer; 2] {
        let (client, server) = self.connect();
        let upload = Transfer::stalled(client, server);

        let (client, server) = self.connect();
        [upload, Transfer::stalled(server, client)]
    }
}

impl Transfer {
    /// Writes until the relay takes no more.
    fn stalled(mut producer: TcpStream, consumer: TcpStream) -> Self {
        set_socket_send_buffer_size(&producer, CHUNK_BYTES).expect("a small buffer");
        producer.set_write_timeout(Some(Duration::from_millis(100))).expect("a timeout");

        // The odd length makes a lost or repeated block change the content.
        let chunk = content("relay", CHUNK_BYTES - 1);
        let mut sent = Vec::new();
        loop {
            match producer.write(&chunk) {
                Ok(len) => sent.extend_from_slice(&chunk[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => panic!("cannot send: {error}"),
            }
        }
        Self { producer, consumer, sent }
    }

    fn unacknowledged(&self) -> usize {
        let mut bytes = usize::MAX;
        eventually("the kernel lists the socket", TIMEOUT, || {
            bytes = unacknowledged(&self.producer);
            bytes != usize::MAX
        });
        bytes
    }

    /// Sends EOF, and reads just enough for the relay to acknowledge it. Returns what was read.
    fn finish_sending(&mut self) -> Vec<u8> {
        self.producer.shutdown(Shutdown::Write).expect("half-close");

        let mut received = Vec::new();
        while self.unacknowledged() > 0 {
            let mut consumer = (&self.consumer).take(CHUNK_BYTES as u64);
            consumer.read_to_end(&mut received).expect("read");
        }
        received
    }
}

fn reset(stream: TcpStream) {
    set_socket_linger(&stream, Some(Duration::ZERO)).expect("no lingering");
}

#[track_caller]
fn assert_complete(sent: &[u8], received: &[u8], end: io::Result<usize>) {
    assert_eq!(difference(sent, received), None, "the stream has ended with {end:?}");
    assert!(end.is_ok(), "the stream has ended with {end:?}");
}

fn acknowledged_data_precedes_a_reset(driver: &str) {
    for protocol in [Protocol::Tcp, Protocol::Upgraded] {
        let (_node, path) = through_node(driver, protocol);
        for mut transfer in path.stalled_transfers() {
            let acknowledged = transfer.sent.len() - transfer.unacknowledged();
            reset(transfer.producer);

            let mut received = Vec::new();
            let end = transfer.consumer.read_to_end(&mut received);
            assert!(received.len() >= acknowledged, "{protocol:?}: {end:?} comes too early");
            assert_eq!(difference(&transfer.sent[..received.len()], &received), None);

            // The backend of an upgraded connection gets a reset only if it had a backlog.
            assert!(end.is_err() || protocol == Protocol::Upgraded, "the reset is forwarded");
        }
    }
}

/// The kernel of a producer that has closed its socket resets the relay's next keep-alive probe.
fn a_reset_after_eof_leaves_the_stream_complete(driver: &str) {
    for protocol in [Protocol::Tcp, Protocol::Upgraded] {
        let (_node, path) = through_node(driver, protocol);
        for mut transfer in path.stalled_transfers() {
            let mut received = transfer.finish_sending();
            reset(transfer.producer);

            let end = transfer.consumer.read_to_end(&mut received);
            assert_complete(&transfer.sent, &received, end);
        }
    }
}

on_each_driver!(
    #[ignore = "ci: slow"]
    acknowledged_data_precedes_a_reset,
    #[ignore = "ci: slow"]
    a_reset_after_eof_leaves_the_stream_complete,
);

/// The pause is longer than the 60 s for which a half-closed relay may be silent.
#[test]
#[ignore = "all: slow"]
fn a_consumer_may_pause_after_its_producer_has_closed() {
    let dir = Folder::new();
    let control_plane = start(&dir, "relay", &[]);
    let mut nodes = Vec::new();
    let mut sidecars = Vec::new();
    let mut paths = Vec::new();

    for (protocol, service, suffix) in
        [(Protocol::Tcp, "db", ""), (Protocol::Upgraded, "api", "/http")]
    {
        let (node, path) = through_node("epoll", protocol);
        nodes.push(node);
        paths.push(path);

        let (backend, address) = listen();
        let flags = format!("--port 80:{}{suffix}", address.port());
        sidecars.push(Sidecar::start(&control_plane, service, &flags));
        eventually("the instance is ready", TIMEOUT, || {
            instances(&control_plane, service) == ["ready"]
        });

        let caller = Sidecar::start(&control_plane, "web", &format!("--upstream 0={service}"));
        paths.push(Path { entry: caller.upstream(service), backend, protocol });
        sidecars.push(caller);
    }

    let mut paused = Vec::new();
    for mut transfer in paths.iter().flat_map(Path::stalled_transfers) {
        let received = transfer.finish_sending();
        paused.push((transfer.sent, received, transfer.consumer));
    }
    std::thread::sleep(Duration::from_secs(75));

    for (sent, mut received, mut consumer) in paused {
        let end = consumer.read_to_end(&mut received);
        assert_complete(&sent, &received, end);
    }
}
