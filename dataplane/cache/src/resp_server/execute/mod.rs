//! Executes a batch: phases of prefetching, then each command in the order of arrival.

#![forbid(unsafe_code)]

pub(super) mod batch;
mod direct;
pub(super) mod eviction;
pub(super) mod node_view;
pub(super) mod pause;
pub(super) mod prefetch;
mod read_sets;
pub(super) mod scripts;
pub(super) mod slots;
pub(super) mod throttle;

use shards::command::{CommandSpec, ConnStats, Flow, Group, STEP_ENTRIES, dispatch};
use shards::effects::Slow;

use super::RespServer;
use super::blocking::blocked::WaitEnd;
use super::blocking::reservations::Holder;
use super::conn::{Conn, Gate, Reason};
use crate::shard::Context;
use batch::{Batch, BatchEntry, CHUNK, Source};
use driver::{ConnKey, Driver};
use node_view::traffic;

#[inline]
fn chunk_of(queue: &mut [BatchEntry], n: usize) -> &mut [BatchEntry] {
    let end = queue.len().min((n + 1) * CHUNK);
    &mut queue[n * CHUNK..end]
}

/// Maximum number of steps of incremental operations per event loop iteration: about 200 us.
const LONG_STEPS: usize = 8;
/// How often the clock is read for one command. The parts in the log may be long, too, and other
/// shards could keep adding some.
const MAX_CLOCK_CATCH_UPS: usize = 8;

