//! QUIC as a wrapper around a driver, so that the engine accounts for HTTP/3 as it does for HTTP/2.
//!
//! To the engine, a connection is a stream of [`records`]. Each has a UDP socket of its own, as the
//! connections of real clients do.

pub(crate) mod records;
mod session;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use driver::quic::{self, Clock};
use driver::{
    ConnKey, DatagramBatch, DatagramId, Driver, DriverKind, Event, HeapBuffers, ListenerId,
    Payload, RECEIVE_BUFFER_BYTES, RecvBuffer, RetainedBuffer, Security, Socket, Wait, Waker,
};
use shards::time::Nanos;

use records::Record;
use session::Session;

/// A [`Driver`] whose connections are QUIC connections. It can only connect.
pub(crate) struct Quic<D> {
    inner: D,
    /// The connections, by the IDs of their sockets.
    conns: Vec<Option<Conn>>,
    generation: u32,
    clock: Clock,
    batch: DatagramBatch,
    buffers: HeapBuffers,
    /// Scratch buffer for the inner driver's events.
    below: Vec<Event>,
}

struct Conn {
    key: ConnKey,
    socket: DatagramId,
    /// `None` before [`Driver::secure`], and after the connection was lost.
    session: Option<Session>,
    started: Nanos,
    /// When QUIC's next timer expires.
    deadline: Option<Nanos>,
    has_input: bool,
    has_output: bool,
}

impl<D: Driver> Quic<D> {
    pub(crate) fn new(inner: D) -> Self {
        Self {
            inner,
            conns: Vec::new(),
            generation: 0,
            clock: Clock::default(),
            batch: DatagramBatch::default(),
            buffers: HeapBuffers::default(),
            below: Vec::new(),
        }
    }

    fn conn(&mut self, key: ConnKey) -> Option<&mut Conn> {
        self.conns.get_mut(key.index as usize)?.as_mut().filter(|conn| conn.key == key)
    }

    /// Sends the datagrams of all connections that have any. Returns the next deadline.
    fn transmit(&mut self) -> Option<Nanos> {
        let now = self.clock.instant(self.inner.monotonic());

        for conn in self.conns.iter_mut().flatten().filter(|conn| conn.has_output) {
            conn.has_output = false;
            let Some(session) = &mut conn.session else { continue };

            session.transmit(&mut self.inner, conn.socket, now);
            conn.deadline = session.connection.poll_timeout().map(|at| self.clock.nanos(at));
        }
        self.conns.iter().flatten().filter_map(|conn| conn.deadline).min()
    }

    /// Handles the datagrams and the expired timers of all connections.
    fn receive(&mut self, events: &mut Vec<Event>) {
        let now = self.inner.monotonic();
        let instant = self.clock.instant(now);

        for conn in self.conns.iter_mut().flatten() {
            let has_input = std::mem::take(&mut conn.has_input);
            let is_due = conn.deadline.take_if(|deadline| *deadline <= now).is_some();
            if has_input {
                self.inner.receive_datagrams(conn.socket, &mut self.batch);
            }
            let Some(session) = conn.session.as_mut().filter(|_| has_input || is_due) else {
                continue;
            };

            if has_input {
                session.receive(&self.batch, instant);
            }
            if is_due {
                session.connection.handle_timeout(instant);
            }
            let outcome = session.read_streams(now);
            conn.has_output = true;

            if std::mem::take(&mut session.has_connected) {
                events.push(Event::Connected(conn.key));
            }
            deliver(&mut self.buffers, conn.key, &session.received, events);
            session.received.clear();

            if let Err(error) = outcome {
                conn.session = None;
                events.push(Event::Reset(conn.key, error));
            }
        }
    }
}

/// Reports records as received, with as many whole ones in each buffer as fit.
fn deliver(buffers: &mut HeapBuffers, key: ConnKey, mut records: &[u8], events: &mut Vec<Event>) {
    while !records.is_empty() {
        let fitting = &records[..records.len().min(RECEIVE_BUFFER_BYTES)];
        let mut rest = fitting;
        while Record::read(&mut rest).is_some() {}

        let len = fitting.len() - rest.len();
        buffers.next()[..len].copy_from_slice(&records[..len]);
        events.push(Event::Received(key, buffers.take(len)));
        records = &records[len..];
    }
}

