//! The I/O drivers of the event loop, with one kernel entry per iteration (one call of
//! [`Driver::turn`]).
//!
//! `uring`, `epoll` and `sim` (for tests) implement [`Driver`]. A driver owns descriptors, receive
//! buffers and payloads in flight. It knows no protocol, and blocks only in [`Driver::turn`].
//!
//! ```text
//! turn(wait) -> events -> the caller works -> send/pause/resume/close -> turn(wait) ...
//! ```
//!
//! A received buffer is valid until the next `turn`.

mod accept;
pub mod address_swap;
pub mod clock;
mod conn_slots;
mod datagram;
mod direct;
pub mod epoll;
mod hang_up;
mod heap_buffers;
mod lease;
mod pausable;
mod payload;
mod pipes;
mod retained;
pub mod select;
mod send_queue;
pub mod sim;
mod socket;
#[doc(hidden)]
pub mod test_support;
mod tls;
pub(crate) mod udp;
pub(crate) mod unsent_limit;
pub mod uring;
mod wait_retry;
mod waker;

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use base::time::{Nanos, Now};

pub use conn_slots::{MMAP_THRESHOLD_BYTES, make_room};
pub use datagram::{DatagramBatch, DatagramId, DatagramPath, DatagramSocket, Datagrams};
pub use direct::{PathCounts, ReceiveMode, Remainder};
pub use heap_buffers::HeapBuffers;
pub use lease::BufferLease;
pub use pausable::{Pausable, SharedDriver};
pub use payload::Payload;
pub use retained::{RetainedBuffer, SharedBytes};
pub use select::{DriverChoice, DriverKind};
pub use socket::Socket;
pub use tls::{MovedTls, Security, Tls};
pub use waker::{EventFd, Waker};

/// Size of one receive buffer. Measured: going from 4 to 64 KiB halves the CPU cost of long bodies,
/// and 16 KiB costs small requests nothing.
pub const RECEIVE_BUFFER_BYTES: usize = 16 << 10;

/// Receive buffers per shard, shared by all its connections. When they run out, receiving pauses
/// until the next event loop iteration.
pub const RECEIVE_BUFFERS: u16 = 256;

/// Bytes of a long body that, with the framing of HTTP/2 and TLS, still fit the largest packet that
/// the kernel builds, which has a little less than 64 KiB.
pub const PACKET_BODY_BYTES: usize = 63 << 10;
/// Size of a receive buffer for long bodies. For responses of 1 MB with TLS, two packets at a time
/// take a tenth less CPU time than one. Four would save little more, and double the memory.
pub const BULK_BUFFER_BYTES: usize = 2 * PACKET_BODY_BYTES;
const BULK_BUFFERS: u16 = 32;

/// Maximum bytes per send call, so that one large reply cannot hold up an event loop iteration.
/// Copying 256 KiB takes about 40 us.
pub const SEND_CHUNK_BYTES: usize = 256 << 10;

/// Identifies a connection on one shard. The index is dense and reused; `generation` tells apart
/// the connections that have had the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnKey {
    /// Index into per-connection tables.
    pub index: u32,
    /// A counter that is incremented each time `index` is reused, so that stale keys do not match.
    pub generation: u32,
}

impl ConnKey {
    /// The first index of the connections that have no socket. No driver knows them, and so ignores
    /// calls with their keys.
    pub const FIRST_SOCKETLESS: u32 = 1 << 31;

    /// Whether both ends of the connection are on this shard, and pass their bytes in memory.
    #[inline]
    pub fn is_socketless(self) -> bool {
        self.index >= Self::FIRST_SOCKETLESS
    }
}

/// Identifies a listener that was passed to [`Driver::listen`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u16);

impl ListenerId {
    /// Stores a listener in the first free entry of a table, and returns its ID.
    fn place<T>(listeners: &mut Vec<Option<T>>, listener: T) -> Self {
        let free = listeners.iter().position(Option::is_none);
        let place = free.unwrap_or_else(|| {
            listeners.push(None);
            listeners.len() - 1
        });
        listeners[place] = Some(listener);
        Self(place as u16)
    }
}

/// A handle to received bytes, valid until the driver is next polled with [`Driver::turn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecvBuffer {
    id: u16,
    len: u32,
    /// What the driver knows about further bytes in the socket.
    pub remainder: Remainder,
}

impl RecvBuffer {
    /// An empty buffer, which says that a connection in [`ReceiveMode::Notify`] is readable.
    const NOTIFICATION: Self = Self { id: 0, len: 0, remainder: Remainder::InSocket };

