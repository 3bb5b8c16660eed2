//! The planned end of Redis and memcached connections: a stop, an upgrade or a change of the primary.
//!
//! No command that has run loses its reply. The Redis server, the proxy port and the relay each take
//! the first two steps for their clients, and then pass the socket to [`DrainingSockets`].
//!
//! ```text
//! start no further command -> finish and commit the started ones
//!     -> send the last replies -> half-close -> discard input -> close
//! ```
//!
//! A draining socket is no longer a client, so a handover or an upgrade never waits for a reader.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::conn::{Keyed, LINGER, Table};
use driver::{ConnKey, Driver, Event, Owner, Payload, ReceiveMode, Wait};
use replication::millis;
use shards::time::Nanos;

use super::Context;

/// Interval at which a draining socket is checked. It closes no earlier, unless its peer does.
const CHECK_INTERVAL: Nanos = millis(50);
/// How long a former client may read none of its last replies. A stop has its own deadline.
pub(crate) const READER_TIMEOUT: Nanos = millis(30_000);
/// How long a stop or an upgrade waits for a subscriber that lacks only messages.
pub(crate) const MESSAGES_TIMEOUT: Nanos = millis(1_000);
const CHECKS_PER_TURN: usize = 256;
/// The kernel's count of unacknowledged bytes includes the FIN.
const FIN_BYTES: usize = 1;

/// The commands of a connection that still run before it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainScope {
    /// All requests that had reached the node when the drain began.
    Received,
    /// Only the commands that have started.
    Started,
}

/// Finds the end of the input that had reached a connection when its drain began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceivedInput {
    /// Upper bound of that end, as a count of the connection's received bytes.
    end: u64,
    /// Bytes in the socket at the previous check.
    in_socket: u64,
}

impl Default for ReceivedInput {
    fn default() -> Self {
        Self { end: u64::MAX, in_socket: u64::MAX }
    }
}

impl ReceivedInput {
    /// Returns the end of the input, given the bytes that were `delivered` to the protocol and those
    /// still `in_socket`. Call this at most once in a turn.
    pub(crate) fn end(&mut self, delivered: u64, in_socket: usize) -> u64 {
        // Bytes may be between the socket and the protocol. They are delivered by the next turn.
        self.end = self.end.min(delivered.saturating_add(self.in_socket));
        self.in_socket = in_socket as u64;
        self.end
    }
}

/// The state in which a protocol gives up a client's socket.
#[derive(Default)]
pub(crate) struct LastOutput {
    /// Replies that the driver has not been given. Their changes must be committed.
    pub(crate) unsent: Option<Payload>,
    /// Whether the driver is sending an earlier payload.
    pub(crate) is_sending: bool,
    /// Whether the sending side is already shut down.
    pub(crate) is_shut_down: bool,
    /// Whether the peer has closed its sending side.
    pub(crate) has_peer_ended: bool,
    /// Whether the unsent output consists of messages, which the node does not owe as it does replies.
    pub(crate) has_only_messages: bool,
}

struct DrainingSocket {
    key: ConnKey,
    output: LastOutput,
    since: Nanos,
    /// When the socket is closed, even with unsent replies. Progress renews it.
    deadline: Nanos,
    /// Bytes in the driver and in the kernel's send queue at the previous check.
    undelivered: usize,
    linger: Linger,
}

impl Keyed for DrainingSocket {
    fn key(&self) -> ConnKey {
        self.key
    }
}

/// Decides when a half-closed socket may close. Input that arrives after the close resets the
/// connection, which discards the replies in the kernel's send queue.
#[derive(Debug, Default)]
struct Linger {
    /// Bytes in the kernel's send queue at the previous check.
    unacknowledged: usize,
    last_progress: Nanos,
    last_input: Option<Nanos>,
}

impl Linger {
    fn may_close(&mut self, unacknowledged: usize, now: Nanos) -> bool {
        if std::mem::replace(&mut self.unacknowledged, unacknowledged) != unacknowledged {
            self.last_progress = now;
        }
        let is_overdue = now.since(self.last_progress) >= LINGER;

        if unacknowledged > FIN_BYTES {
            // The kernel goes on sending after the close, to a peer that stays silent.
            return is_overdue && self.last_input.is_none();
        }
        is_overdue || self.last_input.is_none_or(|at| now.since(at) >= CHECK_INTERVAL)
    }
}

/// The sockets of former clients, which get their last replies and then close without a reset.
#[derive(Default)]
pub(super) struct DrainingSockets {
    sockets: Table<DrainingSocket>,
    /// The time of each socket's next check, earliest first.
    checks: VecDeque<(Nanos, ConnKey)>,
}

impl DrainingSockets {
    /// Shortens the shard's sleep to the next check of a socket.
    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait, now: Nanos) -> Wait {
        self.checks.front().map_or(wait, |(at, _)| wait.at_most(at.since(now).0))
    }
}

