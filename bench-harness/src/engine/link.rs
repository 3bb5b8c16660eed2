//! One connection and its requests in flight.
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

use driver::ConnKey;
use shards::time::Nanos;

use crate::clients::Client;

/// The state of a load connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    Connecting,
    Open,
    /// The server refused the connection or closed it unused. Holds the time of the next attempt.
    Backoff(Nanos),
}

/// An in-flight request that is waiting for its reply.
pub(super) struct Waiting<A> {
    pub(super) in_flight: A,
    pub(super) due: Nanos,
    /// The time of the request's first write. Latency without coordinated-omission correction is
    /// measured from here.
    pub(super) sent: Nanos,
    pub(super) role: Role,
}

/// How the reply to a request is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A connection handshake request, which is not part of the measured load.
    Handshake,
    /// An auxiliary request, such as ASKING, that precedes a scheduled request. If it fails, the
    /// scheduled request reports the error.
    Preamble,
    /// The reply is counted, and its latency is recorded.
    Timed,
    /// The reply is counted without a latency, because only the last request of a pipelined batch
    /// is timed.
    Untimed,
}

impl<A> Waiting<A> {
    pub(super) fn request(in_flight: A, due: Nanos, sent: Nanos) -> Self {
        Self { in_flight, due, sent, role: Role::Timed }
    }

    pub(super) fn handshake(in_flight: A, now: Nanos) -> Self {
        Self { in_flight, due: now, sent: now, role: Role::Handshake }
    }
}

pub(super) struct Link<C: Client> {
    pub(super) key: ConnKey,
    pub(super) address: SocketAddr,
    pub(super) state: LinkState,
    /// Whether the connection is in the queue of connections that can accept a request.
    pub(super) is_queued: bool,
    /// Encoded bytes not yet passed to the kernel.
    pub(super) queued: Vec<u8>,
    pub(super) sending: bool,
    pub(super) waiting: VecDeque<Waiting<C::InFlight>>,
    /// The number of requests at the end of `waiting` that the open loop is about to flush.
    pub(super) unflushed: usize,
    pub(super) reader: C::Reader,
    /// Whether this connection has had a reply.
    pub(super) served: bool,
    /// Time of the last reply.
    pub(super) last_reply: Nanos,
    /// Start time of the connection attempt.
    pub(super) connecting_since: Nanos,
    /// Arrival time of the first byte of the reply that is being read.
    pub(super) first_byte: Option<Nanos>,
    /// Whether the connection takes no more requests, because the user's Lua script has chosen
    /// another server.
    pub(super) is_retired: bool,
}

impl<C: Client> Link<C> {
    pub(super) fn new(key: ConnKey, address: SocketAddr, connecting_since: Nanos) -> Self {
        Self {
            key,
            address,
            state: LinkState::Connecting,
            is_queued: false,
            queued: Vec::new(),
            sending: false,
            waiting: VecDeque::new(),
            unflushed: 0,
            reader: C::Reader::default(),
            served: false,
            last_reply: Nanos(0),
            connecting_since,
            first_byte: None,
            is_retired: false,
        }
    }

    /// Whether the connection can accept another request.
    pub(super) fn takes(&self, depth: Option<usize>) -> bool {
        let limit = C::capacity(&self.reader).min(depth.unwrap_or(usize::MAX));
        self.state == LinkState::Open && !self.is_retired && self.waiting.len() < limit
    }

    /// Discards the state of a closed connection.
    pub(super) fn reset(&mut self) {
        self.queued.clear();
        (self.sending, self.is_retired, self.first_byte) = (false, false, None);
        self.reader = C::Reader::default();
    }
}