    /// Whether this is only a readiness notification: the bytes are still in the kernel, to be
    /// taken with [`Driver::splice`] or [`Driver::read_into`].
    #[inline]
    pub fn is_notification(self) -> bool {
        self.len == 0
    }

    /// Number of received bytes.
    #[inline]
    pub fn len(self) -> usize {
        self.len as usize
    }

    /// Whether no byte was received.
    pub fn is_empty(self) -> bool {
        self.len == 0
    }
}

/// An I/O event, returned by [`Driver::turn`].
#[derive(Debug)]
#[repr(u32)] // puts the connection at the same offset in each variant
pub enum Event {
    /// A client connected; hand it to [`Driver::open`] or drop it.
    Accepted(ListenerId, Socket),
    /// Accepting failed, usually for lack of descriptors. It resumes automatically.
    AcceptFailed(io::Error),
    /// A [`Driver::connect`] has succeeded. A failure is reported as `Reset`.
    Connected(ConnKey),
    /// Bytes arrived: see [`Driver::bytes`].
    Received(ConnKey, RecvBuffer),
    /// The peer has sent EOF.
    PeerClosed(ConnKey),
    /// The connection was reset, or the connect failed.
    Reset(ConnKey, io::Error),
    /// A send has failed, and the payload is lost. Data from the peer and its EOF still arrive.
    SendFailed(ConnKey, io::Error),
    /// A [`Driver::detach`] has completed. The caller owns the socket, and the key is invalid.
    Detached(ConnKey, Socket),
    /// A payload has been sent completely, and its buffers can be reused.
    Sent(ConnKey, Payload),
    /// Datagrams wait for [`Driver::receive_datagrams`]. Each turn repeats this while any are left.
    Datagrams(DatagramId),
    /// Another thread has called the [`Waker`].
    Woken,
}

impl Event {
    /// The connection that the event concerns, if any.
    #[inline]
    pub fn conn(&self) -> Option<ConnKey> {
        match self {
            Self::Connected(key)
            | Self::Received(key, _)
            | Self::PeerClosed(key)
            | Self::Reset(key, _)
            | Self::SendFailed(key, _)
            | Self::Detached(key, _)
            | Self::Sent(key, _) => Some(*key),
            Self::Accepted(..) | Self::AcceptFailed(_) | Self::Datagrams(_) | Self::Woken => None,
        }
    }
}

/// A short wait for several events, which ends at either limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gather {
    /// The longest wait.
    pub delay: Nanos,
    /// The number of events that ends the wait early.
    pub events: usize,
}

/// How long polling the driver ([`Driver::turn`]) may block while no event is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Do not sleep.
    Poll,
    /// Sleep for at most this many nanoseconds.
    AtMost(u64),
    /// Sleep until an event occurs.
    Forever,
}

impl Wait {
    /// Caps this wait at `ns` nanoseconds.
    #[inline]
    pub fn at_most(self, ns: u64) -> Self {
        match self {
            Self::Poll => Self::Poll,
            Self::AtMost(other) => Self::AtMost(other.min(ns)),
            Self::Forever => Self::AtMost(ns),
        }
    }
}

/// The I/O interface of a shard's event loop.
///
/// A connection has at most one payload in flight. Calls with a closed connection's key are
/// ignored.
pub trait Driver {
    /// The kind of this driver: io_uring, epoll or simulated.
    fn kind(&self) -> DriverKind;

    /// Starts accepting on a listening socket. The ID of a closed listener may be reused in a later
    /// event loop iteration.
    ///
    /// # Errors
    /// When the kernel refuses to watch the descriptor.
    fn listen(&mut self, listener: Arc<OwnedFd>) -> io::Result<ListenerId>;

    /// Closes all listeners, as [`Self::close_listener`] does.
    fn stop_listening(&mut self);

    /// Shuts a listening socket down, even if other processes share it. Connections in its backlog
    /// are reset.
    fn close_listener(&mut self, listener: ListenerId);

    /// Pauses or resumes accepting on a listener. The socket keeps listening, so connections wait in
    /// its backlog, where another process can accept them.
    fn set_accepting(&mut self, listener: ListenerId, accepts: bool);

    /// Starts watching a UDP socket. The ID of a closed socket may be reused.
    ///
    /// # Errors
    /// If the kernel rejects the socket, or it belongs to another kind of driver.
    fn open_datagrams(&mut self, _socket: DatagramSocket) -> io::Result<DatagramId> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Stops watching a UDP socket. Other processes can go on using it.
    fn close_datagrams(&mut self, _id: DatagramId) {}

