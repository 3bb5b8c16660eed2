//! Drives multi-shard operations, both as coordinator and as participant.
//!
//! Connects the state machines of `shards::multi_shard` to the channels between shards.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};
use shards::command::{ConnStats, count_error_in_transaction, count_operation, run_local};
use shards::effects::{AuditEntry, AuditedClient, Effects, Slow};
use shards::ids::{ShardId, SlotId};
use shards::multi_shard::{
    Granted, MultiShardOp, Outcome, RunningTask, ShardTask, Step, TaskReply, WaitTime,
};
use shards::time::Nanos;
use store::fault;
use store::lock_table::{OpId, SlotSet};

use super::in_flight::{CrossShard, StartedOperation};
use super::lock_queue::RemoteConn;
use crate::resp_server;
use crate::resp_server::RespServer;
use crate::resp_server::blocking::reservations::Holder;
use crate::resp_server::conn::{Conn, Reason};
use crate::resp_server::output::export::is_export;
use crate::resp_server::output::pubsub::{key_of, number_of};
use crate::shard::Context;
use crate::shard::message::Message;

/// Maximum number of steps of long, incrementally executed tasks per event loop iteration.
const LONG_STEPS: usize = 8;
/// Number of per-shard parts from which a multi-shard operation counts as large. Such an operation
/// leaves megabytes of freed memory in the allocator when it ends.
const MANY_PARTS: usize = 4_096;

/// Logs an administrative command. A shard's log lines go through a queue that never blocks.
fn write_audit_line(entry: &AuditEntry) {
    let (user, peer) = match &entry.client {
        AuditedClient::Known { user, peer } => (user.as_str(), *peer),
        AuditedClient::Remote { .. } => ("(disconnected)", None),
    };
    let client = peer.map(tracing::field::display);

    tracing::info!(target: "audit", user, client, db = entry.db.0, "{}", entry.command);
}

