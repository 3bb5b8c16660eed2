//! TLS as a wrapper around a driver, so that every protocol gets it transparently.
//!
//! A connection is plaintext unless [`Driver::secure`] follows [`Driver::open`] or
//! [`Driver::connect`]. Events and payloads of plaintext connections pass through unchanged.
//!
//! ```text
//! kernel -> Received -> decrypt -> Received -> protocol
//! kernel <- send     <- encrypt <- send     <- protocol
//! ```
//!
//! Handshakes are expensive, so they and long payloads share a quota of time in each turn.

#![forbid(unsafe_code)]

mod failure;
mod heavy;
mod memory;
mod moved;
mod records;
mod session;
mod signing;
mod sink;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base::time::{Nanos, Now};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use store::culprit::{self, Culprit};

use super::heap_buffers::HeapBuffers;
use super::{
    ConnKey, DatagramBatch, DatagramId, DatagramSocket, Datagrams, Driver, DriverKind, Event,
    Gather, ListenerId, PathCounts, Payload, ReceiveMode, RecvBuffer, RetainedBuffer, Socket, Wait,
    Waker,
};
use crate::conn::{Pool, Table};
use crate::telemetry::TlsStats;
use crate::tls::ServerConfigs;
use failure::HandshakeFailure;
use heavy::HeavyWork;
pub use moved::MovedTls;
use session::Session;
use signing::Signer;

/// Timeout of an accepted connection's handshake.
const HANDSHAKE_TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);
/// Unencrypted bytes of a payload from which its next step waits for the quota.
const HEAVY_SEAL_BYTES: usize = 32 << 10;
/// Maximum capacity of a buffer of encrypted records that is kept for reuse.
const MAX_RETAINED_BUFFER_BYTES: usize = session::SEAL_BYTES + (4 << 10);
/// The bit in a buffer ID that marks decrypted data, as opposed to a buffer of the inner driver.
const DECRYPTED: u16 = 1 << 15;

/// The TLS role and parameters of a connection.
pub enum Security {
    /// Act as the TLS server on this connection.
    Server {
        /// Certificates, protocol versions and client authentication.
        config: Arc<ServerConfigs>,
        /// The client's address, for the log.
        peer: Option<SocketAddr>,
        /// The reply to a plaintext client, if its protocol has one.
        plaintext_rejection: Option<&'static [u8]>,
        /// Whether [`Event::Connected`] is reported when the handshake completes.
        is_awaited: bool,
    },
    /// Act as the TLS client on this connection.
    Client {
        /// The client configuration, including trusted roots.
        config: Arc<ClientConfig>,
        /// The name that the server's certificate must match.
        name: ServerName<'static>,
        /// The server's address, for the log.
        peer: SocketAddr,
        /// Plaintext that is sent before the handshake.
        preface: Vec<u8>,
    },
    /// Run one TLS client session inside another.
    Tunneled {
        /// The session with the peer of the TCP connection, which relays its plaintext.
        tunnel: Box<Self>,
        /// The session with the server behind that peer.
        inner: Box<Self>,
    },
}

/// A [`Driver`] that adds TLS to selected connections of an inner driver.
pub struct Tls<D> {
    inner: D,
    sessions: Table<Session>,
    /// Number of connections that have a TLS session.
    count: usize,
    heavy: HeavyWork,
    signer: Signer,
    /// Handshake deadlines of accepted connections, earliest first.
    deadlines: VecDeque<(Nanos, ConnKey)>,
    texts: HeapBuffers,
    pool: Pool,
    /// Scratch buffer for the inner driver's events.
    below: Vec<Event>,
    /// Events produced outside [`Driver::turn`], delivered by its next call.
    pending: Vec<Event>,
    stats: Arc<TlsStats>,
    work_began: Nanos,
    /// When a failed handshake, or a reset for lack of memory, was last logged.
    warned: Nanos,
    suppressed_warnings: u64,
}

