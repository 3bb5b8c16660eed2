//! One connection and what is under way on it.
//!
//! ```text
//! Open --lost--> Connecting --> Open
//!                  |      ^
//!               refused   | after a pause
//!                  v      |
//!                 Backoff-+
//! ```

use std::collections::VecDeque;
use std::net::SocketAddr;

use dataplane::driver::ConnKey;
use shards::time::Nanos;

use crate::clients::Client;
use crate::record::Record;

/// See the module's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    Connecting,
    Open,
    /// The server refused it or closed it unused; tried again from then on.
    Backoff(Nanos),
}

/// A request without a reply.
pub(super) struct Waiting<A> {
    pub(super) asked: A,
    pub(super) due: Nanos,
    /// When the request was first written, which is the start of its uncorrected latency.
    pub(super) sent: Nanos,
    pub(super) role: Role,
}

/// How the reply to a request is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Sets up the connection, and is no request of the plan.
    Handshake,
    /// Precedes one request, as ASKING does. If it fails, that request shows the error.
    Preamble,
    /// Counted, with its latency.
    Timed,
    /// Counted without a latency, because the last request of its batch is timed.
    Untimed,
}

impl<A> Waiting<A> {
    pub(super) fn request(asked: A, due: Nanos, sent: Nanos) -> Self {
        Self { asked, due, sent, role: Role::Timed }
    }

    pub(super) fn handshake(asked: A, now: Nanos) -> Self {
        Self { asked, due: now, sent: now, role: Role::Handshake }
    }

    /// Records the time that the request has waited until `now`, in a run that began at `start`.
    pub(super) fn record_latency(&self, record: &mut Record, now: Nanos, start: Nanos) {
        if self.role == Role::Timed {
            record.note_latency(self.due.since(start), now.since(self.due));
            record.note_uncorrected(self.due.since(start), now.since(self.sent));
        }
    }

    /// Records that the request will get no reply.
    pub(super) fn abandon(&self, record: &mut Record, now: Nanos, start: Nanos) {
        record.counts.unanswered += u64::from(matches!(self.role, Role::Timed | Role::Untimed));
        self.record_latency(record, now, start);
    }
}

pub(super) struct Link<C: Client> {
    pub(super) key: ConnKey,
    pub(super) address: SocketAddr,
    pub(super) state: LinkState,
    /// Whether it is in the ready queue.
    pub(super) is_queued: bool,
    /// Written and not handed to the kernel.
    pub(super) queued: Vec<u8>,
    pub(super) sending: bool,
    pub(super) waiting: VecDeque<Waiting<C::Asked>>,
    pub(super) reader: C::Reader,
    /// Whether this connection has had a reply.
    pub(super) served: bool,
    /// When it had the last one.
    pub(super) last_reply: Nanos,
    /// When connecting began.
    pub(super) connecting_since: Nanos,
}

impl<C: Client> Link<C> {
    pub(super) fn new(key: ConnKey, address: SocketAddr) -> Self {
        Self {
            key,
            address,
            state: LinkState::Connecting,
            is_queued: false,
            queued: Vec::new(),
            sending: false,
            waiting: VecDeque::new(),
            reader: C::Reader::default(),
            served: false,
            last_reply: Nanos(0),
            connecting_since: Nanos(0),
        }
    }

    /// Whether it can take one more request.
    pub(super) fn takes(&self, depth: Option<usize>) -> bool {
        let limit = C::capacity(&self.reader).min(depth.unwrap_or(usize::MAX));
        self.state == LinkState::Open && self.waiting.len() < limit
    }

    /// Forgets what belonged to the connection that is gone.
    pub(super) fn reset(&mut self) {
        self.queued.clear();
        self.sending = false;
        self.reader = C::Reader::default();
    }
}