impl RespServer {
    /// Advances all operations until they need a message from another shard.
    #[inline(always)]
    pub(crate) fn advance<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.cross.as_ref().is_some_and(CrossShard::can_advance) {
            self.advance_all(cx);
        }
    }

    #[inline(never)]
    fn advance_all<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        loop {
            let Some(cross) = &mut self.cross else { return };
            if let Some(message) = cross.own_messages.pop_front() {
                self.on_group_message(cx, message);
            } else if let Some((number, step)) = cross.steps.pop_front() {
                self.take_step(cx, number, step);
            } else if let Some(task) = cross.own_tasks.pop_front() {
                self.catch_up(cx); // its script may just have been announced
                self.task_arrived(cx, task);
            } else if let Some((number, reply)) = cross.local_replies.pop_front() {
                let me = cx.shard.id;
                cross.answered(me, number, reply, cx.now.mono);
            } else if let Some(key) = cross.offers.pop_front() {
                self.blocking().keys_offered(cx, key);
            } else if let Some(reservation) = cross.ended_reservations.pop() {
                self.end_reservation(cx, reservation);
            } else {
                return;
            }
            self.apply_effects(cx);
        }
    }

    fn take_step<D: Driver>(&mut self, cx: &mut Context<'_, D>, number: u64, step: Step) {
        if cx.shard.has_hooks {
            let view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
            cx.shard.report_script_events(&view, None, cx.now);
        }
        let Some(cross) = &mut self.cross else { return };
        if cx.shard.taps.is_active()
            && let Some(tap) = cross.operations.get(&number).and_then(|it| it.tap.as_ref())
        {
            tap.report_script_calls(cx.shard, cx.now);
        }
        if let Step::Go(tasks) | Step::Lock(tasks) = &step
            && cx.shard.partition.key_shards() > 1
            && tasks.iter().any(|(_, task)| task.lock.is_some())
        {
            cx.mesh.iter_mut().for_each(|mesh| mesh.log.close_gate(cx.now.mono));
        }
        let (tasks, done) = match step {
            Step::Go(tasks) => (tasks, false),
            Step::Lock(tasks) => return cross.outgoing.request_locks(tasks),
            Step::Done(tasks, mut changes) => {
                if let Some(recorder) = &mut cx.shard.store.recorder {
                    recorder.join(&mut changes);
                }
                (tasks, true)
            }
        };
        for (shard, task) in tasks {
            if shard == cx.shard.id {
                cross.own_tasks.push_back(task);
            } else {
                cross.departing.push((shard, task));
            }
        }
        if done && let Some(started) = cross.operations.remove(&number) {
            if let Ok(at) = cross.scripts.binary_search_by_key(&number, |(number, _)| *number) {
                cross.scripts.remove(at);
            }
            self.finish(cx, *started);
        }
    }

    /// Runs this shard's part of a multi-shard operation, or queues it until its hash slot locks
    /// are granted.
    pub(in crate::resp_server) fn task_arrived<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        task: ShardTask,
    ) {
        let Some(cross) = &mut self.cross else { return };
        if task.lock.is_some() && cx.shard.partition.key_shards() > 1 {
            cx.mesh.iter_mut().for_each(|mesh| mesh.log.count_lock());
        }
        if let Some(task) = cross.home.submit(task, cx.now) {
            self.run_task(cx, RunningTask::from(task));
        }
    }

    /// Runs one step of this shard's part of a multi-shard operation, and then any work that is
    /// unblocked if it releases its locks.
    fn run_task<D: Driver>(&mut self, cx: &mut Context<'_, D>, first: RunningTask) {
        let ended = self.step_task(cx, first);
        self.run_granted(cx, Vec::new(), ended);
    }

    /// Releases the lock of `op` and runs the work that was waiting for it.
    pub(in crate::resp_server) fn release_lock<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        op: OpId,
    ) {
        self.run_granted(cx, Vec::new(), Some(op));
    }

    /// Releases the lock of the operation `ended`, if any. Then runs the work in `ready`, whose
    /// locks have been granted, last element first, and any work that further releases unblock.
    pub(in crate::resp_server) fn run_granted<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut ready: Vec<Granted>,
        mut ended: Option<OpId>,
    ) {
        loop {
            if let Some(op) = ended {
                self.blocking().serve_under_lock(cx, Holder::Ending(op));
            }
            if let (Some(op), Some(cross)) = (ended, &mut self.cross) {
                // The first waiter in the queue is popped first.
                ready.extend(cross.home.release(op).into_iter().rev());
                cross.busy.retain(|script| script.op != op);
            }
            ended = match ready.pop() {
                Some(Granted::Task(task)) => self.step_task(cx, RunningTask::from(task)),
                Some(Granted::Part(part)) => self.step_part(cx, part),
                // The script is already running.
                Some(Granted::Command(op)) if self.is_script(op) => None,
                Some(Granted::Command(op))
                    if self.cross.as_ref().is_some_and(|it| it.standby == Some(op)) =>
                {
                    cx.apply_deferred();
                    Some(op)
                }
                Some(Granted::Command(op)) => {
                    let snapshot = self.cross.as_mut().map(|cross| &mut cross.snapshot);
                    if snapshot
                        .and_then(|requested| requested.take_if(|requested| *requested == op))
                        .is_some()
                    {
                        cx.step_snapshot();
                    } else if !self.slot_lock_granted(cx, op) {
                        self.run_waiting(cx, op);
                    }
                    Some(op)
                }
                None => return self.apply_effects(cx),
            };
        }
    }

    /// Runs one step of this shard's part of a multi-shard operation. Returns the operation whose
    /// locks are to be released, if any.
    fn step_task<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut running: RunningTask,
    ) -> Option<OpId> {
        self.refresh_hooks(cx);
        if running.wants_reply {
            let conn = key_of(running.connection());
            self.blocked.note_lock(RemoteConn { shard: running.op.shard, conn });
        }
        if cx.is_clock_stale() && cx.shard.partition.key_shards() == 1 {
            cx.refresh_wall_clock();
        }
        let (cross, mut now) = (self.cross.as_mut()?, cx.now);
        if let Some(limit) = cross.home.oldest_waiting_time().filter(|_| running.is_watch()) {
            now.wall_us = now.wall_us.min(limit);
        }
        if cx.shard.partition.key_shards() > 1 {
            running.record_grant(|| cx.driver.now());
        }
        let mut view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        self.requests += running.commands();
        if !running.step(cx.shard, &mut cross.remote_session, &mut view, now) {
            cross.running.push_back(running);
            return None;
        }
        let (op, release) = (running.op, running.release);
        if running.wants_reply && !release {
            // The search for elements must not expire a key within the operation.
            let turn = cx.now;
            cx.now = running.clock(turn);
            self.blocking().serve_under_lock(cx, Holder::Keeping(op));
            cx.now = turn;
        }
        if let Some(cross) = self.cross.as_mut().filter(|_| running.wants_reply) {
            cross.answer_task(cx, op, running.into_answer());
        }
        release.then_some(op)
    }

    /// Requests the lock of a slot for a snapshot. The snapshot queues like a command, since
    /// polling might never find a contended slot free.
    pub(crate) fn wait_for_slot(&mut self, slot: SlotId) {
        let Some(cross) = self.cross.as_mut().filter(|cross| cross.snapshot.is_none()) else {
            return;
        };
        let op = cross.next_op();
        let Some(slots) = SlotSet::new(vec![slot]) else { return };
        if cross.home.lock(op, slots) {
            // The slot has been released meanwhile. The next turn continues the snapshot.
            cross.home.release(op);
        } else {
            cross.snapshot = Some(op);
        }
    }

    /// Requests the lock of all slots for the batches of a standby, unless no slot is locked.
    pub(crate) fn wait_for_all_slots(&mut self) -> bool {
        let Some(cross) = self.cross.as_mut().filter(|cross| !cross.home.is_idle()) else {
            return false;
        };
        let op = cross.next_op();
        let is_free = cross.home.lock_all_in_order(op);
        if is_free {
            cross.home.release(op);
        }
        cross.standby = (!is_free).then_some(op);
        !is_free
    }

    /// Runs one step each of up to `LONG_STEPS` long-running parts of multi-shard operations.
    #[inline(never)]
    pub(in crate::resp_server) fn step_tasks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let steps = self.cross.as_ref().map_or(0, |cross| cross.running.len().min(LONG_STEPS));
        for _ in 0..steps {
            if let Some(running) = self.cross.as_mut().and_then(|cross| cross.running.pop_front()) {
                self.run_task(cx, running);
            }
        }
    }

    /// Completes a multi-shard operation that this shard coordinates, and replies to its client.
    fn finish<D: Driver>(&mut self, cx: &mut Context<'_, D>, started: StartedOperation) {
        let StartedOperation {
            operation, client, conn: key, silent, specs, watch, timer, tap, ..
        } = started;
        if operation.parts() >= MANY_PARTS {
            self.stats.large_operations.add(1);
        }
        let is_dump = specs.is_empty() && operation.commands().next().is_some_and(is_export);
        let mut conn = self.conns.take_if(key, |conn| conn.closing.is_none());
        let mut outcome = self.outcome(cx, operation, key, conn.as_deref_mut());
        if is_dump {
            return self.exports().dump_started(cx, client, conn, outcome.reply);
        }
        count_operation(cx.shard, &specs, &outcome.reply);
        if let Some(mut waits) =
            conn.take_if(|conn| !self.blocking().settle_wait(cx, conn, &mut outcome.reply))
        {
            let ended = std::mem::take(&mut waits.ended);
            let is_paused = waits.paused;
            self.conns.put(waits);
            if ended {
                self.peer_ended(cx, key);
            } else if is_paused {
                self.limit_input(cx, key);
            }
            return;
        }
        for &(index, mark) in &outcome.failed {
            // The first of `specs` is EXEC.
            if let Some((spec, error)) = specs.get(index + 1).zip(outcome.reply.error_since(mark)) {
                count_error_in_transaction(cx.shard, spec, error);
            }
        }
        if let Some(timer) = timer {
            timer.stop(cx.shard, cx.driver.monotonic(), &outcome.reply, cx.now);
        }
        if let Some(tap) = tap {
            tap.finish(cx.shard, &outcome, cx.driver.monotonic(), cx.now);
        }
        if outcome.broken {
            cx.shard.stats.transactions_broken.add(1);
        }
        let Some(mut conn) = conn else {
            // The client has disconnected.
            cx.shard.forget_watches(client, &watch);
            store::pace::free(watch);
            return;
        };
        if conn.reply.bytes.capacity() == 0 {
            conn.reply.bytes = self.pool.take();
        }
        if !silent {
            conn.reply.append(outcome.reply);
        }
        // A HELLO in the transaction may have changed the protocol.
        conn.reply.protocol = conn.session.protocol;
        if outcome.closes {
            conn.closing = Some(Reason::Killed);
        }
        self.replies().reopen(&mut conn);
        conn.send.enlist(key, &mut self.dirty);
        self.conns.put(conn);
        self.charge_long_replies(cx, key);
        store::pace::free(watch);
    }

    fn outcome<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        operation: MultiShardOp,
        key: ConnKey,
        conn: Option<&mut Conn>,
    ) -> Outcome {
        let Some(cross) = &mut self.cross else {
            unreachable!("operations need cross-shard state")
        };
        let session = match conn {
            Some(conn) => &mut conn.session,
            None => {
                cross.remote_session.connection = number_of(key);
                &mut cross.remote_session
            }
        };
        let mut view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        let (shard, now) = (&mut *cx.shard, operation.clock(cx.now));
        shard.waited = operation.waited();
        let outcome = operation.finish(&mut |spec, args, reply| {
            run_local(shard, session, &mut view, spec, args, now, reply)
        });
        shard.waited = WaitTime::default();
        outcome
    }

    /// Forwards SLOWLOG entries: first to the client's shard, which adds the client's address and
    /// name, then to shard 0, which keeps the log.
    #[inline(never)]
    fn forward_slow_log<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for mut slow in std::mem::take(&mut cx.shard.effects.slow) {
            if let Slow::Warning(text) = &slow {
                tracing::warn!("{text}");
                continue;
            }

            let mut to = ShardId(0);
            if let Slow::Command(command) = &mut slow
                && let Some((shard, connection)) = command.client_at
            {
                if shard == cx.shard.id {
                    command.client_at = None;
                    if let Some(conn) = self.conns.get(key_of(connection)) {
                        (command.peer, command.name) =
                            (conn.session.peer, conn.session.labels().logged_name());
                    }
                } else {
                    to = shard;
                }
            }
            if let Slow::Audit(entry) = &mut slow {
                to = cx.shard.id;
                if let AuditedClient::Remote { shard, connection } = entry.client {
                    to = shard;
                    if shard == cx.shard.id
                        && let Some(conn) = self.conns.get(key_of(connection))
                    {
                        entry.client = AuditedClient::of(&conn.session);
                    }
                }

                if to == cx.shard.id || cx.mesh.is_none() {
                    write_audit_line(entry);
                    continue;
                }
            }
            match &mut cx.mesh {
                Some(mesh) if to != cx.shard.id => {
                    mesh.post(to, Message::Resp(resp_server::Message::Slow(slow)));
                }
                _ => cx.shard.log_slow(slow),
            }
        }
    }

    /// Names the user of a closing connection in its audit entries that are not written yet.
    pub(in crate::resp_server) fn name_audited_client<D: Driver>(
        cx: &mut Context<'_, D>,
        key: ConnKey,
        conn: &Conn,
    ) {
        let own_shard = cx.shard.id;

        for slow in &mut cx.shard.effects.slow {
            if let Slow::Audit(entry) = slow
                && let AuditedClient::Remote { shard, connection } = entry.client
                && shard == own_shard
                && connection == number_of(key)
            {
                entry.client = AuditedClient::of(&conn.session);
            }
        }
    }

    /// Posts all pending messages to other shards.
    #[inline(always)]
    pub(in crate::resp_server) fn post_messages<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if !cx.shard.effects.slow.is_empty() {
            self.forward_slow_log(cx);
        }
        if let Some(cross) = &mut self.cross {
            cross.post_all(cx);
        }
    }
}

