//! Scripts that run for longer than one event loop iteration.
//!
//! A long script on this shard's keys is resumed in each iteration, whichever shard serves its
//! client. Meanwhile it locks its slots, or all slots if it may touch any key, and commands for
//! other keys continue. Its changes form one journal batch when it ends. After
//! `busy-reply-threshold`, commands for its slots get BUSY instead of waiting.
//!
//! ```text
//! yields -> takes its locks -> resumes each turn -> replies, releases its locks
//! ```

#![forbid(unsafe_code)]

use driver::Driver;
use shards::blocking::BlockedCommand;
use shards::command::{ConnStats, each_slot, is_function_call, needs_whole_shard, resume_script};
use shards::ids::ClientId;
use shards::multi_shard::{Refused, TaskReply, WaitTime};
use shards::reply::{Mark, Reply};
use shards::script::ScriptRun;
use shards::slow_log::{SlowCommand, TruncatedArgs};
use shards::time::{Nanos, Now};
use store::lock_table::{LockRequest, OpId, SlotSet};

use crate::resp_server::cross_shard::groups::GroupMessage;
use crate::resp_server::cross_shard::in_flight::{
    BusyScript, CrossShard, busy_error, is_busy_with,
};
use crate::resp_server::cross_shard::lock_queue::{Grant, RemoteConn};
use crate::resp_server::output::pubsub::number_of;
use crate::resp_server::{Message, RespServer};
use crate::shard::Context;
use crate::shard::message::{self, ReplyTo};

/// A long-running script that is suspended between two event loop iterations.
pub(in crate::resp_server) struct RunningScript {
    client: RemoteConn,
    reply_to: ReplyTo,
    command: Box<BlockedCommand>,
    run: ScriptRun,
    /// The ID under which the script holds its locks.
    op: OpId,
    slots: Option<LockRequest>,
    /// When the script began. Its commands see this wall clock time for the whole run.
    since: Now,
    waited: WaitTime,
    busy: bool,
}

impl RunningScript {
    /// The script's lock, if commands still wait for it instead of getting BUSY.
    pub(in crate::resp_server) fn blocking_lock(&self) -> Option<(OpId, &LockRequest)> {
        self.slots.as_ref().filter(|_| !self.busy).map(|slots| (self.op, slots))
    }
}

