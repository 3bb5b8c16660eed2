//! The [`Driver`] implementation over the simulated network.
//!
//! Depending on the fault rates, it reproduces any behavior of io_uring or epoll, but never
//! violates the [`Driver`] contract.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::io::{self, IoSlice, Read};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::time::{Nanos, Now};
use rustix::io::Errno;

use super::link::{CloseState, Direction, Server, move_front};
use super::net::{Conn, Net, Receive};
use super::socket::SimSocket;
use crate::driver::{
    BufferLease, ConnKey, DatagramBatch, DatagramId, DatagramSocket, Datagrams, Driver, DriverKind,
    Event, HeapBuffers, ListenerId, Payload, ReceiveMode, RecvBuffer, Remainder, RetainedBuffer,
    SEND_CHUNK_BYTES, Socket, Wait, Waker,
};

/// One shard's driver on a simulated [`Net`].
pub struct SimDriver {
    net: Rc<RefCell<Net>>,
    me: usize,
    buffers: HeapBuffers,
    /// Number of buffers filled in this event loop iteration.
    buffers_in_use: usize,
}

impl SimDriver {
    /// Creates the driver with index `me` on a simulated network.
    pub fn new(net: Rc<RefCell<Net>>, me: usize) -> Self {
        Self { net, me, buffers: HeapBuffers::default(), buffers_in_use: 0 }
    }

    /// Produces one connection's receive events for this event loop iteration.
    fn receive(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        let mut net = self.net.borrow_mut();
        let net = &mut *net;
        let rules = net.rates;
        let Some(conn) = net.hosts[self.me].conns.get_mut(key) else { return };
        if matches!(conn.receive, Receive::Off | Receive::Over) {
            // A paused connection reports only a reset, once.
            if conn.receive == Receive::Off && net.links[conn.link].cut {
                conn.receive = Receive::Over;
                events.push(Event::Reset(key, Errno::CONNRESET.into()));
            }
            return;
        }
        let (number, stopping) = (conn.link, conn.receive == Receive::Stopping);
        if stopping {
            conn.receive = Receive::Off;
            if !net.rng.chance(rules.late_reads) {
                return;
            }
        }
        if net.delivers_in_polls && net.rng.chance(30) {
            net.links[number].deliver(Direction::Up, usize::MAX);
        }
        let is_stepwise = conn.direct.mode != ReceiveMode::Buffers;
        let max = conn.direct.mode.max_receive_bytes();
        if !net.links[number].up.arrived.is_empty() {
            conn.direct.is_declined = conn.direct.notifies() && !stopping;
            if conn.direct.is_declined {
                return events.push(Event::Received(key, RecvBuffer::NOTIFICATION));
            }
        }
        loop {
            let link = &mut net.links[number];
            let there = link.up.arrived.len();
            if there == 0 {
                let event = match (link.cut, link.up.end) {
                    (true, _) => Event::Reset(key, Errno::CONNRESET.into()),
                    (false, CloseState::Arrived) => Event::PeerClosed(key),
                    _ => return,
                };
                net.counts.late_reads += u64::from(stopping);
                let over = matches!(event, Event::Reset(..));
                events.push(event);
                if let Some(conn) = net.slot_mut(self.me, key) {
                    conn.receive = if over { Receive::Over } else { Receive::Off };
                }
                return;
            }
            if self.buffers_in_use == usize::from(rules.buffers) {
                net.hosts[self.me].starved += 1;
                net.counts.starved += 1;
                return; // it is still there in the next turn
            }
            let mut n = there.min(max);
            if net.rng.chance(rules.cut_reads) {
                n = net.rng.between(1, n);
            }
            net.counts.cut_reads += u64::from(n < there);
            net.counts.late_reads += u64::from(stopping);
            link.up.arrived.read_exact(&mut self.buffers.next()[..n]).expect("they have arrived");
            // The ring may bring several in one turn, epoll brings one.
            let is_last = rules.sends_at_once || stopping || is_stepwise;
            let remainder = if n < there.min(max) {
                Remainder::Unknown
            } else {
                Remainder::after(n, max, is_last)
            };
            events.push(Event::Received(key, RecvBuffer { remainder, ..self.buffers.take(n) }));
            self.buffers_in_use += 1;
            if is_last || net.rng.chance(50) {
                return;
            }
        }
    }

