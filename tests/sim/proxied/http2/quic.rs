//! An HTTP/3 client on the simulated network, which can send any bytes on its streams.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use dataplane::http::h2::{HeadText, Role};
use dataplane::http::h3::{
    self, Budget, ControlReader, ErrorCode, Event, MessageReader, StreamInput,
};
use dataplane::publish::publication;
use driver::DatagramPath;
use driver::quic::{Clock, QuicPort, Succession};
use driver::tls::{
    Certificates, ClientAuthorities, HostOptions, Identity, InnerProtocol, ServerOptions, Tickets,
    TlsConfigs, authorities, server_config_with_hosts,
};
use proxy::EndpointRegistry;
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionError, ConnectionHandle, DatagramEvent, Dir, Endpoint,
    EndpointConfig, ReadError, Side, StreamEvent, StreamId, TransportConfig, VarInt,
};
use routing::config::access::ClientAuthId;
use shards::time::Nanos;

use super::Scene;

const CERTIFICATE: &[u8] = include_bytes!("../../tls_clients/localhost.crt");
const KEY: &[u8] = include_bytes!("../../tls_clients/localhost.key");
/// Longer than the delay of an acknowledgement.
const QUIET_TIME: Nanos = Nanos(30 * Nanos::MILLISECOND.0);

/// Creates a node that serves the manifests in `yaml`, also over HTTP/3.
pub(super) fn quic_scene(yaml: &str, window: usize, seed: u64) -> Scene {
    let Ok(loaded) = documents::load_text("scene", yaml, 1) else { panic!("invalid: {yaml}") };
    let port = QuicPort::simulated(1, Arc::new(Succession::first().unwrap()));
    let served = EndpointRegistry::new(1).activate(loaded.config, &[None]).unwrap();
    let mut scene = Scene::serving(served.with_quic(vec![Some(Arc::new(port))]), window, seed);

    set_client_cas(&mut scene, ClientCas::Nowhere);
    scene
}

/// Where a node requires client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientCas {
    Nowhere,
    OnListener,
    OnHost,
}

/// Replaces the TLS settings of a node.
pub(super) fn set_client_cas(scene: &mut Scene, cas: ClientCas) {
    let clients = ClientAuthorities::from_pem(CERTIFICATE).unwrap();
    let mut hosts = HashMap::new();
    if cas == ClientCas::OnHost {
        let host = HostOptions {
            id: ClientAuthId(1),
            clients: clients.clone(),
            is_client_auth_optional: false,
            max_intermediates: None,
            tickets: Tickets::new().unwrap(),
        };
        hosts.insert("localhost".to_owned(), Some(host));
    }

    let identity = Identity::from_pem(CERTIFICATE, KEY).unwrap();
    let options = ServerOptions {
        certificates: Certificates::by_own_names([&identity]),
        clients: (cas == ClientCas::OnListener).then_some(clients),
        is_client_auth_optional: false,
        within: InnerProtocol::Http,
        tickets: Tickets::new().unwrap(),
    };
    let listeners = vec![Some(server_config_with_hosts(options, hosts).unwrap())];
    scene.0.secure(&publication(TlsConfigs { resp: None, listeners }));

    scene.settle();
}

/// A part of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A head or trailers as HTTP/1.1 text.
    Headers(String),
    /// All body bytes that have arrived in a row.
    Data(Vec<u8>),
    End,
    Reset(u64),
}

struct Stream {
    unsent: Vec<u8>,
    must_finish: bool,
    reader: MessageReader,
    parts: Vec<Part>,
}

pub(super) struct QuicClient {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub(super) connection: Connection,
    /// The source of further datagrams. Those for other addresses are lost.
    pub(super) address: SocketAddr,
    pub(super) is_reading: bool,
    pub(super) control: ControlReader,
    /// The code with which the server has closed the connection.
    pub(super) close_code: Option<u64>,
    /// The positions of the streams whose requests the server has stopped without an error.
    pub(super) stopped: Vec<u64>,
    /// The request streams, by their position.
    streams: BTreeMap<u64, Stream>,
    server_streams: Vec<StreamId>,
    clock: Clock,
}