impl RespServer {
    /// Executes the current batch and clears it.
    #[inline]
    pub(super) fn run_batch<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if !self.batch.entries.is_empty() || !self.batch.from_unread.is_empty() {
            self.execute_batch(cx);
        }
    }

    #[inline(never)]
    fn execute_batch<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.cross.as_ref().is_some_and(|cross| !cross.remote_batches.is_empty()) {
            cx.refresh_clock(); // their clients may have sent them after this turn began
        }
        let turn_time = cx.now.mono;
        self.check_pause(cx); // another shard may have started a pause
        self.refresh_hooks(cx);
        cx.refresh_reads();
        self.catch_up(cx);
        let spare = self.spare_batch.take().unwrap_or_default();
        let mut batch = std::mem::replace(&mut self.batch, spare);
        if !batch.large_requests.is_empty() {
            for large in batch.large_requests.drain(..) {
                cx.shard.log_slow(Slow::Command(Box::new(large)));
            }
        }
        if cx.needs_read_sets() {
            self.record_reads(cx, &batch);
        }
        if self.must_note_pops(&batch) {
            self.note_pops(cx, &mut batch);
        }
        let mut queue = std::mem::take(&mut batch.entries);
        if queue.len() > 1 {
            self.execute_chunks(cx, &batch, &mut queue);
        } else {
            // Prefetching gains nothing for a single request.
            self.execute_until(cx, &batch, &queue, 0, queue.len());
        }
        cx.now.mono = turn_time;
        batch.entries = queue;
        for key in &batch.from_unread {
            self.forget_executed(*key);
        }
        self.requests += batch.entries.len() as u64;
        self.stats.batches.add(1);
        batch.clear();
        self.spare_batch = Some(std::mem::replace(&mut self.batch, batch));

        while let Some(key) = self.overfull.pop() {
            self.drop_input(cx, key);
        }
        self.advance(cx);
    }

    /// Gives the next command the current time, if long work has preceded it. The caller must restore
    /// the turn's monotonic time after its commands.
    #[inline(always)]
    pub(super) fn follow_clock<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.is_clock_stale() {
            self.advance_clock(cx);
        }
    }

    #[cold]
    fn advance_clock<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..MAX_CLOCK_CATCH_UPS {
            cx.refresh_clock();
            self.catch_up(cx);

            if !cx.is_clock_stale() {
                break;
            }
        }
    }

    /// Executes a batch of Redis requests in chunks, with CPU cache prefetching: while one chunk
    /// runs, the key entries of the next chunk and the hash table buckets of the one after that are
    /// prefetched.
    #[inline(never)]
    fn execute_chunks<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        queue: &mut [BatchEntry],
    ) {
        let chunks = queue.len().div_ceil(CHUNK);
        let mut at = 0;
        for n in 0..chunks + 2 {
            if n < chunks {
                self.prefetcher.prefetch_index(cx.shard, chunk_of(queue, n));
            }
            if (1..=chunks).contains(&n) {
                self.prefetcher.prefetch_entries(cx.shard, chunk_of(queue, n - 1));
            }
            if n >= 2 {
                let end = queue.len().min((n - 1) * CHUNK);
                at = self.execute_until(cx, batch, queue, at, end);
            }
        }
    }

    /// Executes the batch's requests from index `at` to `end`, or slightly beyond. Returns the
    /// index of the next request.
    fn execute_until<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        queue: &[BatchEntry],
        mut at: usize,
        end: usize,
    ) -> usize {
        while at < end {
            self.follow_clock(cx);

            let first = at;
            at += match self.cross {
                None => self.execute_here(cx, batch, &queue[at..end]),
                Some(_) if cx.shard.replica.is_some() => {
                    self.execute_on_replica(cx, batch, &queue[at..], end - at)
                }
                // May run past `end`: remote requests need no prefetch.
                Some(_) => match self.direct_requests(cx, batch, &queue[at..end]) {
                    0 => self.execute_anywhere(cx, batch, &queue[at..], end - at),
                    count => self.execute_here(cx, batch, &queue[at..at + count]),
                },
            };
            self.apply_effects(cx);

            if self.client_budget.is_enabled() {
                self.charge_long_replies(cx, batch.origins[queue[first].origin as usize].conn);
            }
        }
        at
    }

    /// Like [`Self::execute_anywhere`], with the shorter paths for a replica's reads.
    #[inline(never)]
    fn execute_on_replica<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
        max: usize,
    ) -> usize {
        let mut taken = self.execute_clean_reads(cx, batch, &entries[..max]);
        if taken == 0 {
            taken = self.group_received_reads(cx, batch, entries);
        }
        if taken == 0 { self.execute_anywhere(cx, batch, entries, max) } else { taken }
    }

    /// Drops the part of a connection's buffered input whose requests have been executed.
    #[inline]
    fn forget_executed(&mut self, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        let consumed = std::mem::take(&mut conn.consumed);
        conn.input.compact(consumed);
        if conn.input.unread.is_empty() {
            let buffer = std::mem::take(&mut conn.input.unread);
            self.pool.put(buffer);
        }
    }

    /// Executes one client's leading requests without routing them, stopping after any that affects
    /// other clients, has a long reply or takes long. Returns how many were executed.
    fn execute_here<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let number = entries[0].origin;
        let origin = &batch.origins[number as usize];
        let Some(mut conn) = self.replies().take_client(origin.conn) else { return 1 };
        let bytes = batch.bytes(origin.source, cx.driver, &conn.input.unread);
        let charge_at = self.client_budget.next_charge(&conn);
        let mut done = 0;
        for entry in entries.iter().take_while(|entry| entry.origin == number) {
            done += 1;
            if entry.fault != 0 {
                conn.fail_in_order(batch.fault_of(entry));
                break;
            }
            let spec = entry.spec;
            // Only these commands read the connection's statistics.
            let needs_stats =
                spec.is_some_and(|spec| matches!(spec.group, Group::Server | Group::Connection));
            let mut view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
            if needs_stats {
                view.own = traffic(&conn, cx.driver);
            }

            let args = batch.args(entry, bytes);
            let (session, reply) = (&mut conn.session, &mut conn.reply);
            let flow = dispatch(cx.shard, session, &mut view, spec, &args, cx.now, reply);
            if !matches!((&flow, &conn.gate), (Flow::Done, Gate::Open)) {
                self.apply_flow(cx, &mut conn, spec, flow);
                break;
            }
            if cx.shard.collect_effects()
                || conn.reply.bytes.len() >= charge_at && conn.has_long_replies()
                || cx.is_clock_stale()
            {
                break;
            }
        }
        conn.send.enlist(origin.conn, &mut self.dirty);
        self.put_back(cx, conn);
        done
    }

    /// Executes or forwards one client's leading requests on a multi-shard node. Returns how many
    /// were taken: at most `max`, unless they are grouped into one multi-shard operation.
    #[inline(never)]
    fn execute_anywhere<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
        max: usize,
    ) -> usize {
        let number = entries[0].origin;
        if let Source::Remote(place) = batch.origins[number as usize].source {
            return self.execute_remote_run(cx, place, &entries[..max]);
        }
        let key = batch.origins[number as usize].conn;
        let Some(mut conn) = self.replies().take_client(key) else { return 1 };
        // Moved out of the connection, since the requests may borrow from this buffer.
        let unread = std::mem::take(&mut conn.input.unread);
        let charge_at = self.client_budget.next_charge(&conn);
        let (mut done, mut last) = (0, None);
        while done < max && entries[done].origin == number && entries[done].fault == 0 {
            let pipelined = self.pipeline_received(cx, &mut conn, &unread, batch, &entries[done..]);
            if pipelined > 0 {
                done += pipelined;
                break;
            }
            let entry = &entries[done];
            let routed = self.route(cx, &mut conn, &unread, batch, entry);
            done += 1;
            if !routed.continues() || !conn.gate.is_open() || cx.shard.collect_effects() {
                last = Some((entry.spec, routed));
                break;
            }
            if conn.reply.bytes.len() >= charge_at && conn.has_long_replies() || cx.is_clock_stale()
            {
                break;
            }
        }
        conn.input.unread = unread;
        if let Some((spec, routed)) = last {
            self.after_route(cx, &mut conn, spec, routed);
        } else if done == 0 {
            conn.fail_in_order(batch.fault_of(&entries[0]));
            done = 1;
        }
        conn.send.enlist(key, &mut self.dirty);
        self.put_back(cx, conn);
        done
    }

    /// Applies a command's effect on its connection ([`Flow`]), such as blocking or closing it.
    pub(super) fn apply_flow<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        spec: Option<&'static CommandSpec>,
        flow: Flow,
    ) {
        let was_barrier = matches!(conn.gate, Gate::Barrier);
        match flow {
            Flow::Done if was_barrier => {
                conn.gate = Gate::Open;
                conn.parse_later(&mut self.waiting);
            }
            Flow::Done => {}
            Flow::Close => {
                let quits = spec.is_some_and(|spec| spec.name.ends_with("quit"));
                conn.closing = Some(if quits { Reason::Quit } else { Reason::Killed });
                // The socket may linger, but other clients must see this one as gone.
                shards::command::leave(cx.shard, &mut conn.session);
            }
            Flow::Pending(op) => {
                conn.gate = Gate::Long(Box::new(op));
                self.long.push_back(conn.key);
            }
            Flow::Blocked => self.block(cx, conn),
            Flow::Export(framing) => self.exports().export(cx, conn, spec, framing),
            Flow::Paused => {
                self.follow_pause(cx);
                self.apply_flow(cx, conn, spec, Flow::Done);
            }
        }
    }

    /// Runs one step each of up to `LONG_STEPS` long commands that span several event loop
    /// iterations, round-robin.
    #[inline(never)]
    pub(super) fn step_long<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..self.long.len().min(LONG_STEPS) {
            let Some(key) = self.long.pop_front() else { return };
            let Some(mut conn) = self.conns.take(key) else { continue };
            if conn.closing.is_none()
                && let Gate::Long(op) = &mut conn.gate
            {
                if conn.ended {
                    op.stop_waiting(cx.now);
                }
                let out = conn.order.buffer(&mut conn.reply);
                let (began, mark) = (cx.own_time(), out.mark());
                let done = op.step(cx.shard, cx.now, STEP_ENTRIES, out);
                if let Some(underway) = &mut conn.session.underway {
                    underway.took.0 += cx.own_time().since(began).0;
                }
                if done {
                    if let (Some(slow), Some(spec)) =
                        (conn.session.underway.take(), conn.session.last_command)
                    {
                        cx.shard.end_call(spec, slow.took, (out, mark), cx.now, || *slow);
                    }
                    self.replies().reopen(&mut conn);
                    conn.send.enlist(key, &mut self.dirty);
                } else {
                    self.long.push_back(key);
                }
            }
            self.conns.put(conn);
        }
    }

    /// Applies the last command's side effects on other clients, such as delivering Pub/Sub
    /// messages and invalidations.
    #[inline(always)]
    pub(super) fn apply_effects<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.collect_effects() {
            self.apply_collected_effects(cx);
        }
    }

    #[inline(never)]
    fn apply_collected_effects<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.close_killed(cx);
        self.unblock_some(cx);
        self.pushes().send_publications(cx);
        self.blocking().serve_blocked(cx, Holder::None);
        self.pushes().send_notices(cx);
    }

    fn unblock_some<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for (client, error) in std::mem::take(&mut cx.shard.effects.unblock) {
            let conn = self.conns.iter().find(|conn| conn.session.id == client);
            let Some((key, place)) = conn.map(|conn| (conn.key, conn.waits_at())) else { continue };
            let end = if error { WaitEnd::Unblocked } else { WaitEnd::TimedOut };
            self.blocking().unblock(cx, key, place, end);
        }
    }

    fn close_killed<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.effects.close.is_empty() {
            return; // avoids scanning all connections
        }
        let killed = std::mem::take(&mut cx.shard.effects.close);
        let doomed = self.conns.iter().filter(|conn| killed.contains(&conn.session.id));
        for key in doomed.map(|conn| conn.key).collect::<Vec<_>>() {
            self.close(cx, key, Reason::Killed);
        }
    }
}