    /// Sends as much as the window allows. Returns the payload once it is sent completely.
    fn send_more(net: &mut Net, me: usize, key: ConnKey) -> Option<Payload> {
        let (rules, cut) = (net.rates, net.rng.chance(net.rates.cut_sends));
        let conn = net.hosts[me].conns.get_mut(key)?;
        let payload = conn.sending.as_mut()?;
        let link = &mut net.links[conn.link];
        if link.cut || link.down.end != CloseState::Open {
            conn.sending = None;
            net.hosts[me].pending.push(Event::SendFailed(key, Errno::PIPE.into()));
            return None;
        }
        let fits = payload.left().min(SEND_CHUNK_BYTES);
        let mut n = fits.min(link.down.room(rules.window));
        if cut && n > 0 {
            n = net.rng.between(1, n);
        }
        net.counts.short_sends += u64::from(n < fits);
        let mut took = 0;
        payload.each_piece(n, |piece| {
            link.down.wire.extend(piece);
            took += piece.len();
        });
        payload.advance(took);
        if payload.left() == 0 { conn.sending.take() } else { None }
    }

    fn send_all(&mut self) {
        let mut net = self.net.borrow_mut();
        for key in keys(&net, self.me) {
            if let Some(payload) = Self::send_more(&mut net, self.me, key) {
                net.hosts[self.me].pending.push(Event::Sent(key, payload));
            }
        }
    }

    fn accept(&mut self, events: &mut Vec<Event>) {
        let host = &mut self.net.borrow_mut().hosts[self.me];
        if !host.unreachable {
            let accepted = host.backlog.drain(..);
            events.extend(accepted.map(|(to, s)| Event::Accepted(to, Socket::Simulated(s))));
        }
    }
}

/// All connections of a driver.
fn keys(net: &Net, me: usize) -> Vec<ConnKey> {
    net.hosts[me].conns.iter().map(|(key, _)| key).collect()
}

impl Driver for SimDriver {
    fn kind(&self) -> DriverKind {
        DriverKind::Sim
    }

    /// Always fails: the simulated network has no descriptors, and its first driver listens from
    /// the start.
    fn listen(&mut self, _: Arc<OwnedFd>) -> io::Result<ListenerId> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn stop_listening(&mut self) {
        let host = &mut self.net.borrow_mut().hosts[self.me];
        host.unreachable = true;
        host.backlog.clear(); // closes them
    }

    /// Does nothing: the listener of a simulated network is never closed.
    fn close_listener(&mut self, _: ListenerId) {}

    fn set_accepting(&mut self, _: ListenerId, _: bool) {}

    fn open_datagrams(&mut self, socket: DatagramSocket) -> io::Result<DatagramId> {
        let DatagramSocket::Simulated(number) = socket else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        self.net.borrow_mut().hosts[self.me].udp.push(number);
        Ok(DatagramId(number))
    }

    fn close_datagrams(&mut self, id: DatagramId) {
        self.net.borrow_mut().hosts[self.me].udp.retain(|number| *number != id.0);
    }

    fn receive_datagrams(&mut self, id: DatagramId, batch: &mut DatagramBatch) {
        batch.clear();
        self.net.borrow_mut().datagrams.receive(id.0, batch);
    }

    fn send_datagrams(&mut self, _: DatagramId, datagrams: Datagrams<'_>) -> io::Result<()> {
        self.net.borrow_mut().datagrams.send(datagrams);
        Ok(())
    }

    fn open(&mut self, socket: Socket) -> io::Result<ConnKey> {
        let Socket::Simulated(socket) = socket else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let mut net = self.net.borrow_mut();
        let link = socket.number() as usize;
        let conn = Conn { link, receive: Receive::On, sending: None, direct: Default::default() };
        let key = net.hosts[self.me].conns.put(conn);
        let link = &mut net.links[link];
        link.server = Server::Open(self.me, key);
        link.outcome = None; // from here on the driver closes it
        Ok(key)
    }

