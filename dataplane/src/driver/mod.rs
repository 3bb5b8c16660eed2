//! The event loop's bottom: sockets in, received bytes out, one kernel entry a turn.
//!
//! Three drivers stand behind one interface: `uring`, `epoll`, and `sim` (in tests). A
//! driver owns descriptors, receive buffers and payloads in flight. It knows no protocol,
//! decides nothing about a connection's life except what the kernel forces, and never
//! blocks outside [`Driver::turn`].
//!
//! ```text
//! turn(wait) -> events -> the caller works -> send/pause/resume/close -> turn(wait) ...
//! ```
//!
//! A received buffer is valid until the next `turn`, which takes all of them back.

pub mod clock;
mod conn_slots;
mod direct;
pub mod epoll;
mod heap_buffers;
mod payload;
mod pipes;
mod retained;
pub mod select;
mod send_queue;
pub mod sim;
mod socket;
pub mod tls;
pub mod uring;
mod waker;

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use shards::time::{Nanos, Now};

pub(crate) use conn_slots::make_room;
pub use direct::{PathCounts, ReceiveMode};
pub use payload::Payload;
pub use retained::RetainedBuffer;
pub use select::{DriverChoice, DriverKind};
pub use socket::Socket;
pub use tls::{Security, Tls};
pub(crate) use waker::EventFd;
pub use waker::Waker;

/// Bytes of one receive buffer. Measured: 4 to 64 KiB halves the CPU of long bodies, and
/// 16 KiB costs small requests nothing.
pub const RECEIVE_BUFFER_BYTES: usize = 16 << 10;

/// Receive buffers of one shard: what all its connections together can have filled
/// between two turns. When they run out, receiving pauses until the next turn.
pub const RECEIVE_BUFFERS: u16 = 256;

/// Bytes of the buffer for a piece of long content, and how many there are. Measured with bodies
/// of 1 MB over 16 connections: see `flamegraphs`.
pub const BULK_BUFFER_BYTES: usize = 64 << 10;
const BULK_BUFFERS: u16 = 32;

/// Most bytes handed to the kernel in one send, so that one large reply cannot hold up a
/// turn: 256 KiB take about 40 us to copy.
pub const SEND_CHUNK_BYTES: usize = 256 << 10;

/// A connection of this shard. The index is dense and reused; the generation tells the
/// users of one index apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnKey {
    /// Position in tables of connections.
    pub index: u32,
    /// Which use of the position.
    pub generation: u32,
}

/// One of the listeners given to [`Driver::listen`], in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u16);

impl ListenerId {
    /// A place in a table of listeners: one that is free, or else a new one.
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

/// A received buffer, valid until the next turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecvBuffer {
    id: u16,
    len: u32,
}

impl RecvBuffer {
    /// An empty buffer, which says that a connection in [`ReceiveMode::Notify`] is readable.
    const NOTIFICATION: Self = Self { id: 0, len: 0 };

    /// Whether the bytes are still in the kernel, for [`Driver::splice`] or [`Driver::read_into`].
    #[inline]
    pub fn is_notification(self) -> bool {
        self.len == 0
    }

    /// How many bytes are in it: as [`Driver::bytes`] gives them.
    #[inline]
    pub(crate) fn len(self) -> usize {
        self.len as usize
    }
}

/// What happened since the last turn.
#[derive(Debug)]
pub enum Event {
    /// A client connected; hand it to [`Driver::open`] or drop it.
    Accepted(ListenerId, Socket),
    /// Accepting failed, for want of descriptors mostly; it goes on by itself.
    AcceptFailed(io::Error),
    /// What [`Driver::connect`] began has succeeded; if it has not, `Reset` says so.
    Connected(ConnKey),
    /// Bytes arrived: see [`Driver::bytes`].
    Received(ConnKey, RecvBuffer),
    /// The peer will send no more.
    PeerClosed(ConnKey),
    /// The connection was reset, or could not be made.
    Reset(ConnKey, io::Error),
    /// Sending has failed: the peer takes nothing any more, and what was in flight is lost. What it
    /// has sent itself still comes, and its end after that.
    SendFailed(ConnKey, io::Error),
    /// What [`Driver::detach`] has asked for: the connection is the caller's, and the key is dead.
    Detached(ConnKey, Socket),
    /// A payload has left whole; its memory comes back for reuse.
    Sent(ConnKey, Payload),
    /// Another thread rang the [`Waker`].
    Woken,
}

