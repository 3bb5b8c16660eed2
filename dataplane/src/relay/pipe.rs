//! Passes bytes between a relayed Redis client and its connection to the primary, with flow
//! control.

use driver::{ConnKey, Driver, Event, Payload};

use super::{LINGER, Relay, State};
use crate::shard::Context;

/// Unsent bytes on one of a relayed client's two connections above which reading from the other is
/// paused.
const HIGH_WATER_BYTES: usize = 64 << 10;

/// One of the two connections of a relayed Redis client: the client's own, or the one to the
/// primary.
pub(super) struct Pipe {
    pub(super) other: ConnKey,
    /// Bytes received on the paired connection that wait to be sent on this one.
    output: Vec<u8>,
    spare: Vec<u8>,
    is_sending: bool,
    is_other_paused: bool,
    /// Whether the paired connection will deliver no more bytes to forward.
    has_input_ended: bool,
    is_shut_down: bool,
}

impl Pipe {
    pub(super) fn to(other: ConnKey) -> Self {
        Self {
            other,
            output: Vec::new(),
            spare: Vec::new(),
            is_sending: false,
            is_other_paused: false,
            has_input_ended: false,
            is_shut_down: false,
        }
    }

    /// Number of bytes that have not been handed to the driver.
    pub(super) fn unsent(&self) -> usize {
        self.output.len()
    }

    /// Pauses the paired connection if too many bytes are unsent. Returns whether it is paused.
    pub(super) fn limit_input(&mut self, driver: &mut impl Driver) -> bool {
        if self.output.len() > HIGH_WATER_BYTES && !self.is_other_paused {
            self.is_other_paused = true;
            driver.pause(self.other);
        }
        self.is_other_paused
    }

    fn recycle(&mut self, payload: Payload) {
        let mut buffer = payload.into_buffer();
        buffer.clear();
        // Idle clients should cost little memory.
        self.spare = if buffer.capacity() <= HIGH_WATER_BYTES / 4 { buffer } else { Vec::new() };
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
        let Some(pipe) = self.pipe(key) else { return };
        let other = pipe.other;
        match event {
            Event::Received(_, buffer) => {
                self.queue(other, cx.driver.bytes(buffer));
                if let Some(target) = self.pipe(other).filter(|it| !it.has_input_ended) {
                    target.limit_input(cx.driver);
                }
            }
            Event::Sent(_, payload) => {
                pipe.is_sending = false;
                pipe.recycle(payload);
                self.dirty.push(key);
            }
            Event::PeerClosed(_) => self.end_input(cx, key),
            _ => {}
        }
    }

    /// Stops forwarding from the connection `key`. The paired connection is shut down once its
    /// buffered bytes are sent.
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
            match cx.driver.send(key, Payload::new(bytes, Vec::new())) {
                Some(payload) => pipe.recycle(payload),
                None => pipe.is_sending = true,
            }
            if std::mem::take(&mut pipe.is_other_paused) {
                cx.driver.resume(pipe.other);
            }
        }
        if pipe.is_sending
            || !pipe.has_input_ended
            || std::mem::replace(&mut pipe.is_shut_down, true)
        {
            return;
        }
        let other = pipe.other;
        cx.driver.shutdown_write(key);
        // The primary has closed and the client has all its replies.
        if self.conns.peek(key).is_some_and(|conn| conn.is_client) {
            let link = self.conns.take(other).map(|link| link.state);
            cx.driver.close(other);
            let Some(State::Piping(link)) =
                link.filter(|it| !matches!(it, State::Piping(it) if it.has_input_ended))
            else {
                return self.close(cx, key);
            };
            if link.is_other_paused {
                cx.driver.resume(key);
            }
            self.conns.get(key).into_iter().for_each(|conn| conn.state = State::Lingering);
            self.set_deadline(key, cx.now.mono.after(LINGER));
        }
    }
}
