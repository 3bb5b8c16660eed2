//! Reads the operation log, runs the parts of groups, and completes this shard's own groups.
//!
//! Connects `shards::multi_shard::Group` to the log and to the channels between shards. Parts reach
//! their shards through the log, and everything later travels by message.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::Driver;
use shards::command::ConnStats;
use shards::ids::ShardId;
use shards::multi_shard::{Granted, Group, Part, PartState, Progress};
use shards::reply::Reply;
use shards::time::Nanos;
use store::fault;
use store::lock_table::OpId;

use super::in_flight::CrossShard;
use crate::resp_server::blocking::reservations::Holder;
use crate::resp_server::conn::Reason;
use crate::resp_server::execute::scripts::RunningScript;
use crate::resp_server::output::pubsub::key_of;
use crate::resp_server::replica::groups::requeue_reads;
use crate::resp_server::{Message, RespServer};
use crate::shard::{Context, message};

/// Age from which an operation with a script counts as a long script.
const LONG_OPERATION: Nanos = Nanos(2 * Nanos::MILLISECOND.0);

/// A message about a group, after its entry in the log.
#[derive(Debug)]
pub enum GroupMessage {
    /// A part returns to its coordinator.
    Returned(Box<Part>),
    /// The receiver runs this part, since all parts have their locks.
    Run(Box<Part>),
    /// The receiver refuses the group's part with this error if it still waits, and releases its lock.
    Withdraw(OpId, &'static str),
    /// The receiver releases the group's lock.
    Release(OpId),
}

impl CrossShard {
    /// Sends a message about a group, to this shard or another one.
    pub(in crate::resp_server) fn notify<D>(
        &mut self,
        cx: &mut Context<'_, D>,
        to: ShardId,
        message: GroupMessage,
    ) {
        let Some(mesh) = cx.mesh.as_mut().filter(|_| to != cx.shard.id) else {
            return self.own_messages.push_back(message);
        };

        let unsent = match message {
            GroupMessage::Returned(part) => {
                mesh.return_part(part).err().map(GroupMessage::Returned)
            }
            message => Some(message),
        };
        if let Some(message) = unsent {
            mesh.post(to, message::Message::Resp(Message::Group(message)));
        }
    }

    /// Appends the groups and lock requests that may go. Returns whether there were any.
    #[inline(always)]
    pub(in crate::resp_server) fn append<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> bool {
        self.outgoing.has_unappended() && self.append_queued(cx)
    }

    #[inline(never)]
    fn append_queued<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> bool {
        let may_reserve = cx.may_reserve_position();
        cx.end_batch(); // another shard may journal a client's next write at once
        cx.mesh.as_mut().is_some_and(|mesh| {
            self.outgoing.append(mesh, (cx.shard, cx.node), (&*cx.driver, cx.now.mono), may_reserve)
        })
    }

    /// Updates what the other shards know about this one's scripts and locks. `suspended` are the
    /// scripts of a single shard that have yielded.
    #[inline]
    pub(in crate::resp_server) fn announce_scripts<D>(
        &mut self,
        cx: &mut Context<'_, D>,
        suspended: &VecDeque<RunningScript>,
    ) {
        let needs_review = cx.mesh.as_ref().is_some_and(|mesh| mesh.log.needs_review());
        if needs_review
            || !suspended.is_empty()
            || self.own_scripts.is_long
            || !self.busy.is_empty()
        {
            self.review_claims(cx, suspended);
        }
    }

