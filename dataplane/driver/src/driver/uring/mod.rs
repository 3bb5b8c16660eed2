//! The io_uring driver: multishot receives into provided buffers, with one kernel entry per event
//! loop iteration.
//!
//! Owns the ring, the receive buffers, the descriptors and the payloads in flight.
//! A connection's descriptor is closed only when the kernel holds no request of it:
//!
//! ```text
//! open -> receiving --pause--> cancelling -> quiet --resume--> receiving
//! connect -> connecting -> receiving
//!   any --close--> shut down -> (connect, receive and send reaped) -> gone
//! ```
//!
//! Unsafe because requests name memory: payloads and message headers live boxed in the
//! connection until their completion is reaped; a driver dropped before that leaks them.
#![allow(unsafe_code)]

mod arm;
mod buffers;
mod completion;
mod connect;
mod datagrams;
mod direct;
mod listeners;
mod msg_ring;
mod ring;
mod send;
mod starved;
mod table;
mod zero_copy;

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use io_uring::{cqueue, opcode, squeue};
use rustix::net::{Shutdown, shutdown};

use super::accept::ACCEPT_PAUSE;
use super::conn_slots::ConnSlots;
use super::direct::DirectIo;
use super::udp::UdpSockets;
use super::waker::EventFd;
use super::{
    BULK_BUFFER_BYTES, BULK_BUFFERS, ConnKey, DatagramBatch, DatagramId, DatagramSocket, Datagrams,
    Driver, DriverKind, Event, Gather, ListenerId, PathCounts, Payload, RECEIVE_BUFFER_BYTES,
    RECEIVE_BUFFERS, ReceiveMode, RecvBuffer, RetainedBuffer, Socket, Wait, Waker, clock,
};
use crate::net;
use base::time::Nanos;
pub use buffers::BufferPages;
use buffers::BufferRing;
pub(super) use buffers::{RingLease, RingShare};
use completion::Op;
use listeners::Listener;
use msg_ring::MsgRing;
use ring::Ring;
use table::{Conn, Receive};
use zero_copy::ZeroCopySend;

/// The ID of the io_uring provided-buffer group for ordinary receives.
const GROUP: u16 = 0;
/// The ID of the io_uring provided-buffer group with the large buffers for long bodies.
const BULK_GROUP: u16 = 1;
/// Maximum sends per event loop iteration that are made as plain system calls instead of through
/// io_uring, whose completions would cost an extra iteration. A single proxy client then takes two
/// iterations per exchange instead of four, and 6 % less CPU.
const FEW_SENDS: usize = 1;

/// The driver based on io_uring.
pub struct Uring {
    ring: Ring,
    buffers: BufferRing,
    bulk_buffers: BufferRing,
    conns: ConnSlots<Conn>,
    direct: DirectIo,
    /// Payloads whose memory the kernel may still read, even after their connection is closed.
    zero_copy_sends: ConnSlots<ZeroCopySend>,
    may_pin_memory: bool,
    listeners: Vec<Option<Listener>>,
    udp: UdpSockets,
    /// UDP sockets that are polled again in the next event loop iteration.
    unpolled_udp: Vec<DatagramId>,
    /// Until when accepting pauses after a failure.
    accept_paused_until: Option<Nanos>,
    buffers_in_use: Vec<u16>,
    /// Detached connections whose `Detached` event has not been reported yet.
    detached: Vec<(ConnKey, OwnedFd)>,
    /// Connections to poll for a reset from the next event loop iteration on, after EOF or an
    /// error.
    watches: Vec<ConnKey>,
    /// Connections whose receive is re-armed in the next event loop iteration, because the protocol
    /// handler must see its last result first, or because those in `starved` go first.
    to_rearm: Vec<ConnKey>,
    /// Connections whose receive has run out of buffers. The kernel hands out buffers in the order of
    /// submission, so these precede all other receives.
    starved: starved::StarvedReceives,
    starved_count: u64,
    /// The bytes that had been received into buffers before the latest poll.
    earlier_received_bytes: u64,
    completions: Vec<cqueue::Entry>,
    /// Events produced outside [`Driver::turn`], delivered by its next call.
    pending: Vec<Event>,
    /// Whether this event loop iteration has so few sends that they are made as plain system calls
    /// instead of through io_uring.
    sends_now: bool,
    /// Number of sends that have been queued since the last wait for completions.
    queued_sends: usize,
    waker: EventFd,
    wake_armed: bool,
    msg_ring: MsgRing,
    in_flight: usize,
}

