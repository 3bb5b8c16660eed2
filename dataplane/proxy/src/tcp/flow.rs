//! Copies bytes between the two sides of a TCP relay.
//!
//! A side is paused when it is ahead of the other by more than the buffer limit. Large reads are
//! sent straight from their receive buffers.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Payload, RecvBuffer};

use super::TcpProxy;
use super::relay::{End, Relay, Side};
use crate::Context;
use crate::buffers::LARGE_BUFFER_BYTES;
use crate::input::SPLICE_FROM_BYTES;

impl TcpProxy {
    /// Removes the relay that `key` belongs to from the table, and returns it with the key's side.
    pub(super) fn relay_of(&mut self, key: ConnKey) -> Option<(Box<Relay>, Side)> {
        if let Some(relay) = self.relays.take(key) {
            return Some((relay, Side::Client));
        }
        let client = self.links.get(key)?.client;
        Some((self.relays.take(client)?, Side::Server))
    }

    /// Schedules a connection for the next flush.
    pub(super) fn mark(&mut self, end: &mut End) {
        end.out.send.enlist(end.key, &mut self.dirty);
    }

    /// Restarts the relay's idle timeout, and schedules a check for vanished peers.
    pub(super) fn restart_idle_timer(&mut self, relay: &mut Relay) {
        if relay.pending_reset.is_some() {
            return;
        }

        let now = self.now.mono;
        relay.last_input = now;

        let deadline = now.after(self.tunnel_timeout(relay));
        let check = crate::dead_peers::next_check(relay.alarm.at(), now);
        relay.alarm.set(&mut self.wheel, relay.client.key, check.min(deadline));
    }

    #[inline]
    fn read_ahead(&self) -> crate::profile::ReadAhead {
        self.served.get().profiles.read_ahead.within(self.max_unsent_bytes, self.pending)
    }

    /// Forwards received bytes to the other side.
    pub(super) fn received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) {
        let Some((mut relay, side)) = self.relay_of(key) else { return };
        let len = cx.driver.bytes(recv_buffer).len();
        let counter = match side {
            Side::Client => &self.stats.client_bytes,
            Side::Server => &self.stats.upstream_bytes,
        };
        counter.add(len as u64);
        if side == Side::Client {
            relay.request_received = Some(self.now.mono);
        } else if let Some(received) = relay.request_received.take() {
            self.batching.note_response(self.now.mono.since(received), false);
        }
        let read_ahead = self.read_ahead();
        let credit = read_ahead.credit(self.pending);
        let has_server = relay.has_server;
        let (from, to) = relay.sides(side);
        if read_ahead.must_pace(len, self.stats.connections.get() as usize) {
            from.path.pace(cx.driver, from.key);
        }
        from.received += len as u64;
        if to.send_failed {
            return self.relays.put(relay);
        }
        if has_server {
            from.path.note_stream(cx.driver, (from.key, to.key), len);
        }
        let kept = if len >= SPLICE_FROM_BYTES { cx.driver.retain(recv_buffer) } else { None };
        if let Some(kept) = kept {
            self.buffers.fill_list(&mut to.out.kept);
            to.out.splice(kept);
        } else {
            self.buffers.fill(&mut to.out.bytes);
            self.buffers.make_room(&mut to.out.bytes, len, LARGE_BUFFER_BYTES);
            to.out.bytes.extend_from_slice(cx.driver.bytes(recv_buffer));
        }
        to.out.account(&mut self.pending);
        if to.out.pending() > credit && !from.paused {
            from.paused = true;
            self.stats.pauses.add(1);
            cx.driver.pause(from.key);
        }
        self.mark(to);
        if relay.is_connected {
            self.restart_idle_timer(&mut relay);
        }
        self.relays.put(relay);
    }

    /// Sends the new output of all connections, with one send each.
    pub(super) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.dirty.is_empty() {
            return;
        }
        let mut dirty = self.dirty.begin_flush(cx.driver);
        for key in dirty.drain(..) {
            let Some((mut relay, side)) = self.relay_of(key) else { continue };
            let waits = side == Side::Server && !relay.is_connected;
            let (end, _) = relay.sides(side);
            end.out.send.unlist();
            let sent = match waits {
                true => None,
                false => end.out.flush(cx.driver, key, self.now.mono),
            };
            end.out.account(&mut self.pending);
            match sent {
                Some(payload) => self.taken(cx, relay, side, payload),
                None if waits => self.relays.put(relay),
                None => self.caught_up(cx, relay, side),
            }
        }
        self.dirty.end_flush(dirty);
    }

    /// Handles a completed send.
    pub(super) fn sent<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        match self.relay_of(key) {
            Some((relay, side)) => self.taken(cx, relay, side, payload),
            None => self.buffers.put_payload(payload),
        }
    }

    fn taken<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        side: Side,
        payload: Payload,
    ) {
        self.buffers.put_payload(payload);
        let (end, _) = relay.sides(side);
        end.out.sent(end.key, self.now.mono, &mut self.pending, &mut self.dirty);
        self.caught_up(cx, relay, side);
    }

    /// Called after the peer on `side` of a TCP relay has consumed output. Resumes reading from the
    /// other side, or propagates a pending EOF or reset.
    fn caught_up<D: Driver>(&mut self, cx: &mut Context<'_, D>, mut relay: Box<Relay>, side: Side) {
        let (end, other) = relay.sides(side);
        let pending = end.out.pending();
        if pending == 0 {
            if std::mem::take(&mut end.finishing) {
                cx.driver.shutdown_write(end.key);
            }
            if other.broken && other.ended {
                let breaker = if side == Side::Client { Side::Server } else { Side::Client };
                return self.reset_when_drained(cx, relay, breaker);
            }
            if relay.is_over() {
                return self.close_when_delivered(cx, relay);
            }
        }
        let (_, other) = relay.sides(side);
        let credit = self.read_ahead().credit(self.pending);
        if pending <= credit / 2 && other.paused {
            other.paused = false;
            if !other.ended {
                cx.driver.resume(other.key);
            }
        }
        self.relays.put(relay);
    }
}