    #[inline(never)]
    fn review_claims<D>(&mut self, cx: &mut Context<'_, D>, suspended: &VecDeque<RunningScript>) {
        let Some(mesh) = &mut cx.mesh else { return };
        let now = cx.now.mono;
        mesh.log.review_claim(now, || {
            !suspended.is_empty()
                || self.lock_queue.has_script()
                || self.operations.values().any(|started| started.may_run_script())
        });
        mesh.log.review_gate(now, self.home.is_idle(), || {
            self.operations.values().any(|started| started.operation.has_locks())
        });
        self.claim_review = mesh.log.next_review();
        let is_old = |since: Nanos| now.since(since) > LONG_OPERATION;
        let is_long = !suspended.is_empty()
            || !self.busy.is_empty()
            || mesh.log.claimed_until().is_some()
                && self.scripts.first().is_some_and(|it| is_old(it.1));
        let old = self.scripts.iter().take_while(|(_, since)| is_long && is_old(*since));
        let operations =
            old.filter_map(|(number, _)| Some(&self.operations.get(number)?.operation));
        let locks = operations
            .flat_map(|it| it.held_by_script().iter().map(move |(_, lock)| (it.id(), lock)))
            .chain(suspended.iter().filter_map(RunningScript::blocking_lock))
            .filter(|_| cx.shard.partition.key_shards() > 1);
        cx.node[0].long_scripts.update(&mut self.own_scripts, is_long, locks);
    }
}

impl RespServer {
    /// Admits this shard's parts of all entries that are in the log now.
    #[inline(always)]
    pub(crate) fn catch_up<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.mesh.as_ref().is_some_and(|mesh| mesh.log.needs_catch_up(cx.now)) {
            self.read_log(cx);
        }
    }