impl Uring {
    /// Creates the ring and its buffers. Must be called on the thread that will use the driver.
    ///
    /// # Errors
    /// If io_uring is forbidden, the kernel is too old, or locked memory is short.
    pub fn new() -> io::Result<Self> {
        Self::with_buffers(BufferPages::Prefaulted)
    }

    /// Like [`Self::new`], with a choice of when the receive buffers get their memory.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn with_buffers(pages: BufferPages) -> io::Result<Self> {
        let ring = Ring::new()?;
        let buffers = BufferRing::new(
            &ring.submitter(),
            GROUP,
            0,
            RECEIVE_BUFFERS,
            RECEIVE_BUFFER_BYTES,
            pages,
        )?;
        let bulk_buffers = BufferRing::new(
            &ring.submitter(),
            BULK_GROUP,
            RECEIVE_BUFFERS,
            BULK_BUFFERS,
            BULK_BUFFER_BYTES,
            BufferPages::OnDemand,
        )?;
        Ok(Self {
            ring,
            buffers,
            bulk_buffers,
            conns: ConnSlots::default(),
            direct: DirectIo::default(),
            zero_copy_sends: ConnSlots::default(),
            may_pin_memory: zero_copy::may_pin_memory(),
            listeners: Vec::new(),
            udp: UdpSockets::default(),
            unpolled_udp: Vec::new(),
            accept_paused_until: None,
            buffers_in_use: Vec::new(),
            detached: Vec::new(),
            watches: Vec::new(),
            to_rearm: Vec::new(),
            starved: starved::StarvedReceives::default(),
            starved_count: 0,
            earlier_received_bytes: 0,
            completions: Vec::new(),
            pending: Vec::new(),
            sends_now: false,
            queued_sends: 0,
            waker: EventFd::new()?,
            wake_armed: false,
            msg_ring: MsgRing::default(),
            in_flight: 0,
        })
    }

    fn ring_of(&mut self, id: u16) -> &mut BufferRing {
        if id < RECEIVE_BUFFERS { &mut self.buffers } else { &mut self.bulk_buffers }
    }

    /// Queues an io_uring request. The connection must hold any memory that it references until the
    /// completion.
    fn push(&mut self, entry: squeue::Entry, op: Op, key: ConnKey) {
        let entry = entry.user_data(op.token(key));
        // SAFETY: descriptors are closed and payloads and headers freed only after the
        // last completion (`settle`), and leaked if the driver is dropped before (`Drop`).
        // Receive memory belongs to the buffer ring, which outlives the ring.
        let pushed = unsafe { self.ring.push(&entry) };
        if let Err(error) = pushed {
            // The connection would wait for the completion for ever.
            fatal::exit(format_args!("io_uring refused to take a request: {error}"));
        }
    }
}

impl Driver for Uring {
    fn kind(&self) -> DriverKind {
        DriverKind::Uring
    }

    fn listen(&mut self, fd: Arc<OwnedFd>) -> io::Result<ListenerId> {
        rustix::io::ioctl_fionbio(&fd, true)?;
        Ok(ListenerId::place(&mut self.listeners, Listener::new(fd)))
    }

    fn stop_listening(&mut self) {
        (0..self.listeners.len()).for_each(|n| self.close_listener(ListenerId(n as u16)));
    }

    fn close_listener(&mut self, listener: ListenerId) {
        let index = usize::from(listener.0);
        if let Some(Some(listener)) = self.listeners.get_mut(index) {
            listener.is_closing = true;
            let _ = shutdown(&listener.fd, Shutdown::Both); // it listens: this cannot fail
            self.disarm_listener(index);
        }
    }

    fn set_accepting(&mut self, listener: ListenerId, accepts: bool) {
        let index = usize::from(listener.0);
        let Some(Some(listener)) = self.listeners.get_mut(index) else { return };
        let was_paused = std::mem::replace(&mut listener.is_paused, !accepts);
        if !accepts && !was_paused {
            self.disarm_listener(index);
        }
    }

    fn open_datagrams(&mut self, socket: DatagramSocket) -> io::Result<DatagramId> {
        let id = self.udp.open(socket)?;
        self.unpolled_udp.push(id);
        Ok(id)
    }

    fn close_datagrams(&mut self, id: DatagramId) {
        if self.udp.close(id).is_some() {
            self.disarm_datagrams(id);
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
        let key = self.admit(fd, None);
        self.arm_receive(key);
        Ok(key)
    }

    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        let fd = net::client_socket(to, true)?;
        net::buffer_limits::apply(std::os::fd::AsFd::as_fd(&fd));
        self.start_connect(fd, &to, None)
    }

