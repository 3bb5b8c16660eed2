//! HTTP/2 connections to clients and to backends. The codec is `http_codec::h2`.
//!
//! A stream whose receiver is slow gets no more window. A connection is paused only while the shard
//! is behind with its input (`deferred`).

mod backend;
mod client;
mod connection;
mod deferred;
mod pacing;
mod pool;
mod timers;

use std::rc::Rc;

use base::quota;
use base::time::Nanos;
use driver::conn::{Deadline, Keyed, Table};
use driver::{ConnKey, Driver};
use http_codec::h2::{self, StreamId};

use super::backend::target::Target;
use super::buffers::LARGE_BUFFER_BYTES;
use super::exchange::ExchangeId;
use super::exchange::upload_credit::UploadProgress;
use super::heavy::cost;
use super::input::{BodyData, SPLICE_FROM_BYTES};
use super::output::Output;
use super::peer::Peer;
use super::profile::Profile;
use super::state::Io;

const LOG_TARGET: &str = "dataplane::proxy::http2";

/// Buffered bytes per stream above which the sender's flow-control window is not replenished.
pub(super) const MAX_STREAM_BACKLOG: usize = 32 << 10;
/// Bytes reserved in the output buffer for HTTP/2 frame headers, in addition to the payload of one
/// write.
const FRAMING_BYTES: usize = 128;
/// Bytes of output that are sent without waiting for the end of the event loop iteration.
const EARLY_SEND_BYTES: usize = 48 << 10;
/// Number of open streams of a client above which the HTTP/1 backends that serve it are
/// read one buffer at a time, to bound memory.
pub(super) const MAX_READ_AHEAD_STREAMS: usize = 24;

type Codec = h2::Connection<ExchangeId>;

/// All HTTP/2 connections of a shard.
#[derive(Debug, Default)]
pub(super) struct Connections {
    table: Table<Conn>,
    pool: pool::Pool,
    /// Exchanges of HTTP/2 clients whose request bodies are ready to be forwarded again, and those
    /// whose upload after an early response may be over.
    pub(super) resumed: Vec<ExchangeId>,
    /// Scratch buffer for the exchanges whose queued HTTP/2 DATA has just been fully written.
    drained: Vec<ExchangeId>,
}

#[derive(Debug)]
struct Conn {
    key: ConnKey,
    codec: Codec,
    side: Side,
    out: Output,
    timer: Deadline,
    /// When the connection's last stream closed; `None` while it has streams.
    idle_since: Option<Nanos>,
    /// When we began to wait for the rest of the peer's preface or header block.
    head_since: Option<Nanos>,
    closing: Option<Closing>,
    /// Whether the client has needed more than a light visit for its last input.
    is_heavy: bool,
    deferred: Option<Box<deferred::DeferredInput>>,
    pieces: pacing::WaitingPieces,
}

#[derive(Debug)]
enum Side {
    Client {
        peer: Rc<Peer>,
        /// When the final GOAWAY is sent if the client does not acknowledge our PING.
        goaway_deadline: Option<Nanos>,
        /// The request body bytes of all streams.
        uploads: UploadProgress,
    },
    Backend(Box<pool::BackendSide>),
}

/// The state of an HTTP/2 connection that has written GOAWAY and has no streams left. Input is
/// discarded until the peer closes.
#[derive(Clone, Copy, Debug)]
struct Closing {
    since: Nanos,
    is_error: bool,
}

fn new_codec(role: h2::Role, profile: &Profile, out: &mut Vec<u8>) -> Codec {
    let mut codec = Codec::with_limits(role, profile.head.head_bytes, &profile.http2, out);
    if !profile.limits_floods {
        codec.lift_flood_limits();
    }
    codec
}

impl Keyed for Conn {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Conn {
    fn new(key: ConnKey, codec: Codec, side: Side, out: Output, now: Nanos) -> Box<Self> {
        let timer = Deadline::default();
        Box::new(Self {
            key,
            codec,
            side,
            out,
            timer,
            idle_since: None,
            head_since: Some(now),
            closing: None,
            is_heavy: false,
            deferred: None,
            pieces: pacing::WaitingPieces::default(),
        })
    }