    #[inline(never)]
    fn read_log<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(mesh) = &mut cx.mesh else { return };
        let partition = cx.shard.partition;
        let has_entry_times = partition.key_shards() > 1;
        mesh.log.follow_clock(cx.now, has_entry_times);
        mesh.log.catch_up();
        while let Some((stamp, mut part)) = cx.mesh.as_mut().and_then(|mesh| mesh.log.pop()) {
            // The clients that a part wakes must not see a later time than the next part.
            let now = cx.now;
            if has_entry_times {
                cx.now.wall_us = now.wall_us.min(stamp.time);
            } else if stamp.time > now.wall_us {
                cx.refresh_wall_clock();
            }
            if part.applies_standby_batches && !self.wait_for_all_slots() {
                cx.apply_deferred();
                self.apply_effects(cx);
            }
            for task in std::mem::take(&mut part.lock_tasks) {
                let (Some(cross), Some(mesh)) = (&mut self.cross, &cx.mesh) else { break };
                let granted =
                    cross.home.admit_task(mesh.unpacker().task(task), partition, stamp.time);
                self.run_granted(cx, granted.into_iter().collect(), None);
            }
            if let Some(cross) = self.cross.as_mut().filter(|_| !part.is_empty())
                && let Some(Granted::Part(part)) =
                    cross.home.admit_part(part, partition, stamp.time, stamp.is_claimed)
            {
                let ended = self.step_part(cx, part);
                self.run_granted(cx, Vec::new(), ended);
                if cx.owes_chunk() && !self.is_rebalancing() {
                    cx.step_snapshot();
                }
            }
            if has_entry_times {
                cx.now = now;
            }
        }
    }

    /// Lets a part take its next step, and returns it to its coordinator. Returns the ID of its lock
    /// if that is to be released.
    pub(in crate::resp_server) fn step_part<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut part: Box<Part>,
    ) -> Option<OpId> {
        self.refresh_hooks(cx);
        if part.replica_position.is_some() {
            cx.refresh_reads();
        }

        if cx.is_clock_stale() && cx.shard.partition.key_shards() == 1 {
            cx.refresh_wall_clock();
        }

        let (cross, mesh) = (self.cross.as_mut()?, cx.mesh.as_mut()?);
        let mut view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        let session = &mut cross.remote_session;
        let mut now = cx.now;
        if cx.shard.partition.key_shards() > 1 {
            now.wall_us = cx.driver.now().wall_us; // the turn may have begun long ago
        }
        let stats = part.is_repeated.then(|| {
            let discarded = cross.discarded_stats.get_or_insert_default().clone();
            std::mem::replace(&mut cx.shard.stats, discarded)
        });
        let releases = part.step(cx.shard, session, &mut view, &mut mesh.packer(), now);
        if let Some(stats) = stats {
            cx.shard.stats = stats;
        }
        let (op, state) = (part.op, part.state);
        if let Some(position) = part.position {
            cx.end_fragment(position, part.parts);
        }
        if state != PartState::Locked {
            self.requests += part.commands();
        }
        if state == PartState::Held {
            if fault::is_active("parts_journaled_separately") {
                part.journal(cx.shard.store.recorder.as_deref_mut());
            }
            self.blocking().serve_under_lock(cx, Holder::Keeping(op));
        }
        // Invalidations and messages precede the reply.
        if !releases {
            self.apply_effects(cx);
        }
        self.cross.as_mut()?.notify(cx, op.shard, GroupMessage::Returned(part));
        releases.then_some(op)
    }

    /// Handles a part that another shard has returned without a message.
    #[inline(never)]
    pub(crate) fn part_returned<D: Driver>(&mut self, cx: &mut Context<'_, D>, part: Box<Part>) {
        self.catch_up(cx);
        self.on_group_message(cx, GroupMessage::Returned(part));
    }

    /// Handles a message about a group. The shard must have caught up with the log.
    pub(in crate::resp_server) fn on_group_message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        message: GroupMessage,
    ) {
        let Some(cross) = &mut self.cross else { return };
        let ended = match message {
            GroupMessage::Returned(part) => {
                if let Some(group) = take_back(cross, cx, part) {
                    self.reply_to_group(cx, group);
                }
                return;
            }
            GroupMessage::Run(part) => self.step_part(cx, part),
            GroupMessage::Withdraw(op, error) => {
                if let Some(part) = cross.home.withdraw_part(op, error) {
                    cross.notify(cx, op.shard, GroupMessage::Returned(part));
                }
                cx.shard.store.pins.unpin(op);
                Some(op)
            }
            GroupMessage::Release(op) => {
                cx.shard.store.recorder.iter_mut().for_each(|recorder| recorder.release(op));
                cx.shard.store.pins.unpin(op);
                Some(op)
            }
        };
        self.run_granted(cx, Vec::new(), ended);
    }

    /// Replies to the clients of a finished group, and lets them continue.
    fn reply_to_group<D: Driver>(&mut self, cx: &mut Context<'_, D>, mut group: Box<Group>) {
        for connection in group.evicted_connections() {
            self.close(cx, key_of(connection), Reason::Evicted);
        }

        let times = (cx.now, cx.driver.monotonic());
        while let Some(key) = group.next_connection().map(key_of) {
            let conn = self.replies().take_client(key);
            let (Some(cross), Some(mesh)) = (&self.cross, &cx.mesh) else { return };
            let Some(mut conn) = conn else {
                let (gone, discarded) = (&cross.remote_session, &mut Reply::default());
                group.write_replies((cx.shard, gone), mesh.unpacker(), times, discarded);
                continue;
            };
            if group.is_on_replica() {
                requeue_reads(cx.shard, &mut group, &mut conn);
            }
            group.write_replies((cx.shard, &conn.session), mesh.unpacker(), times, &mut conn.reply);
            self.replies().reopen(&mut conn);
            conn.send.enlist(key, &mut self.dirty);
            self.conns.put(conn);
            self.charge_long_replies(cx, key);
        }
        if self.cross.as_mut().is_some_and(|cross| !cross.outgoing.recycle(group)) {
            self.stats.large_operations.add(1);
        }
    }
}

/// Gives a part back to its group. Returns the group if it has finished, after journaling it and
/// releasing its locks.
fn take_back<D>(
    cross: &mut CrossShard,
    cx: &mut Context<'_, D>,
    part: Box<Part>,
) -> Option<Box<Group>> {
    let op = part.op;
    let group = cross.outgoing.get_mut(op)?;
    match group.part_returned(part) {
        Progress::Waits => {}
        Progress::Refused(error) => {
            for home in group.homes().to_vec() {
                cross.notify(cx, home, GroupMessage::Withdraw(op, error));
            }
        }
        Progress::Due => {
            for part in group.take_parts().collect::<Vec<_>>() {
                cross.notify(cx, part.home(), GroupMessage::Run(part));
            }
        }
        Progress::Done => {
            let mut group = cross.outgoing.finish(op, cx.mesh.as_ref()?)?;
            group.journal(cx.shard.store.recorder.as_deref_mut());
            group.holders().for_each(|home| cross.notify(cx, home, GroupMessage::Release(op)));
            return Some(group);
        }
    }
    None
}