    fn connect_for_request(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.start_connect(net::request_socket(to, true)?, &to, None)
    }

    fn connect_as(&mut self, caller: IpAddr, to: SocketAddr) -> io::Result<ConnKey> {
        let (fd, remote) = super::address_swap::socket(caller, to, true)?;
        self.start_connect(fd, &remote, None)
    }

    fn limit_receive_buffer(&self, key: ConnKey) {
        if let Some(fd) = self.descriptor(key) {
            net::buffer_limits::limit_received(fd);
        }
    }

    fn end_ack_delay(&mut self, key: ConnKey) {
        if let Some(fd) = self.descriptor(key) {
            net::end_ack_delay(fd);
        }
    }

    fn connect_unix(
        &mut self,
        to: &rustix::net::SocketAddrUnix,
        pinned: Option<std::os::fd::OwnedFd>,
    ) -> io::Result<ConnKey> {
        self.start_connect(net::endpoint::unix_socket(true)?, to, pinned)
    }

    fn pause(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        (conn.wanted, conn.direct.is_declined) = (false, false);
        let broken = conn.broken;
        if conn.receive == Receive::Armed {
            conn.receive = Receive::Cancelling;
            let entry = opcode::AsyncCancel::new(Op::Receive.token(key)).build();
            self.push(entry, Op::Cancel, key);
        }
        if broken {
            self.watches.push(key); // it may be resumed before the next turn
        } else {
            self.watch(key);
        }
    }

    fn resume(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        conn.wanted = true;

        if self.starved.is_empty() {
            self.arm_receive(key);
        } else {
            self.to_rearm.push(key);
        }
    }

    fn set_bulk_receive(&mut self, key: ConnKey, max_bytes: Option<usize>) -> bool {
        let Some(conn) = self.conn(key) else { return true };
        let max_bytes = max_bytes.map(|max| max.min(BULK_BUFFER_BYTES) as u32);
        let was_on = std::mem::replace(&mut conn.max_bulk_bytes, max_bytes).is_some();
        if was_on != max_bytes.is_some() && conn.receive == Receive::Armed {
            // The receive is re-armed in the new mode once the cancellation completes.
            conn.receive = Receive::Cancelling;
            let entry = opcode::AsyncCancel::new(Op::Receive.token(key)).build();
            self.push(entry, Op::Cancel, key);
        }
        true
    }

    fn is_plain_socket(&self, _: ConnKey) -> bool {
        true
    }

    fn has_free_pipe(&self) -> bool {
        self.direct.pipes.has_free()
    }

    fn set_receive_mode(&mut self, key: ConnKey, mode: ReceiveMode) {
        self.change_receive_mode(key, mode);
    }

    fn splice(&mut self, from: ConnKey, to: ConnKey, max: usize) -> Option<RetainedBuffer> {
        let to = self.conns.get_mut(to)?;
        to.direct.set_nonblocking(to.fd.as_fd()).then_some(())?;
        let conn = self.conns.get_mut(from).filter(|conn| conn.may_read_directly())?;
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
        let Some(conn) = self.conns.get_mut(to).filter(|conn| !conn.closing) else { return 0 };
        self.direct.try_send_file(conn.fd.as_fd(), &mut conn.direct, file, offset, max)
    }

