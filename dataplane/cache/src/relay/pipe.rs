//! Passes bytes between a relayed Redis client and its connection to the primary, with flow
//! control.

use driver::conn::ReceivePath;
use driver::{ConnKey, Driver, Event, Payload, RECEIVE_BUFFER_BYTES};
use shards::room::{self, Need};
use shards::time::Nanos;

use super::memory::keeps_spare;
use super::read_splitter::{begins_subscription, only_listens};
use super::{LAST_REPLY_TIMEOUT, Relay, State, count_departure};
use crate::shard::{Context, LastOutput, READER_TIMEOUT, ReceivedInput};

/// Unsent bytes on one of a relayed client's two connections above which reading from the other is
/// paused.
const HIGH_WATER_BYTES: usize = 64 << 10;
/// Length of a receive that may be the start of a burst.
pub(super) const LONG_RECEIVE_BYTES: usize = RECEIVE_BUFFER_BYTES / 2;
/// Room below which the connections are [paced](Pipe::pace).
const BURST_ROOM_BYTES: usize = 512 << 20;

/// One of the two connections of a relayed Redis client: the client's own, or the one to the
/// primary.
pub(super) struct Pipe {
    pub(super) other: ConnKey,
    /// Bytes received on the paired connection that wait to be sent on this one.
    output: Vec<u8>,
    spare: Vec<u8>,
    is_sending: bool,
    /// Length of the last payload that was handed to the driver.
    payload_len: usize,
    path: ReceivePath,
    is_other_paused: bool,
    /// Whether the paired connection will deliver no more bytes to forward.
    has_input_ended: bool,
    is_shut_down: bool,
    has_peer_ended: bool,
    /// Whether bytes have been sent since [`Self::renewed_timeout`].
    has_sent: bool,
    /// The unsent bytes in the driver at that call.
    in_driver: usize,
    /// Bytes received on this connection.
    pub(super) received: u64,
    /// Whether the client has subscribed, and has only changed subscriptions or sent PING since.
    pub(super) is_subscriber: bool,
    drain: ReceivedInput,
}

impl Pipe {
    pub(super) fn to(other: ConnKey) -> Self {
        Self {
            other,
            output: Vec::new(),
            spare: Vec::new(),
            is_sending: false,
            payload_len: 0,
            path: ReceivePath::default(),
            is_other_paused: false,
            has_input_ended: false,
            is_shut_down: false,
            has_peer_ended: false,
            has_sent: false,
            in_driver: 0,
            received: 0,
            is_subscriber: false,
            drain: ReceivedInput::default(),
        }
    }

    /// The time that a client gets for its next replies, if it has made progress since the previous
    /// call. `in_driver` is the unsent part of its payload in flight.
    pub(super) fn renewed_timeout(&mut self, in_driver: usize) -> Option<Nanos> {
        let has_read = std::mem::replace(&mut self.in_driver, in_driver) != in_driver;
        let has_progress = std::mem::take(&mut self.has_sent) || has_read;

        has_progress.then_some(if self.is_sending { READER_TIMEOUT } else { LAST_REPLY_TIMEOUT })
    }

    /// Whether all bytes that had reached the connection at the first call have been forwarded.
    pub(super) fn has_forwarded_received(&mut self, in_socket: usize) -> bool {
        self.received >= self.drain.end(self.received, in_socket)
    }

    /// Number of bytes that have not been handed to the driver.
    pub(super) fn unsent(&self) -> usize {
        self.output.len()
    }

    /// The buffered bytes, if some of them wait behind a send that has not completed.
    pub(super) fn backlog(&self) -> usize {
        let is_behind = self.is_sending && !self.output.is_empty();

        if is_behind || self.output.len() > HIGH_WATER_BYTES {
            self.output.len() + if self.is_sending { self.payload_len } else { 0 }
        } else {
            0
        }
    }

    pub(super) fn is_paced(&self) -> bool {
        self.path.is_paced()
    }

    /// Limits this connection, `key`, to one buffer per event loop iteration while the node has little
    /// room. io_uring can otherwise deliver megabytes before a pause takes effect.
    pub(super) fn pace(&mut self, driver: &mut impl Driver, key: ConnKey) {
        if room::left(Need::Relay) < BURST_ROOM_BYTES {
            self.path.pace(driver, key);
        } else if self.path.is_paced() {
            self.path.stop_pacing(driver, key);
        }
    }

    /// Whether too many bytes are unsent, or there is a backlog and the node is short of room.
    #[inline]
    fn is_full(&self) -> bool {
        self.output.len() > HIGH_WATER_BYTES || self.backlog() > 0 && room::is_short()
    }

    /// Pauses the paired connection if this one is full. Returns whether it is paused.
    pub(super) fn limit_input(&mut self, driver: &mut impl Driver) -> bool {
        if self.is_full() && !self.is_other_paused {
            self.is_other_paused = true;
            driver.pause(self.other);
        }
        self.is_other_paused
    }

    fn recycle(&mut self, payload: Payload) {
        let mut buffer = payload.into_buffer();
        buffer.clear();
        self.spare = if keeps_spare(&buffer) { buffer } else { Vec::new() };
    }
}

impl Relay {
    pub(super) fn pipe(&mut self, key: ConnKey) -> Option<&mut Pipe> {
        match &mut self.conns.get(key)?.state {
            State::Piping(pipe) => Some(pipe),
            _ => None,
        }
    }

