//! The state of a TCP relay: a client connection and its backend connection.

#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr};

use base::time::Nanos;
use driver::conn::{Deadline, Delivery, Keyed, ReceivePath};
use driver::{ConnKey, Driver};

use crate::backend::target::Target;
use crate::output::Output;
use crate::policy::circuit_breaker::Ticket;
use crate::relay_end::IdleTimeouts;

/// One of a relay's two connections.
#[derive(Debug)]
pub(super) struct End {
    pub(super) key: ConnKey,
    /// Output for this connection.
    pub(super) out: Output,
    /// Bytes received from this connection.
    pub(super) received: u64,
    pub(super) path: ReceivePath,
    /// Whether receiving is paused because the other side reads slowly.
    pub(super) paused: bool,
    /// Whether the peer has sent EOF.
    pub(super) ended: bool,
    /// Whether to send EOF once the output is flushed.
    pub(super) finishing: bool,
    /// Whether the connection was reset. Its earlier data may still be unread.
    pub(super) broken: bool,
    /// Whether the peer had sent EOF before its reset, so that the EOF is forwarded, too.
    pub(super) reset_follows_eof: bool,
    /// Whether a send has failed, so that further output is dropped.
    pub(super) send_failed: bool,
}

/// A client connection paired with its backend connection.
#[derive(Debug)]
pub(super) struct Relay {
    pub(super) client: End,
    pub(super) server: End,
    /// The number of the listener that has accepted the client.
    pub(super) listener: u16,
    /// Whether that listener was a sidecar's inbound port. A later configuration may not have it.
    pub(super) is_inbound: bool,
    /// Whether that listener belonged to a sidecar or a mesh gateway.
    pub(super) is_mesh: bool,
    /// Whether the client gets the profile of a mesh member.
    pub(super) is_member: bool,
    pub(super) client_ip: IpAddr,
    /// Whether a sidecar connects to its program from `client_ip`.
    pub(super) keeps_address: bool,
    /// Whether `server` holds a connection, which may still be connecting.
    pub(super) has_server: bool,
    pub(super) is_connected: bool,
    pub(super) target: Option<Target>,
    /// The relay's permit under its Service's connection limit.
    pub(super) ticket: Option<Ticket>,
    /// The PROXY protocol header that precedes the TLS handshake with the endpoint.
    pub(super) preface: Vec<u8>,
    /// The client's details, kept until its TLS handshake completes and an endpoint is selected.
    pub(super) accepted: Option<Box<AcceptedClient>>,
    /// The side of the relay that was reset, while the reset waits to be propagated until the other
    /// side's send queue has drained.
    pub(super) pending_reset: Option<Side>,
    pub(super) tries: u8,
    /// Whether the target is the client's original destination, which rules out failover.
    pub(super) is_pinned: bool,
    pub(super) started: Nanos,
    /// When the client last sent data, unless the backend has sent some since.
    pub(super) request_received: Option<Nanos>,
    pub(super) alarm: Deadline,
    /// When the relay was connected, or last received data or EOF.
    pub(super) last_input: Nanos,
    /// The relay's unfinished access log line; empty without an access log.
    pub(super) record: Vec<u8>,
}

/// An accepted TCP client whose endpoint has not been selected yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct AcceptedClient {
    /// The ID of the listener that accepted the client.
    pub(super) listener: u16,
    pub(super) client: SocketAddr,
    /// The local address that the client connected to, if known.
    pub(super) server: Option<SocketAddr>,
    pub(super) wall_us: u64,
}

/// Maps a backend connection to its client connection.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) key: ConnKey,
    pub(super) client: ConnKey,
}

impl Keyed for Relay {
    fn key(&self) -> ConnKey {
        self.client.key
    }
}

impl Keyed for Link {
    fn key(&self) -> ConnKey {
        self.key
    }
}

/// Why a TCP relay has ended. Each reason has its own counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// Both sides have closed normally.
    Done,
    /// The client's TLS handshake failed.
    ClientTls,
    NoRoute,
    Denied,
    NoEndpoint,
    Overloaded,
    CircuitOpen,
    NoDescriptor,
    NoPort,
    NoMemory,
    ConnectFailed,
    UpstreamTls,
    ConnectTimeout,
    ClientReset,
    UpstreamReset,
    Idle,
}

