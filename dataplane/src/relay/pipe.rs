//! Passes bytes between a relayed Redis client and its connection to the primary, with flow
//! control.

use super::{LINGER, Relay, State};
use crate::driver::{ConnKey, Driver, Event, Payload};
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
    /// The connections that resume receiving when `output` is next handed to the driver.
    paused: Vec<ConnKey>,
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
            paused: Vec::new(),
            has_input_ended: false,
            is_shut_down: false,
        }
    }

    pub(super) fn queue(&mut self, bytes: &[u8]) {
        if !self.has_input_ended {
            self.output.extend_from_slice(bytes);
        }
    }

    pub(super) fn pause_until_sent(&mut self, driver: &mut impl Driver, source: ConnKey) {
        // Another pipe may have resumed the source meanwhile.
        driver.pause(source);
        if !self.paused.contains(&source) {
            self.paused.push(source);
        }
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

    pub(super) fn pipe_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event,
    ) {
        let Some(other) = self.pipe(key).map(|pipe| pipe.other) else { return };
        let split = [key, other].into_iter().find(|key| self.split_clients.has(*key));
        if let Some(client) = split.filter(|_| !matches!(event, Event::Sent(..))) {
            return self.split_event(cx, client, event);
        }
        match event {
            Event::Received(_, buffer) => {
                self.pipe(other).into_iter().for_each(|pipe| pipe.queue(cx.driver.bytes(buffer)));
                self.after_queueing(cx, other, key);
            }
            Event::Sent(_, payload) => {
                let Some(pipe) = self.pipe(key) else { return };
                pipe.is_sending = false;
                pipe.recycle(payload);
                self.dirty.push(key);
            }
            Event::PeerClosed(_) => self.end_input(cx, key),
            _ => {}
        }
    }

    /// Schedules the send on `key`, and pauses the `source` of its bytes if too many are unsent.
    pub(super) fn after_queueing<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        source: ConnKey,
    ) {
        let Some(pipe) = self.pipe(key) else { return };
        if pipe.output.len() > HIGH_WATER_BYTES {
            pipe.pause_until_sent(cx.driver, source);
        }
        if self.dirty.last() != Some(&key) {
            self.dirty.push(key);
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
            pipe.paused.drain(..).for_each(|source| cx.driver.resume(source));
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
            if !link.paused.is_empty() {
                cx.driver.resume(key);
            }
            self.conns.get(key).into_iter().for_each(|conn| conn.state = State::Lingering);
            self.set_deadline(key, cx.now.mono.after(LINGER));
        }
    }
}