impl<D: Driver> Tls<D> {
    /// Wraps a driver. Connections are plaintext until [`Driver::secure`] is called.
    pub fn new(inner: D, stats: Arc<TlsStats>) -> Self {
        Self {
            heavy: HeavyWork::new(inner.kind()),
            signer: Signer::default(),
            inner,
            sessions: Table::default(),
            count: 0,
            deadlines: VecDeque::new(),
            texts: HeapBuffers::default(),
            pool: Pool::new(MAX_RETAINED_BUFFER_BYTES),
            below: Vec::new(),
            pending: Vec::new(),
            stats,
            work_began: Nanos(0),
            warned: Nanos(0),
            suppressed_warnings: 0,
        }
    }

    /// When TLS processing last began, after a poll of the inner driver.
    pub fn work_began(&self) -> Nanos {
        self.work_began
    }

    /// How long the inner driver may sleep.
    fn wait(&mut self, wait: Wait) -> Wait {
        while let Some((_, key)) = self.deadlines.front()
            && self.sessions.get(*key).is_none_or(|session| !session.is_handshaking())
        {
            self.deadlines.pop_front();
        }
        if !self.pending.is_empty() || !self.heavy.is_empty() || self.signer.has_work() {
            return Wait::Poll;
        }
        match self.deadlines.front() {
            Some((at, _)) => wait.at_most(at.since(self.inner.monotonic()).0),
            None => wait,
        }
    }

    /// Polls the inner driver and processes its events through TLS. This is [`Driver::turn`] while
    /// any TLS connection exists.
    #[inline(never)]
    fn turn_tls(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        self.texts.reclaim();
        let wait = self.wait(wait);
        events.append(&mut self.pending);
        let first = events.len();
        self.inner.turn(wait, events)?;
        self.work_began = self.inner.monotonic();
        let uses_tls = |event: &Event| event.conn().is_some_and(|key| self.sessions.has(key));
        if events[first..].iter().any(uses_tls) {
            let mut below = std::mem::take(&mut self.below);
            below.extend(events.drain(first..));
            for event in below.drain(..) {
                match event.conn() {
                    Some(key) if self.sessions.has(key) => self.event(key, event, events),
                    _ => events.push(event),
                }
            }
            self.below = below;
        }

        self.collect_signatures();
        if !self.heavy.is_empty() {
            self.run_heavy_work(events);
        }
        self.submit_signatures(events);
        self.end_late_handshakes(events);
        Ok(())
    }

    /// Names the listener of a long handshake step in stall reports.
    fn blame_handshake(&mut self, key: ConnKey, took: Nanos) {
        culprit::blame(took, || {
            if self.sessions.get(key)?.is_client() {
                return Some(Culprit::new(format_args!("handshake with a backend")));
            }
            Some(Culprit::new(format_args!("listener {}", self.inner.local_address(key)?)))
        });
    }

    /// Handles an inner driver's event for a TLS connection.
    fn event(&mut self, key: ConnKey, event: Event, events: &mut Vec<Event>) {
        let Some(session) = self.sessions.get(key) else { return };
        match event {
            _ if session.has_failed => {}
            // The protocol gets `Connected` only after the handshake.
            Event::Connected(_) => {
                session.is_connecting = false;
                session.connected_at = Some(self.inner.monotonic());
                self.continue_send(key, events);
            }
            Event::Received(_, buffer) => self.received(key, buffer, events),
            Event::PeerClosed(_) => {
                session.has_ended = true;
                self.peer_closed(key, events);
            }
            Event::Sent(_, records) => {
                session.in_flight = false;
                self.pool.put(records.into_buffer());
                if session.unsealed() >= HEAVY_SEAL_BYTES {
                    self.queue_seal(key);
                } else {
                    self.continue_send(key, events);
                }
            }
            // No application data has been sent, so the protocol may retry with another peer.
            Event::SendFailed(_, error) if session.is_handshaking() => {
                self.fail(key, HandshakeFailure::Closed, &error.to_string(), events);
            }
            Event::SendFailed(..) => {
                session.send_failed();
                events.push(event);
            }
            Event::Reset(_, error) if session.is_handshaking() && !session.is_connecting => {
                self.fail(key, HandshakeFailure::Closed, &error.to_string(), events);
            }
            event => events.push(event),
        }
    }

    /// Continues sending, and reports `Sent` once the payload is complete.
    fn continue_send(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        if let Some(payload) = self.seal(key) {
            events.push(Event::Sent(key, payload));
        }
    }

