//! The order of the Redis server's work within an event loop iteration.

#![forbid(unsafe_code)]

use std::io;

use driver::telemetry::StageTimes;
use driver::{ConnKey, Driver, Event, Payload, Wait};
use shards::command::{CommandSpec, Flags, Group};
use shards::ids::ShardId;
use shards::time::{Nanos, Now};

use super::conn::{Conn, Gate};
use super::cross_shard::in_flight::CHECK_UNUSED_EVERY;
use super::{Message, RespServer};
use crate::shard::message::ReplyTo;
use crate::shard::{Context, DrainScope, Outstanding, RemoteReply};

/// Polling interval while an incremental operation or a writer waits for another thread.
const POLL_INTERVAL_NS: u64 = 1_000_000;
/// Maximum number of times that one event loop iteration continues pipelines after a barrier.
const MAX_BARRIER_ROUNDS: usize = 32;
/// Time after which an event loop iteration stops continuing pipelines after a barrier.
const MAX_BARRIER_TIME: Nanos = Nanos(200_000);

impl RespServer {
    /// Handles an event of a connection, which may already be closed.
    #[inline]
    pub(crate) fn event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        event: Event,
    ) -> io::Result<()> {
        match event {
            event if self.primary.is_link(event.conn()) => {
                self.replica_reads().primary_link_event(cx, event)
            }
            Event::Received(key, recv_buffer) => self.received(cx, key, recv_buffer)?,
            Event::PeerClosed(key) => {
                self.run_earlier_requests(cx, key);
                self.peer_ended(cx, key);
            }
            Event::Reset(key, _) | Event::SendFailed(key, _) => {
                self.run_earlier_requests(cx, key);
                self.connection_failed(cx, key);
            }
            Event::Sent(key, payload) => self.sent(cx, key, payload),
            // The event loop handles detached connections.
            Event::Connected(_) | Event::Detached(..) => {}
            Event::Accepted(..) | Event::AcceptFailed(_) | Event::Datagrams(_) | Event::Woken => {}
        }
        Ok(())
    }

    /// Handles [`Event::Sent`].
    #[inline(always)]
    pub(crate) fn send_completed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        payload: Payload,
    ) {
        if self.primary.is_link(Some(key)) {
            self.replica_reads().primary_link_event(cx, Event::Sent(key, payload));
        } else {
            self.sent(cx, key, payload);
        }
    }

    /// Handles a message from the Redis server of another shard.
    pub(crate) fn message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        message: Message,
    ) {
        self.on_message(cx, from, message);
    }

    /// Executes requests, fires timers, and sends once per connection, after all events of the event
    /// loop iteration have been delivered.
    pub(crate) fn work<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        if cx.holds_replies() {
            self.send_durable(cx);
        }
        if !self.awaiting_journal.is_empty() && !self.eviction.is_behind() {
            self.resume_writers(cx);
        }
        self.check_pause(cx);
        self.refresh_hooks(cx);
        if !self.waiting.is_empty() {
            for key in std::mem::take(&mut self.waiting) {
                self.parse_unread(cx, key)?;
            }
        }
        let parsed = self.stage_end(cx, cx.now.mono);
        self.run_batch(cx);
        if !self.waiting.is_empty() {
            self.continue_after_barriers(cx)?;
        }
        let is_draining = self.drain.is_active() || cx.drains_proxy_links();
        if is_draining && !self.is_rebalancing() {
            self.stop_draining_clients(cx);
        }
        if !self.long.is_empty() {
            self.step_long(cx);
        }
        if self.has_long_scripts() {
            self.step_scripts(cx);
        }
        if !self.export_queue.is_empty() {
            self.exports().step_exports(cx);
        }
        if let Some(cross) = self.cross.as_mut().filter(|_| self.migrations.has_work()) {
            self.migrations.start_held_operations(&cx.node[0].placement, cross);
        }
        self.advance_cross_shard(cx);
        if self.primary.has_link() || self.cross.as_ref().is_some_and(|it| !it.reads.is_empty()) {
            self.replica_reads().serve_reads(cx);
        }
        self.stage_ends = [parsed, self.stage_end(cx, parsed)];
        if !self.is_rebalancing() {
            self.evict(cx);
        }
        // Must precede the flush: closing a connection may post messages to other shards.
        self.fire_timers(cx);
        if self.blocked.has_ended() {
            self.blocking().end_waits(cx);
        }
        cx.shard.store.watches.start_due_retries(cx.now.mono);
        // A departed waiter may have held an offer, which now passes on.
        self.apply_effects(cx);
        self.advance(cx);
        self.check_pause(cx); // a transaction over several shards may have ended it
        if cx.shard.has_hooks {
            self.pushes().send_broadcasts(cx);
        }
        debug_assert!(!cx.shard.effects.concern_clients(), "effects apply after each command");
        self.flush(cx);
        if is_draining {
            self.release_drained_clients(cx);
        }
        if self.migrations.has_work() {
            self.departures().move_connections(cx);
        }
        self.post_messages(cx);
        if let Some(cross) = &mut self.cross {
            cross.announce_scripts(cx, &self.scripts);
        }
        let is_locked = self.cross.as_ref().is_some_and(|cross| cross.home.is_all_locked());
        self.lock_timer.sample(is_locked, cx.now.mono, &cx.shard.stats.all_slots_locked_ns);
        self.next_retry = cx.shard.store.watches.next_retry();
        if !cx.shard.effects.log.is_empty() || cx.shard.scripts.has_unknown_command() {
            write_log(cx);
        }
        Ok(())
    }

    /// How long the shard may sleep before the server has work to do.
    pub(crate) fn wait(&self, now: Now) -> Wait {
        let busy = self.eviction.has_work
            || !self.waiting.is_empty()
            || !self.long.is_empty() && self.has_runnable_long_command()
            || !self.dirty.is_empty()
            || self.blocked.has_ended()
            || !self.scripts.is_empty()
            || !self.export_queue.is_empty() && self.export_queue.has_work(&self.conns)
            || self.migrations.has_work() && self.migrations.has_held_operations();
        let wait = match self.wheel.next_deadline() {
            _ if busy => Wait::Poll,
            Some(next) => Wait::AtMost(next.saturating_sub(now.mono.0)),
            None => Wait::Forever,
        };
        let wait = self.next_retry.map_or(wait, |at| wait.at_most(at.since(now.mono).0));
        let wait = self.rebalance.wait(wait, now);
        let wait = self.client_budget.limit_wait(wait);
        let wait = self.budget_hold.limit_wait(wait);
        let wait = self.drain.limit_wait(wait);
        let wait = self.cross.as_ref().map_or(wait, |cross| cross.limit_wait(wait, now));
        let has_reads = self.cross.as_ref().is_some_and(|cross| !cross.reads.is_empty());
        let wait = if has_reads { wait.at_most(10 * POLL_INTERVAL_NS) } else { wait };
        let awaits_eviction = self.eviction.is_behind() && !self.awaiting_journal.is_empty();
        if self.long.is_empty() && !awaits_eviction { wait } else { wait.at_most(POLL_INTERVAL_NS) }
    }

    /// Closes idle clients, because the node is shutting down.
    pub(crate) fn drain<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.settings.abandons_scripts
            && self.cross.as_ref().is_some_and(|it| !it.busy.is_empty())
        {
            cx.node[0].skips_drain.store(true, std::sync::atomic::Ordering::Release);
        }
        self.drain_all(DrainScope::Received);
    }
}