    /// Starts a simulated connect, which the test receives from [`Net::next_connect`].
    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        let (socket, link) = self.net.borrow_mut().start_connect(to);
        let key = self.open(Socket::Simulated(socket))?;
        if let Some(conn) = self.net.borrow_mut().slot_mut(self.me, key) {
            debug_assert_eq!(conn.link, link);
            conn.receive = Receive::Over; // until it is answered
        }
        Ok(key)
    }

    fn pause(&mut self, key: ConnKey) {
        if let Some(conn) = self.net.borrow_mut().slot_mut(self.me, key)
            && conn.receive == Receive::On
        {
            (conn.receive, conn.direct.is_declined) = (Receive::Stopping, false);
        }
    }

    fn resume(&mut self, key: ConnKey) {
        if let Some(conn) = self.net.borrow_mut().slot_mut(self.me, key) {
            conn.receive = Receive::On;
        }
    }

    fn end_ack_delay(&mut self, _: ConnKey) {
        self.net.borrow_mut().quick_acks += 1;
    }

    fn is_plain_socket(&self, _: ConnKey) -> bool {
        self.net.borrow().can_splice
    }

    fn has_free_pipe(&self) -> bool {
        self.net.borrow().can_splice
    }

    fn set_receive_mode(&mut self, key: ConnKey, mode: ReceiveMode) {
        let mut net = self.net.borrow_mut();
        if net.can_splice
            && let Some(conn) = net.slot_mut(self.me, key)
        {
            conn.direct.mode = mode;
        }
    }

    fn splice(&mut self, from: ConnKey, _: ConnKey, max: usize) -> Option<RetainedBuffer> {
        let net = &mut *self.net.borrow_mut();
        let conn = net.hosts[self.me].conns.get_mut(from)?;
        let (arrived, mut bytes) = (&mut net.links[conn.link].up.arrived, Vec::new());
        let len = arrived.len().min(max).min(SEND_CHUNK_BYTES);
        if len == 0 || net.rng.chance(5) {
            return None; // as when no pipe is free
        }
        move_front(arrived, len, &mut bytes);
        conn.direct.is_declined = false;
        net.counts.splices += 1;
        Some(RetainedBuffer::of_heap(Rc::new(bytes.into()), len))
    }

    fn unacknowledged(&self, key: ConnKey) -> usize {
        let net = self.net.borrow();
        let link = net.slot(self.me, key).map(|conn| conn.link);
        let queue = link.filter(|it| net.vanished.contains_key(it)).map(|it| &net.links[it].down);
        queue.map_or(0, |queue| queue.wire.len() + queue.arrived.len())
    }

    fn unresponsive_for(&self, key: ConnKey) -> Nanos {
        let net = self.net.borrow();
        let since = net.slot(self.me, key).and_then(|conn| net.vanished.get(&conn.link));
        since
            .filter(|_| self.unacknowledged(key) > 0)
            .map_or(Nanos(0), |it| net.now().mono.since(*it))
    }

    fn send(&mut self, key: ConnKey, payload: Payload) -> Option<Payload> {
        let mut net = self.net.borrow_mut();
        let at_once = net.rates.sends_at_once;
        let Some(conn) = net.slot_mut(self.me, key) else { return Some(payload) };
        assert!(conn.sending.is_none(), "one payload in flight per connection");
        if payload.left() == 0 {
            return Some(payload);
        }
        conn.sending = Some(payload);
        if at_once { Self::send_more(&mut net, self.me, key) } else { None }
    }

    fn try_send(&mut self, key: ConnKey, slices: &[IoSlice<'_>], _: bool) -> io::Result<usize> {
        let net = &mut *self.net.borrow_mut();
        let Some(conn) = net.hosts[self.me].conns.get(key) else { return Ok(0) };
        assert!(conn.sending.is_none(), "no payload is in flight");
        let link = &mut net.links[conn.link];
        if link.cut || link.down.end != CloseState::Open {
            return Err(Errno::PIPE.into());
        }
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        let mut n = len.min(link.down.room(net.rates.window));
        if n > 0 && net.rng.chance(net.rates.cut_sends) {
            n = net.rng.between(1, n);
        }
        net.counts.short_sends += u64::from(n < len);
        link.down.wire.extend(slices.iter().flat_map(|slice| slice.iter()).take(n));
        Ok(n)
    }

    fn send_pending(&self, key: ConnKey) -> usize {
        let net = self.net.borrow();
        net.slot(self.me, key).and_then(|conn| conn.sending.as_ref()).map_or(0, Payload::left)
    }

    fn shutdown_write(&mut self, key: ConnKey) {
        let mut net = self.net.borrow_mut();
        if let Some(link) = net.slot(self.me, key).map(|conn| conn.link) {
            net.links[link].down.finish();
        }
    }

    fn detach(&mut self, key: ConnKey) {
        let mut net = self.net.borrow_mut();
        let Some(number) = net.slot(self.me, key).map(|conn| conn.link) else { return };
        let (socket, fate) = SimSocket::new(number as u32);
        let link = &mut net.links[number];
        (link.server, link.outcome) = (Server::Travelling, Some(fate));
        let host = &mut net.hosts[self.me];
        host.conns.take(key);
        host.pending.push(Event::Detached(key, Socket::Simulated(socket)));
    }

    fn reset(&mut self, key: ConnKey) {
        let mut net = self.net.borrow_mut();
        if let Some(link) = net.slot(self.me, key).map(|conn| conn.link) {
            net.links[link].reset_by_server();
        }
    }

    fn close(&mut self, key: ConnKey) {
        let mut net = self.net.borrow_mut();
        let Some(link) = net.slot(self.me, key).map(|conn| conn.link) else { return };
        net.links[link].close();
        net.hosts[self.me].conns.take(key);
    }

    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        assert!(usize::from(buffer.id) < self.buffers_in_use, "a buffer is valid for its turn");
        self.buffers.bytes(buffer)
    }

    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer> {
        if self.net.borrow_mut().rng.chance(20) {
            return None; // as when many are retained
        }
        let bytes = self.bytes(buffer).to_vec().into_boxed_slice();
        Some(RetainedBuffer::of_heap(Rc::new(bytes), buffer.len as usize))
    }

    fn lease(&mut self, _: usize) -> Option<BufferLease> {
        Some(self.buffers.lease())
    }

    fn submit(&mut self) -> io::Result<()> {
        self.send_all();
        Ok(())
    }

    fn turn(&mut self, _: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        self.buffers_in_use = 0;
        self.buffers.reclaim();
        self.net.borrow_mut().counts.polls += 1;
        self.send_all();
        let (mut keys, bell) = {
            let mut net = self.net.borrow_mut();
            let host = &mut net.hosts[self.me];
            events.append(&mut host.pending);
            let bell = host.woken.swap(false, Ordering::AcqRel);
            let mut keys = keys(&net, self.me);
            if !keys.is_empty() {
                let first = net.rng.below(keys.len());
                keys.rotate_left(first);
            }
            (keys, bell)
        };
        if bell {
            events.push(Event::Woken);
        }
        self.accept(events);
        events.extend(self.net.borrow().readable_udp(self.me).map(Event::Datagrams));
        keys.drain(..).for_each(|key| self.receive(key, events));
        Ok(())
    }

    fn recv_starved(&self) -> u64 {
        self.net.borrow().hosts[self.me].starved
    }

    fn waker(&self) -> Waker {
        Waker::simulated(self.net.borrow().hosts[self.me].woken.clone())
    }

    fn recv_pending(&self, key: ConnKey) -> usize {
        let net = self.net.borrow();
        net.slot(self.me, key).map_or(0, |conn| net.links[conn.link].up.arrived.len())
    }

    fn raw_fd(&self, key: ConnKey) -> Option<i32> {
        self.net.borrow().slot(self.me, key).map(|conn| conn.link as i32)
    }

    fn has_hung_up(&self, descriptor: i32) -> bool {
        let net = self.net.borrow();
        let link = &net.links[descriptor as usize];
        link.cut || link.up.end == CloseState::Arrived
    }

    fn now(&self) -> Now {
        self.net.borrow().now()
    }

    fn monotonic(&self) -> Nanos {
        let preemption = self.net.borrow().preemption.clone();
        preemption.inspect(|run| run());
        self.net.borrow().now().mono
    }

    fn cpu_time(&self) -> Nanos {
        self.monotonic()
    }

    fn thread_usage(&self) -> Option<crate::driver::clock::ThreadUsage> {
        None
    }

    fn machine_idle_time(&self) -> Option<Nanos> {
        None
    }
}