    /// Replaces the contents of `batch` with some of the datagrams that wait, without blocking.
    fn receive_datagrams(&mut self, _id: DatagramId, batch: &mut DatagramBatch) {
        batch.clear();
    }

    /// Sends datagrams now, in one system call where the kernel has GSO.
    ///
    /// # Errors
    /// If some were dropped, for example because the socket's buffer is full. It stays usable.
    fn send_datagrams(&mut self, _id: DatagramId, _datagrams: Datagrams<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Registers a connected socket and starts receiving.
    ///
    /// # Errors
    /// If the kernel rejects the socket, or it belongs to another kind of driver. The socket is
    /// then closed.
    fn open(&mut self, socket: Socket) -> io::Result<ConnKey>;

    /// Enables TLS on a connection, before the first [`Driver::turn`] after `open` or `connect`.
    /// Events and payloads then carry plaintext. `Connected` follows the handshake, on accepted
    /// connections only if that is requested.
    ///
    /// # Errors
    /// If this driver has no TLS support, or the TLS configuration is invalid.
    fn secure(&mut self, _conn: ConnKey, _security: Security) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The peer's TLS certificate as DER, if it presented one.
    fn certificate(&self, _conn: ConnKey) -> Option<&[u8]> {
        None
    }

    /// Passes the peer's TLS certificate to `read`. Unlike [`Self::certificate`], this also works on
    /// a [`Pausable`].
    fn read_certificate<R>(&self, conn: ConnKey, read: impl FnOnce(&[u8]) -> R) -> Option<R>
    where
        Self: Sized,
    {
        self.certificate(conn).map(read)
    }

    /// The client's TLS server name (SNI) in lowercase, if it sent one.
    fn server_name(&self, _conn: ConnKey) -> Option<&str> {
        None
    }

    /// The settings of the TLS handshake, if the server name has its own client CAs.
    fn client_auth_id(&self, _conn: ConnKey) -> Option<routing::config::access::ClientAuthId> {
        None
    }

    /// The time at which an outgoing TLS connection was established and its handshake began.
    fn handshake_started(&self, _conn: ConnKey) -> Option<Nanos> {
        None
    }

    /// The protocol that the TLS handshake has selected (ALPN), if any.
    fn alpn_protocol(&self, _conn: ConnKey) -> Option<&[u8]> {
        None
    }

    /// Starts connecting to `to`. `Connected` or `Reset` follows, and nothing can be sent before.
    /// There is no timeout: close the connection to give up.
    ///
    /// # Errors
    /// If the process has no descriptor left, or the connect fails immediately.
    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey>;

    /// Like [`Self::connect`], for one request that is sent at once. ACKs are delayed, so that the
    /// request completes the handshake, and the FIN acknowledges a short response. Call
    /// [`Self::end_ack_delay`] if more of the response must follow, or the peer may wait for an ACK.
    ///
    /// # Errors
    /// As for [`Self::connect`].
    fn connect_for_request(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.connect(to)
    }

    /// Like [`Self::connect`], to a program on this machine that must see `caller` as its client.
    /// See [`address_swap`].
    ///
    /// # Errors
    /// As for [`Self::connect`], and if the driver has no kernel sockets.
    fn connect_as(&mut self, _caller: IpAddr, _to: SocketAddr) -> io::Result<ConnKey> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Sends an ACK that the kernel or [`Self::connect_for_request`] has delayed.
    fn end_ack_delay(&mut self, _conn: ConnKey) {}

    /// Ends the growth of the kernel's receive buffer, if sockets hold much of the node's memory.
    fn limit_receive_buffer(&self, _conn: ConnKey) {}

    /// Like [`Self::connect`], to a Unix socket. `pinned` is a descriptor that the path refers to.
    /// It stays open until the kernel has resolved the path.
    ///
    /// # Errors
    /// As for [`Self::connect`], and if the driver has no Unix sockets.
    fn connect_unix(
        &mut self,
        _to: &rustix::net::SocketAddrUnix,
        _pinned: Option<std::os::fd::OwnedFd>,
    ) -> io::Result<ConnKey> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Stops receiving on a connection. While it is paused, data that was already received and a
    /// TCP reset are still reported, but EOF is not. A reset is reported even after EOF.
    fn pause(&mut self, conn: ConnKey);

    /// Resumes receiving on a paused connection.
    fn resume(&mut self, conn: ConnKey);

    /// Switches bulk receiving on, or off with `None`. In that mode the driver delivers one buffer of
    /// at most `max_bytes`, up to [`BULK_BUFFER_BYTES`], and pauses until [`Driver::resume`], so
    /// forwarded data stays in the CPU cache. Returns whether it is supported.
    fn set_bulk_receive(&mut self, _conn: ConnKey, _max_bytes: Option<usize>) -> bool {
        false
    }

    /// Whether the connection is a socket without TLS, which [`Driver::splice`] needs on both ends.
    fn is_plain_socket(&self, _conn: ConnKey) -> bool {
        false
    }

    /// Whether [`Driver::splice`] would find a pipe now. Without one, ordinary receives are faster.
    fn has_free_pipe(&self) -> bool {
        false
    }

    /// Sets how a connection's next bytes are delivered. With TLS they always arrive in buffers.
    /// Some buffers may still arrive before the first notification.
    fn set_receive_mode(&mut self, _conn: ConnKey, _mode: ReceiveMode) {}

    /// Moves up to `max` bytes into a pipe, to be sent to `to`. It may follow a readiness
    /// notification, or a buffer whose remainder is still in the socket. If it returns `None` after
    /// a notification, the bytes arrive in a buffer next, unless the connection is paused first.
    fn splice(&mut self, _from: ConnKey, _to: ConnKey, _max: usize) -> Option<RetainedBuffer> {
        None
    }

    /// Moves up to `max` bytes of a file into a pipe, to be sent to `to`. This blocks unless they
    /// are in the page cache. If this returns `None`, the caller must copy them.
    fn splice_file(
        &mut self,
        _file: BorrowedFd<'_>,
        _offset: u64,
        _to: ConnKey,
        _max: usize,
    ) -> Option<RetainedBuffer> {
        None
    }

    /// Sends as much of `max` bytes of a file as the socket takes now, and returns that number, or 0
    /// after an error. This blocks unless they are in the page cache. No payload may be in flight.
    fn try_send_file(
        &mut self,
        _to: ConnKey,
        _file: BorrowedFd<'_>,
        _offset: u64,
        _max: usize,
    ) -> usize {
        0
    }

    /// After a readiness notification, receives into `memory` and returns the filled part. If that
    /// is empty, the bytes arrive in a buffer next, as after a failed [`Driver::splice`].
    fn read_into<'a>(&mut self, _conn: ConnKey, _memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        &[]
    }