impl CloseReason {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Done => "-",
            Self::ClientTls => "client_tls",
            Self::NoRoute => "no_route",
            Self::Denied => "denied",
            Self::NoEndpoint => "no_endpoint",
            Self::Overloaded => "overloaded",
            Self::CircuitOpen => "circuit_open",
            Self::NoDescriptor => "no_descriptor",
            Self::NoMemory => "no_memory",
            Self::NoPort => "no_port",
            Self::ConnectFailed => "connect_failed",
            Self::UpstreamTls => "upstream_tls",
            Self::ConnectTimeout => "connect_timeout",
            Self::ClientReset => "client_reset",
            Self::UpstreamReset => "upstream_reset",
            Self::Idle => "idle",
        }
    }
}

/// Which side of a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    /// The close reason for a reset by this side.
    pub(super) fn reset(self) -> CloseReason {
        match self {
            Self::Client => CloseReason::ClientReset,
            Self::Server => CloseReason::UpstreamReset,
        }
    }
}

impl End {
    fn new(key: ConnKey) -> Self {
        Self {
            key,
            out: Output::default(),
            received: 0,
            path: ReceivePath::default(),
            paused: false,
            ended: false,
            finishing: false,
            broken: false,
            reset_follows_eof: false,
            send_failed: false,
        }
    }

    /// Resets the state for another connection attempt, keeping the unsent output.
    pub(super) fn reset_for_retry(&mut self) {
        let mut out = std::mem::take(&mut self.out);
        out.send.unlist(); // the list has the old key
        *self = Self { out, finishing: self.finishing, ..Self::new(self.key) };
    }
}

impl Relay {
    /// Creates a relay for a client that has no endpoint yet.
    pub(super) fn new(client: ConnKey, accepted: &AcceptedClient, now: Nanos) -> Self {
        Self {
            client: End::new(client),
            server: End::new(client), // until there is one
            listener: accepted.listener,
            is_inbound: false,
            is_mesh: false,
            is_member: false,
            client_ip: accepted.client.ip().to_canonical(),
            has_server: false,
            is_connected: false,
            target: None,
            ticket: None,
            preface: Vec::new(),
            accepted: None,
            pending_reset: None,
            tries: 0,
            is_pinned: false,
            keeps_address: false,
            started: now,
            request_received: None,
            alarm: Deadline::default(),
            last_input: now,
            record: Vec::new(),
        }
    }

    /// The connection of `side`, and the opposite one.
    pub(super) fn sides(&mut self, side: Side) -> (&mut End, &mut End) {
        match side {
            Side::Client => (&mut self.client, &mut self.server),
            Side::Server => (&mut self.server, &mut self.client),
        }
    }

    pub(super) fn idle_timeouts(&self, tunnel_timeout: Nanos) -> IdleTimeouts {
        let has_ended = |end: &End| end.ended || end.send_failed;
        let is_half_closed = has_ended(&self.client) || has_ended(&self.server);

        if is_half_closed && !self.is_mesh {
            IdleTimeouts::half_closed(tunnel_timeout)
        } else {
            IdleTimeouts::uniform(tunnel_timeout)
        }
    }

    /// Checks the delivery in both directions of a connected relay. Input counts as progress.
    pub(super) fn poll_delivery(&mut self, driver: &impl Driver, now: Nanos) -> Delivery {
        let to_client = self.client.out.poll_delivery(driver, self.client.key, now);
        let to_server = self.server.out.poll_delivery(driver, self.server.key, now);

        let mut delivery = to_client.merge(to_server);
        delivery.last_progress = delivery.last_progress.max(self.last_input);
        delivery
    }

    /// Whether both sides have sent EOF and all output is flushed.
    pub(super) fn is_over(&self) -> bool {
        let over = |end: &End| end.ended && end.out.pending() == 0;
        over(&self.client) && over(&self.server)
    }
}
