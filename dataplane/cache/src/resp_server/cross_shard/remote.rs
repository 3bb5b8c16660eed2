//! Executes commands and handles messages from other shards.
//!
//! Remote commands join the same batches as local ones, so that both are prefetched together. Their
//! replies are encoded into the `CommandBatch` that they arrived in, which returns to its sender at
//! the end of the event loop iteration.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};
use shards::command::{
    Args, CommandSpec, ConnStats, Flags, Flow, RequestPolicy, Shard, dispatch, each_slot,
    execute_read, is_one_step_script, learn_script, needs_whole_shard, resolve,
};
use shards::effects::Unsubscribed;
use shards::ids::{ClientId, ShardId};
use shards::multi_shard::{Participant, WaitTime};
use shards::reply::Reply;
use shards::reply_transit::{STEP_BYTES, TransitCharge};
use shards::room;
use shards::session::Session;
use store::fault;
use store::lock_table::OpId;
use store::{Blob, BlobSource, EntryHint};

use super::held_clients::held_from;
use super::in_flight::{BusyScript, CrossShard, RemoteBatch, busy_error, is_busy_with};
use super::lock_queue::{Grant, RemoteConn, WaitingCommand};
use crate::resp_server::blocking::reservations::Holder;
use crate::resp_server::conn::Reason;
use crate::resp_server::execute::batch::{BatchEntry, Source};
use crate::resp_server::input::copies::has_room_for_copies;
use crate::resp_server::output::export::send_dump_chunk;
use crate::resp_server::output::pubsub::number_of;
use crate::resp_server::replica::queue::QueuedRead;
use crate::resp_server::{Message, RespServer};
use crate::shard::Context;
use crate::shard::message::{self, CommandBatch, CommandHeader, REPLY_BYTES_MAX, ReplyEnd};

/// The placeholder connection key for requests forwarded from other shards.
const NO_CONN: ConnKey = ConnKey { index: u32::MAX, generation: 0 };
/// Size from which the replies of commands that had to wait count as in transit. Thousands of clients
/// may resume at once.
const MIN_CHARGED_BYTES: usize = 1 << 10;

