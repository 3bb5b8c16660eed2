//! Opens and closes a shard's QUIC endpoints, reads their datagrams and admits new clients.

use std::sync::Arc;

use base::room::{self, Need};
use base::time::{Nanos, Now};
use bytes::BytesMut;
use driver::telemetry::ProxyStats;
use driver::tls::TlsProfile;
use driver::{ConnKey, DatagramId, DatagramPath, Driver, Owner};
use http_codec::terms::StreamLimits;
use lock_free::publish::Subscriber;
use quinn_proto::DatagramEvent;
use routing::config::ProxySettings;

use super::connection::{Conn, EndpointHandle, Stage};
use super::endpoint::{Endpoint, PendingClient};
use super::path::AmplificationLimit;
use super::{Connections, LOG_TARGET};
use crate::admission::Admission;
use crate::error::ProxyError;
use crate::heavy::cost;
use crate::state::Observers;
use crate::{ActiveConfig, Capacity, Context, HttpProxy};

/// With this many open handshakes on a shard, a client must first prove its address with a Retry.
const RETRY_FROM_HANDSHAKES: usize = 256;
/// With this many, even such clients are refused.
const MAX_HANDSHAKES: usize = 2_048;

/// Reads a shard's datagrams and admits its new QUIC clients. It touches no exchange.
pub(crate) struct Acceptor<'a> {
    h3: &'a mut Connections,
    served: &'a Subscriber<ActiveConfig>,
    settings: &'a ProxySettings,
    limits: &'a StreamLimits,
    admission: &'a Admission,
    stats: &'a ProxyStats,
    observers: &'a Observers,
    now: Now,
    is_config_new: bool,
    draining: bool,
}

impl Connections {
    fn endpoint(&mut self, index: usize) -> Option<&mut Endpoint> {
        self.endpoints.get_mut(index)?.as_mut()
    }

    /// Begins the graceful shutdown of a connection, if it is open.
    pub(crate) fn shut_down(&mut self, key: ConnKey, now: Nanos) {
        if let Some(conn) = self.activate(key) {
            conn.announce_shutdown(now);
        }
    }

    /// Begins the graceful shutdown of all connections.
    pub(crate) fn shut_down_all(&mut self, now: Nanos) {
        let open = self.table.iter().filter(|conn| conn.stage == Stage::Open);
        for key in open.map(|conn| conn.key).collect::<Vec<_>>() {
            self.shut_down(key, now);
        }
    }

    /// Tells all clients that the process ends. Unlike with TCP, the kernel would not.
    pub(crate) fn close_all(&mut self, driver: &mut impl Driver, now: Nanos, stats: &ProxyStats) {
        for key in self.table.iter().map(|conn| conn.key).collect::<Vec<_>>() {
            self.close_at_once(driver, key, now, stats);
        }
    }
}

impl HttpProxy {
    /// Notes that datagrams wait at a socket. They are read in this event loop iteration.
    pub fn datagrams_arrived(&mut self, socket: DatagramId) {
        for endpoint in self.h3.endpoints.iter_mut().flatten() {
            endpoint.is_readable |= endpoint.socket == Some(socket);
        }
        self.h3.has_endpoint_work = true;
    }
}

impl<'a> Acceptor<'a> {
    #[inline]
    pub(crate) fn of(proxy: &'a mut HttpProxy) -> Self {
        Self {
            h3: &mut proxy.h3,
            served: &proxy.served,
            settings: &proxy.settings,
            limits: &proxy.terms.http3,
            admission: &proxy.admission,
            stats: &proxy.stats,
            observers: &proxy.observers,
            now: proxy.now,
            is_config_new: proxy.is_config_new,
            draining: proxy.draining,
        }
    }

    /// Passes received datagrams to QUIC.
    #[inline]
    pub(crate) fn serve<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.is_config_new {
            self.follow_quic_ports(cx);
        }
        if !std::mem::take(&mut self.h3.has_endpoint_work) {
            return;
        }

        for index in 0..self.h3.endpoints.len() {
            self.read_datagrams(cx, index);

            if let Some(mut endpoint) = self.h3.endpoints[index].take_if(|it| it.is_finished()) {
                endpoint.close_socket(cx.driver);
            }
        }

