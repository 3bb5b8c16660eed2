//! The state of open streams (RFC 9113 section 5.1). A closed stream has no entry.

use std::collections::VecDeque;

use base::time::Nanos;

/// The initial window of streams and connections.
pub(super) const DEFAULT_WINDOW: u32 = 65_535;
pub(super) const MAX_WINDOW: i64 = (1 << 31) - 1;
/// Number of locally reset streams remembered, to tell their in-flight frames from protocol errors.
const REMEMBERED_RESETS: usize = 32;

/// The identifier of a stream on its connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u32);

impl StreamId {
    /// The identifier in frames that concern the whole connection.
    pub const CONNECTION: Self = Self(0);
    pub(super) const MAX: Self = Self(0x7fff_ffff);
}

#[derive(Debug)]
pub(super) struct Stream<T> {
    pub(super) id: StreamId,
    /// The caller's context; `None` once the stream is detached. It then only sends its queued
    /// data.
    pub(super) context: Option<T>,
    pub(super) recv: RecvHalf,
    pub(super) send: SendHalf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecvState {
    /// The stream is waiting for the final response head.
    Head {
        is_head_request: bool,
    },
    Body,
    Closed,
}

#[derive(Debug)]
pub(super) struct RecvHalf {
    pub(super) state: RecvState,
    /// Bytes that the peer may still send.
    pub(super) window: u32,
    /// The size to which the stream's receive window is refilled. It grows as long as the caller
    /// keeps consuming the data.
    pub(super) target: u32,
    /// When the window was last refilled.
    pub(super) refilled_at: Nanos,
    /// Bytes delivered to the caller since it last reported the stream's data as consumed.
    pub(super) unconsumed: u32,
    /// Body bytes still expected according to `Content-Length`.
    pub(super) remaining: Option<u64>,
    /// Whether the response is complete, and the rest of the request is thrown away.
    pub(super) is_discarded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendState {
    Open,
    /// The message is complete, and END_STREAM will follow the queued data.
    Ending,
    Closed,
}

#[derive(Debug)]
pub(super) struct SendHalf {
    pub(super) state: SendState,
    /// The send window. Negative if the peer has lowered SETTINGS_INITIAL_WINDOW_SIZE.
    pub(super) window: i64,
    /// Data that waits for a window or for room in the output.
    pub(super) queue: VecDeque<u8>,
    /// Trailers, as text, that follow the queued data.
    pub(super) trailers: Vec<u8>,
    /// When a periodic check first saw that the send queue made no progress, or that the request
    /// was being discarded.
    pub(super) stalled_since: Option<Nanos>,
}

impl<T> Stream<T> {
    pub(super) fn new(
        id: StreamId,
        context: Option<T>,
        state: RecvState,
        send_window: u32,
    ) -> Self {
        let recv = RecvHalf {
            state,
            window: DEFAULT_WINDOW,
            target: DEFAULT_WINDOW,
            refilled_at: Nanos(0),
            unconsumed: 0,
            remaining: None,
            is_discarded: false,
        };
        let send = SendHalf {
            state: SendState::Open,
            window: send_window.into(),
            queue: VecDeque::new(),
            trailers: Vec::new(),
            stalled_since: None,
        };
        Self { id, context, recv, send }
    }
}

/// Streams that we have reset. The peer may have sent frames on them before it knew.
#[derive(Debug, Default)]
pub(super) struct RecentResets {
    streams: VecDeque<StreamId>,
    /// The highest stream ID evicted from the list of recently reset streams. Any stream up to this
    /// ID may have been reset by us.
    forgotten: StreamId,
}

impl RecentResets {
    pub(super) fn add(&mut self, id: StreamId) {
        if self.streams.len() == REMEMBERED_RESETS {
            self.forgotten = self.forgotten.max(self.streams.pop_front().unwrap_or_default());
        }
        self.streams.push_back(id);
    }

    pub(super) fn may_contain(&self, id: StreamId) -> bool {
        id <= self.forgotten || self.streams.contains(&id)
    }
}
