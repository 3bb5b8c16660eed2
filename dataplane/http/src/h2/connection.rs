//! The state of one HTTP/2 connection, and its life cycle.

use std::collections::VecDeque;
use std::ops::Range;

use base::time::Nanos;

use super::budget::FloodBudget;
use super::frame::{self, setting};
use super::receive::FrameReader;
use super::stream::{DEFAULT_WINDOW, RecentResets, Stream};
use super::{ConnectionError, ErrorCode, PREFACE, StreamId};
use crate::terms::{ConnectionTerms, StreamLimits};

/// The payload of the PING that follows the first GOAWAY of a graceful shutdown.
pub(super) const SHUTDOWN_PING: [u8; 8] = *b"shutdown";

/// Which end of the connection we are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The server end, which receives requests.
    Server,
    /// The client end, which sends requests.
    Client,
}

/// An event caused by the peer's frames. `T` is the context attached to the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`end` is END_STREAM in all variants")]
pub enum Event<T> {
    /// The peer has opened a stream with a request, whose head is in the [`super::HeadText`]
    /// buffer. The caller must associate its context with the stream by calling
    /// [`Connection::attach`].
    Request { stream: StreamId, end: bool },
    /// An interim or final response, whose head is in the [`super::HeadText`].
    Response { context: T, end: bool },
    /// Body data at `range` of the input. Call [`Connection::grant_credit`] once it is consumed.
    Data { context: T, range: Range<usize>, end: bool },
    /// The message has ended with the trailers in the [`super::HeadText`].
    Trailers { context: T },
    /// The stream was reset, by the peer or by us after the peer's error.
    Reset { context: T, code: ErrorCode, by_peer: bool },
    /// The peer's first SETTINGS have arrived.
    Ready,
    /// The peer accepts no more streams. See [`Connection::pop_unprocessed`].
    GoAway,
}

/// The values of the peer's SETTINGS and GOAWAY frames.
#[derive(Debug)]
pub(super) struct PeerSettings {
    pub(super) has_arrived: bool,
    pub(super) initial_window: u32,
    pub(super) max_streams: u32,
    pub(super) max_header_list: u32,
    pub(super) table_size: TableSize,
    /// The last stream that the peer may have processed, once it has sent GOAWAY.
    pub(super) goaway: Option<StreamId>,
}

/// Tracks the size of the peer's HPACK dynamic table. Our encoder never adds entries to it, but
/// must acknowledge size reductions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableSize {
    Default,
    /// The peer has lowered SETTINGS_HEADER_TABLE_SIZE, so our next header block must begin with a
    /// dynamic table size update (RFC 7541 section 4.2).
    Lowered,
    Zero,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shutdown {
    None,
    /// The first GOAWAY of a graceful shutdown has been sent, followed by a PING. New streams are
    /// still accepted until that PING is acknowledged.
    Announced,
    /// The final GOAWAY has been sent, with this last stream ID.
    Final(StreamId),
}

/// Flow control of the whole connection.
#[derive(Debug)]
pub(super) struct Windows {
    pub(super) send: i64,
    /// Bytes received on the connection for which no WINDOW_UPDATE has been sent yet. Negative if
    /// extra window was granted in advance.
    pub(super) received: i64,
    /// Total bytes by which the receive windows of open streams have grown beyond their initial
    /// size.
    pub(super) growth: u32,
    /// Whether refills leave the windows of streams at their present sizes.
    pub(super) is_growth_paused: bool,
    /// When the latest DATA frame arrived.
    pub(super) last_data_at: Nanos,
}

/// One HTTP/2 connection. Methods append frames to `out`, and ignore streams that are closed.
#[derive(Debug)]
pub struct Connection<T> {
    pub(super) role: Role,
    /// The connection's window is refilled on receipt, so that the data of a stalled stream never
    /// blocks the other streams. Only the streams' windows bound memory.
    pub(super) limits: StreamLimits,
    pub(super) reader: FrameReader,
    pub(super) peer: PeerSettings,
    pub(super) windows: Windows,
    pub(super) budget: FloodBudget,
    pub(super) shutdown: Shutdown,
    /// The connection's open streams, sorted by ascending stream ID.
    pub(super) streams: VecDeque<Stream<T>>,
    /// The highest stream ID used so far.
    pub(super) last_stream: StreamId,
    pub(super) recent_resets: RecentResets,
    /// Total number of bytes in the send queues of all streams.
    pub(super) queued: usize,
    /// Bytes of output that the caller keeps outside its buffer.
    pub(super) referenced: usize,
    /// The stream whose queued data [`Connection::pump`] sent last, for round-robin scheduling.
    pub(super) last_pumped: StreamId,
    /// Whether any stream may be discarding the rest of a request whose response is complete.
    pub(super) is_discarding: bool,
}

impl<T: Copy> Connection<T> {
    /// Starts a connection and writes our preface. `max_head_bytes` is the advertised limit of
    /// header lists; one of more than twice that size is a connection error.
    pub fn new(role: Role, max_head_bytes: usize, out: &mut Vec<u8>) -> Self {
        Self::with_limits(role, max_head_bytes, &ConnectionTerms::GATEWAY.http2, out)
    }

