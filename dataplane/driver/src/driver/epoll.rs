//! The epoll driver, for kernels and containers without io_uring.
//!
//! It is level-triggered, with one receive per ready connection and event loop iteration. Sends are
//! attempted immediately, and continued when the socket is writable.

#![forbid(unsafe_code)]

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use base::time::Nanos;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown, SocketFlags, recv, send, shutdown, sockopt};

use super::accept::{ACCEPT_PAUSE, accept_waiting};
use super::conn_slots::ConnSlots;
use super::direct::{DirectIo, DirectState, send_memory};
use super::heap_buffers::HeapBuffers;
use super::udp::UdpSockets;
use super::wait_retry::WaitRetry;
use super::waker::EventFd;
use super::{
    ConnKey, DatagramBatch, DatagramId, DatagramSocket, Datagrams, Driver, DriverKind, Event,
    ListenerId, PathCounts, Payload, ReceiveMode, RecvBuffer, Remainder, RetainedBuffer,
    SEND_CHUNK_BYTES, Socket, Wait, Waker, clock,
};
use crate::net;

/// Maximum events per event loop iteration. Each event may allocate a receive buffer that is kept
/// for reuse, so this caps those buffers at 1 MiB per shard. Raising it to 256 saved no CPU.
const EVENTS_PER_TURN: usize = 64;
/// Maximum timeout of one wait: a day. From 2^31 ms on, rustix would call `epoll_pwait2`, which
/// needs Linux 5.11.
const MAX_WAIT: Nanos = Nanos(86_400_000_000_000);

/// The value in the upper 32 bits of an epoll event's user data that marks a listener. For
/// connections, those bits hold the slab slot's reuse counter, which is below
/// [`super::conn_slots::GENERATIONS`].
const LISTENER: u64 = u32::MAX as u64;
const WAKER: u64 = LISTENER - 1;
const DATAGRAMS: u64 = LISTENER - 2;

struct Conn {
    fd: OwnedFd,
    /// Whether the connect is still in progress.
    connecting: bool,
    receiving: bool,
    /// Whether the connection can produce no more events.
    closed: bool,
    sending: Option<Payload>,
    direct: DirectState,
    /// The epoll events that the socket is registered for. `None` if it has been removed from the
    /// epoll set, because epoll would otherwise keep reporting its error or hang-up.
    watched: Option<EventFlags>,
}

struct Listener {
    fd: Arc<OwnedFd>,
    is_paused: bool,
}

/// The driver based on `epoll`.
pub struct Epoll {
    set: OwnedFd,
    ready: Vec<epoll::Event>,
    conns: ConnSlots<Conn>,
    listeners: Vec<Option<Listener>>,
    udp: UdpSockets,
    accept_paused_until: Option<Nanos>,
    buffers: HeapBuffers,
    direct: DirectIo,
    /// Events produced outside [`Driver::turn`], delivered by its next call.
    pending: Vec<Event>,
    waker: EventFd,
    retry: WaitRetry,
    /// `TCP_NOTSENT_LOWAT` of new connections.
    unsent_limit: Option<u32>,
}