        let endpoints = self.h3.endpoints.iter().flatten();
        self.h3.waiting_clients = endpoints.map(|endpoint| endpoint.waiting.len()).sum();
    }

    /// Opens an endpoint for each new port of the configuration, and drains those that it has lost.
    #[cold]
    fn follow_quic_ports<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let served = self.served.get();
        let endpoints = &mut self.h3.endpoints;
        endpoints.iter_mut().flatten().for_each(|endpoint| endpoint.is_configured = false);

        for (listener, port) in served.quic_ports() {
            let mut open = endpoints.iter_mut().flatten();
            if let Some(endpoint) = open.find(|endpoint| Arc::ptr_eq(&endpoint.port, port)) {
                endpoint.is_configured = true;
                continue;
            }

            match Endpoint::open(cx.driver, port, listener, cx.shard.0.into()) {
                Ok(endpoint) => match endpoints.iter().position(Option::is_none) {
                    Some(free) => endpoints[free] = endpoint,
                    None => endpoints.push(endpoint),
                },
                Err(error) => tracing::error!(target: LOG_TARGET, %error, "cannot serve HTTP/3"),
            }
        }

        let removed = endpoints.iter().flatten().filter(|endpoint| !endpoint.is_configured);
        for key in removed.flat_map(Endpoint::connections).collect::<Vec<_>>() {
            self.h3.shut_down(key, self.now.mono);
        }
        self.h3.has_endpoint_work = true;
    }

    fn read_datagrams<D: Driver>(&mut self, cx: &mut Context<'_, D>, index: usize) {
        let Some(endpoint) = self.h3.endpoint(index) else { return };
        let is_readable = std::mem::take(&mut endpoint.is_readable);
        let Some(socket) = endpoint.socket.filter(|_| is_readable) else { return };

        if self.draining && endpoint.port.is_displaced() {
            return self.yield_socket(cx, index);
        }
        if let Some(tls) = cx.registry.tls_configs(TlsProfile::Listener(endpoint.listener)) {
            endpoint.configure(tls, self.limits, self.settings.idle_timeout);
        }

        let mut batch = std::mem::take(&mut self.h3.batch);
        cx.driver.receive_datagrams(socket, &mut batch);
        for (path, datagram) in batch.iter() {
            self.read_datagram(cx, index, path, datagram);
        }
        self.h3.batch = batch;
    }

    fn read_datagram<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        index: usize,
        path: DatagramPath,
        datagram: &[u8],
    ) {
        let Connections { endpoints, buffer, clock, handshakes, .. } = &mut *self.h3;
        let Some(endpoint) = &mut endpoints[index] else { return };
        self.stats.received_bytes.add(datagram.len() as u64);

        // Stream data keeps its datagram alive, so each gets an allocation of its own size.
        let bytes = BytesMut::from(datagram);
        let now = clock.instant(self.now.mono);
        buffer.clear();

        match endpoint.quic.handle(now, path.remote, path.local, None, bytes, buffer) {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                let Some(key) = endpoint.key_of(handle) else { return };
                let Some(conn) = self.h3.activate(key) else { return };

                conn.amplification.take_if(|limit| limit.is_lifted_by(datagram));
                conn.address.count_received(datagram.len());
                conn.timers.last_received = self.now.mono;
                conn.quic.handle_event(event);
            }
            Some(DatagramEvent::NewConnection(incoming)) => {
                let is_flooded = *handshakes + endpoint.waiting.len() >= RETRY_FROM_HANDSHAKES;
                if !is_flooded || incoming.remote_address_validated() {
                    let pending = PendingClient { incoming, received_bytes: datagram.len() };
                    return endpoint.waiting.push_back(pending);
                }

                self.stats.http3_retries.add(1);
                match endpoint.quic.retry(incoming, buffer) {
                    Ok(transmit) => endpoint.send(cx.driver, &transmit, buffer, self.stats),
                    Err(error) => endpoint.quic.ignore(error.into_incoming()),
                }
            }
            Some(DatagramEvent::Response(transmit)) => {
                self.stats.http3_dropped_datagrams.add(1);
                endpoint.send(cx.driver, &transmit, buffer, self.stats);
            }
            // It may be the second half of a waiting client's first message, which QUIC keeps.
            None if endpoint.is_awaiting(path.remote) => {}
            None => self.stats.http3_dropped_datagrams.add(1),
        }
    }

    /// Begins the handshake of one waiting client, or refuses it. The endpoints take turns.
    pub(crate) fn accept_next<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        capacity: Capacity<'_>,
    ) -> Option<ConnKey> {
        let clients = capacity.clients;
        let count = self.h3.endpoints.len();
        let first = self.h3.last_accepting + 1;
        let (index, pending) = (first..first + count).find_map(|position| {
            let index = position % count;
            Some((index, self.h3.endpoint(index)?.waiting.pop_front()?))
        })?;
        self.h3.last_accepting = index;
        self.h3.waiting_clients -= 1;

        let endpoint = self.h3.endpoints[index].as_mut()?;
        self.h3.has_endpoint_work |= endpoint.is_finished();

        if self.draining && endpoint.port.has_successor() {
            // The client repeats its packet, which then reaches the new process.
            endpoint.quic.ignore(pending.incoming);
            return None;
        }

        let max_clients = self.admission.max_clients(clients.others(Owner::Http));
        if self.draining || !endpoint.is_configured {
            self.refuse(cx, index, pending, ProxyError::Draining);
            return None;
        }
        if !room::has(Need::Connection, 0) {
            self.refuse(cx, index, pending, ProxyError::NoMemory);
            return None;
        }
        if self.h3.handshakes >= MAX_HANDSHAKES
            || clients.of(Owner::Http).admit(max_clients).is_none()
        {
            self.refuse(cx, index, pending, ProxyError::TooManyClients);
            return None;
        }

        let key = self.begin_handshake(cx, index, pending);
        base::spend(cost::HANDSHAKE_NS);
        if key.is_none() {
            self.stats.http3_failed_handshakes.add(1);
            clients.of(Owner::Http).leave();
        }
        key
    }

    fn refuse<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        index: usize,
        pending: PendingClient,
        error: ProxyError,
    ) {
        let Connections { endpoints, buffer, .. } = &mut *self.h3;
        let Some(endpoint) = &mut endpoints[index] else { return };
        self.observers.errors.add(error);

        buffer.clear();
        let transmit = endpoint.quic.refuse(pending.incoming, buffer);
        endpoint.send(cx.driver, &transmit, buffer, self.stats);
    }

    fn begin_handshake<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        index: usize,
        pending: PendingClient,
    ) -> Option<ConnKey> {
        let PendingClient { incoming, received_bytes } = pending;
        let amplification = (!incoming.remote_address_validated())
            .then(|| AmplificationLimit::new(*incoming.orig_dst_cid(), received_bytes));

        let Connections { endpoints, buffer, clock, .. } = &mut *self.h3;
        let endpoint = endpoints[index].as_mut()?;
        buffer.clear();

        let (handle, quic) =
            match endpoint.quic.accept(incoming, clock.instant(self.now.mono), buffer, None) {
                Ok(accepted) => accepted,
                Err(error) => {
                    if let Some(response) = &error.response {
                        endpoint.send(cx.driver, response, buffer, self.stats);
                        self.h3.log_failed_handshake(
                            response.destination,
                            error.cause,
                            self.now.mono,
                        );
                    }
                    return None;
                }
            };

        let key = self.h3.next_key();
        self.h3.endpoint(index)?.add_connection(handle, key);

        let mut conn = Box::new(Conn::new(
            key,
            EndpointHandle { endpoint: index, handle },
            quic,
            self.now.mono,
        ));
        conn.amplification = amplification;
        conn.address.count_received(received_bytes);
        self.h3.table.put(conn);
        self.h3.activate(key);

        self.h3.handshakes += 1;
        self.stats.connections.set(self.stats.connections.get() + 1);
        Some(key)
    }

    /// Ends the connections of an endpoint whose socket a further upgrade has given to a new process.
    #[cold]
    fn yield_socket<D: Driver>(&mut self, cx: &mut Context<'_, D>, index: usize) {
        let Some(endpoint) = self.h3.endpoint(index) else { return };

        for key in endpoint.connections().collect::<Vec<_>>() {
            self.h3.close_at_once(cx.driver, key, self.now.mono, self.stats);
        }
        if let Some(endpoint) = self.h3.endpoint(index) {
            endpoint.close_socket(cx.driver);
        }
    }
}
