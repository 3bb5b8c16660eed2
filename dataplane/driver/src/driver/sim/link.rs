//! One simulated TCP connection: a byte queue per direction.
//!
//! It models the guarantees of RFC 9293: ordered bytes, then FIN, a window that stops the sender,
//! and a reset that ends both directions. Bytes move only when the test delivers them.
//!
//! ```text
//! sent -> on the wire --deliver--> arrived -> read          window = both together
//! FIN:  open -> sent  --deliver, after all bytes--> arrived
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::socket::AcceptOutcome;
use crate::driver::ConnKey;

/// A direction of a simulated TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Up,
    /// From the server to the client.
    Down,
}

/// The connection state that a client's read observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// The connection is open; there may be no bytes yet.
    Open,
    /// The server has sent FIN, and all its data has been read.
    Ended,
    /// The connection was reset, and all bytes that arrived before have been read.
    Reset,
}

/// The progress of one direction's FIN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseState {
    Open,
    Sent,
    Arrived,
}

/// The bytes in one direction of a simulated TCP connection.
#[derive(Debug)]
pub(super) struct ByteQueue {
    pub(super) wire: VecDeque<u8>,
    pub(super) arrived: VecDeque<u8>,
    pub(super) end: CloseState,
}

/// The owner of the server's end of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// No driver owns the socket: it is waiting to be accepted, or is moving between shards.
    Travelling,
    /// The server's end is open in the driver with this index, under this key.
    Open(usize, ConnKey),
    /// The server has closed its end.
    Closed,
}

/// A simulated TCP connection.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) up: ByteQueue,
    pub(super) down: ByteQueue,
    pub(super) server: Server,
    /// Whether the server dropped or rejected its end of the connection before any driver opened
    /// it.
    pub(super) outcome: Option<Arc<AcceptOutcome>>,
    /// Whether the client has reset the connection.
    pub(super) cut: bool,
    /// Whether the server has reset the connection.
    pub(super) broken: bool,
}

impl ByteQueue {
    fn new() -> Self {
        Self { wire: VecDeque::new(), arrived: VecDeque::new(), end: CloseState::Open }
    }

    /// Free space in the send window, in bytes.
    pub(super) fn room(&self, window: usize) -> usize {
        let open = self.end == CloseState::Open;
        if open { window.saturating_sub(self.wire.len() + self.arrived.len()) } else { 0 }
    }

    /// Whether bytes or a FIN are on the wire.
    pub(super) fn is_moving(&self) -> bool {
        !self.wire.is_empty() || self.end == CloseState::Sent
    }

    fn deliver(&mut self, max: usize) {
        let n = max.min(self.wire.len());
        move_front(&mut self.wire, n, &mut self.arrived);
        if self.wire.is_empty() && self.end == CloseState::Sent {
            self.end = CloseState::Arrived;
        }
    }

    pub(super) fn finish(&mut self) {
        if self.end == CloseState::Open {
            self.end = CloseState::Sent;
        }
    }

    fn lose_wire(&mut self) {
        self.wire.clear();
        if self.end == CloseState::Open {
            self.end = CloseState::Sent;
        }
    }
}

impl Link {
    pub(super) fn new(fate: Arc<AcceptOutcome>) -> Self {
        Self {
            up: ByteQueue::new(),
            down: ByteQueue::new(),
            server: Server::Travelling,
            outcome: Some(fate),
            cut: false,
            broken: false,
        }
    }

    pub(super) fn queue(&mut self, direction: Direction) -> &mut ByteQueue {
        match direction {
            Direction::Up => &mut self.up,
            Direction::Down => &mut self.down,
        }
    }

    /// Delivers up to `max` bytes, and the FIN if no bytes precede it.
    pub(super) fn deliver(&mut self, direction: Direction, max: usize) {
        if direction == Direction::Up && self.server == Server::Closed {
            // Data for a closed socket causes a reset.
            let bytes = !self.up.wire.is_empty();
            self.up.lose_wire();
            self.up.deliver(0);
            if bytes {
                self.reset_by_server();
            }
            return;
        }
        self.queue(direction).deliver(max);
    }

    /// Whether the server's end has bytes, a FIN or a reset to read.
    pub(super) fn is_readable(&self) -> bool {
        !self.up.arrived.is_empty() || self.up.end == CloseState::Arrived || self.cut
    }

    /// Resets the simulated connection from the server's side. Bytes that have not reached the
    /// client are lost.
    pub(super) fn reset_by_server(&mut self) {
        self.broken = true;
        self.down.lose_wire();
    }

    /// Resets from the client's side. The server can still read arrived data, unless `lose_arrived`
    /// is set.
    pub(super) fn reset_by_client(&mut self, lose_arrived: bool) {
        self.cut = true;
        self.up.lose_wire();
        self.down.lose_wire();
        self.down.arrived.clear();
        if lose_arrived {
            self.up.arrived.clear();
        }
    }

    /// Closes the server's end: with a FIN if all received data was read, otherwise with a reset
    /// (RFC 9293 section 3.6.1).
    pub(super) fn close(&mut self) {
        self.server = Server::Closed;
        if self.up.arrived.is_empty() {
            self.down.finish();
        } else {
            self.up.arrived.clear();
            self.reset_by_server();
        }
    }

    /// Closes the simulated connection if the server dropped its socket before a driver opened it.
    pub(super) fn apply_outcome(&mut self) {
        let Some(fate) = self.outcome.take_if(|fate| fate.dropped.load(Ordering::Acquire)) else {
            return;
        };
        if let Some(text) = fate.rejection_text.get() {
            self.down.wire.extend(*text);
        }
        self.close();
    }
}

/// Moves the first `n` bytes of `from` to the end of `into`. Copies whole slices, because draining
/// byte by byte took a quarter of the simulator's run time.
pub(super) fn move_front(
    from: &mut VecDeque<u8>,
    n: usize,
    into: &mut impl for<'a> Extend<&'a u8>,
) {
    let (first, second) = from.as_slices();
    let of_first = n.min(first.len());
    into.extend(&first[..of_first]);
    into.extend(&second[..n - of_first]);
    from.drain(..n);
}