    fn end_late_handshakes(&mut self, events: &mut Vec<Event>) {
        let Some((first, _)) = self.deadlines.front() else { return };
        let now = self.inner.monotonic();
        if *first > now {
            return;
        }
        while let Some((at, key)) = self.deadlines.front().copied()
            && at <= now
        {
            self.deadlines.pop_front();
            if self.sessions.get(key).is_some_and(|session| session.is_handshaking()) {
                let text = "it has taken longer than 10 s";
                self.fail(key, HandshakeFailure::Timeout, text, events);
            }
        }
    }

    /// Counts and logs a failed TLS handshake, and reports a connection reset to the protocol
    /// handler.
    fn fail(
        &mut self,
        key: ConnKey,
        reason: HandshakeFailure,
        text: &str,
        events: &mut Vec<Event>,
    ) {
        let Some(session) = self.sessions.get(key) else { return };
        if std::mem::replace(&mut session.is_broken, true) {
            return;
        }
        session.has_failed = true;
        let (peer, is_client) = (session.peer, session.is_client());
        reason.counter(&self.stats).add(1);
        let now = self.inner.monotonic();
        if self.warned == Nanos(0) || now.since(self.warned) >= Nanos::SECOND {
            let peer = peer.map_or_else(|| "a peer".into(), |peer| peer.to_string());
            let side = if is_client { "to server" } else { "with client" };
            match std::mem::take(&mut self.suppressed_warnings) {
                0 => tracing::warn!("TLS handshake {side} {peer} failed: {text}"),
                more => tracing::warn!(
                    "TLS handshake {side} {peer} failed: {text}; {more} others since the last line"
                ),
            }
            self.warned = now;
        } else {
            self.suppressed_warnings += 1;
        }
        events.push(Event::Reset(key, io::Error::new(io::ErrorKind::InvalidData, text)));
    }

    fn remember(&mut self, session: Box<Session>) {
        self.sessions.put(session);
        self.count += 1;
        self.stats.connections.set(self.count as u64);
    }

    /// Removes and returns a connection's TLS session.
    fn forget(&mut self, key: ConnKey) -> Option<Box<Session>> {
        let session = self.sessions.take(key)?;
        self.count -= 1;
        self.stats.connections.set(self.count as u64);
        Some(session)
    }
}

impl<D: Driver> Driver for Tls<D> {
    fn kind(&self) -> DriverKind {
        self.inner.kind()
    }

    fn listen(&mut self, listener: Arc<OwnedFd>) -> io::Result<ListenerId> {
        self.inner.listen(listener)
    }

    fn stop_listening(&mut self) {
        self.inner.stop_listening();
    }

    fn close_listener(&mut self, listener: ListenerId) {
        self.inner.close_listener(listener);
    }

    fn set_accepting(&mut self, listener: ListenerId, accepts: bool) {
        self.inner.set_accepting(listener, accepts);
    }

    fn open_datagrams(&mut self, socket: DatagramSocket) -> io::Result<DatagramId> {
        self.inner.open_datagrams(socket)
    }

    fn close_datagrams(&mut self, id: DatagramId) {
        self.inner.close_datagrams(id);
    }

    fn receive_datagrams(&mut self, id: DatagramId, batch: &mut DatagramBatch) {
        self.inner.receive_datagrams(id, batch);
    }

    fn send_datagrams(&mut self, id: DatagramId, datagrams: Datagrams<'_>) -> io::Result<()> {
        self.inner.send_datagrams(id, datagrams)
    }