impl Event {
    /// The connection that it has happened to, if it was one.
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
            Self::Accepted(..) | Self::AcceptFailed(_) | Self::Woken => None,
        }
    }
}

/// How long a turn may sleep when nothing has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Not at all: there is work to do.
    Poll,
    /// At most so many nanoseconds.
    AtMost(u64),
    /// Until something happens.
    Forever,
}

impl Wait {
    /// The shorter of this and `ns`.
    pub fn at_most(self, ns: u64) -> Self {
        match self {
            Self::Poll => Self::Poll,
            Self::AtMost(other) => Self::AtMost(other.min(ns)),
            Self::Forever => Self::AtMost(ns),
        }
    }
}

/// What a shard's loop needs of the kernel.
///
/// Every connection has at most one payload in flight. Calls about a key that is closed
/// already are ignored.
pub trait Driver {
    /// Which driver this is.
    fn kind(&self) -> DriverKind;

    /// Starts accepting; listeners are numbered in the order given. The number of one that has
    /// been closed serves again in a later turn.
    ///
    /// # Errors
    /// When the kernel refuses to watch the descriptor.
    fn listen(&mut self, listener: Arc<OwnedFd>) -> io::Result<ListenerId>;

    /// Closes all listeners, as [`Self::close_listener`] does.
    fn stop_listening(&mut self);

    /// Stops accepting on a listener. Its socket listens no more, whoever else has it open: those
    /// whom the kernel had taken in and nobody has accepted are reset, and others are refused.
    fn close_listener(&mut self, listener: ListenerId);

    /// Pauses or resumes accepting on a listener. The socket keeps listening, so connections wait in
    /// its backlog, where another process can accept them.
    fn set_accepting(&mut self, listener: ListenerId, accepts: bool);

    /// Takes a connection over and starts receiving.
    ///
    /// # Errors
    /// When the kernel refuses, or the socket is another kind of driver's; it is closed then.
    fn open(&mut self, socket: Socket) -> io::Result<ConnKey>;

    /// Secures a connection that has just been opened, or that is being connected: before the next
    /// turn. Its events and payloads are those within TLS from then on, and `Connected` comes after
    /// the handshake; for a client's connection where that is awaited.
    ///
    /// # Errors
    /// When this driver has no TLS, or what it is to be secured with does not do.
    fn secure(&mut self, _conn: ConnKey, _security: Security) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The certificate that a client has shown over TLS, in DER; none without one.
    fn certificate(&self, _conn: ConnKey) -> Option<&[u8]> {
        None
    }

    /// The server name that a client has asked for over TLS, in small letters; none without one.
    fn server_name(&self, _conn: ConnKey) -> Option<&str> {
        None
    }

    /// The protocol that the TLS handshake has selected (ALPN), if any.
    fn alpn_protocol(&self, _conn: ConnKey) -> Option<&[u8]> {
        None
    }

    /// Begins to connect to a server. `Connected` follows and receiving starts, or `Reset`;
    /// nothing can be sent before. It may take as long as the kernel tries: who does not
    /// want to wait for that closes.
    ///
    /// # Errors
    /// When the process has no descriptor left for it, or the kernel knows at once that it
    /// cannot.
    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey>;

    /// Stops receiving. What has been received already still arrives as events, and so does a
    /// reset by the peer; its end in order does not. After that end, too, a reset is told.
    fn pause(&mut self, conn: ConnKey);

    /// Starts receiving again.
    fn resume(&mut self, conn: ConnKey);

