//! Accepts and rejects client connections.

use driver::net::proxy_protocol::ForwardedAddresses;
use driver::telemetry::ProxyStats;
use driver::{Driver, Listener, Socket, address_swap};
use http_codec::terms::Transport;
use http_codec::write::Scheme;

use super::error::ProxyError;
use super::h1::client::{ClientConn, Rejected};
use super::mesh::Direction;
use super::peer::{Interception, Peer};
use super::{HttpProxy, MAX_CLIENTS, error_response};
use crate::Context;

/// Maximum number of rejected connections kept open to send an error response. Further ones are
/// closed immediately.
const MAX_REJECTED: u64 = 256;

/// Counts of client connections.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// Number of file descriptors that the node may use for connections of all kinds.
    pub(super) descriptors: u64,
    /// Clients that disconnected in this event loop iteration and are not yet subtracted from the
    /// node-wide count.
    pub(super) departed: u64,
    /// Rejected clients that are still connected.
    pub(super) rejected: u64,
}

impl Admission {
    /// Records that an admitted client has disconnected.
    pub(super) fn count_departure(&mut self, stats: &ProxyStats) {
        stats.departed.add(1);
        stats.connections.set(stats.connections.get() - 1);
        self.departed += 1;
    }

    /// The node's limit of HTTP clients, given that `others` file descriptors are in use elsewhere.
    /// Reserves some descriptors for backend connections. The others cannot take the last few.
    pub(super) fn max_clients(&self, others: u64) -> u64 {
        let room = (self.descriptors - self.descriptors / 16).saturating_sub(others);
        room.max(self.descriptors / 32).min(MAX_CLIENTS)
    }
}

impl HttpProxy {
    /// Starts to serve a connection as HTTP/1. Returns `false` if it is already gone.
    pub(super) fn accept_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        origin: Option<ForwardedAddresses>,
        (listener, number): (Listener, u16),
    ) -> bool {
        self.stats.accepted.add(1);
        let address = origin.map(|origin| origin.client).or_else(|| socket.peer_address());
        let keeps_address = origin.is_some()
            && self.served.get().direction(number) == Some(Direction::Inbound)
            && address_swap::is_available(&socket);
        let opened = address.and_then(|address| Some((address, cx.accept(socket, listener).ok()?)));
        let Some((address, key)) = opened else {
            self.stats.departed.add(1);
            return false;
        };
        let ip = address.ip().to_canonical();
        let scheme = if listener.tls.is_some() { Scheme::Https } else { Scheme::Http };
        let served = self.served.get();
        let is_trusted = served.trusted().trusts(ip, Transport::Tcp);
        let peer = Peer::new(number, address, scheme, is_trusted, served.direction(number));
        if let Some(origin) = origin
            && peer.direction == Some(Direction::Inbound)
        {
            let interception = Interception { destination: origin.server, keeps_address };
            peer.interception.get_or_init(|| Box::new(interception));
        }

        let idle_timeout = self.profiles.of(&peer).idle_timeout;
        let mut client = Box::new(ClientConn::new(key, peer));
        client.become_idle(&mut self.io, self.now.mono, idle_timeout);
        self.h1.clients.put(client);
        self.stats.connections.set(self.stats.connections.get() + 1);
        true
    }

    /// Sends an error response and does a lingering close, since closing with an unread request
    /// would discard the response. `is_counted` says whether the client counts towards the node's
    /// limit until the close.
    pub(super) fn reject_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        (socket, listener): (Socket, Listener),
        error: ProxyError,
        is_counted: bool,
    ) {
        self.observers.errors.add(error);
        let response = error_response::rejected_conn(error);
        let admission = &mut self.admission;
        if !is_counted && admission.rejected >= (admission.descriptors / 32).min(MAX_REJECTED) {
            return listener.refuse(socket, response);
        }
        let Ok(key) = cx.accept(socket, listener) else {
            admission.departed += u64::from(is_counted);
            return;
        };
        admission.rejected += 1;
        let mut client = Box::new(ClientConn::new(key, Peer::none()));
        client.rejected = Some(Rejected { is_counted });
        self.io.buffers.fill(&mut client.out.bytes);
        client.out.bytes.extend_from_slice(response);
        client.close_after_output(&mut self.io, self.now.mono);
        self.h1.clients.put(client);
    }
}