fn server_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 443))
}

pub(super) fn request_stream(index: u64) -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, index)
}

impl QuicClient {
    /// Creates a client that has not sent anything yet.
    pub(super) fn new(scene: &Scene, stream_window: u32) -> Self {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(authorities(CERTIFICATE).unwrap())
            .with_no_client_auth();
        tls.alpn_protocols = vec![h3::ALPN.to_vec()];

        let mut transport = TransportConfig::default();
        transport.max_idle_timeout(None).stream_receive_window(VarInt::from_u32(stream_window));
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        config.transport_config(Arc::new(transport));

        let clock = Clock::default();
        let seed = Some([1; 32]);
        let mut endpoint = Endpoint::new(Arc::new(EndpointConfig::default()), None, true, seed);
        let (handle, connection) = endpoint
            .connect(clock.instant(scene.now()), config, server_address(), "localhost")
            .unwrap();

        Self {
            endpoint,
            handle,
            connection,
            address: SocketAddr::from(([127, 0, 0, 2], 1_000)),
            is_reading: true,
            control: ControlReader::new(Role::Client),
            close_code: None,
            stopped: Vec::new(),
            streams: BTreeMap::new(),
            server_streams: Vec::new(),
            clock,
        }
    }

    /// Completes the handshake, and sends SETTINGS.
    pub(super) fn connect(scene: &mut Scene, stream_window: u32) -> Self {
        let mut client = Self::new(scene, stream_window);
        client.settle(scene);
        assert!(!client.connection.is_handshaking() && !client.connection.is_closed());

        let mut settings = Vec::new();
        h3::write::control_stream(&mut settings, 1 << 16);
        client.write_unidirectional(&settings);
        client
    }

    pub(super) fn write_unidirectional(&mut self, bytes: &[u8]) {
        let id = self.connection.streams().open(Dir::Uni).unwrap();
        assert_eq!(self.connection.send_stream(id).write(bytes), Ok(bytes.len()));
    }

    /// Queues bytes on a request stream. Streams must be used in the order of their `index`.
    pub(super) fn write(&mut self, index: u64, bytes: &[u8], is_last: bool) {
        let stream = self.streams.entry(index).or_insert_with(|| {
            assert_eq!(self.connection.streams().open(Dir::Bi), Some(request_stream(index)));
            let reader = MessageReader::response(1 << 16, false);
            Stream { unsent: Vec::new(), must_finish: false, reader, parts: Vec::new() }
        });

        stream.unsent.extend_from_slice(bytes);
        stream.must_finish = is_last;
    }

    /// The parts that have arrived on a stream, and have not been taken.
    pub(super) fn parts(&self, index: u64) -> &[Part] {
        &self.streams[&index].parts
    }

    /// Takes the parts of all streams, each with its stream's position.
    pub(super) fn take_parts(&mut self) -> Vec<(u64, Part)> {
        let mut all = Vec::new();
        for (index, stream) in &mut self.streams {
            all.extend(stream.parts.drain(..).map(|part| (*index, part)));
        }
        all
    }

    /// Exchanges datagrams until both sides are quiet.
    pub(super) fn settle(&mut self, scene: &mut Scene) {
        loop {
            while self.step(scene) {}

            scene.0.net.borrow_mut().advance(QUIET_TIME);
            if !self.step(scene) {
                return;
            }
        }
    }

    /// Lets time pass, and acknowledges what arrives meanwhile.
    pub(super) fn pass(&mut self, scene: &mut Scene, seconds: u64) {
        let end = scene.now().after(Nanos(seconds * Nanos::SECOND.0));
        while scene.now() < end {
            self.settle(scene);
        }
    }

    /// Makes one round trip. Returns whether any datagram was sent or received.
    pub(super) fn step(&mut self, scene: &mut Scene) -> bool {
        let sent_bytes = self.send(scene);
        scene.settle();

        let now = self.clock.instant(scene.now());
        let mut has_received = false;
        while let Some((path, datagram)) = scene.0.net.borrow_mut().datagrams.next_sent() {
            if path.remote == self.address {
                has_received = true;
                self.receive(now, &datagram);
            }
        }
        self.read_streams();

        sent_bytes > 0 || has_received
    }