    /// The bytes received and sent so far, by I/O path: buffered, direct, spliced or zero-copy.
    fn path_counts(&self) -> PathCounts {
        PathCounts::default()
    }

    /// Hints how many connections will send before the driver is next polled ([`Driver::turn`]). If
    /// they are few, a driver may send synchronously, which saves the loop iteration that would
    /// reap the completions.
    fn hint_sends(&mut self, _connections: usize) {}

    /// Hints that the connection will be shut down or closed as soon as its remaining output has
    /// been sent. A driver may then hold back the last partial segment, so that it carries the FIN.
    fn hint_last_send(&mut self, _conn: ConnKey) {}

    /// Lets the next poll ([`Driver::turn`]), if it may block, collect several events instead
    /// of returning with the first one. Only io_uring supports this.
    fn gather_events(&mut self, _gather: Gather) {}

    /// Sends a payload. Returns it if the send completed immediately; otherwise `Sent` or
    /// `SendFailed` follows. No other payload may be in flight on this connection.
    fn send(&mut self, conn: ConnKey, payload: Payload) -> Option<Payload>;

    /// Sends as much of `slices` as the socket takes now, possibly nothing, and returns that number
    /// of bytes. No payload may be in flight. With `has_more`, a last partial segment may wait for
    /// the next send.
    ///
    /// # Errors
    /// If the connection is broken. No `SendFailed` follows.
    fn try_send(
        &mut self,
        _conn: ConnKey,
        _slices: &[IoSlice<'_>],
        _has_more: bool,
    ) -> io::Result<usize> {
        Ok(0)
    }

    /// Bytes of the payload in flight that have not been sent yet.
    fn send_pending(&self, conn: ConnKey) -> usize;

    /// Bytes in the kernel's send queue, which [`Driver::reset`] would discard.
    fn unacknowledged(&self, _conn: ConnKey) -> usize {
        0
    }

    /// Time since the peer's last TCP acknowledgement, if retransmissions or probes are going
    /// unanswered. Otherwise 0, including for a live peer that has merely stopped reading.
    fn unresponsive_for(&self, _conn: ConnKey) -> Nanos {
        Nanos(0)
    }

    /// Shuts down the sending side. Receiving continues.
    fn shutdown_write(&mut self, conn: ConnKey);

    /// Whether the connection's TLS session can be moved to another driver now: it has none, or one
    /// that is established and has nothing in flight.
    fn can_take_tls(&self, _conn: ConnKey) -> bool {
        true
    }

    /// Takes the TLS session, if any, out of a connection that is about to move to another driver.
    /// Data received from now on is reported undecrypted.
    fn take_tls(&mut self, _conn: ConnKey) -> Option<MovedTls> {
        None
    }

    /// Resumes a TLS session from [`Driver::take_tls`], before the first [`Driver::turn`] after
    /// `open`. Appends the plaintext of its pending records to `text`. A driver without TLS support
    /// resets the connection.
    fn resume_tls(&mut self, conn: ConnKey, _session: MovedTls, _text: &mut Vec<u8>) {
        self.reset(conn);
    }

    /// Detaches a connection with no payload in flight, so that another driver can open it. Data
    /// that was already received is reported first, and then `Detached`, unless it is closed
    /// before.
    fn detach(&mut self, conn: ConnKey);

    /// Resets the connection (RFC 9293 section 3.10.5), so that the peer sees the data as
    /// incomplete. It must still be closed.
    fn reset(&mut self, conn: ConnKey);

    /// Closes a connection and drops its payload in flight. The key is invalid from now on, and no
    /// new event refers to it.
    fn close(&mut self, conn: ConnKey);

    /// The bytes of a receive buffer that the latest poll ([`Driver::turn`]) has delivered.
    fn bytes(&self, buffer: RecvBuffer) -> &[u8];

    /// Retains a buffer beyond this event loop iteration, to forward its bytes without a copy.
    /// Returns `None` if too many are retained, so that the caller must copy.
    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer>;

    /// Keeps the receive buffers of the latest poll readable during later polls, if the driver can.
    /// One with a fixed number of buffers declines if more than `max_buffers` are in use.
    fn lease(&mut self, _max_buffers: usize) -> Option<BufferLease> {
        None
    }

    /// Submits queued requests without waiting, so that replies leave during a long event loop
    /// iteration.
    ///
    /// # Errors
    /// When the ring or the poll set itself fails; the shard cannot go on then.
    fn submit(&mut self) -> io::Result<()>;

    /// Reclaims all receive buffers, submits queued requests, waits, and appends the new events.
    ///
    /// # Errors
    /// As for [`Driver::submit`].
    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()>;

    /// How often receiving was deferred because all receive buffers were in use.
    fn recv_starved(&self) -> u64;

    /// A handle by which other threads end this driver's sleep.
    fn waker(&self) -> Waker;

    /// Wakes another shard's driver, at the latest when this one is next polled ([`Driver::turn`])
    /// or submits its queued operations ([`Driver::submit`]). Between two io_uring drivers, this is
    /// cheaper than calling the waker.
    fn wake(&mut self, waker: &Waker) {
        waker.wake();
    }

    /// Bytes in the socket's receive queue that no event has delivered yet.
    fn recv_pending(&self, conn: ConnKey) -> usize;

    /// The connection's file descriptor number, for diagnostics and [`Driver::has_hung_up`].
    fn raw_fd(&self, conn: ConnKey) -> Option<i32>;

    /// The local address of a TCP connection. This takes a system call.
    fn local_address(&self, _conn: ConnKey) -> Option<SocketAddr> {
        None
    }

    /// Whether an EOF or a reset has arrived at a socket, even if no event has reported it yet. The
    /// socket may belong to another shard's driver. This takes a system call.
    fn has_hung_up(&self, _descriptor: i32) -> bool {
        false
    }

    /// The monotonic and the wall clock.
    fn now(&self) -> Now {
        clock::now()
    }

    /// The monotonic clock.
    fn monotonic(&self) -> Nanos {
        clock::monotonic()
    }

    /// CPU time of the driver's thread.
    fn cpu_time(&self) -> Nanos {
        clock::thread_cpu_time()
    }

    /// The CPU time and context switches of the driver's thread; `None` if time is simulated.
    fn thread_usage(&self) -> Option<clock::ThreadUsage> {
        Some(clock::thread_usage())
    }

    /// The total idle time of the machine's cores, if known. It reads `/proc`, so call it rarely.
    fn machine_idle_time(&self) -> Option<Nanos> {
        clock::machine_idle_time()
    }
}
