//! Sending replies, and output limits for slow clients.

#![forbid(unsafe_code)]

pub(super) mod export;
pub(super) mod notices;
pub(super) mod pubsub;
pub(super) mod replies;

use driver::conn::LINGER;
use driver::{ConnKey, Driver, Payload};
use shards::settings::{OutputLimit, Settings};
use shards::time::Nanos;

use super::RespServer;
use super::conn::{Conn, Reason};
use super::timers::Timer;
use crate::shard::{Context, SendOutcome};

/// Above this total of pending output, each client's soft limit drops to `SOFT_LIMIT_UNDER_PRESSURE`.
const OUTPUT_PRESSURE_BYTES: usize = 128 << 20;
/// The soft output limit of a client while the total exceeds `OUTPUT_PRESSURE_BYTES`.
const SOFT_LIMIT_UNDER_PRESSURE: usize = 256 << 10;

/// A client above its output limit counts as stalled after reading nothing for this long.
pub(super) const STALL_TIME: Nanos = Nanos(200 * Nanos::MILLISECOND.0);

/// Stall detection for a client that is above its output limit.
#[derive(Debug, Default)]
pub(super) struct OutputStall {
    /// Whether the client has stopped reading its replies, perhaps because it is still sending a
    /// long pipeline.
    pub(super) is_stalled: bool,
    /// When the client exceeded its output limit, or last sent a substantial part of its pipeline.
    pub(super) last_progress: Nanos,
}

#[inline]
fn limit_of(conn: &Conn, settings: &Settings) -> OutputLimit {
    if conn.session.is_listening() { settings.pubsub_limit } else { settings.output_limit }
}

/// A client's soft limit while all clients of the shard have `total_pending` bytes of output.
#[inline]
fn soft_limit(limit: OutputLimit, total_pending: usize) -> usize {
    let soft = if limit.soft == 0 { usize::MAX } else { limit.soft as usize };
    if total_pending > OUTPUT_PRESSURE_BYTES { soft.min(SOFT_LIMIT_UNDER_PRESSURE) } else { soft }
}

impl RespServer {
    /// Hands all new replies to the kernel: one send per connection.
    pub(super) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        cx.end_batch();
        let mut dirty = self.dirty.begin_flush(cx.driver);
        for key in dirty.drain(..) {
            let Some(conn) = self.conns.get(key) else { continue };
            conn.send.unlist();
            if conn.has_failed {
                self.discard_replies(cx, key);
            } else if conn.reply.is_empty() {
                // Silenced replies leave a buffer behind.
                self.pool.put(std::mem::take(&mut conn.reply.bytes));
            } else if conn.send.in_flight() == 0 && self.send(cx, key) {
                continue;
            }
            self.after_output(cx, key);
        }
        self.dirty.end_flush(dirty);