    /// The codec and its output, with room for `len` bytes. The output is sent at the end of the
    /// event loop iteration.
    #[inline]
    fn writer(&mut self, io: &mut Io, len: usize) -> (&mut Codec, &mut Vec<u8>) {
        self.codec.set_referenced(self.out.referenced());
        let out = self.out.prepare(self.key, io);
        io.buffers.make_room(out, len + FRAMING_BYTES, LARGE_BUFFER_BYTES);
        (&mut self.codec, out)
    }
}

impl Connections {
    #[inline]
    pub(super) fn has(&self, key: ConnKey) -> bool {
        self.table.has(key)
    }

    /// A connection's codec and output, with room for `len` bytes.
    #[inline]
    pub(super) fn writer(
        &mut self,
        io: &mut Io,
        key: ConnKey,
        len: usize,
    ) -> Option<(&mut Codec, &mut Vec<u8>)> {
        Some(self.table.get(key)?.writer(io, len))
    }

    /// The size of the send that a connection can begin now, if its streams have window.
    #[inline]
    pub(super) fn sendable(&self, key: ConnKey) -> usize {
        let conn = self.table.peek(key).filter(|conn| conn.out.send.in_flight() == 0);
        conn.map_or(0, |conn| conn.out.encoded() + conn.codec.queued().min(LARGE_BUFFER_BYTES))
    }