impl RespServer {
    /// Puts another shard's requests into the batch.
    ///
    /// # Errors
    /// If the driver fails.
    pub(crate) fn queue_remote<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        batch: Box<CommandBatch>,
    ) -> std::io::Result<()> {
        let (Some(cross), Some(mesh)) = (&mut self.cross, &mut cx.mesh) else { return Ok(()) };
        let requests = batch.headers.len();
        if requests == 0 {
            mesh.give_back(from, batch);
            return Ok(());
        }
        let may_yield = |head: &CommandHeader| {
            head.spec.request_policy == RequestPolicy::Script && {
                let (bytes, spans) = batch.args(head);
                head.long || !is_one_step_script(cx.shard, head.spec, &Args::new(bytes, spans, &[]))
            }
        };
        if cx.shard.partition.key_shards() > 1 && batch.headers.iter().any(may_yield) {
            mesh.log.claim_for_script(cx.now.mono); // the shard catches up before each batch
        }
        let mut place = cross.remote_batches.len();
        cross.remote_batches.push(RemoteBatch::new(from, batch));
        let mut origin = self.batch.origin(NO_CONN, Source::Remote(place as u32));
        for n in 0..requests {
            if self.batch.is_full() {
                self.run_full_batch(cx)?;
                // Completed batches have been removed, so this batch's index has changed.
                let remote_batches =
                    self.cross.as_ref().map_or(0, |cross| cross.remote_batches.len());
                place = remote_batches.saturating_sub(1);
                origin = self.batch.origin(NO_CONN, Source::Remote(place as u32));
            }
            let Some(cross) = &self.cross else { return Ok(()) };
            let head = cross.remote_batches[place].batch.headers[n];
            self.batch.entries.push(BatchEntry {
                spec: Some(head.spec),
                at: head.at.unwrap_or_default(),
                hint: EntryHint::default(),
                origin,
                first_span: n as u32,
                spans: 0,
                blobs: 0,
                fault: 0,
                key: if head.at.is_some() { head.spec.keys.first as u8 } else { 0 },
                db: head.db,
            });
        }
        Ok(())
    }

    /// Executes the leading requests of one command batch, stopping after any that affects other
    /// clients or takes long. `place` is the batch's index in `remote_batches`. Returns how many
    /// were executed.
    #[inline(never)]
    pub(in crate::resp_server) fn execute_remote_run<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        place: u32,
        entries: &[BatchEntry],
    ) -> usize {
        let mut done = 0;
        for entry in entries.iter().take_while(|entry| entry.origin == entries[0].origin) {
            self.execute_remote(cx, place, entry);
            done += 1;
            if cx.shard.collect_effects() || cx.is_clock_stale() {
                break;
            }
        }
        done
    }

    /// Executes one request that another shard has forwarded.
    #[inline(always)]
    fn execute_remote<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        place: u32,
        entry: &BatchEntry,
    ) {
        let Some(cross) = &mut self.cross else { return };
        let CrossShard {
            home, lock_queue, held, remote_batches, remote_session, busy, reads, ..
        } = cross;
        let n = entry.first_span as usize;
        let has_budget = self.client_budget.is_enabled();
        let hold = has_budget.then(|| remote_batches[place as usize].held_from(n));
        let RemoteBatch { from, batch, reply, .. } = &mut remote_batches[place as usize];
        let head = batch.headers[n];
        let blobs = if head.long { adopt_long_args(batch, n, &self.blobs) } else { Vec::new() };
        // An element may have been pushed since the connection was closed.
        if is_blocking_pop(head.spec)
            && batch.guard(n).is_some_and(|guard| guard.has_left(cx.now.mono))
        {
            return batch.ends.push(ReplyEnd { end: reply.bytes.len(), late: false });
        }

        let (bytes, spans) = batch.args(&head);
        let mut args = Args::new(bytes, spans, &blobs);
        if entry.key != 0 {
            args = args.with_key(entry.key.into(), entry.at, entry.hint);
        }
        remote_session.impersonate(ClientId(0), head.protocol, head.db, head.no_touch);
        remote_session.stands_for = Some((*from, number_of(batch.reply_to[n].conn)));
        let reply_to = batch.reply_to[n];
        let client = RemoteConn { shard: *from, conn: reply_to.conn };
        // The sender decides, since the shards change their role at different times.
        let read = head.is_replica_read.then(|| resolve(head.spec, &args));
        let new_hold = hold.filter(|hold| {
            held.must_hold(cx.shard, &cx.node[0].budget_holds, *hold) && !lock_queue.has(client)
        });
        if let Some(spec) = read {
            if reads.has(client) || !cx.shard.can_read_now(head.db, spec, &args, cx.now) {
                let read =
                    QueuedRead::new(cx.shard, remote_session, (spec, &args), reply_to, cx.now);
                reads.push(client, read);
                return batch.ends.push(ReplyEnd { end: reply.bytes.len(), late: true });
            }
        } else if !home.is_idle() || new_hold.is_some() || held.contains(client) {
            if let Some(hold) = new_hold {
                held.hold(client, hold, lock_queue, cx.now.mono);
            }

            let slots = SlotUse::of(cx.shard, remote_session, (head.spec, &args), home, busy);
            let needs_all_slots = slots.needs_all_slots;
            if slots.is_locked || needs_all_slots || lock_queue.has(client) {
                if slots.refuse_wait(cx.shard, &head, &args, busy, reply) {
                    return batch.ends.push(ReplyEnd { end: reply.bytes.len(), late: false });
                }

                let waiting = WaitingCommand::new(reply_to, remote_session, head.spec, &args);
                let guard = batch.guard(n).cloned();
                let waiting = WaitingCommand { needs_all_slots, guard, ..waiting };
                batch.ends.push(ReplyEnd { end: reply.bytes.len(), late: true });
                return cross.wait(client, waiting, cx.now);
            }
        }
        debug_assert!(
            !home.is_idle() || !held.is_empty() || lock_queue.len() == 0,
            "commands queue only behind locks and holds"
        );
        reply.protocol = head.protocol;
        let mut apart = None;
        let out = match reply.bytes.len() {
            ..REPLY_BYTES_MAX => &mut *reply,
            _ => apart.insert(Reply::new(head.protocol)),
        };
        let mut node = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        let (spec, now) = (Some(head.spec), cx.now);
        let reply_start = out.bytes.len();
        if let Some(spec) = read {
            execute_read(cx.shard, remote_session, &mut node, (spec, &args), now, out);
        } else {
            let flow = dispatch(cx.shard, remote_session, &mut node, spec, &args, now, out);
            debug_assert!(!matches!(flow, Flow::Pending(_)), "not incremental");
        }
        let reply_bytes = out.bytes.len().saturating_sub(reply_start);
        let blocked = cx.shard.effects.blocked.take();
        let late = apart.is_some() || blocked.is_some();
        batch.ends.push(ReplyEnd { end: reply.bytes.len(), late });
        if let Some(blocked) = blocked {
            let guard = batch.guard(n).cloned();
            return self.wait_here(cx, client, reply_to, blocked, guard);
        }

        let remote = &mut remote_batches[place as usize];
        if has_budget {
            remote.charge_reply(cx.shard, n, reply_bytes);
        }
        if let (Some(apart), Some(mesh)) = (apart, &mut cx.mesh) {
            remote.send_apart(cx.shard, mesh, n, apart);
            self.stats.replies_apart.add(1);
        }
    }

    /// Resumes the connections that were waiting to forward commands because too many batches were
    /// in flight, after another shard has returned one.
    pub(crate) fn batch_returned(&mut self) {
        let Some(cross) = &mut self.cross else { return };
        if fault::is_active("waiting_for_batch_forgotten") {
            cross.needs_credit.clear();
        }
        for key in cross.needs_credit.drain(..) {
            if let Some(conn) = self.conns.get(key) {
                conn.needs_credit = false;
                conn.make_runnable(&mut cross.runnable);
            }
        }
    }

    /// Handles a message from another shard's Redis server.
    pub(in crate::resp_server) fn on_message<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        message: Message,
    ) {
        if let Message::Publish(publication) = message {
            self.advance(cx); // completes pending subscriptions first
            self.pushes().deliver(cx, &publication);
            return self.check_client_budget(cx);
        }
        let has_commands = matches!(message, Message::Task(_) | Message::Client(..));
        if has_commands {
            cx.refresh_clock();
        }
        // These must not overtake the entry of their operation, or one that their client has seen.
        if has_commands || matches!(message, Message::TaskReply(..) | Message::Group(_)) {
            self.catch_up(cx);
        }
        let (Some(cross), Some(mesh)) = (&mut self.cross, &cx.mesh) else { return };
        match message {
            Message::Group(message) => self.on_group_message(cx, message),
            Message::Publish(_) => {}
            Message::Notice(notice) => self.pushes().handle_notice(cx, notice),
            Message::Client(socket, client) => self.adopt_moved(cx, socket, *client),
            Message::Moved(moved) => {
                self.follow_rebalance(cx); // the sender may have switched first
                self.blocking().take_moved(cx, from, *moved);
                self.settle_moved_waiters(cx);
            }
            Message::Learn(script) => cx.shard.scripts.add(script, false),
            Message::Slow(slow) => cx.shard.log_slow(slow),
            Message::Busy { op, slots, is_function } => {
                cross.busy.push(BusyScript { op, slots, is_function });
            }
            Message::Unsubscribe(Unsubscribed { topic, name, subscriber }) => {
                cx.shard.subscriptions.remove(topic, &name, subscriber);
            }
            Message::Task(task) => {
                let task = mesh.unpacker().task(task);
                self.task_arrived(cx, task);
            }
            Message::TaskReply(op, sub_reply) => {
                let unpacker = mesh.unpacker();
                let reply = sub_reply.map(|reply| unpacker.task_reply(reply));
                cross.answered(from, op.number, reply, cx.now.mono);
            }
            Message::ForgetClient(client) => cx.shard.store.watches.unwatch(client),
            Message::ReadDump(conn, client) => send_dump_chunk(cx, from, conn, client),
            Message::DumpChunk(conn, chunk) => self.exports().dump_chunk_arrived(cx, conn, chunk),
            Message::EndDump(client) => cx.shard.store.end_dump(client),
            Message::Evict => {} // every turn evicts, so waking the shard is enough
            Message::EvictClient(conn) => self.close(cx, conn, Reason::Evicted),
            // The charge ends only once the client's own shard counts the replies.
            Message::RepliesSent(conn, _charge) => self.charge_long_replies(cx, conn),
            Message::EndWait(conn, seq, end) => {
                self.blocked.ended(RemoteConn { shard: from, conn }, seq, end);
            }
            Message::AwaitKeys(conn, awaited) => {
                self.blocking().await_keys(cx, RemoteConn { shard: from, conn }, awaited, None);
            }
            Message::OfferKeys(conn) => cross.offers.push_back(conn),
            Message::DeclineKeys(conn) => {
                self.blocking().offer_declined(cx, RemoteConn { shard: from, conn });
            }
            Message::CancelAwait(conn) => {
                self.blocking().cancel_await(cx, RemoteConn { shard: from, conn })
            }
        }
    }

    /// Runs the queued command whose lock request `op` was granted, and its client's
    /// following commands that need no other hash slot locks. The caller releases the locks.
    pub(in crate::resp_server) fn run_waiting<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        op: OpId,
    ) {
        let Some(cross) = &mut self.cross else { return };
        if let Some((client, grant)) = cross.lock_queue.granted(op) {
            self.run_lock_queue(cx, client, grant);
        }
    }

    /// Runs a client's commands that wait for locks, as long as each of their hash slots is
    /// unlocked or covered by `grant`.
    pub(in crate::resp_server) fn run_lock_queue<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        mut grant: Grant,
    ) {
        let mut now = cx.now;
        let is_charged = self.client_budget.is_enabled() && client.shard != cx.shard.id;
        let mut charge = TransitCharge::default();
        let mut reply_bytes = 0;

        while let Some(cross) = &mut self.cross
            && let Some((waiting, wall_us)) =
                cross.lock_queue.next(&cross.home, client, &mut grant, &cx.shard.store.pins)
        {
            cx.now.wall_us = wall_us.unwrap_or(now.wall_us);
            if cx.shard.partition.key_shards() > 1 {
                cx.shard.waited = cx.wait_time();
            } else if cx.is_clock_stale() {
                cx.refresh_wall_clock();
                now = cx.now;
            }
            let reply = self.run_one_waiting(cx, client, &waiting);
            cx.shard.waited = WaitTime::default();
            if let Some(reply) = reply {
                reply_bytes += reply.bytes.len();
                self.replies().answer_blocked(cx, client, waiting.reply_to, reply);
            }
            self.blocking().serve_under_lock(cx, grant.holder.map_or(Holder::None, Holder::Ending));

            if is_charged && reply_bytes >= charge.bytes() + STEP_BYTES {
                charge.resize(cx.shard, reply_bytes);

                let hold = held_from(waiting.spec, reply_bytes);
                if let Some(cross) = &mut self.cross
                    && cross.lock_queue.has_next(client)
                    && cross.held.must_hold(cx.shard, &cx.node[0].budget_holds, hold)
                {
                    cross.held.hold(client, hold, &mut cross.lock_queue, now.mono);
                }
            }
        }

        cx.now = now;
        if is_charged
            && reply_bytes >= MIN_CHARGED_BYTES
            && let Some(mesh) = &mut cx.mesh
        {
            charge.resize(cx.shard, reply_bytes);
            let sent = Message::RepliesSent(client.conn, charge);
            mesh.post(client.shard, message::Message::Resp(sent));
        }
        if let Some(cross) = &mut self.cross
            && cross.lock_queue.has(client)
        {
            let op = cross.next_op();
            cross.lock_queue.ask(&mut cross.home, (op, now), client);
        }
    }

    /// Runs a command that waited for a lock. Returns its reply, or `None` if it has blocked on a
    /// key.
    fn run_one_waiting<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        waiting: &WaitingCommand,
    ) -> Option<Reply> {
        let cross = self.cross.as_mut()?;
        let mut reply = Reply::new(waiting.protocol);
        // The holder of the lock may have pushed an element since the connection was closed.
        if is_blocking_pop(waiting.spec)
            && (self.blocked.is_gone(client, waiting.reply_to.seq)
                || waiting.guard.as_ref().is_some_and(|guard| guard.has_left(cx.now.mono)))
        {
            return Some(reply);
        }

        cross.remote_session.impersonate(
            ClientId(0),
            waiting.protocol,
            waiting.db,
            waiting.no_touch,
        );
        cross.remote_session.mode = waiting.mode;
        cross.remote_session.stands_for = Some((client.shard, number_of(client.conn)));
        let mut node = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        let (args, spec) = (waiting.args.as_args(), Some(waiting.spec));
        let (remote_session, now) = (&mut cross.remote_session, cx.now);
        let flow = dispatch(cx.shard, remote_session, &mut node, spec, &args, now, &mut reply);
        debug_assert!(!matches!(flow, Flow::Pending(_)), "not incremental");
        if let Some(blocked) = cx.shard.effects.blocked.take() {
            self.wait_here(cx, client, waiting.reply_to, blocked, waiting.guard.clone());
            return None;
        }
        Some(reply)
    }
}