        self.enforce_client_budget(cx);
    }

    /// Drops the replies of a failed connection that is running its last requests.
    #[cold]
    fn discard_replies<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if conn.needs_peer() {
            return self.close(cx, key, Reason::Failed);
        }

        conn.reply.blobs.clear();
        conn.reply.bytes.clear();
        self.pool.put(std::mem::take(&mut conn.reply.bytes));
    }

    /// Sends a connection's replies. Returns `true` if the send completed synchronously.
    fn send<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) -> bool {
        let Some(conn) = self.conns.get(key) else { return true };
        conn.sent_large_values = conn.reply.large_value_bytes();
        let bytes = std::mem::take(&mut conn.reply.bytes);
        let blobs = std::mem::take(&mut conn.reply.blobs);
        let payload = Payload::new(bytes, blobs);
        conn.send.hand_over(payload.left(), cx.now.mono);
        conn.sent += payload.left() as u64;
        self.stats.sends.add(1);
        self.stats.sent_bytes.add(payload.left() as u64);

        match cx.send_reply(key, payload, &conn.take_reads()) {
            SendOutcome::Released(Some(payload)) => {
                self.sent(cx, key, payload);
                true
            }
            SendOutcome::Released(None) => false,
            SendOutcome::Held => {
                conn.has_held_reply = true;
                false
            }
        }
    }

    /// Sends the replies that were held until their changes were durable.
    #[inline(never)]
    pub(crate) fn send_durable<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some((key, payload)) = cx.next_durable_reply() {
            let Some(conn) = self.conns.get(key) else {
                self.pool.put(payload.into_buffer());
                continue;
            };

            conn.has_held_reply = false;
            if let Some(payload) = cx.send_to_client(key, payload) {
                self.sent(cx, key, payload);
            }
        }
        let mut clients = 0;
        while let Some((key, payload)) = cx.next_abandoned_reply() {
            self.pool.put(payload.into_buffer());
            if self.conns.get(key).is_some() {
                clients += 1;
                self.close(cx, key, Reason::Failed);
            }
        }
        if clients > 0 {
            tracing::warn!(
                clients,
                "the disk takes no changes: clients that waited for it were disconnected, and their last \
                 changes may be lost"
            );
        }
    }

    /// Handles a completed send and recycles its buffer.
    pub(super) fn sent<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        if key.is_socketless() {
            self.socketless.send(key, payload);
        } else {
            self.pool.put(payload.into_buffer());
        }
        let Some(conn) = self.conns.get(key) else { return };
        conn.send.settle(cx.now.mono);
        conn.session.last_seen = cx.now; // a reading client is not idle
        if conn.reply.is_empty() {
            conn.publisher_wait = Nanos(0);
            self.after_output(cx, key);
        } else {
            conn.send.enlist(key, &mut self.dirty);
        }
    }

    pub(super) fn output_limit<D: Driver>(&self, cx: &Context<'_, D>, key: ConnKey) -> OutputLimit {
        let settings = &cx.shard.settings;
        self.conns.peek(key).map_or(settings.output_limit, |conn| limit_of(conn, settings))
    }

    /// Whether a client has exceeded its soft output limit since the last flush.
    pub(super) fn must_pause_for_output<D: Driver>(
        &self,
        cx: &Context<'_, D>,
        key: ConnKey,
    ) -> bool {
        self.conns.peek(key).is_some_and(|conn| {
            !conn.over_output_limit
                && conn.pending_output()
                    > soft_limit(self.output_limit(cx, key), self.pending_output)
        })
    }

    /// Whether a client is suspended only because it awaits a pop, and is within its soft output limit.
    pub(super) fn waits_only_to_pop<D: Driver>(&self, cx: &Context<'_, D>, key: ConnKey) -> bool {
        let soft = soft_limit(self.output_limit(cx, key), self.pending_output);

        self.conns.peek(key).is_some_and(|conn| {
            // A stalled client whose input is paused may be blocked in a write, and never read.
            let is_deadlocked = conn.stall.is_stalled && conn.paused;

            conn.pops.waits_for_reader && conn.pending_output() <= soft && !is_deadlocked
        })
    }

    /// Updates the total of pending output, then applies the connection's output limit or finishes
    /// closing it.
    #[inline(always)]
    fn after_output<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        let pending = conn.pending_output();
        conn.send.account(pending, &mut self.pending_output);
        self.client_budget.update_after_output(conn);

        // This must hold whenever `limit_output` would pause or close an open connection.
        let exceeds_limit = || {
            let limit = limit_of(conn, &cx.shard.settings);
            pending > soft_limit(limit, self.pending_output)
                || limit.hard != 0 && pending > limit.hard as usize
        };
        let is_suspended = conn.over_output_limit || conn.pops.waits_for_reader;
        if is_suspended || conn.closing.is_some() || pending > 0 && exceeds_limit() {
            self.limit_output(cx, key, pending);
        }
    }

    #[inline(never)]
    fn limit_output<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey, pending: usize) {
        let limit = self.output_limit(cx, key);
        let soft = soft_limit(limit, self.pending_output);
        let hard = limit.hard as usize;
        let Some(conn) = self.conns.get(key) else { return };
        if conn.closing.is_some() {
            let has_sent_all =
                conn.send.in_flight() == 0 && conn.reply.is_empty() && conn.order.is_empty();
            if has_sent_all && conn.drain.is_none() {
                self.linger(cx, key);
            }
            return;
        }
        if hard != 0 && pending > hard {
            return self.close_for_limit(cx, key, Reason::Output);
        }

        let waits_for_reader = conn.pops.waits_for_reader;
        let soft = if waits_for_reader { 0 } else { soft };
        if !conn.over_output_limit && pending > soft {
            conn.over_output_limit = true;
            conn.stall.last_progress = cx.now.mono;
            self.pause(cx, key);
            self.watch_output(cx, key);
        } else if (conn.over_output_limit || waits_for_reader) && pending <= soft / 2 {
            self.caught_up(cx, key);
        }
    }

    /// Resumes a client whose pending output has fallen to half of the soft limit.
    pub(super) fn caught_up<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        (conn.over_output_limit, conn.stall.is_stalled) = (false, false);
        conn.pops.waits_for_reader = false;
        if let Some(timer) = conn.timer.take() {
            self.wheel.cancel(timer);
        }
        if let Some(cross) = &mut self.cross
            && !conn.queued.is_empty()
        {
            conn.make_runnable(&mut cross.runnable);
        }
        self.resume(cx, key);
    }

    /// Schedules the next check of a client that is above its output limit.
    pub(super) fn watch_output<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let seconds = self.output_limit(cx, key).soft_seconds;
        let Some(conn) = self.conns.get(key) else { return };
        conn.send.look(cx.driver, key, cx.now.mono);
        let allowed = Nanos(u64::from(seconds) * Nanos::SECOND.0);
        let interval = if conn.session.is_listening() { allowed } else { STALL_TIME };
        if interval.0 > 0 {
            let at = cx.now.mono.after(interval);
            conn.timer = Some(self.wheel.insert(at.0, Timer::Output(key)));
        }
    }

    pub(super) fn pause<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if !conn.paused {
            conn.paused = true;
            self.paused += 1;
            self.stats.pauses.add(1);
            cx.driver.pause(key);
        }
    }

    pub(super) fn unpause<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if std::mem::take(&mut conn.paused) {
            self.paused -= 1;
            if !conn.ended {
                cx.driver.resume(key);
            }
        }
    }

    /// Resumes parsing a client's requests. Also resumes receiving, unless buffered input has to be
    /// executed first.
    pub(super) fn resume<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if conn.input.backlog.is_empty() || conn.closing.is_some() {
            self.unpause(cx, key);
        }
        if let Some(conn) = self.conns.get(key) {
            conn.parse_later(&mut self.waiting);
        }
    }

    /// Shuts down the sending side after the last reply, and waits briefly for the peer to close.
    fn linger<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if conn.ended && !conn.send.is_lingering() {
            let reason = conn.closing.unwrap_or(Reason::Peer);
            return self.close(cx, key, reason);
        }
        if !conn.send.linger(cx.driver, key) {
            return;
        }
        let at = cx.now.mono.after(LINGER);
        if let Some(old) = conn.timer.replace(self.wheel.insert(at.0, Timer::Linger(key))) {
            self.wheel.cancel(old);
        }
        if let Some(conn) = self.conns.get(key)
            && conn.paused
        {
            self.resume(cx, key);
        }
    }
}
