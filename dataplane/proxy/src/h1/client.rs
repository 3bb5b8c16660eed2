//! The state of an HTTP/1 client connection, and the operations that need no other proxy state.
//!
//! ```text
//! Head --complete head--> Exchange --response sent--> Head ...
//!   |                        |  \--101--> Tunnel
//!   +--invalid, or last------+-----> Closing --EOF or timeout--> closed
//! ```

use std::rc::Rc;

use base::time::Nanos;
use driver::ConnKey;
use driver::conn::{Deadline, Keyed, ReceivePath};
use http_codec::write::ResponseFraming;
use http_codec::{Body, Framing, HeadScan};

use crate::downstream::ClientStatus;
use crate::exchange::{Exchange, ExchangeId};
use crate::input::BodyData;
use crate::output::Output;
use crate::peer::Peer;
use crate::request::MAX_DISCARD_BYTES;
use crate::state::Io;
use crate::timers::{HALF_CLOSED_SEND_TIMEOUT, MAX_CHECK_INTERVAL};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for a request head, or for the rest of one.
    Head,
    Exchange(ExchangeId),
    /// Tunnelling bytes after `101 Switching Protocols`.
    Tunnel(ExchangeId),
    /// The last response is being sent, and further input is dropped.
    Closing,
}

/// A rejected client connection, which only receives an error response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rejected {
    /// Whether the rejected client is in the node's client count, so that shutdown waits for it.
    pub(crate) is_counted: bool,
}

#[derive(Debug)]
pub(crate) struct ClientConn {
    pub(crate) key: ConnKey,
    pub(crate) peer: Rc<Peer>,
    pub(crate) rejected: Option<Rejected>,
    pub(super) stage: Stage,
    pub(super) input: ClientInput,
    /// Parser state of the current request's body.
    pub(super) body: Body,
    /// The framing of the latest response, and whether the connection is reused after it.
    pub(crate) response: ResponseFraming,
    pub(crate) out: Output,
    pub(crate) timer: Deadline,
    /// When the connection became idle or began to linger.
    pub(super) since: Nanos,
    /// Whether reading from the client is paused.
    pub(crate) is_paused: bool,
    pub(super) path: ReceivePath,
    pub(super) close: CloseState,
}

/// Buffered input of a client, and the parser's state.
#[derive(Debug, Default)]
pub(super) struct ClientInput {
    /// Buffered input, of which the first `consumed` bytes are already parsed. Empty when nothing
    /// is left.
    pub(super) bytes: Vec<u8>,
    pub(super) consumed: usize,
    pub(super) scan: HeadScan,
    /// Whether the client has sent EOF.
    pub(super) has_ended: bool,
    /// Whether more received bytes follow the request head that is being parsed.
    pub(super) has_more: bool,
    /// Whether a request head is partly received, so that `headTimeout` applies.
    pub(super) is_within_head: bool,
    /// Whether the connection is scheduled to have its buffered input parsed again.
    pub(super) is_scheduled: bool,
    /// Whether the connection has had a request, and so cannot become HTTP/2 any more.
    pub(super) has_had_request: bool,
}

/// The shutdown state of an HTTP/1 client connection.
#[derive(Debug, Default)]
pub(super) struct CloseState {
    /// Whether to close with a TCP reset, the only way to signal that the last response is
    /// truncated.
    pub(super) needs_reset: bool,
    pub(super) was_tunnel: bool,
    /// Whether to close without waiting for the client's EOF.
    pub(super) skips_linger: bool,
    /// Whether the client of an upgraded connection has reset it. Its earlier data is still
    /// forwarded, and output for it is dropped.
    pub(super) is_reset: bool,
    /// Whether that client had sent EOF before its reset, so that the EOF is forwarded, too.
    pub(super) reset_follows_eof: bool,
    /// Whether the backend of an upgraded connection has sent EOF, which is to be forwarded to the
    /// client once the buffered output has been sent.
    pub(super) shutdown_pending: bool,
    /// Whether the client has sent more data since the timer of the lingering close was last set.
    pub(super) has_sent_more: bool,
}

impl Keyed for ClientConn {
    #[inline]
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl ClientConn {
    pub(crate) fn new(key: ConnKey, peer: Rc<Peer>) -> Self {
        Self {
            key,
            peer,
            rejected: None,
            stage: Stage::Head,
            input: ClientInput::default(),
            body: Body::Length(0),
            response: ResponseFraming { body: Framing::None, keep_alive: true },
            out: Output::default(),
            timer: Deadline::default(),
            since: Nanos(0),
            is_paused: false,
            path: ReceivePath::default(),
            close: CloseState::default(),
        }
    }

    #[inline]
    pub(super) fn exchange(&self) -> Option<ExchangeId> {
        match self.stage {
            Stage::Exchange(id) | Stage::Tunnel(id) => Some(id),
            Stage::Head | Stage::Closing => None,
        }
    }

    #[inline]
    pub(crate) fn has_input(&self) -> bool {
        !self.input.bytes.is_empty()
    }

    /// The bytes of unsent output and unparsed input.
    pub(crate) fn buffered(&self) -> usize {
        self.out.pending() + self.input.bytes.len()
    }

    /// Whether the client has neither an open request nor unparsed input.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.exchange().is_none() && !self.has_input()
    }