impl<D: Driver> Context<'_, D> {
    /// Takes over the socket of a client whose commands have ended. Call this before the client
    /// leaves the node's count, so that a stop waits for the socket.
    pub(crate) fn drain_socket(&mut self, key: ConnKey, output: LastOutput) {
        self.node[0].clients.of(Owner::Drain).admit(u64::MAX);
        self.set_owner(key, Owner::Drain);

        // A client may send its whole pipeline before it reads.
        if !output.has_peer_ended {
            self.driver.set_receive_mode(key, ReceiveMode::Buffers);
            self.driver.resume(key);
        }

        let now = self.now.mono;
        let deadline = now.after(READER_TIMEOUT);
        let linger = Linger { last_progress: now, ..Linger::default() };
        let socket = DrainingSocket { key, output, since: now, deadline, undelivered: 0, linger };
        self.draining_sockets.sockets.put(Box::new(socket));
        self.draining_sockets.checks.push_back((now.after(CHECK_INTERVAL), key));

        self.send_last_output(key);
    }

    /// Handles an event of a draining socket.
    #[cold]
    pub(super) fn draining_socket_event(&mut self, key: ConnKey, event: &Event) {
        let Some(socket) = self.draining_sockets.sockets.get(key) else { return };

        match event {
            Event::Received(..) => socket.linger.last_input = Some(self.now.mono),
            Event::Sent(..) => socket.output.is_sending = false,
            Event::PeerClosed(_) => socket.output.has_peer_ended = true,
            Event::Reset(..) | Event::SendFailed(..) => return self.close_draining_socket(key),
            _ => {}
        }
        self.send_last_output(key);
    }

    /// Closes the draining sockets whose peers have their replies, or have run out of time.
    #[inline]
    pub(super) fn check_draining_sockets(&mut self) {
        if !self.draining_sockets.checks.is_empty() {
            self.run_due_checks();
        }
    }

    #[cold]
    fn run_due_checks(&mut self) {
        let now = self.now.mono;

        for _ in 0..CHECKS_PER_TURN {
            let DrainingSockets { sockets, checks } = &mut *self.draining_sockets;
            let Some(&(_, key)) = checks.front().filter(|(at, _)| *at <= now) else { return };
            checks.pop_front();
            let Some(socket) = sockets.get(key) else { continue };

            let unacknowledged = self.driver.unacknowledged(key);
            let undelivered = self.driver.send_pending(key) + unacknowledged;
            if std::mem::replace(&mut socket.undelivered, undelivered) != undelivered {
                socket.deadline = now.after(READER_TIMEOUT);
            }

            let may_close =
                socket.output.is_shut_down && socket.linger.may_close(unacknowledged, now);
            let delays_stop = socket.output.has_only_messages
                && self.node[0].is_leaving()
                && now.since(socket.since) >= MESSAGES_TIMEOUT;
            if may_close || delays_stop || now >= socket.deadline {
                self.close_draining_socket(key);
            } else {
                checks.push_back((now.after(CHECK_INTERVAL), key));
            }
        }
    }

    fn send_last_output(&mut self, key: ConnKey) {
        let Some(socket) = self.draining_sockets.sockets.get(key) else { return };
        let output = &mut socket.output;

        if !output.is_sending
            && let Some(payload) = output.unsent.take().filter(|it| it.left() > 0)
        {
            output.is_sending = self.driver.send(key, payload).is_none();
        }
        if output.is_sending {
            return;
        }

        if output.has_peer_ended {
            self.close_draining_socket(key);
        } else if !std::mem::replace(&mut output.is_shut_down, true) {
            self.driver.shutdown_write(key);
            socket.linger.last_progress = self.now.mono;
        }
    }

    fn close_draining_socket(&mut self, key: ConnKey) {
        if self.draining_sockets.sockets.take(key).is_some() {
            self.driver.close(key);
            self.node[0].clients.of(Owner::Drain).leave();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_input_includes_the_bytes_on_their_way_from_the_socket() {
        let mut input = ReceivedInput::default();

        // 30 more bytes have left the socket, and are not delivered yet.
        assert_eq!(input.end(100, 20), u64::MAX);
        assert_eq!(input.end(130, 20), 150);

        // Later requests do not move the end.
        assert_eq!(input.end(500, 1_000), 150);
    }

    #[test]
    fn a_silent_peer_with_all_replies_is_closed_at_the_first_check() {
        assert!(Linger::default().may_close(0, CHECK_INTERVAL));
        assert!(Linger::default().may_close(FIN_BYTES, CHECK_INTERVAL));
    }

    #[test]
    fn a_sending_peer_stays_until_it_has_all_replies() {
        let mut linger = Linger { last_input: Some(millis(10)), ..Linger::default() };

        assert!(!linger.may_close(5_000, millis(50)));
        assert!(!linger.may_close(5_000, millis(9_000)));

        linger.last_input = Some(millis(9_040));
        assert!(!linger.may_close(0, millis(9_050)));

        linger.last_input = Some(millis(10_040));
        assert!(linger.may_close(0, millis(10_050)), "it cannot stay for ever by sending");
    }

    #[test]
    fn a_silent_peer_stays_while_it_reads() {
        let mut linger = Linger::default();

        assert!(!linger.may_close(5_000, millis(900)));
        assert!(!linger.may_close(4_000, millis(1_800)));
        assert!(linger.may_close(4_000, millis(2_800)));
    }
}