impl RespServer {
    /// Suspends a script that has used up its time slice, and locks its slots.
    pub(in crate::resp_server) fn keep_script<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        reply_to: ReplyTo,
        mut command: Box<BlockedCommand>,
    ) {
        let Some((run, recorded)) = command.script.take() else { return };
        // A single-shard node creates its lock table on demand.
        let (me, now) = (cx.shard.id, cx.now);
        let cross = self.cross.get_or_insert_with(|| CrossShard::new(me, now));
        let op = cross.next_op();
        let (spec, args) = (command.spec, command.args.as_args());
        let session = &mut self.blocked.session;
        session.impersonate(ClientId(0), command.protocol, command.db, command.no_touch);
        let slots = if needs_whole_shard(cx.shard, session, spec, &args) {
            Some(LockRequest::All)
        } else {
            let mut slots = Vec::new();
            each_slot(session, spec, &args, &mut |slot| slots.push(slot));
            SlotSet::new(slots).map(LockRequest::Slots)
        };
        if let Some(slots) = slots.clone() {
            cross.home.seize(op, slots.clone());
            cross.lock_queue.suspend(client);
            cx.shard.store.pins.pin(op, slots.clone(), now.unix_ms());
            if let (Some(recorder), Some(mark)) = (&mut cx.shard.store.recorder, recorded) {
                recorder.hold_since(mark, op, slots);
            }
        }
        self.stats.long_scripts.add(1);
        let (since, waited, busy) = (now, cx.shard.waited, false);
        let script =
            RunningScript { client, reply_to, command, run, op, slots, since, waited, busy };
        self.scripts.push_back(script);
    }

    /// Whether any script is suspended and waiting to be resumed.
    pub(crate) fn runs_script(&self) -> bool {
        !self.scripts.is_empty()
            || self.cross.as_ref().is_some_and(|it| !it.scripts.is_empty() || !it.busy.is_empty())
    }

    /// When the oldest script began that is suspended here, or that this shard coordinates.
    pub(crate) fn oldest_script(&self) -> Option<Nanos> {
        let suspended = self.scripts.iter().map(|script| script.since.mono);
        let coordinated = self.cross.as_ref().and_then(|cross| cross.scripts.first());

        suspended.chain(coordinated.map(|(_, since)| *since)).min()
    }

    /// Whether the lock ID `op` belongs to a suspended script, which releases its locks when it
    /// ends.
    pub(in crate::resp_server) fn is_script(&self, op: OpId) -> bool {
        self.scripts.iter().any(|script| script.op == op)
    }

    /// Resumes each suspended script for one time slice.
    #[inline(never)]
    pub(in crate::resp_server) fn step_scripts<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..self.scripts.len() {
            let Some(mut script) = self.scripts.pop_front() else { return };
            let command = &script.command;
            let session = &mut self.blocked.session;
            session.impersonate(ClientId(0), command.protocol, command.db, command.no_touch);
            session.mode = command.mode;
            let mut node = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
            let began = cx.own_time();
            let now = Now { mono: cx.now.mono, ..script.since };
            cx.shard.waited = script.waited;
            let done = resume_script(cx.shard, session, &mut node, &mut script.run, now);
            cx.shard.waited = WaitTime::default();
            script.command.spent.0 += cx.own_time().since(began).0;
            if done {
                self.end_script(cx, script);
            } else {
                self.cross.iter_mut().for_each(|cross| cross.note_busy(cx, &mut script));
                self.scripts.push_back(script);
            }
            self.apply_effects(cx);
        }
        self.cross.iter_mut().for_each(|cross| cross.note_busy_operations(cx));
        self.refuse_waiting(cx);
    }

    /// Whether [`Self::step_scripts`] has a script to resume, to time, or to reply BUSY for.
    #[inline]
    pub(in crate::resp_server) fn has_long_scripts(&self) -> bool {
        let is_watched = |cross: &CrossShard| !cross.scripts.is_empty() || !cross.busy.is_empty();
        !self.scripts.is_empty() || self.cross.as_ref().is_some_and(is_watched)
    }

    /// Replies BUSY to the commands that wait for hash slots locked by a script that has exceeded
    /// `busy-reply-threshold`.
    fn refuse_waiting<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some(CrossShard { home, lock_queue, busy, .. }) = &mut self.cross
            && !busy.is_empty()
            && let Some((client, waiting, granted)) =
                lock_queue.withdraw(home, |slot| is_busy_with(busy, slot))
        {
            let mut reply = Reply::new(waiting.protocol);
            reply.error(busy_error(busy).as_bytes());
            cx.shard.stats.refused_busy.add(1);
            let command = (waiting.spec, &waiting.args.as_args());
            cx.shard.tap_rejected(command, None, busy_error(busy).as_bytes(), cx.now);
            self.replies().answer_blocked(cx, client, waiting.reply_to, reply);
            self.run_lock_queue(cx, client, Grant::default());
            self.run_granted(cx, granted.into_iter().rev().collect(), None);
        }
        while let Some(cross) = self.cross.as_mut().filter(|cross| !cross.busy.is_empty())
            && let error = busy_error(&cross.busy)
            && let Some((refused, granted)) =
                cross.home.refuse(|slot| is_busy_with(&cross.busy, slot), error)
        {
            match refused {
                Refused::Task(op) => cross.answer_task(cx, op, TaskReply::busy(error)),
                Refused::Part(part) => {
                    cross.notify(cx, part.op.shard, GroupMessage::Returned(part))
                }
            }
            self.run_granted(cx, granted.into_iter().rev().collect(), None);
        }
    }

    fn end_script<D: Driver>(&mut self, cx: &mut Context<'_, D>, script: RunningScript) {
        let RunningScript { client, reply_to, command, run, op, slots, .. } = script;
        self.cross.iter_mut().for_each(|cross| cross.busy.retain(|script| script.op != op));
        let mut reply = Reply::new(command.protocol);
        run.finish(&mut reply);
        self.blocked.session.stands_for = Some((client.shard, number_of(client.conn)));
        let session = &self.blocked.session;
        cx.shard.end_call(command.spec, command.spent, (&reply, Mark::START), cx.now, || {
            let args = TruncatedArgs::of(command.spec, &command.args.as_args());
            SlowCommand::new(session, args, command.spent, cx.now.unix_seconds())
        });
        cx.shard.count_errors_of_scripts();
        if reply.bytes.starts_with(b"-") {
            cx.shard.stats.failed_calls.of(command.spec).add(1);
        }
        if let Some(recorder) = &mut cx.shard.store.recorder {
            recorder.release(op);
        }
        cx.shard.store.pins.unpin(op);
        self.replies().answer_blocked(cx, client, reply_to, reply);
        self.release_lock(cx, op);
        // Only a script with locks has suspended its client.
        if slots.is_some()
            && let Some(cross) = &mut self.cross
        {
            cross.lock_queue.resume(client);
            self.run_lock_queue(cx, client, Grant::default());
        }
    }
}

impl CrossShard {
    /// When a multi-shard script that this shard coordinates exceeds `busy-reply-threshold`,
    /// notifies the shards on which it holds locks.
    fn note_busy_operations<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Self { scripts, operations, busy, .. } = self;
        let threshold = cx.shard.settings.busy_reply_threshold.saturating_mul(1_000_000);
        let is_late = |since: Nanos| threshold > 0 && cx.now.mono.since(since).0 > threshold;
        if !scripts.first().is_some_and(|(_, since)| is_late(*since)) {
            return;
        }
        let mut late = Vec::new();
        scripts.retain(|(number, since)| {
            let Some(started) = operations.get(number) else { return false };
            let held = started.operation.held_by_script();
            if is_late(*since) && !held.is_empty() {
                let is_function = started.operation.commands().any(is_function_call);
                late.push((started.operation.id(), held.to_vec(), is_function));
                return false;
            }
            true
        });
        for (op, locks, is_function) in late {
            for (shard, slots) in locks {
                if shard == cx.shard.id {
                    busy.push(BusyScript { op, slots, is_function });
                } else if let Some(mesh) = &mut cx.mesh {
                    let busy = Message::Busy { op, slots, is_function };
                    mesh.post(shard, message::Message::Resp(busy));
                }
            }
        }
    }

    fn note_busy<D: Driver>(&mut self, cx: &Context<'_, D>, script: &mut RunningScript) {
        let threshold = cx.shard.settings.busy_reply_threshold.saturating_mul(1_000_000);
        let late = threshold > 0 && cx.now.mono.since(script.since.mono).0 > threshold;
        if late && !std::mem::replace(&mut script.busy, true) {
            let (op, is_function) = (script.op, is_function_call(script.command.spec));
            self.busy.extend(script.slots.clone().map(|slots| BusyScript {
                op,
                slots,
                is_function,
            }));
        }
    }
}