    /// Whether no request can follow the current one.
    #[inline]
    pub(super) fn is_last(&self) -> bool {
        self.input.has_ended && !self.has_input() && !self.input.has_more
    }

    #[inline]
    pub(crate) fn status(&self) -> ClientStatus {
        ClientStatus {
            is_paused: self.is_paused,
            is_half_closed: self.input.has_ended,
            is_blocked: self.out.send.in_flight() > 0,
            last_read: self.out.send.since(),
        }
    }

    /// Schedules the buffered input to be parsed again.
    pub(crate) fn schedule(&mut self, resumed: &mut Vec<ConnKey>) {
        if !std::mem::replace(&mut self.input.is_scheduled, true) {
            resumed.push(self.key);
        }
    }

    /// Decides, before the final head is written, whether to keep the connection alive (RFC 9112
    /// section 9.3). It is closed if the rest of the request is too long to discard, or may never
    /// come.
    #[inline]
    pub(crate) fn decide_reuse(&mut self, exchange: &Exchange, must_close: bool) {
        let unread = match self.body {
            Body::Length(left) => left,
            _ => u64::from(!self.body.is_done()), // chunks are counted as they arrive
        };
        let awaits_continue =
            exchange.request.head.expects_continue && !exchange.response.has_continued;
        let stays_unread = unread > MAX_DISCARD_BYTES || awaits_continue && unread > 0;
        let must_close = must_close || self.peer.is_draining.get();
        self.response.keep_alive &= !(must_close || stays_unread || self.is_last());
    }

    /// Closes the connection as soon as the current response is sent, if descriptors are scarce.
    pub(crate) fn free_descriptor(&mut self) {
        if host_info::descriptors::is_scarce() {
            self.response.keep_alive = false;
            // With input that is still unread, only a lingering close delivers the response.
            self.close.skips_linger = self.body.is_done();
        }
    }

    /// Leaves the rest of the request's body unread. The connection closes after the response, since
    /// the start of the next request is unknown.
    pub(crate) fn abandon_body(&mut self) {
        (self.body, self.response.keep_alive) = (Body::Length(0), false);
    }

    /// Reassigns this client connection's current request to the exchange `id`.
    pub(crate) fn move_to(&mut self, id: ExchangeId) {
        self.stage = Stage::Exchange(id);
    }

    /// Returns the output buffer, which is flushed at the end of the event loop iteration.
    #[inline]
    pub(crate) fn output(&mut self, io: &mut Io) -> &mut Vec<u8> {
        self.out.prepare(self.key, io)
    }

    #[inline]
    pub(crate) fn write_data(&mut self, io: &mut Io, data: BodyData<'_>) {
        self.output(io);
        self.out.push_body(&mut io.buffers, data, self.response.body == Framing::Chunked);
    }

    #[inline]
    pub(crate) fn write_end(&mut self, io: &mut Io, trailers: &[u8], hop_headers: &[u8]) {
        if self.response.body == Framing::Chunked {
            http_codec::write::last_chunk(self.output(io), trailers, hop_headers);
        }
    }

    /// Marks the response as truncated, which is signaled to the client by how the connection
    /// closes.
    pub(crate) fn truncate_response(&mut self) {
        self.response.keep_alive = false;
        self.close.needs_reset = self.response.body == Framing::UntilClose;
    }

    #[inline]
    pub(super) fn set_timer(&mut self, io: &mut Io, at: Nanos) {
        self.timer.set(&mut io.wheel, self.key, at);
    }

    /// Makes the connection idle until the next request, and starts the idle timeout.
    #[inline]
    pub(crate) fn become_idle(&mut self, io: &mut Io, now: Nanos, idle_timeout: Nanos) {
        (self.stage, self.since, self.input.is_within_head) = (Stage::Head, now, false);
        self.set_timer(io, now.after(idle_timeout));
    }

    /// Drops all further input, and closes once the output has been sent.
    pub(crate) fn close_after_output(&mut self, io: &mut Io, now: Nanos) {
        (self.stage, self.input.consumed) = (Stage::Closing, 0);
        io.buffers.put(&mut self.input.bytes);
        self.out.send.enlist(self.key, &mut io.dirty);
        self.await_reading(io, now);
    }

    /// Arms the timer that checks whether the client is still reading the connection's remaining
    /// output.
    pub(super) fn await_reading(&mut self, io: &mut Io, now: Nanos) {
        let timeout =
            if self.input.has_ended { HALF_CLOSED_SEND_TIMEOUT } else { MAX_CHECK_INTERVAL };
        self.set_timer(io, now.after(timeout));
    }
}