impl<D: Driver> Driver for Quic<D> {
    fn kind(&self) -> DriverKind {
        self.inner.kind()
    }

    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        let socket = self.inner.open_datagrams(quic::bind_client(to)?)?;
        let index = usize::from(socket.0);
        if self.conns.len() <= index {
            self.conns.resize_with(index + 1, || None);
        }

        self.generation = self.generation.wrapping_add(1);
        let key = ConnKey { index: socket.0.into(), generation: self.generation };
        self.conns[index] = Some(Conn {
            key,
            socket,
            session: None,
            started: self.inner.monotonic(),
            deadline: None,
            has_input: false,
            has_output: true,
        });
        Ok(key)
    }

    fn secure(&mut self, key: ConnKey, security: Security) -> io::Result<()> {
        let Security::Client { config, name, peer, .. } = security else {
            return Err(io::ErrorKind::Unsupported.into());
        };

        let now = self.clock.instant(self.inner.monotonic());
        let conn = self.conn(key).ok_or(io::ErrorKind::NotConnected)?;
        conn.session = Some(Session::connect(config, &name.to_str(), peer, now)?);
        Ok(())
    }

    /// QUIC has no handshake before that of TLS.
    fn handshake_started(&self, key: ConnKey) -> Option<Nanos> {
        Some(self.conns.get(key.index as usize)?.as_ref()?.started)
    }

    fn send(&mut self, key: ConnKey, payload: Payload) -> Option<Payload> {
        let Some(conn) = self.conn(key) else { return Some(payload) };
        conn.has_output = true;

        if let Some(session) = &mut conn.session {
            let mut records = Vec::with_capacity(payload.left());
            payload.each_piece(usize::MAX, |piece| records.extend_from_slice(piece));
            session.queue_requests(&records);
        }
        Some(payload)
    }

    fn close(&mut self, key: ConnKey) {
        let slot = self.conns.get_mut(key.index as usize);
        let Some(conn) = slot.and_then(|slot| slot.take_if(|conn| conn.key == key)) else { return };

        if let Some(mut session) = conn.session {
            let now = self.clock.instant(self.inner.monotonic());
            session.close(now);
            session.transmit(&mut self.inner, conn.socket, now);
        }
        self.inner.close_datagrams(conn.socket);
    }

    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        self.buffers.bytes(buffer)
    }

    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer> {
        Some(self.buffers.retain(buffer))
    }

    fn submit(&mut self) -> io::Result<()> {
        self.transmit();
        self.inner.submit()
    }

    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        self.buffers.reclaim();
        let wait = match self.transmit() {
            Some(deadline) => wait.at_most(deadline.since(self.inner.monotonic()).0),
            None => wait,
        };

        self.inner.turn(wait, &mut self.below)?;
        for event in self.below.drain(..) {
            match event {
                Event::Datagrams(socket) => {
                    if let Some(Some(conn)) = self.conns.get_mut(usize::from(socket.0)) {
                        conn.has_input = true;
                    }
                }
                event => events.push(event),
            }
        }

        self.receive(events);
        Ok(())
    }

    fn recv_starved(&self) -> u64 {
        0
    }

    fn waker(&self) -> Waker {
        self.inner.waker()
    }

    // The engine uses none of the following with TLS connections.

    fn listen(&mut self, _: Arc<OwnedFd>) -> io::Result<ListenerId> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&mut self, _: Socket) -> io::Result<ConnKey> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn stop_listening(&mut self) {}

    fn close_listener(&mut self, _: ListenerId) {}

    fn set_accepting(&mut self, _: ListenerId, _: bool) {}

    fn pause(&mut self, _: ConnKey) {}

    fn resume(&mut self, _: ConnKey) {}

    fn shutdown_write(&mut self, _: ConnKey) {}

    fn detach(&mut self, _: ConnKey) {}

    fn reset(&mut self, _: ConnKey) {}

    fn send_pending(&self, _: ConnKey) -> usize {
        0
    }

    fn recv_pending(&self, _: ConnKey) -> usize {
        0
    }

    fn raw_fd(&self, _: ConnKey) -> Option<i32> {
        None
    }
}