impl Epoll {
    /// Creates a driver with an empty epoll set.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    pub fn new() -> io::Result<Self> {
        let set = epoll::create(CreateFlags::CLOEXEC)?;
        let waker = EventFd::new()?;
        epoll::add(&set, waker.fd(), EventData::new_u64(WAKER << 32), EventFlags::IN)?;
        Ok(Self {
            set,
            ready: Vec::with_capacity(EVENTS_PER_TURN),
            conns: ConnSlots::default(),
            listeners: Vec::new(),
            udp: UdpSockets::default(),
            accept_paused_until: None,
            buffers: HeapBuffers::default(),
            direct: DirectIo::default(),
            pending: Vec::new(),
            waker,
            retry: WaitRetry::default(),
            unsent_limit: None,
        })
    }

    /// Limits the unsent bytes in the kernel's queue of each TCP connection that is opened later.
    #[must_use]
    pub fn with_unsent_limit(mut self, bytes: u32) -> Self {
        self.unsent_limit = Some(bytes);
        self
    }

    /// Receives up to `bytes` with one system call, instead of [`super::RECEIVE_BUFFER_BYTES`].
    #[must_use]
    pub fn with_receive_bytes(mut self, bytes: usize) -> Self {
        self.buffers = HeapBuffers::new(bytes);
        self
    }

    fn descriptor(&self, key: ConnKey) -> Option<BorrowedFd<'_>> {
        Some(self.conns.get(key)?.fd.as_fd())
    }

    /// Updates the connection's interest in the poll set.
    fn watch(&mut self, key: ConnKey) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        let mut wanted = EventFlags::empty();
        wanted.set(EventFlags::IN, conn.receiving);
        wanted.set(EventFlags::OUT, conn.sending.is_some());
        if conn.connecting {
            wanted = EventFlags::OUT;
        }
        // A paused or half-closed connection stays registered, to detect a reset.
        let wanted = (!conn.closed || !wanted.is_empty()).then_some(wanted);
        let outcome = match (conn.watched, wanted) {
            (before, after) if before == after => return,
            (_, None) => epoll::delete(&self.set, &conn.fd),
            (None, Some(wanted)) => epoll::add(&self.set, &conn.fd, data_of(key), wanted),
            (Some(_), Some(wanted)) => epoll::modify(&self.set, &conn.fd, data_of(key), wanted),
        };
        conn.watched = wanted;
        if let Err(errno) = outcome {
            self.pending.push(Event::Reset(key, errno.into()));
        }
    }

    /// Sends until the payload is complete, the socket is full, or the connection's budget for this
    /// event loop iteration is spent.
    fn send_more(&mut self, key: ConnKey) -> Option<Payload> {
        let conn = self.conns.get_mut(key)?;
        let payload = conn.sending.as_mut()?;
        let outcome = match payload.plain() {
            Some(bytes) => {
                let part = &bytes[..bytes.len().min(SEND_CHUNK_BYTES)];
                send(&conn.fd, part, SendFlags::NOSIGNAL | SendFlags::DONTWAIT)
            }
            None => match self.direct.send_piped(conn.fd.as_fd(), payload) {
                Ok(true) if payload.left() > 0 => {
                    send_memory(conn.fd.as_fd(), payload, usize::MAX, SendFlags::empty())
                }
                piped => piped.map(|_| 0),
            },
        };
        match outcome {
            Ok(n) => {
                payload.advance(n);
                self.direct.counts.sent_copied += n as u64;
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => {
                conn.sending = None;
                self.pending.push(Event::SendFailed(key, errno.into()));
                self.watch(key);
                return None;
            }
        }
        let done = if payload.left() == 0 { conn.sending.take() } else { None };
        // Usually the registered interest is already correct.
        if done.is_none() || !conn.receiving || conn.watched != Some(EventFlags::IN) {
            self.watch(key);
        }
        done
    }

    fn accept(&mut self, index: usize, events: &mut Vec<Event>) {
        let Some(Some(listener)) = self.listeners.get(index) else { return };
        let id = ListenerId(index as u16);
        if let Err(errno) = accept_waiting(id, listener.fd.as_fd(), SocketFlags::NONBLOCK, events) {
            events.push(Event::AcceptFailed(errno.into()));
            self.accept_paused_until = Some(clock::monotonic().after(ACCEPT_PAUSE));
            self.watch_listeners(EventFlags::empty());
        }
    }

    fn watch_listeners(&self, flags: EventFlags) {
        for (index, listener) in self.listeners.iter().enumerate() {
            let Some(Listener { fd: listener, is_paused: false }) = listener else { continue };
            let data = EventData::new_u64(LISTENER << 32 | index as u64);
            // Both are ours and in the set, so this cannot fail but for lack of memory,
            // and then accepting pauses a little longer.
            let _ = epoll::modify(&self.set, listener, data, flags);
        }
    }

    fn receive(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.receiving) else { return };
        conn.direct.is_declined = conn.direct.notifies();
        if conn.direct.is_declined {
            return events.push(Event::Received(key, RecvBuffer::NOTIFICATION));
        }

        let buffer = self.buffers.next();
        let max = match conn.direct.mode {
            ReceiveMode::Buffers => buffer.len(),
            mode => mode.max_receive_bytes().min(buffer.len()),
        };
        match recv(&conn.fd, &mut buffer[..max], RecvFlags::DONTWAIT) {
            Ok((0, _)) => {
                self.pause(key);
                events.push(Event::PeerClosed(key));
            }
            Ok((n, _)) => {
                self.direct.counts.received_buffered += n as u64;
                let remainder = Remainder::after(n, max, true);
                events.push(Event::Received(key, RecvBuffer { remainder, ..self.buffers.take(n) }));
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => {
                self.set_closed(key);
                events.push(Event::Reset(key, errno.into()));
            }
        }
    }

    fn start_connect(&mut self, fd: OwnedFd, to: SocketAddr) -> io::Result<ConnKey> {
        match rustix::net::connect(&fd, &to) {
            // Reported by the poll set, once connected too.
            Ok(()) | Err(Errno::INPROGRESS) => self.admit(fd, true),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Handles the completion of a connect, successful or not.
    fn connected(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        match sockopt::socket_error(&conn.fd).and_then(|outcome| outcome) {
            Ok(()) => {
                conn.connecting = false;
                events.push(Event::Connected(key));
            }
            Err(errno) => {
                (conn.receiving, conn.closed) = (false, true);
                conn.connecting = false;
                events.push(Event::Reset(key, errno.into()));
            }
        }
        self.watch(key);
    }

    /// Adds a socket to the driver's connection table and the epoll set.
    fn admit(&mut self, fd: OwnedFd, connecting: bool) -> io::Result<ConnKey> {
        if let Some(bytes) = self.unsent_limit {
            // A sandbox may lack the option. The connection then works with a longer queue.
            let _ = super::unsent_limit::set_unsent_limit(fd.as_fd(), bytes);
        }

        let key = self.conns.next_key();
        let watched = if connecting { EventFlags::OUT } else { EventFlags::IN };
        epoll::add(&self.set, &fd, data_of(key), watched)?;
        let watched = Some(watched);
        let (receiving, closed, direct) = (true, false, DirectState::default());
        Ok(self.conns.put(Conn {
            fd,
            connecting,
            receiving,
            closed,
            sending: None,
            direct,
            watched,
        }))
    }

    /// Marks a connection as closed, so that it produces no more events.
    fn set_closed(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get_mut(key) {
            (conn.receiving, conn.closed) = (false, true);
            self.watch(key);
        }
    }

    /// Handles a connection error from a `splice` or read that bypassed the receive buffers.
    fn receive_failed<T: Default>(&mut self, key: ConnKey, errno: Errno) -> T {
        self.set_closed(key);
        self.pending.push(Event::Reset(key, errno.into()));
        T::default()
    }

    /// Marks a paused connection that is not sending as closed after `EPOLLERR` or `EPOLLHUP`, and
    /// reports an error as a reset. Level-triggered epoll would otherwise repeat the event forever.
    fn broken(&mut self, key: ConnKey, flags: EventFlags, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        conn.closed = true;
        if flags.contains(EventFlags::ERR) {
            let error = sockopt::socket_error(&conn.fd).and_then(|outcome| outcome).err();
            events.push(Event::Reset(key, error.unwrap_or(Errno::CONNRESET).into()));
        }
        self.watch(key);
    }

    fn handle(&mut self, data: u64, flags: EventFlags, events: &mut Vec<Event>) {
        match data >> 32 {
            LISTENER => self.accept(data as u32 as usize, events),
            DATAGRAMS => events.push(Event::Datagrams(DatagramId(data as u16))),
            WAKER => {
                self.waker.clear();
                events.push(Event::Woken);
            }
            generation => {
                let key = ConnKey { index: data as u32, generation: generation as u32 };
                let Some(conn) = self.conns.get_mut(key) else { return };
                if conn.connecting {
                    return self.connected(key, events);
                }
                if conn.watched == Some(EventFlags::empty()) {
                    return self.broken(key, flags, events);
                }
                // An error or a hang-up shows itself in the receive or send that follows.
                if flags.contains(EventFlags::OUT)
                    && let Some(payload) = self.send_more(key)
                {
                    events.push(Event::Sent(key, payload));
                }
                // A send failure is reported before the EOF that it causes.
                events.append(&mut self.pending);
                if flags != EventFlags::OUT {
                    self.receive(key, events);
                }
            }
        }
    }
}

impl Driver for Epoll {
    fn kind(&self) -> DriverKind {
        DriverKind::Epoll
    }

    fn listen(&mut self, fd: Arc<OwnedFd>) -> io::Result<ListenerId> {
        rustix::io::ioctl_fionbio(&fd, true)?;
        let listener = Listener { fd: fd.clone(), is_paused: false };
        let id = ListenerId::place(&mut self.listeners, listener);
        let data = EventData::new_u64(LISTENER << 32 | u64::from(id.0));
        if let Err(error) = epoll::add(&self.set, &fd, data, EventFlags::IN) {
            self.listeners[usize::from(id.0)] = None;
            return Err(error.into());
        }
        Ok(id)
    }

    fn stop_listening(&mut self) {
        (0..self.listeners.len()).for_each(|n| self.close_listener(ListenerId(n as u16)));
    }

    fn close_listener(&mut self, listener: ListenerId) {
        let there = self.listeners.get_mut(usize::from(listener.0));
        if let Some(Listener { fd, .. }) = there.and_then(Option::take) {
            // Both cannot fail: it is ours, in the set, and listens.
            let _ = epoll::delete(&self.set, &fd);
            let _ = shutdown(&fd, Shutdown::Both);
        }
    }

    fn set_accepting(&mut self, id: ListenerId, accepts: bool) {
        let Some(Some(listener)) = self.listeners.get_mut(usize::from(id.0)) else { return };
        if std::mem::replace(&mut listener.is_paused, !accepts) != accepts {
            return;
        }
        // A listener that stayed in the set would report a shutdown by the other process.
        let data = EventData::new_u64(LISTENER << 32 | u64::from(id.0));
        let changed = match accepts {
            true => epoll::add(&self.set, &listener.fd, data, EventFlags::IN),
            false => epoll::delete(&self.set, &listener.fd),
        };
        if let Err(error) = changed {
            tracing::error!(%error, "cannot pause or resume a listener");
        }
    }

    fn open_datagrams(&mut self, socket: DatagramSocket) -> io::Result<DatagramId> {
        let id = self.udp.open(socket)?;
        let data = EventData::new_u64(DATAGRAMS << 32 | u64::from(id.0));

        let added = self.udp.get(id).map(|it| epoll::add(&self.set, &it.fd, data, EventFlags::IN));
        if let Some(Err(errno)) = added {
            self.udp.close(id);
            return Err(errno.into());
        }
        Ok(id)
    }

    fn close_datagrams(&mut self, id: DatagramId) {
        if let Some(socket) = self.udp.close(id) {
            // It is in the set, so that this cannot fail.
            let _ = epoll::delete(&self.set, &socket.fd);
        }
    }

    fn receive_datagrams(&mut self, id: DatagramId, batch: &mut DatagramBatch) {
        self.udp.receive(id, batch);
    }

    fn send_datagrams(&mut self, id: DatagramId, datagrams: Datagrams<'_>) -> io::Result<()> {
        self.udp.send(id, datagrams)
    }

    fn open(&mut self, socket: Socket) -> io::Result<ConnKey> {
        let Socket::Kernel(fd) = socket else { return Err(io::ErrorKind::InvalidInput.into()) };
        self.admit(fd, false)
    }

    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        let fd = net::client_socket(to, false)?;
        // Cluster links have a limit of their own.
        if self.unsent_limit.is_none() {
            net::buffer_limits::apply(fd.as_fd());
        }
        self.start_connect(fd, to)
    }

    fn connect_for_request(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.start_connect(net::request_socket(to, false)?, to)
    }

    fn connect_as(&mut self, caller: IpAddr, to: SocketAddr) -> io::Result<ConnKey> {
        let (fd, remote) = super::address_swap::socket(caller, to, false)?;
        self.start_connect(fd, remote)
    }

    fn limit_receive_buffer(&self, key: ConnKey) {
        if let Some(fd) = self.descriptor(key) {
            net::buffer_limits::limit_received(fd);
        }
    }

    fn end_ack_delay(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get(key) {
            net::end_ack_delay(conn.fd.as_fd());
        }
    }

    fn connect_unix(
        &mut self,
        to: &rustix::net::SocketAddrUnix,
        _pinned: Option<std::os::fd::OwnedFd>,
    ) -> io::Result<ConnKey> {
        let fd = net::endpoint::unix_socket(false)?;
        rustix::net::connect(&fd, to)?; // never in progress
        self.admit(fd, true)
    }

    fn pause(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get_mut(key) {
            (conn.receiving, conn.direct.is_declined) = (false, false);
            self.watch(key);
        }
    }

    fn resume(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get_mut(key) {
            (conn.receiving, conn.closed) = (true, false);
            self.watch(key);
        }
    }

    fn is_plain_socket(&self, _: ConnKey) -> bool {
        true
    }

    fn has_free_pipe(&self) -> bool {
        self.direct.pipes.has_free()
    }

    fn set_receive_mode(&mut self, key: ConnKey, mode: ReceiveMode) {
        if let Some(conn) = self.conns.get_mut(key) {
            conn.direct.mode = mode;
        }
    }

    fn splice(&mut self, from: ConnKey, to: ConnKey, max: usize) -> Option<RetainedBuffer> {
        let to = self.conns.get_mut(to)?;
        to.direct.set_nonblocking(to.fd.as_fd()).then_some(())?;
        let conn = self.conns.get_mut(from)?;
        let piece = self.direct.splice_from((conn.fd.as_fd(), &mut conn.direct), max);
        piece.unwrap_or_else(|errno| self.receive_failed(from, errno))
    }

    fn splice_file(
        &mut self,
        file: std::os::fd::BorrowedFd<'_>,
        offset: u64,
        to: ConnKey,
        max: usize,
    ) -> Option<RetainedBuffer> {
        let to = self.conns.get_mut(to)?;
        to.direct
            .set_nonblocking(to.fd.as_fd())
            .then(|| self.direct.splice_file(file, offset, max))?
    }

    fn try_send_file(
        &mut self,
        to: ConnKey,
        file: std::os::fd::BorrowedFd<'_>,
        offset: u64,
        max: usize,
    ) -> usize {
        let Some(conn) = self.conns.get_mut(to) else { return 0 };
        self.direct.try_send_file(conn.fd.as_fd(), &mut conn.direct, file, offset, max)
    }

    fn read_into<'a>(&mut self, key: ConnKey, memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        let Some(conn) = self.conns.get_mut(key) else { return &[] };
        let bytes = self.direct.read_into((conn.fd.as_fd(), &mut conn.direct), memory);
        bytes.unwrap_or_else(|errno| self.receive_failed(key, errno))
    }

    fn path_counts(&self) -> PathCounts {
        self.direct.counts
    }

    fn send(&mut self, key: ConnKey, payload: Payload) -> Option<Payload> {
        let Some(conn) = self.conns.get_mut(key) else { return Some(payload) };
        assert!(conn.sending.is_none(), "one payload in flight per connection");
        if payload.left() == 0 {
            return Some(payload);
        }
        conn.sending = Some(payload);
        self.send_more(key)
    }

    fn try_send(
        &mut self,
        key: ConnKey,
        slices: &[IoSlice<'_>],
        has_more: bool,
    ) -> io::Result<usize> {
        let Some(conn) = self.conns.get(key) else { return Ok(0) };
        assert!(conn.sending.is_none(), "no payload is in flight");
        Ok(self.direct.try_send(conn.fd.as_fd(), slices, has_more)?)
    }

    fn send_pending(&self, key: ConnKey) -> usize {
        self.conns.get(key).and_then(|conn| conn.sending.as_ref()).map_or(0, Payload::left)
    }

    fn shutdown_write(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get_mut(key) {
            // The peer may be gone already, which the receive reports.
            let _ = shutdown(&conn.fd, Shutdown::Write);
        }
    }

    fn detach(&mut self, key: ConnKey) {
        let Some(conn) = self.conns.take(key) else { return };
        if conn.watched.is_some() {
            // It is in the set, so that this cannot fail.
            let _ = epoll::delete(&self.set, &conn.fd);
        }
        self.pending.push(Event::Detached(key, conn.fd.into()));
    }

    fn reset(&mut self, key: ConnKey) {
        if let Some(conn) = self.conns.get_mut(key) {
            net::reset(&conn.fd);
        }
    }

    fn close(&mut self, key: ConnKey) {
        drop(self.conns.take(key)); // closing takes it out of the set
    }

    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        self.buffers.bytes(buffer)
    }

    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer> {
        Some(self.buffers.retain(buffer))
    }

    fn lease(&mut self, _: usize) -> Option<super::BufferLease> {
        Some(self.buffers.lease())
    }

    fn submit(&mut self) -> io::Result<()> {
        Ok(()) // sends leave as they are made
    }

    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        self.buffers.reclaim();
        let wait = self.direct.pipes.sweep(wait);
        let mut wait = if self.pending.is_empty() { wait } else { Wait::Poll };
        events.append(&mut self.pending);
        if let Some(until) = self.accept_paused_until {
            if clock::monotonic() >= until {
                self.accept_paused_until = None;
                self.watch_listeners(EventFlags::IN);
            } else {
                wait = wait.at_most(ACCEPT_PAUSE.0);
            }
        }
        let timeout = match wait {
            Wait::Poll => Some(rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 }),
            Wait::AtMost(ns) => {
                let ns = ns.min(MAX_WAIT.0) as i64;
                Some(rustix::time::Timespec {
                    tv_sec: ns / 1_000_000_000,
                    tv_nsec: ns % 1_000_000_000,
                })
            }
            Wait::Forever => None,
        };
        let mut ready = std::mem::take(&mut self.ready);
        ready.clear();
        let waited =
            epoll::wait(&self.set, rustix::buffer::spare_capacity(&mut ready), timeout.as_ref());
        self.retry.check(waited.map_err(Into::into))?;
        for event in &ready {
            self.handle(event.data.u64(), event.flags, events);
        }
        self.ready = ready;
        events.append(&mut self.pending);
        Ok(())
    }

    fn recv_starved(&self) -> u64 {
        0 // there is a buffer for each event of a turn
    }

    fn waker(&self) -> Waker {
        self.waker.waker(None)
    }

    fn recv_pending(&self, key: ConnKey) -> usize {
        let bytes = self.descriptor(key).and_then(|fd| rustix::io::ioctl_fionread(fd).ok());
        bytes.unwrap_or(0) as usize
    }

    fn unacknowledged(&self, key: ConnKey) -> usize {
        self.descriptor(key).map_or(0, super::send_queue::unacknowledged)
    }

    fn unresponsive_for(&self, key: ConnKey) -> Nanos {
        self.descriptor(key).map_or(Nanos(0), super::send_queue::unresponsive_for)
    }

    fn local_address(&self, key: ConnKey) -> Option<SocketAddr> {
        self.descriptor(key).and_then(net::local_address)
    }

    fn raw_fd(&self, key: ConnKey) -> Option<i32> {
        self.descriptor(key).map(|fd| fd.as_raw_fd())
    }

    fn has_hung_up(&self, descriptor: i32) -> bool {
        super::hang_up::has_hung_up(descriptor)
    }
}

fn data_of(key: ConnKey) -> EventData {
    EventData::new_u64(u64::from(key.generation) << 32 | u64::from(key.index))
}