/// Whether `spec` is KEYS, SCAN, XREAD or XREADGROUP: a barrier that usually finishes at once. Clients
/// rarely pipeline the other barriers, such as BLPOP.
fn is_pipelined_barrier(spec: &CommandSpec) -> bool {
    let reads_stream = spec.group == Group::Stream && spec.flags.has(Flags::BLOCKING);
    spec.scans_keys() || reads_stream
}

/// Writes the `redis.log` lines of scripts to the node's log.
#[inline(never)]
fn write_log<D: Driver>(cx: &mut Context<'_, D>) {
    while let Some(command) = cx.shard.scripts.next_unknown_command() {
        tracing::warn!(target: "script", %command, "a script called an unknown command");
    }
    for (level, line) in cx.shard.effects.log.drain(..) {
        let line = String::from_utf8_lossy(&line);
        match level {
            0 | 1 => tracing::debug!(target: "script", "{line}"),
            2 => tracing::info!(target: "script", "{line}"),
            _ => tracing::warn!(target: "script", "{line}"),
        }
    }
}

impl RespServer {
    /// Whether a connection's long-running command is only waiting for another thread, with no work
    /// of its own.
    pub(super) fn only_waits(&self, key: ConnKey) -> bool {
        self.conns
            .peek(key)
            .is_some_and(|conn| matches!(&conn.gate, Gate::Long(op) if op.only_waits()))
    }

    #[inline(never)]
    fn has_runnable_long_command(&self) -> bool {
        self.long.iter().any(|key| !self.only_waits(*key))
    }