impl CrossShard {
    /// Whether [`RespServer::advance`] has work.
    #[inline(always)]
    fn can_advance(&self) -> bool {
        let steps = self.own_messages.len() | self.steps.len() | self.own_tasks.len();
        steps | self.local_replies.len() | self.offers.len() | self.ended_reservations.len() != 0
    }

    /// Passes the result of one shard's part of a multi-shard operation to that operation,
    /// `number`, which this shard coordinates.
    pub(in crate::resp_server) fn answered(
        &mut self,
        from: ShardId,
        number: u64,
        reply: TaskReply,
        now: Nanos,
    ) {
        let Some(started) = self.operations.get_mut(&number) else { return };
        if self.waits.get(&started.conn).is_some_and(|wait| wait.has_client_left(now)) {
            started.operation.cancel_pop();
        }

        let step = started.operation.task_reply(from, reply);
        self.steps.push_back((number, step));
    }

    /// Sends the result of this shard's part of the multi-shard operation `op` to the shard that
    /// coordinates it.
    pub(in crate::resp_server) fn answer_task<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        op: OpId,
        mut sub_reply: TaskReply,
    ) {
        if fault::is_active("parts_journaled_separately")
            && let Some(recorder) = &mut cx.shard.store.recorder
        {
            recorder.join(&mut sub_reply.changes);
        }
        if op.shard == cx.shard.id {
            self.local_replies.push_back((op.number, sub_reply));
        } else if let Some(mesh) = &mut cx.mesh {
            let mut packer = mesh.packer();
            let sub_reply = resp_server::Message::TaskReply(
                op,
                sub_reply.map(|reply| packer.task_reply(reply)),
            );
            mesh.post(op.shard, Message::Resp(sub_reply));
        }
    }

    #[inline]
    fn post_all<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.append(cx);
        let Some(mesh) = &mut cx.mesh else { return };
        if !self.remote_batches.is_empty() {
            self.return_batches(mesh);
        }

        if cx.shard.effects.has_posts() || !self.departing.is_empty() {
            self.post_effects_and_tasks(cx);
        }
    }

    #[inline(never)]
    fn post_effects_and_tasks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(mesh) = &mut cx.mesh else { return };
        let mut post = |shard, message| mesh.post(shard, Message::Resp(message));
        // Unwatch messages must precede the tasks: a client may UNWATCH and WATCH again in one
        // turn. The reverse order cannot occur, since WATCH blocks the client until it is answered.
        let Effects {
            close: _,
            unblock: _,
            ready: _,
            publish: _,
            blocked: _,
            unwatch,
            unsubscribe,
            evict,
            learnt,
            slow: _, // already forwarded
            log: _,
            notices: _,
        } = &mut cx.shard.effects;
        for script in learnt.drain(..) {
            let others = (0..cx.shard.partition.shards()).map(ShardId);
            for shard in others.filter(|shard| *shard != cx.shard.id) {
                post(shard, resp_server::Message::Learn(script.clone()));
            }
        }
        for (shard, client) in unwatch.drain(..) {
            post(shard, resp_server::Message::ForgetClient(client));
        }
        for (shard, unsubscribed) in unsubscribe.drain(..) {
            post(shard, resp_server::Message::Unsubscribe(unsubscribed));
        }
        for shard in evict.drain(..) {
            post(shard, resp_server::Message::Evict);
        }
        for (shard, task) in self.departing.drain(..) {
            let task = mesh.packer().task(task);
            mesh.post(shard, Message::Resp(resp_server::Message::Task(task)));
        }
    }
}