    /// Like [`Self::new`], with other limits than those of a gateway.
    pub fn with_limits(
        role: Role,
        max_head_bytes: usize,
        limits: &StreamLimits,
        out: &mut Vec<u8>,
    ) -> Self {
        let own = match role {
            Role::Server => (setting::MAX_CONCURRENT_STREAMS, limits.streams),
            Role::Client => {
                out.extend_from_slice(PREFACE);
                (setting::ENABLE_PUSH, 0)
            }
        };
        frame::write_settings(out, &[own, (setting::MAX_HEADER_LIST_SIZE, max_head_bytes as u32)]);
        frame::write_window_update(
            out,
            StreamId::CONNECTION,
            limits.connection_window - DEFAULT_WINDOW,
        );
        Self {
            role,
            limits: *limits,
            reader: FrameReader::new(role, 2 * max_head_bytes),
            peer: PeerSettings {
                has_arrived: false,
                initial_window: DEFAULT_WINDOW,
                max_streams: u32::MAX,
                max_header_list: u32::MAX,
                table_size: TableSize::Default,
                goaway: None,
            },
            windows: Windows {
                send: DEFAULT_WINDOW.into(),
                received: 0,
                growth: 0,
                is_growth_paused: false,
                last_data_at: Nanos(0),
            },
            budget: FloodBudget::default(),
            shutdown: Shutdown::None,
            streams: VecDeque::new(),
            last_stream: StreamId::CONNECTION,
            recent_resets: RecentResets::default(),
            queued: 0,
            referenced: 0,
            last_pumped: StreamId::CONNECTION,
            is_discarding: false,
        }
    }

    /// Lets the peer reset streams and send control frames at any rate.
    pub fn lift_flood_limits(&mut self) {
        self.budget.is_lifted = true;
    }

    /// Whether the peer's first SETTINGS have arrived.
    pub fn is_ready(&self) -> bool {
        self.peer.has_arrived
    }

    /// The number of open streams.
    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }

    /// How many concurrent streams the peer accepts.
    pub fn peer_max_streams(&self) -> u32 {
        self.peer.max_streams
    }

    /// Whether no new stream will ever be opened.
    pub fn is_exhausted(&self) -> bool {
        self.peer.goaway.is_some()
            || matches!(self.shutdown, Shutdown::Final(_))
            || self.last_stream.0 >= StreamId::MAX.0 - 1
    }

    /// Attaches a context to a request's stream. Later events of the stream carry that context.
    #[inline]
    pub fn attach(&mut self, id: StreamId, context: T) {
        if let Some(index) = self.position(id) {
            self.streams[index].context = Some(context);
        }
    }

    /// The contexts of all open streams.
    pub fn contexts(&self) -> impl Iterator<Item = T> {
        self.streams.iter().filter_map(|stream| stream.context)
    }

    /// Closes the oldest stream that the peer's GOAWAY excludes. Its request is safe to retry.
    pub fn pop_unprocessed(&mut self) -> Option<T> {
        let last = self.peer.goaway.filter(|_| self.role == Role::Client)?;
        loop {
            let index = self.streams.iter().position(|stream| stream.id > last)?;
            if let Some(context) = self.remove(index) {
                return Some(context);
            }
        }
    }

    /// Begins a graceful shutdown (RFC 9113 section 6.8). The final GOAWAY follows one round trip later.
    pub fn announce_shutdown(&mut self, out: &mut Vec<u8>) {
        if self.shutdown == Shutdown::None {
            self.shutdown = Shutdown::Announced;
            frame::write_goaway(out, StreamId::MAX, ErrorCode::NO_ERROR, "");
            frame::write(out, frame::PING, 0, StreamId::CONNECTION, &SHUTDOWN_PING);
        }
    }

    /// Sends the final GOAWAY. Open streams continue, and later ones are ignored.
    pub fn shut_down(&mut self, out: &mut Vec<u8>) {
        if !matches!(self.shutdown, Shutdown::Final(_)) {
            self.write_goaway(out, ErrorCode::NO_ERROR, "");
        }
    }

    /// Reports an error and closes all streams. Nothing may be received afterwards.
    pub fn fail(&mut self, out: &mut Vec<u8>, error: ConnectionError) {
        self.write_goaway(out, error.code(), &error.to_string());
        (self.streams, self.queued) = (VecDeque::new(), 0);
    }

    fn write_goaway(&mut self, out: &mut Vec<u8>, code: ErrorCode, debug: &str) {
        let last = match (self.shutdown, self.role) {
            (Shutdown::Final(last), _) => last,
            (_, Role::Server) => self.last_stream,
            (_, Role::Client) => StreamId::CONNECTION,
        };
        self.shutdown = Shutdown::Final(last);
        frame::write_goaway(out, last, code, debug);
    }

    /// Finds a stream whose send queue has made no progress for `timeout`, and returns its ID and
    /// context. Must be called regularly, since a stall is timed from the first call that sees it.
    pub fn stalled_stream(&mut self, now: Nanos, timeout: Nanos) -> Option<(StreamId, Option<T>)> {
        let mut blocked = self.streams.iter_mut().filter(|stream| !stream.send.queue.is_empty());
        blocked.find_map(|stream| {
            let since = *stream.send.stalled_since.get_or_insert(now);
            (since.after(timeout) <= now).then_some((stream.id, stream.context))
        })
    }

    /// Frees the memory that only a busy connection needs.
    pub fn shrink(&mut self) {
        self.streams.shrink_to_fit();
        self.reader.shrink();
    }

    #[inline]
    pub(super) fn position(&self, id: StreamId) -> Option<usize> {
        self.streams.binary_search_by_key(&id, |stream| stream.id).ok()
    }

    /// Closes a stream and returns its context.
    #[inline]
    pub(super) fn remove(&mut self, index: usize) -> Option<T> {
        let stream = self.streams.remove(index)?;
        self.queued -= stream.send.queue.len();
        self.windows.growth -= stream.recv.target - DEFAULT_WINDOW;
        stream.context
    }
}