    fn open(&mut self, socket: Socket) -> io::Result<ConnKey> {
        self.inner.open(socket)
    }

    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.inner.connect(to)
    }

    fn connect_for_request(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.inner.connect_for_request(to)
    }

    fn connect_as(&mut self, caller: IpAddr, to: SocketAddr) -> io::Result<ConnKey> {
        self.inner.connect_as(caller, to)
    }

    fn limit_receive_buffer(&self, conn: ConnKey) {
        self.inner.limit_receive_buffer(conn);
    }

    fn end_ack_delay(&mut self, conn: ConnKey) {
        self.inner.end_ack_delay(conn);
    }

    fn connect_unix(
        &mut self,
        to: &rustix::net::SocketAddrUnix,
        pinned: Option<std::os::fd::OwnedFd>,
    ) -> io::Result<ConnKey> {
        self.inner.connect_unix(to, pinned)
    }

    fn secure(&mut self, conn: ConnKey, security: Security) -> io::Result<()> {
        let session = Session::new(conn, security).map_err(io::Error::other)?;
        if !session.is_client() {
            let late = self.inner.monotonic().after(HANDSHAKE_TIMEOUT);
            self.deadlines.push_back((late, conn));
        }
        self.remember(Box::new(session));
        Ok(())
    }

    fn certificate(&self, conn: ConnKey) -> Option<&[u8]> {
        self.sessions.peek(conn)?.certificate()
    }

    fn server_name(&self, conn: ConnKey) -> Option<&str> {
        self.sessions.peek(conn)?.server_name()
    }

    fn client_auth_id(&self, conn: ConnKey) -> Option<routing::config::access::ClientAuthId> {
        self.sessions.peek(conn)?.client_auth_id
    }

    fn handshake_started(&self, conn: ConnKey) -> Option<Nanos> {
        self.sessions.peek(conn)?.connected_at
    }

    fn alpn_protocol(&self, conn: ConnKey) -> Option<&[u8]> {
        self.sessions.peek(conn)?.alpn_protocol()
    }

    fn pause(&mut self, conn: ConnKey) {
        self.inner.pause(conn);
    }

    fn resume(&mut self, conn: ConnKey) {
        self.inner.resume(conn);
    }

    fn set_bulk_receive(&mut self, conn: ConnKey, max_bytes: Option<usize>) -> bool {
        !self.sessions.has(conn) && self.inner.set_bulk_receive(conn, max_bytes)
    }

    fn is_plain_socket(&self, conn: ConnKey) -> bool {
        !self.sessions.has(conn) && self.inner.is_plain_socket(conn)
    }

    fn has_free_pipe(&self) -> bool {
        self.inner.has_free_pipe()
    }

    fn set_receive_mode(&mut self, conn: ConnKey, mode: ReceiveMode) {
        // The other modes leave bytes for splicing, which records cannot use.
        if matches!(mode, ReceiveMode::Buffers | ReceiveMode::Stepwise) || !self.sessions.has(conn)
        {
            self.inner.set_receive_mode(conn, mode);
        }
    }

    fn splice(&mut self, from: ConnKey, to: ConnKey, max: usize) -> Option<RetainedBuffer> {
        (self.is_plain_socket(from) && self.is_plain_socket(to))
            .then(|| self.inner.splice(from, to, max))?
    }

    fn splice_file(
        &mut self,
        file: std::os::fd::BorrowedFd<'_>,
        offset: u64,
        to: ConnKey,
        max: usize,
    ) -> Option<RetainedBuffer> {
        self.is_plain_socket(to).then(|| self.inner.splice_file(file, offset, to, max))?
    }

    fn try_send(
        &mut self,
        conn: ConnKey,
        slices: &[std::io::IoSlice<'_>],
        has_more: bool,
    ) -> std::io::Result<usize> {
        if self.sessions.has(conn) { Ok(0) } else { self.inner.try_send(conn, slices, has_more) }
    }

    fn try_send_file(
        &mut self,
        to: ConnKey,
        file: std::os::fd::BorrowedFd<'_>,
        offset: u64,
        max: usize,
    ) -> usize {
        if self.is_plain_socket(to) { self.inner.try_send_file(to, file, offset, max) } else { 0 }
    }

    fn read_into<'a>(&mut self, conn: ConnKey, memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        if self.sessions.has(conn) { &[] } else { self.inner.read_into(conn, memory) }
    }

    fn path_counts(&self) -> PathCounts {
        self.inner.path_counts()
    }

    fn hint_sends(&mut self, connections: usize) {
        self.inner.hint_sends(connections);
    }

    fn hint_last_send(&mut self, conn: ConnKey) {
        // A TLS session may still have handshake messages to send, which must not be held back.
        if !self.sessions.has(conn) {
            self.inner.hint_last_send(conn);
        }
    }

    fn gather_events(&mut self, gather: Gather) {
        self.inner.gather_events(gather);
    }

    #[inline]
    fn send(&mut self, conn: ConnKey, payload: Payload) -> Option<Payload> {
        let Some(session) = self.sessions.get(conn) else {
            return self.inner.send(conn, payload);
        };
        if !session.can_send() || payload.left() == 0 {
            return Some(payload);
        }
        session.take_payload(payload);
        self.seal(conn)
    }

    fn send_pending(&self, conn: ConnKey) -> usize {
        let unsealed = self.sessions.peek(conn).map_or(0, Session::unsealed);
        unsealed + self.inner.send_pending(conn)
    }

    fn shutdown_write(&mut self, conn: ConnKey) {
        let Some(session) = self.sessions.get(conn) else {
            return self.inner.shutdown_write(conn);
        };
        session.finish();

        // At once, since a close may follow, which would drop a queued close_notify.
        self.inner.hint_sends(1);
        if let Some(payload) = self.seal(conn) {
            self.pending.push(Event::Sent(conn, payload));
        }
    }

    fn can_take_tls(&self, conn: ConnKey) -> bool {
        self.is_movable(conn)
    }

    fn take_tls(&mut self, conn: ConnKey) -> Option<MovedTls> {
        self.move_out(conn)
    }

    fn resume_tls(&mut self, conn: ConnKey, session: MovedTls, text: &mut Vec<u8>) {
        self.move_in(conn, session, text);
    }

    fn detach(&mut self, conn: ConnKey) {
        assert!(!self.sessions.has(conn), "the session has been taken out");
        self.inner.detach(conn);
    }

    fn reset(&mut self, conn: ConnKey) {
        if let Some(session) = self.sessions.get(conn) {
            session.is_broken = true; // suppresses close_notify
        }
        self.inner.reset(conn);
    }

    fn close(&mut self, conn: ConnKey) {
        if let Some(session) = self.forget(conn) {
            self.send_close_notify(conn, *session);
        }
        self.inner.close(conn);
    }

    #[inline]
    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        match records::decrypted(buffer) {
            Some(text) => self.texts.bytes(text),
            None => self.inner.bytes(buffer),
        }
    }

    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer> {
        match records::decrypted(buffer) {
            Some(text) => Some(self.texts.retain(text)),
            None => self.inner.retain(buffer),
        }
    }

    fn lease(&mut self, max_buffers: usize) -> Option<super::BufferLease> {
        self.inner.lease(max_buffers)
    }

    fn submit(&mut self) -> io::Result<()> {
        self.inner.submit()
    }

    #[inline]
    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        if self.count == 0 && self.pending.is_empty() {
            return self.inner.turn(wait, events);
        }
        self.turn_tls(wait, events)
    }

    fn recv_starved(&self) -> u64 {
        self.inner.recv_starved()
    }

    fn waker(&self) -> Waker {
        self.inner.waker()
    }

    fn wake(&mut self, waker: &Waker) {
        self.inner.wake(waker);
    }

    fn recv_pending(&self, conn: ConnKey) -> usize {
        self.inner.recv_pending(conn)
    }

    fn unacknowledged(&self, conn: ConnKey) -> usize {
        self.inner.unacknowledged(conn)
    }

    fn unresponsive_for(&self, conn: ConnKey) -> Nanos {
        self.inner.unresponsive_for(conn)
    }

    fn local_address(&self, conn: ConnKey) -> Option<SocketAddr> {
        self.inner.local_address(conn)
    }

    fn raw_fd(&self, conn: ConnKey) -> Option<i32> {
        self.inner.raw_fd(conn)
    }

    fn has_hung_up(&self, descriptor: i32) -> bool {
        self.inner.has_hung_up(descriptor)
    }

    fn now(&self) -> Now {
        self.inner.now()
    }

    fn monotonic(&self) -> Nanos {
        self.inner.monotonic()
    }

    fn cpu_time(&self) -> Nanos {
        self.inner.cpu_time()
    }

    fn thread_usage(&self) -> Option<super::clock::ThreadUsage> {
        self.inner.thread_usage()
    }

    fn machine_idle_time(&self) -> Option<Nanos> {
        self.inner.machine_idle_time()
    }
}