    /// Sends the datagrams that are due, and returns their bytes.
    pub(super) fn send(&mut self, scene: &Scene) -> usize {
        let now = self.clock.instant(scene.now());
        self.connection.handle_timeout(now);

        for (index, stream) in &mut self.streams {
            let mut quic = self.connection.send_stream(request_stream(*index));
            if !stream.unsent.is_empty() {
                let len = quic.write(&stream.unsent).unwrap_or(0);
                stream.unsent.drain(..len);
            }
            if stream.unsent.is_empty() && std::mem::take(&mut stream.must_finish) {
                let _ = quic.finish();
            }
        }

        let path = DatagramPath { remote: self.address, local: None };
        let mut buffer = Vec::new();
        let mut sent_bytes = 0;
        while let Some(transmit) = self.connection.poll_transmit(now, 1, &mut buffer) {
            scene.0.net.borrow_mut().datagrams.send_to(0, path, &buffer[..transmit.size]);
            sent_bytes += transmit.size;
            buffer.clear();
        }
        sent_bytes
    }

    fn receive(&mut self, now: Instant, datagram: &[u8]) {
        let event = self.endpoint.handle(
            now,
            server_address(),
            None,
            None,
            datagram.into(),
            &mut Vec::new(),
        );
        if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
            self.connection.handle_event(event);
        }

        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(reply) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(reply);
            }
        }
    }

    fn read_streams(&mut self) {
        while let Some(event) = self.connection.poll() {
            match event {
                quinn_proto::Event::ConnectionLost {
                    reason: ConnectionError::ApplicationClosed(close),
                } => self.close_code = Some(close.error_code.into_inner()),
                quinn_proto::Event::Stream(StreamEvent::Stopped { id, error_code })
                    if error_code == VarInt::from_u32(ErrorCode::NO_ERROR.0) =>
                {
                    self.stopped.push(id.index())
                }
                _ => {}
            }
        }

        self.server_streams
            .extend(std::iter::from_fn(|| self.connection.streams().accept(Dir::Uni)));
        for id in &self.server_streams {
            let (bytes, _) = read(&mut self.connection, *id);
            let input = StreamInput { bytes: &bytes, is_last: false };
            self.control.read((*id).into(), input, &mut Budget::default()).unwrap();
        }

        for (index, stream) in self.streams.iter_mut().filter(|_| self.is_reading) {
            let (bytes, end) = read(&mut self.connection, request_stream(*index));
            stream.parse(StreamInput { bytes: &bytes, is_last: end == Some(Part::End) });
            stream.parts.extend(end);
        }
    }
}

impl Stream {
    fn parse(&mut self, mut input: StreamInput<'_>) {
        let mut head = HeadText::default();

        while let Some(event) =
            self.reader.next(&mut input, &mut head, &mut Budget::default()).unwrap()
        {
            match (event, self.parts.last_mut()) {
                (Event::Data { bytes: [], .. }, _) => {}
                (Event::Data { bytes, .. }, Some(Part::Data(body))) => {
                    body.extend_from_slice(bytes)
                }
                (Event::Data { bytes, .. }, _) => self.parts.push(Part::Data(bytes.to_vec())),
                _ => self.parts.push(Part::Headers(String::from_utf8(head.text.clone()).unwrap())),
            }
        }
    }
}

/// Reads the bytes that have arrived on a stream, and its end if that follows.
fn read(connection: &mut Connection, id: StreamId) -> (Vec<u8>, Option<Part>) {
    let mut bytes = Vec::new();
    let mut stream = connection.recv_stream(id);
    let Ok(mut chunks) = stream.read(true) else { return (bytes, None) };

    loop {
        match chunks.next(usize::MAX) {
            Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.bytes),
            Ok(None) => return (bytes, Some(Part::End)),
            Err(ReadError::Blocked) => return (bytes, None),
            Err(ReadError::Reset(code)) => return (bytes, Some(Part::Reset(code.into_inner()))),
        }
    }
}