    /// Schedules `bytes` to be sent on the connection `key`, unless its input has ended.
    pub(super) fn queue(&mut self, key: ConnKey, bytes: &[u8]) {
        if let Some(pipe) = self.pipe(key).filter(|it| !it.has_input_ended && !bytes.is_empty()) {
            let was_empty = pipe.output.is_empty();
            pipe.output.extend_from_slice(bytes);
            if was_empty {
                self.dirty.push(key);
            }
        }
    }

    pub(super) fn pipe_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event,
    ) {
        let is_client = self.conns.peek(key).is_some_and(|conn| conn.is_client);
        let Some(pipe) = self.pipe(key) else { return };
        let other = pipe.other;

        match event {
            Event::Received(_, buffer) => {
                let bytes = cx.driver.bytes(buffer);
                pipe.is_subscriber = (pipe.is_subscriber
                    || is_client && begins_subscription(bytes))
                    && only_listens(bytes);

                self.queue(other, bytes);
                if let Some(target) = self.pipe(other).filter(|it| !it.has_input_ended) {
                    target.limit_input(cx.driver);
                }
            }
            Event::Sent(_, payload) => {
                pipe.is_sending = false;
                pipe.recycle(payload);
                self.dirty.push(key);
            }
            Event::PeerClosed(_) if is_client => {
                pipe.has_peer_ended = true;
                self.end_input(cx, key);
            }
            Event::Reset(..) | Event::SendFailed(..) if is_client => self.close(cx, key),
            Event::PeerClosed(_) | Event::Reset(..) => self.release_client(cx, other),
            Event::SendFailed(..) => {
                // The primary's last replies still arrive, and then the end of the link.
                pipe.output.clear();
                pipe.has_input_ended = true;
            }
            _ => {}
        }
    }

    /// Stops forwarding from the client `key`. Its link is shut down once its buffered bytes are
    /// sent.
    pub(super) fn end_input<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(other) = self.pipe(key).map(|pipe| pipe.other) else { return };
        if let Some(target) = self.pipe(other) {
            target.has_input_ended = true;
            self.flush(cx, other);
        }
    }

    pub(super) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(pipe) = self.pipe(key).filter(|pipe| !pipe.is_sending) else { return };
        if !pipe.output.is_empty() {
            let bytes = std::mem::replace(&mut pipe.output, std::mem::take(&mut pipe.spare));
            pipe.has_sent = true;
            pipe.payload_len = bytes.len();
            match cx.driver.send(key, Payload::new(bytes, Vec::new())) {
                Some(payload) => pipe.recycle(payload),
                None => pipe.is_sending = true,
            }
            if std::mem::take(&mut pipe.is_other_paused) {
                cx.driver.resume(pipe.other);
            }
        }
        if !pipe.is_sending
            && pipe.has_input_ended
            && !std::mem::replace(&mut pipe.is_shut_down, true)
        {
            cx.driver.shutdown_write(key);
        }
    }

    /// Closes a client's link to the primary. The client still gets the replies that have arrived.
    pub(super) fn release_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(State::Piping(pipe)) = self.conns.take(key).map(|conn| conn.state) else { return };

        if let Some(mut client) = self.split_clients.take(key) {
            self.close_replica_link(cx, &mut client);
        }
        if self.conns.take(pipe.other).is_some() {
            cx.driver.close(pipe.other);
        }

        let output = LastOutput {
            unsent: Some(Payload::new(pipe.output, Vec::new())),
            is_sending: pipe.is_sending,
            is_shut_down: false,
            has_peer_ended: pipe.has_peer_ended,
            has_only_messages: pipe.is_subscriber,
        };
        cx.drain_socket(key, output);
        count_departure(cx);
    }
}

#[cfg(test)]
mod tests {
    use shards::room::{Room, with_source};

    use super::*;

    fn full_node() -> Option<Room> {
        Some(Room { free: 10 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn a_full_node_buffers_nothing_more_behind_an_unfinished_send() {
        let mut pipe = Pipe::to(ConnKey { index: 0, generation: 0 });
        pipe.output = vec![0; 1_000];
        assert_eq!(pipe.backlog(), 0, "these bytes only wait for the flush");
        assert!(!with_source(full_node, || pipe.is_full()));

        pipe.is_sending = true;
        pipe.payload_len = 5_000;
        assert_eq!(pipe.backlog(), 6_000);
        assert!(with_source(full_node, || pipe.is_full()));
        assert!(!pipe.is_full());

        pipe.output = vec![0; HIGH_WATER_BYTES + 1];
        assert!(pipe.is_full());
    }

    #[test]
    fn a_full_node_frees_the_buffer_of_a_long_send() {
        let spare_after = |len| {
            let mut pipe = Pipe::to(ConnKey { index: 0, generation: 0 });
            pipe.recycle(Payload::new(vec![0; len], Vec::new()));
            pipe.spare.capacity()
        };

        assert_eq!(spare_after(RECEIVE_BUFFER_BYTES), RECEIVE_BUFFER_BYTES);
        assert_eq!(with_source(full_node, || spare_after(RECEIVE_BUFFER_BYTES)), 0);
        assert_eq!(with_source(full_node, || spare_after(1_000)), 1_000);
    }
}
