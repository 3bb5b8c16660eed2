//! Chooses the listener of a connection by its original destination or by its TLS server name.
//!
//! The ClientHello is only peeked at, before a driver has the socket. So the chosen listener can
//! terminate TLS or pass it through, and can belong to either proxy.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use driver::Listener;
use driver::Socket;
use driver::net::client_hello::peek_server_name;
use driver::net::proxy_protocol::ForwardedAddresses;
use proxy::{DispatchTable, ListenerRole};
use shards::time::Nanos;

/// How long a connection may take to send its TLS ClientHello.
const TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);
/// Initial interval of polling for a ClientHello. It doubles up to `MAX_INTERVAL`.
const FIRST_INTERVAL: Nanos = Nanos(100_000);
const MAX_INTERVAL: Nanos = Nanos(32 * Nanos::MILLISECOND.0);
/// Maximum connections that wait for their ClientHello on a node's shard, which also has other work. A
/// further connection evicts the oldest.
const MAX_AWAITED: usize = 1_024;
/// The same in a sidecar or a mesh gateway with enough descriptors. In a burst, a sidecar of release
/// 0.5.0 opens connections much faster than it sends their ClientHellos.
const MAX_AWAITED_IN_MESH: usize = 4_096;

/// An accepted connection, with the addresses that override the socket's own.
pub(super) type Arrival = (Socket, Listener, Option<Box<ForwardedAddresses>>);

struct AwaitedHello {
    arrival: Arrival,
    next_poll: Nanos,
    interval: Nanos,
    deadline: Nanos,
}

/// Assigns connections to listeners by original destination or TLS server name.
#[derive(Default)]
pub(super) struct Dispatcher {
    /// The configured listeners by number.
    listeners: Vec<(Listener, Option<ListenerRole>)>,
    awaited: VecDeque<AwaitedHello>,
    max_awaited: usize,
    /// Connections closed without a listener since the last [`Self::take_refused`].
    refused: u64,
}

impl Dispatcher {
    pub(super) fn configure(&mut self, listeners: Vec<(Listener, Option<ListenerRole>)>) {
        let is_mesh =
            listeners.iter().any(|(_, it)| matches!(it, Some(ListenerRole::Dispatcher(_))));

        let descriptors = if is_mesh { host_info::descriptors::limit() as usize / 4 } else { 0 };
        self.max_awaited = descriptors.clamp(MAX_AWAITED, MAX_AWAITED_IN_MESH);
        self.listeners = listeners;
    }

    /// Adds an accepted connection. Returns it immediately if its listener can be chosen without a
    /// ClientHello.
    #[inline]
    pub(super) fn add(&mut self, arrival: Arrival, now: Nanos) -> Option<Arrival> {
        let redirected = match self.role(arrival.1) {
            Some(ListenerRole::TlsPassthrough) => None,
            Some(ListenerRole::Dispatcher(table)) => self.by_destination(table, &arrival.0),
            _ => return Some(arrival),
        };
        if let Some((listener, origin)) = redirected {
            return Some((arrival.0, listener, Some(Box::new(origin))));
        }
        if matches!(self.role(arrival.1), Some(ListenerRole::Dispatcher(it)) if it.by_server_name.is_empty() && it.other_ports.is_none())
        {
            self.refused += 1;
            return None;
        }
        if self.awaited.len() >= self.max_awaited {
            self.awaited.pop_front();
            self.refused += 1;
        }
        let (interval, deadline) = (FIRST_INTERVAL, now.after(TIMEOUT));
        self.awaited.push_back(AwaitedHello { arrival, next_poll: now, interval, deadline });
        None
    }

    /// Whether no connection waits for its ClientHello.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.awaited.is_empty()
    }

    /// When a waiting connection is polled next.
    pub(super) fn next_poll(&self) -> Option<Nanos> {
        self.awaited.iter().map(|awaited| awaited.next_poll).min()
    }

    /// The connections whose ClientHello has arrived and names a listener.
    #[inline]
    pub(super) fn take_ready(&mut self, now: Nanos) -> Vec<Arrival> {
        let mut ready = Vec::new();
        for _ in 0..self.awaited.len() {
            let Some(mut awaited) = self.awaited.pop_front() else { break };
            if awaited.next_poll > now {
                self.awaited.push_back(awaited);
                continue;
            }
            let name = peek_server_name(&awaited.arrival.0);
            match name.map(|name| self.by_server_name(&mut awaited.arrival, &name)) {
                Ok(Some(())) => ready.push(awaited.arrival),
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && awaited.deadline > now =>
                {
                    awaited.next_poll = now.after(awaited.interval);
                    awaited.interval = Nanos(2 * awaited.interval.0).min(MAX_INTERVAL);
                    self.awaited.push_back(awaited);
                }
                Ok(None) | Err(_) => self.refused += 1,
            }
        }
        ready
    }

    pub(super) fn take_refused(&mut self) -> u64 {
        std::mem::take(&mut self.refused)
    }

    fn role(&self, listener: Listener) -> Option<&ListenerRole> {
        self.listeners.get(listener.service.configured()?)?.1.as_ref()
    }

    fn listener(&self, number: u16) -> Option<Listener> {
        Some(self.listeners.get(usize::from(number))?.0)
    }

    fn by_destination(
        &self,
        table: &DispatchTable,
        socket: &Socket,
    ) -> Option<(Listener, ForwardedAddresses)> {
        let (client, server) = (socket.peer_address()?, socket.original_destination()?);
        // Netfilter also redirects a neighbour's packets for a loopback address, and a listener
        // that dials the original destination would let them in.
        let ip = server.ip().to_canonical();
        if ip.is_loopback() || ip.is_unspecified() {
            return None;
        }

        let number = table.by_destination.get(&server).or(table.by_port.get(&server.port()));
        let listener = self.listener(number.copied().or(table.other_destinations)?)?;
        Some((listener, ForwardedAddresses { client, server }))
    }

    /// Reassigns an accepted connection to the listener for the TLS server name `name`. Returns
    /// `None` if no listener serves that name.
    fn by_server_name(&self, (socket, listener, origin): &mut Arrival, name: &str) -> Option<()> {
        let ListenerRole::Dispatcher(table) = self.role(*listener)? else { return Some(()) };
        if let Some(number) = table.by_server_name.get(name) {
            *listener = self.listener(*number)?;
            return Some(());
        }
        let (other_ports, (client, own)) = (table.other_ports.as_ref()?, socket.addresses());
        let server = SocketAddr::new(own?.ip(), other_ports.port(name)?);
        *origin = Some(Box::new(ForwardedAddresses { client: client?, server }));
        *listener = self.listener(other_ports.number)?;
        Some(())
    }
}
