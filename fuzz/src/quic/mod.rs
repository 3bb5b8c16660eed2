//! Fuzzes the QUIC library through a shard's endpoint, since a panic in it would end a node.
//!
//! The input is a list of operations of one client: a byte for the kind, one for the length, and
//! that many bytes. Packets are exchanged after each.

mod server;
mod tampering;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use dataplane::http::h3;
use driver::DatagramPath;
use driver::quic::Clock;
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, EndpointConfig,
    StreamId, VarInt,
};
use shards::time::Nanos;

use server::Server;
use tampering::{NextPatch, Patch, Tampering};

const MAX_OPERATIONS: usize = 64;
/// Round trips after each operation. One completes the client's part of a handshake.
const ROUND_TRIPS: usize = 2;

/// Checks that no input makes the shard panic, and that it forgets the client once that is silent.
pub fn quic_endpoint(mut data: &[u8]) {
    let mut server = Server::new();
    let mut client = Client::new(&server);

    for _ in 0..MAX_OPERATIONS {
        let [kind, len, rest @ ..] = data else { break };
        let (bytes, rest) = rest.split_at(usize::from(*len).min(rest.len()));
        data = rest;

        client.apply(*kind, bytes, &server);
        for _ in 0..ROUND_TRIPS {
            client.exchange(&mut server);
        }
    }

    // Forged acknowledgements can make the round-trip time, and so the idle timeout, very long.
    for _ in 0..8 {
        server.net.borrow_mut().advance(Nanos(3_600 * Nanos::SECOND.0));
        server.run();
    }
    assert_eq!(server.connections(), 0);
}

struct Client {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    connection: Connection,
    address: SocketAddr,
    stream: Option<StreamId>,
    patch: NextPatch,
    clock: Clock,
}

fn server_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 443))
}

impl Client {
    fn new(server: &Server) -> Self {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(driver::tls::any_certificate())
            .with_no_client_auth();
        tls.alpn_protocols = vec![h3::ALPN.to_vec()];

        let patch = NextPatch::default();
        let inner: Arc<dyn quinn_proto::crypto::ClientConfig> =
            Arc::new(QuicClientConfig::try_from(tls).expect("a cipher suite for QUIC"));
        let config = ClientConfig::new(Arc::new(Tampering { inner, patch: patch.clone() }));

        let clock = Clock::default();
        let now = clock.instant(server.net.borrow().now().mono);
        let mut endpoint =
            Endpoint::new(Arc::new(EndpointConfig::default()), None, false, Some([0; 32]));
        let (handle, connection) =
            endpoint.connect(now, config, server_address(), "localhost").expect("valid arguments");

        let address = SocketAddr::from(([127, 0, 0, 2], 1_000));
        Self { endpoint, handle, connection, address, stream: None, patch, clock }
    }

    fn now(&self, server: &Server) -> Instant {
        self.clock.instant(server.net.borrow().now().mono)
    }

    fn apply(&mut self, kind: u8, bytes: &[u8], server: &Server) {
        match (kind % 9, bytes) {
            (0, _) => self.send(server, bytes),
            // A datagram that may begin a connection has at least 1,200 bytes.
            (1, _) => self.send(server, &[bytes, &[0; 1_200][..]].concat()),
            (2, [high, low, bytes @ ..]) => {
                let offset = usize::from(u16::from_be_bytes([*high, *low]) % 1_200);
                self.patch.replace(Some(Patch { offset, bytes: bytes.to_vec() }));
            }
            (3, _) => self.open(Dir::Bi, bytes),
            (4, _) => self.open(Dir::Uni, bytes),
            (5, _) => self.write(bytes),
            (6, _) => self.end_stream(bytes.is_empty()),
            (7, [host, ..]) => {
                self.address = SocketAddr::from(([127, 0, 0, *host], 1_000));
                self.connection.ping();
            }
            _ => server
                .net
                .borrow_mut()
                .advance(Nanos(bytes.len() as u64 * 100 * Nanos::MILLISECOND.0)),
        }
    }

    fn open(&mut self, direction: Dir, bytes: &[u8]) {
        self.stream = self.connection.streams().open(direction);
        self.write(bytes);
    }

    fn write(&mut self, bytes: &[u8]) {
        if let Some(id) = self.stream {
            let _ = self.connection.send_stream(id).write(bytes);
        }
    }

    fn end_stream(&mut self, is_complete: bool) {
        let Some(id) = self.stream.take() else { return };

        let mut stream = self.connection.send_stream(id);
        if is_complete {
            let _ = stream.finish();
        } else {
            let _ = stream.reset(VarInt::from_u32(0));
        }
    }

    fn send(&self, server: &Server, datagram: &[u8]) {
        let path = DatagramPath { remote: self.address, local: None };
        server.net.borrow_mut().datagrams.send_to(0, path, datagram);
    }

    fn exchange(&mut self, server: &mut Server) {
        let now = self.now(server);
        let mut buffer = Vec::new();

        self.connection.handle_timeout(now);
        while let Some(transmit) = self.connection.poll_transmit(now, 1, &mut buffer) {
            self.send(server, &buffer[..transmit.size]);
            buffer.clear();
        }
        server.run();

        while let Some((_, datagram)) = server.net.borrow_mut().datagrams.next_sent() {
            buffer.clear();
            let event = self.endpoint.handle(
                now,
                server_address(),
                None,
                None,
                datagram[..].into(),
                &mut buffer,
            );
            if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
                self.connection.handle_event(event);
            }
        }

        while !self.connection.is_drained()
            && let Some(event) = self.connection.poll_endpoint_events()
        {
            if let Some(reply) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(reply);
            }
        }
    }
}
