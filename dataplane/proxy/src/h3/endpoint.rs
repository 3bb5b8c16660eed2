//! A shard's QUIC endpoint on one port: its socket, its settings and the clients that wait for it.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use base::time::Nanos;
use driver::quic::{self, QuicPort};
use driver::telemetry::ProxyStats;
use driver::tls::ServerConfigs;
use driver::{ConnKey, DatagramId, Driver};
use http_codec::terms::StreamLimits;
use quinn_proto::crypto::rustls::QuicServerConfig;
use quinn_proto::{ConnectionHandle, Incoming, ServerConfig, Transmit, TransportConfig, VarInt};

/// Unidirectional streams that a client may have open. HTTP/3 needs three.
const MAX_UNIDIRECTIONAL_STREAMS: u32 = 8;
/// Response bytes that a connection keeps until the client acknowledges them.
const SEND_WINDOW: u64 = 2 << 20;
/// Time that QUIC's own idle timeout adds to `keepAliveTimeout`, so that GOAWAY comes first and the
/// PINGs of a quiet request have time.
const IDLE_MARGIN: Nanos = Nanos(20 * Nanos::SECOND.0);
/// Clients that may wait for the start of their handshake. Further ones are ignored.
const MAX_WAITING: usize = 1_024;
/// Bytes of further packets that are kept for one waiting client, and for all of them.
const MAX_WAITING_BYTES: u64 = 16 << 10;
const MAX_TOTAL_WAITING_BYTES: u64 = 4 << 20;
/// Waiting clients that are searched for the sender of a datagram, only to count it correctly.
const RECENT_CLIENTS: usize = 16;

/// A client whose first packet has arrived.
pub(super) struct PendingClient {
    pub(super) incoming: Incoming,
    /// The length of its first datagram.
    pub(super) received_bytes: usize,
}

pub(super) struct Endpoint {
    pub(super) port: Arc<QuicPort>,
    /// The number of the HTTPS listener on the same port.
    pub(super) listener: u16,
    /// `None` once a later process has taken the socket.
    pub(super) socket: Option<DatagramId>,
    pub(super) quic: quinn_proto::Endpoint,
    /// Whether the active configuration has the port. If not, the endpoint only drains.
    pub(super) is_configured: bool,
    pub(super) is_readable: bool,
    pub(super) waiting: VecDeque<PendingClient>,
    /// The connections, by their handles in `quic`.
    keys: Vec<Option<ConnKey>>,
    connections: usize,
    settings: Option<Settings>,
}

/// The settings of new connections, and the inputs that they were built from.
struct Settings {
    tls: Arc<ServerConfigs>,
    idle_timeout: Nanos,
    server: ServerConfig,
}

impl Endpoint {
    /// Returns `None` if the shard has no socket on the port.
    pub(super) fn open(
        driver: &mut impl Driver,
        port: &Arc<QuicPort>,
        listener: u16,
        shard: usize,
    ) -> io::Result<Option<Self>> {
        let Some((socket, config)) = port.of_shard(shard) else { return Ok(None) };

        Ok(Some(Self {
            port: port.clone(),
            listener,
            socket: Some(driver.open_datagrams(socket)?),
            quic: quinn_proto::Endpoint::new(Arc::new(config), None, true, None),
            is_configured: true,
            is_readable: false,
            waiting: VecDeque::new(),
            keys: Vec::new(),
            connections: 0,
            settings: None,
        }))
    }

    /// Applies changed certificates and timeouts to new connections.
    pub(super) fn configure(
        &mut self,
        tls: &Arc<ServerConfigs>,
        limits: &StreamLimits,
        idle_timeout: Nanos,
    ) {
        let is_current =
            |it: &Settings| Arc::ptr_eq(&it.tls, tls) && it.idle_timeout == idle_timeout;
        if self.settings.as_ref().is_some_and(is_current) {
            return;
        }

        let crypto = match QuicServerConfig::try_from(tls.for_quic(http_codec::h3::ALPN)) {
            Ok(crypto) => Arc::new(crypto),
            Err(error) => return tracing::error!(%error, "the TLS settings do not allow QUIC"),
        };

        // The earlier settings have the key of the Retry tokens that are on their way.
        let mut server = match self.settings.take() {
            Some(earlier) => earlier.server,
            None => ServerConfig::with_crypto(crypto.clone()),
        };
        server.crypto = crypto;
        server
            .transport_config(Arc::new(transport(limits, idle_timeout)))
            .max_incoming(MAX_WAITING)
            .incoming_buffer_size(MAX_WAITING_BYTES)
            .incoming_buffer_size_total(MAX_TOTAL_WAITING_BYTES);

        self.quic.set_server_config(Some(Arc::new(server.clone())));
        self.settings = Some(Settings { tls: tls.clone(), idle_timeout, server });
    }

    /// Whether a server name has client CAs of its own, which only a handshake over TCP can select.
    pub(super) fn needs_tcp(&self, name: Option<&str>) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.tls.has_own_client_auth(name))
    }

    /// Whether one of the latest waiting clients has this address.
    pub(super) fn is_awaiting(&self, remote: SocketAddr) -> bool {
        let mut latest = self.waiting.iter().rev().take(RECENT_CLIENTS);
        latest.any(|pending| pending.incoming.remote_address() == remote)
    }

    pub(super) fn key_of(&self, handle: ConnectionHandle) -> Option<ConnKey> {
        self.keys.get(handle.0).copied().flatten()
    }

    pub(super) fn add_connection(&mut self, handle: ConnectionHandle, key: ConnKey) {
        if self.keys.len() <= handle.0 {
            self.keys.resize(handle.0 + 1, None);
        }
        self.keys[handle.0] = Some(key);
        self.connections += 1;
    }

    pub(super) fn remove_connection(&mut self, handle: ConnectionHandle) {
        self.keys[handle.0] = None;
        self.connections -= 1;
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = ConnKey> {
        self.keys.iter().flatten().copied()
    }

    /// Whether the endpoint has left the configuration and has drained.
    pub(super) fn is_finished(&self) -> bool {
        !self.is_configured && self.connections == 0 && self.waiting.is_empty()
    }

    /// Sends what QUIC has written into `buffer`. QUIC repeats what the kernel drops.
    pub(super) fn send(
        &self,
        driver: &mut impl Driver,
        transmit: &Transmit,
        buffer: &[u8],
        stats: &ProxyStats,
    ) {
        if let Some(socket) = self.socket
            && driver.send_datagrams(socket, quic::datagrams(transmit, buffer)).is_err()
        {
            stats.http3_failed_sends.add(1);
        }
    }

    pub(super) fn close_socket(&mut self, driver: &mut impl Driver) {
        if let Some(socket) = self.socket.take() {
            driver.close_datagrams(socket);
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        // The library logs a warning for each client that gets no decision.
        for pending in self.waiting.drain(..) {
            self.quic.ignore(pending.incoming);
        }
    }
}

fn transport(limits: &StreamLimits, idle_timeout: Nanos) -> TransportConfig {
    let idle_ms = idle_timeout.after(IDLE_MARGIN).0 / Nanos::MILLISECOND.0;
    let idle_ms = VarInt::from_u32(u32::try_from(idle_ms).unwrap_or(u32::MAX));

    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(limits.streams))
        .max_concurrent_uni_streams(VarInt::from_u32(MAX_UNIDIRECTIONAL_STREAMS))
        .max_idle_timeout(Some(idle_ms.into()))
        .stream_receive_window(VarInt::from_u32(limits.stream_window))
        .receive_window(VarInt::from_u32(limits.connection_window))
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(None);
    transport
}