    /// Continues the pipelines whose parsing waited for a KEYS, SCAN, XREAD or XREADGROUP that has
    /// finished. Each such command would otherwise cost an event loop iteration and a send.
    #[inline(never)]
    fn continue_after_barriers<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        let is_after_barrier = |conn: &Conn| {
            conn.is_open() && conn.session.last_command.is_some_and(is_pipelined_barrier)
        };
        let mut deadline = None;
        for _ in 0..MAX_BARRIER_ROUNDS {
            let is_ready = |key: &ConnKey| self.conns.peek(*key).is_some_and(is_after_barrier);
            let Some(at) = self.waiting.iter().position(is_ready) else { break };
            let now = cx.driver.monotonic();
            if now > *deadline.get_or_insert(now.after(MAX_BARRIER_TIME)) {
                break;
            }
            let key = self.waiting.remove(at);
            self.parse_unread(cx, key)?;
            self.run_batch(cx);
        }
        Ok(())
    }

    /// The end time of a stage of the event loop iteration: the current time if the iteration has
    /// commands, or else `start`, which saves a clock read.
    fn stage_end<D: Driver>(&self, cx: &Context<'_, D>, start: Nanos) -> Nanos {
        let any = self.requests > 0 || !self.batch.entries.is_empty();
        if any { cx.driver.monotonic() } else { start }
    }

    /// Advances the long tasks that run in steps, and the connections that other shards have
    /// unblocked.
    fn advance_cross_shard<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.cross.is_none() {
            return;
        }
        cx.refresh_settings(); // a command of this turn may have changed them
        if self.cross.as_ref().is_some_and(|cross| !cross.held.is_empty()) {
            self.resume_held_clients(cx);
        }
        if self.cross.as_ref().is_some_and(|cross| !cross.running.is_empty()) {
            self.step_tasks(cx);
        }
        self.advance(cx);
        // Running one connection may make others runnable.
        while let Some(cross) = &mut self.cross {
            if !cross.runnable.is_empty() {
                for key in std::mem::take(&mut cross.runnable) {
                    self.run_queued(cx, key);
                }
            } else if cross.append(cx) {
                self.catch_up(cx);
            } else {
                break;
            }
            self.advance(cx);
        }
        cx.shard.publish_memory_usage();
        if cx.mesh.is_none() {
            self.end_locking(cx);
        }
    }

    /// Drops a single-shard node's locking state once no script or operation uses it, which makes
    /// requests cheaper.
    #[inline(never)]
    fn end_locking<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let Some(cross) = &mut self.cross else { return };
        let holds_slots = cx.shard.routing.as_ref().is_some_and(|routing| !routing.held.is_empty());
        let in_use = holds_slots
            || cx.shard.replica.is_some()
            || self.pause.is_some()
            || self.budget_hold.is_active()
            || self.client_budget.is_tight()
            || !self.scripts.is_empty()
            || !cross.is_unused();
        if in_use || cx.now.mono < cross.next_unused_check {
            return;
        }
        if self.conns.iter().any(Conn::needs_queue) {
            cross.next_unused_check = cx.now.mono.after(CHECK_UNUSED_EVERY);
        } else {
            self.cross = None;
        }
    }

    /// The time up to which keys may expire, if a request from the log waits and must still see them.
    #[inline]
    pub(crate) fn expiry_limit_us(&self) -> Option<u64> {
        self.cross.as_ref()?.home.oldest_waiting_time()
    }

    /// Handles the reply to a command that was forwarded to another shard.
    #[inline]
    pub(crate) fn reply(&mut self, to: ReplyTo, reply: RemoteReply<'_>) {
        if let Some(cross) = &mut self.cross {
            cross.forwarded -= usize::from(!matches!(reply, RemoteReply::Late(_)));
        }
        match reply {
            RemoteReply::Ready(part) => self.replies().fill(to, part),
            RemoteReply::Deferred => self.replies().reply_deferred(to.conn),
            RemoteReply::Late(part) => self.replies().fill_late(to, part),
        }
    }

    /// Requests executed in this event loop iteration.
    pub(crate) fn requests(&self) -> u64 {
        self.requests
    }

    /// Records the stage durations of a finished event loop iteration, and updates the gauges.
    #[inline]
    pub(crate) fn end_turn(&mut self, started: Nanos, ended: Nanos) {
        if self.requests > 0 {
            let [parsed, executed] = self.stage_ends;
            let spent = [
                parsed.since(started),
                executed.since(parsed),
                ended.since(executed),
                ended.since(started),
            ];
            self.stages.record(spent, self.requests);
        }
        (self.requests, self.requests_sent) = (0, 0);
        let stats = &self.stats;
        stats.connections.set(self.clients as u64);
        // No connection resumes in a turn in which others start waiting, so the difference is
        // exact.
        let waited = stats.journal_waiting_connections.get();
        let wait = if self.eviction.is_behind() { 0 } else { self.awaiting_journal.len() as u64 };
        stats.journal_waits.add(wait.saturating_sub(waited));
        stats.journal_waiting_connections.set(wait);
        stats.paused_connections.set(self.paused as u64);
        stats.pooled_buffers.set(self.pool.len() as u64);
        stats.pending_output_bytes.set(self.pending_output as u64);
        let waiting = self.cross.as_ref().map_or(0, |cross| cross.lock_queue.len());
        stats.parked_commands.set(waiting as u64);
    }

    /// Histograms of the durations of the event loop's stages.
    pub(crate) fn stages(&self) -> &StageTimes {
        &self.stages
    }

    /// Counts the server's unfinished work.
    pub(crate) fn outstanding(&self) -> Outstanding {
        let own = Outstanding {
            clients: self.clients,
            paused: self.paused,
            pending_output: self.pending_output,
            busy: self.dirty.len()
                + self.waiting.len()
                + self.long.len()
                + self.blocked.len()
                + self.scripts.len(),
            ..Outstanding::default()
        };
        self.cross.as_ref().map_or(own, |cross| cross.outstanding(own))
    }
}