    /// Whether a connection has neither an open stream nor deferred input.
    pub(super) fn is_between_requests(&self, key: ConnKey) -> bool {
        let conn = self.table.peek(key);
        conn.is_some_and(|conn| conn.codec.open_streams() == 0 && conn.deferred.is_none())
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = crate::Backlog> {
        self.table.iter().map(|conn| crate::Backlog {
            conn: conn.key,
            bytes: conn.out.pending() + conn.codec.queued() + conn.codec.unparsed(),
        })
    }

    /// Updates a connection's share of the shard's `sum` of unsent bytes.
    pub(super) fn account(&mut self, key: ConnKey, sum: &mut usize) {
        let Some(conn) = self.table.get(key) else { return };

        let pending = conn.out.pending() + conn.codec.queued();
        conn.out.send.account(pending, sum);
    }

    pub(super) fn send_state(&mut self, key: ConnKey) -> Option<&mut driver::conn::SendState> {
        Some(&mut self.table.get(key)?.out.send)
    }

    /// All client connections, with their peers.
    pub(super) fn clients(&self) -> impl Iterator<Item = (ConnKey, &Peer)> {
        self.table.iter().filter_map(|conn| match &conn.side {
            Side::Client { peer, .. } => Some((conn.key, &**peer)),
            Side::Backend(_) => None,
        })
    }

    /// All backend connections, with their endpoints.
    pub(super) fn backends(&self) -> impl Iterator<Item = (ConnKey, &Target)> {
        self.table.iter().filter_map(|conn| match &conn.side {
            Side::Client { .. } => None,
            Side::Backend(backend) => Some((conn.key, &backend.target)),
        })
    }

    pub(super) fn is_client(&self, key: ConnKey) -> bool {
        self.table.peek(key).is_some_and(|conn| matches!(conn.side, Side::Client { .. }))
    }

    /// The request body bytes that a client has sent on all streams of its connection.
    pub(super) fn uploads(&self, key: ConnKey) -> Option<UploadProgress> {
        match self.table.peek(key)?.side {
            Side::Client { uploads, .. } => Some(uploads),
            Side::Backend(_) => None,
        }
    }

    fn count_upload(&mut self, key: ConnKey, len: usize, now: Nanos) {
        if let Some(Conn { side: Side::Client { uploads, .. }, .. }) = self.table.get(key) {
            uploads.bytes += len as u64;
            uploads.at = now;
        }
    }

    /// Whether a client has so many streams that their backends may read only a little ahead.
    #[inline]
    pub(super) fn has_many_streams(&self, key: ConnKey) -> bool {
        self.table.peek(key).is_some_and(|conn| conn.codec.open_streams() > MAX_READ_AHEAD_STREAMS)
    }

    /// Sends body data on a stream. Long frames refer to the data's receive buffer if it is retained.
    #[inline]
    pub(super) fn send_data(
        &mut self,
        io: &mut Io,
        (key, stream): (ConnKey, StreamId),
        data: BodyData<'_>,
        is_last: bool,
    ) {
        let Some(conn) = self.table.get(key) else { return };
        let (mut at, len) = (0, data.bytes.len());
        // The codec writes the frame that ends the stream.
        let min_referenced = if is_last { h2::frame::MAX_PAYLOAD + 1 } else { SPLICE_FROM_BYTES };
        while let Some((buffer, start)) = data.retained
            && len - at >= min_referenced
        {
            let (codec, out) = conn.writer(io, 0);
            let Some(frame) = codec.send_data_header(out, stream, len - at) else { break };
            conn.out.push_retained(
                &mut io.buffers,
                buffer.slice(start + at..start + at + frame),
                false,
            );
            at += frame;
        }

        // What does not fit goes to the stream's queue, and must not make the output grow.
        let room = LARGE_BUFFER_BYTES.saturating_sub(conn.out.encoded() + FRAMING_BYTES);
        let (codec, out) = conn.writer(io, room.min(len - at));
        codec.send_data(out, stream, &data.bytes[at..], is_last);
    }

    /// Sends a client's output now if it is long and the turn has time. It is then encrypted while
    /// it is in the CPU cache, and the data of the next streams finds room instead of waiting in
    /// their queues. Streams that are waiting already must get that room first, which only the flush
    /// at the end ensures.
    pub(super) fn send_early(
        &mut self,
        driver: &mut impl Driver,
        io: &mut Io,
        key: ConnKey,
        now: Nanos,
    ) {
        let Some(conn) = self.table.get(key) else { return };
        let len = conn.out.sendable();
        if len < EARLY_SEND_BYTES || conn.codec.queued() > 0 || quota::is_used_up() {
            return;
        }

        let sent = conn.out.flush(driver, key, now);
        quota::spend(cost::of_copy(len));

        if let Some(payload) = sent {
            io.buffers.put_payload(payload);
            conn.out.send.settle(now);
            conn.out.send.enlist(key, &mut io.dirty);
        }
    }

    /// Bytes queued on a stream that wait for flow-control window.
    #[inline]
    pub(super) fn backlog(&self, key: ConnKey, stream: StreamId) -> usize {
        self.table.peek(key).map_or(0, |conn| conn.codec.backlog(stream))
    }

    /// Reassigns a client's HTTP/2 stream to the exchange `id`.
    pub(super) fn attach(&mut self, key: ConnKey, stream: StreamId, id: ExchangeId) {
        if let Some(conn) = self.table.get(key) {
            conn.codec.attach(stream, id);
        }
    }

    #[inline]
    pub(super) fn grant_credit(&mut self, io: &mut Io, key: ConnKey, stream: StreamId) {
        let is_congested = io.is_congested();
        if let Some((codec, out)) = self.writer(io, key, 0) {
            codec.pause_growth(is_congested);
            codec.grant_credit(out, stream);
        }
    }

    /// Sends a complete response on an HTTP/2 stream. The response is given as HTTP/1.1 text, whose
    /// last `body_len` bytes are the body.
    pub(super) fn send_whole_response(
        &mut self,
        io: &mut Io,
        (key, stream): (ConnKey, StreamId),
        text: &[u8],
        body_len: u64,
    ) {
        let Some((codec, out)) = self.writer(io, key, text.len()) else { return };
        let (head, body) = text.split_at(text.len() - body_len as usize);
        codec.send_response(out, stream, head, body.is_empty());
        codec.send_data(out, stream, body, true);
    }
}