    /// Says whether a connection receives long content: then one large buffer at a time, after
    /// which it is paused until [`Driver::resume`]. What is sent on buffer by buffer is still in
    /// the processor's caches then. Returns whether the driver can do that.
    fn set_bulk_receive(&mut self, conn: ConnKey, on: bool) -> bool {
        let _ = (conn, on);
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

    /// Chooses how a connection's next bytes are delivered. Only a plain socket obeys, and some
    /// buffers may still arrive before the first notification.
    fn set_receive_mode(&mut self, _conn: ConnKey, _mode: ReceiveMode) {}

    /// After a notification, moves up to `max` bytes into a pipe, to be sent to `to`. With `None`,
    /// they come in a buffer next, unless the connection is paused first.
    fn splice(&mut self, _from: ConnKey, _to: ConnKey, _max: usize) -> Option<RetainedBuffer> {
        None
    }

    /// After a notification, receives into `memory` and returns the part that is filled. If that
    /// is empty, the driver continues as for [`Driver::splice`].
    fn read_into<'a>(&mut self, _conn: ConnKey, _memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        &[]
    }

    /// The bytes received and sent so far.
    fn path_counts(&self) -> PathCounts {
        PathCounts::default()
    }

    /// Says to how many connections is about to be sent before the next turn. Where they are
    /// few, a driver may send at once, which spares the turn that the completions would be.
    fn hint_sends(&mut self, _connections: usize) {}

    /// Lets the next turn, if it may sleep, collect events for `delay` instead of returning with
    /// the first one. Only io_uring does so.
    fn gather_events(&mut self, _delay: Nanos) {}

    /// Sends a payload. Returns it when it left at once; otherwise a `Sent` follows, or a
    /// `SendFailed`. Nothing else may be in flight for this connection.
    fn send(&mut self, conn: ConnKey, payload: Payload) -> Option<Payload>;

    /// Bytes of the payload in flight that have not left yet.
    fn send_pending(&self, conn: ConnKey) -> usize;

    /// Bytes in the kernel's send queue, which [`Driver::reset`] would discard.
    fn unacknowledged(&self, _conn: ConnKey) -> usize {
        0
    }

    /// Tells the peer that no more will be sent; receiving goes on.
    fn shutdown_write(&mut self, conn: ConnKey);

    /// Detaches a connection that has nothing in flight, so that another driver can open it:
    /// `Detached` follows, unless it is closed before. What has been received already still arrives
    /// as events before that; what has not goes with it.
    fn detach(&mut self, conn: ConnKey);

    /// Tells the peer that the connection is broken (RFC 9293 section 3.10.5): what has been sent
    /// is not whole. To be closed after it.
    fn reset(&mut self, conn: ConnKey);

    /// Closes, dropping what is in flight. The key is dead from now on; no event names it
    /// that was not made before.
    fn close(&mut self, conn: ConnKey);

    /// The bytes of a buffer of this turn.
    fn bytes(&self, buffer: RecvBuffer) -> &[u8];

    /// Retains a buffer beyond the turn, so that its bytes can be sent on from where they are. None
    /// when too many are retained already: then they have to be copied.
    fn retain(&mut self, buffer: RecvBuffer) -> Option<RetainedBuffer>;

    /// Submits what is queued without waiting, so that replies leave amid a long turn.
    ///
    /// # Errors
    /// When the ring or the poll set itself fails; the shard cannot go on then.
    fn submit(&mut self) -> io::Result<()>;

    /// Takes back all buffers, submits everything, waits, and appends what happened.
    ///
    /// # Errors
    /// As for [`Driver::submit`].
    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()>;

    /// How often receiving was put off because all receive buffers were filled.
    fn recv_starved(&self) -> u64;

    /// A handle by which other threads end this driver's sleep.
    fn waker(&self) -> Waker;

    /// Wakes another driver, at the latest with the next [`Driver::turn`] or
    /// [`Driver::submit`]; cheaper than the waker itself where both are rings.
    fn wake(&mut self, waker: &Waker) {
        waker.wake();
    }

    /// Bytes of a connection that have come and are in no event yet.
    fn recv_pending(&self, conn: ConnKey) -> usize;

    /// The number of a connection's descriptor, for who looks at the process from outside.
    fn raw_fd(&self, conn: ConnKey) -> Option<i32>;

    /// Both clocks.
    fn now(&self) -> Now {
        clock::now()
    }

    /// The monotonic clock.
    fn monotonic(&self) -> Nanos {
        clock::monotonic()
    }

    /// Processor time of the thread that the driver is on.
    fn cpu_time(&self) -> Nanos {
        clock::thread_cpu_time()
    }
}