    fn read_into<'a>(&mut self, key: ConnKey, memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.may_read_directly()) else {
            return &[];
        };
        let bytes = self.direct.read_into((conn.fd.as_fd(), &mut conn.direct), memory);
        bytes.unwrap_or_else(|errno| self.receive_failed(key, errno))
    }

    fn path_counts(&self) -> PathCounts {
        self.direct.counts
    }

    #[inline]
    fn hint_sends(&mut self, connections: usize) {
        self.sends_now = connections <= FEW_SENDS;
    }

    fn hint_last_send(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key) {
            conn.is_ending = true;
        }
    }

    fn gather_events(&mut self, gather: Gather) {
        // The queued sends complete at once, and are no new work.
        self.ring.gather = Some(Gather { events: gather.events + self.queued_sends, ..gather });
    }

    fn send(&mut self, key: ConnKey, payload: Payload) -> Option<Payload> {
        let Some(conn) = self.conn(key) else { return Some(payload) };
        assert!(conn.sending.is_none(), "one payload in flight per connection");
        if conn.closing || payload.left() == 0 {
            return Some(payload);
        }
        let mut payload = payload;
        if conn.is_ending || self.sends_now || payload.next_pipe().is_some() {
            if !self.send_now(key, &mut payload) {
                return None;
            }
            if payload.left() == 0 {
                return Some(payload);
            }
        }
        let Some(conn) = self.conn(key) else { return Some(payload) };
        conn.sending = Some(payload);
        self.continue_send(key);
        None
    }

    fn try_send(
        &mut self,
        key: ConnKey,
        slices: &[IoSlice<'_>],
        has_more: bool,
    ) -> io::Result<usize> {
        let Some(conn) = self.conns.get(key).filter(|conn| !conn.closing) else { return Ok(0) };
        assert!(conn.sending.is_none(), "no payload is in flight");
        Ok(self.direct.try_send(conn.fd.as_fd(), slices, has_more)?)
    }

    fn send_pending(&self, key: ConnKey) -> usize {
        self.conns.get(key).and_then(|conn| conn.sending.as_ref()).map_or(0, Payload::left)
    }

    fn shutdown_write(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key) {
            // The peer may be gone already, which the receive reports.
            let _ = shutdown(&conn.fd, Shutdown::Write);
        }
    }

    fn detach(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        conn.detaching = true;
        self.pause(key); // without watching it
        self.unwatch(key);
        self.settle(key);
    }

    fn reset(&mut self, key: ConnKey) {
        if let Some(conn) = self.conn(key) {
            net::reset(&conn.fd);
        }
    }

    fn close(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        if conn.closing {
            return;
        }
        conn.closing = true;
        if conn.is_sending_zero_copy() {
            net::reset(&conn.fd); // a peer that reads nothing would pin the values for minutes
        }
        if conn.connecting_to.is_some() {
            self.cancel_connect(key);
        } else if conn.receive != Receive::Quiet || conn.sending.is_some() {
            // Ends both requests; an error means that the peer has ended them already.
            let _ = shutdown(&conn.fd, Shutdown::Both);
        }
        self.unwatch(key);
        self.settle(key);
    }

    #[inline]
    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        let ring = if buffer.id < RECEIVE_BUFFERS { &self.buffers } else { &self.bulk_buffers };
        ring.bytes(buffer.id, buffer.len as usize)
    }

    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer> {
        let share = self.ring_of(buffer.id).retain(buffer.id)?;
        Some(RetainedBuffer::of_ring(share, buffer.len as usize))
    }

    #[inline]
    fn lease(&mut self, max_buffers: usize) -> Option<super::BufferLease> {
        (self.buffers_in_use.len() <= max_buffers)
            .then(|| super::BufferLease::of_ring(self.buffers.lease()))
    }

    fn submit(&mut self) -> io::Result<()> {
        self.ring.submit()
    }

    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        self.prepare();
        self.arm_datagrams();
        let wait = self.direct.pipes.sweep(wait);
        let is_idle = self.pending.is_empty() && self.starved.is_empty();
        let mut wait = if is_idle { wait } else { Wait::Poll };
        events.append(&mut self.pending);
        self.accept_paused_until =
            self.accept_paused_until.filter(|until| clock::monotonic() < *until);
        if self.accept_paused_until.is_some() {
            wait = wait.at_most(ACCEPT_PAUSE.0);
        } else {
            self.arm_listeners();
        }
        let mut completions = std::mem::take(&mut self.completions);
        self.ring.turn(wait, &mut completions)?;
        self.queued_sends = 0;
        for cqe in completions.drain(..) {
            self.complete(&cqe, events);
        }
        self.completions = completions;
        let released = self.detached.drain(..);
        events.extend(released.map(|(key, fd)| Event::Detached(key, fd.into())));
        Ok(())
    }

    #[inline]
    fn recv_starved(&self) -> u64 {
        self.starved_count
    }

    fn waker(&self) -> Waker {
        self.waker.waker(Some(self.ring.number()))
    }

    fn wake(&mut self, waker: &Waker) {
        let token = Op::Notified.token(ConnKey { index: 0, generation: 0 });
        if let Some((entry, number)) = self.msg_ring.ring(waker, token) {
            self.push(entry, Op::Notify, ConnKey { index: number, generation: 0 });
        }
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

impl Drop for Uring {
    /// Leaks the memory that in-flight requests reference, since the kernel tears the ring down
    /// asynchronously. A process that continues must first close its connections, and poll until
    /// they are gone.
    fn drop(&mut self) {
        if self.in_flight > 0 {
            std::mem::forget(std::mem::take(&mut self.conns));
            std::mem::forget(std::mem::take(&mut self.zero_copy_sends));
            self.buffers.leak();
            self.bulk_buffers.leak();
        }
    }
}