/// Whether a command may block and takes what it returns, unlike XREAD.
#[inline]
fn is_blocking_pop(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::BLOCKING) && spec.flags.has(Flags::WRITE)
}

/// The state of the slots that a forwarded command needs.
struct SlotUse {
    /// Whether an operation holds or awaits the lock of one of the slots.
    is_locked: bool,
    /// Whether a script that has exceeded its time limit holds one of the slots.
    is_busy: bool,
    needs_all_slots: bool,
}

impl SlotUse {
    fn of(
        shard: &mut Shard,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        home: &Participant,
        busy: &[BusyScript],
    ) -> Self {
        let (mut is_locked, mut is_busy) = (false, false);
        each_slot(session, spec, args, &mut |slot| {
            is_locked |= home.must_wait(spec, slot);
            is_busy |= is_busy_with(busy, slot);
        });
        learn_script(shard, spec, args); // its text decides which slots it needs
        Self { is_locked, is_busy, needs_all_slots: needs_whole_shard(shard, session, spec, args) }
    }

    /// Appends an error to `reply` if a command cannot wait for these slots, because a script is busy or
    /// the node has no room for a copy of the request. Returns whether it did.
    fn refuse_wait(
        &self,
        shard: &mut Shard,
        head: &CommandHeader,
        args: &Args<'_>,
        busy: &[BusyScript],
        reply: &mut Reply,
    ) -> bool {
        if self.is_busy || self.needs_all_slots && !busy.is_empty() {
            reply.error(busy_error(busy).as_bytes());
            shard.stats.refused_busy.add(1);
            return true;
        }

        let may_refuse = args.inline_bytes() >= room::STEP_BYTES && !head.protocol.is_memcached();
        let lacks_room = may_refuse && !has_room_for_copies(Some(head.spec), args);
        if lacks_room {
            reply.protocol = head.protocol;
            shard.refuse_for_memory(reply);
        }
        lacks_room
    }
}

/// Takes the long arguments of the request with the index `request` out of `batch`.
fn adopt_long_args(
    batch: &mut CommandBatch,
    request: usize,
    blobs: &BlobSource,
) -> Vec<(u32, Blob)> {
    let long = batch.long.extract_if(.., |(owner, ..)| *owner == request as u32);
    long.map(|(_, arg, detached)| (arg, blobs.adopt(detached))).collect()
}
