//! Blocking commands whose keys belong to several shards.
//!
//! The client's shard runs such a command as a non-blocking operation on all its keys. It first
//! joins the wait queue of each shard that owns one of the keys (a home shard), so that no later
//! write is missed. A home that has data sends an offer, and the operation is retried. Only the
//! client's shard handles the timeout, since no home pops an element by itself.
//!
//! ```text
//! join each wait queue -> operation -> data: reply, leave the queues
//!                           ^      \-> no data: wait
//!                           +------ offer ------+
//! ```

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};
use shards::blocking::{AwaitedKeys, BlockedCommand, Interest, awaited_arguments};
use shards::command::{self, CommandSpec, Flags, OperationTap, OwnedArgs};
use shards::ids::{DbId, ShardId};
use shards::multi_shard::{MultiShardOp, OpStart, Step};
use shards::partition::Partition;
use shards::reply::Reply;
use shards::slot::slot_of;
use shards::time::Nanos;
use shards::timer_wheel::TimerId;
use store::lock_table::OpId;

use super::Blocking;
use super::blocked::WaitEnd;
use super::guard::{HALF_CLOSE_GRACE, local_client_has_hung_up};
use crate::resp_server::Message;
use crate::resp_server::conn::{Conn, Gate, Place};
use crate::resp_server::cross_shard::in_flight::StartedOperation;
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::resp_server::rebalance::Moved;
use crate::resp_server::timers::Timer;
use crate::shard::Context;
use crate::shard::message;

/// A command that is blocked on keys of several shards.
pub(in crate::resp_server) struct WaitAcross {
    spec: &'static CommandSpec,
    args: OwnedArgs,
    db: DbId,
    /// The command's position in the wait queues, preserved when keys are rebalanced between
    /// shards.
    number: u64,
    silent: bool,
    until: Option<Nanos>,
    timer: Option<TimerId>,
    homes: Vec<ShardId>,
    /// Whether an attempt to execute the command is in progress.
    running: bool,
    /// Whether a shard has signaled new data while the blocked command was being retried, so that
    /// it must be retried again.
    again: bool,
    /// Whether a shard has notified this command of data, and holds back its other blocked clients
    /// until this command has retried.
    offered: bool,
    /// Set if a timeout, CLIENT UNBLOCK or a disconnect ended the wait while the command was being
    /// retried. Takes effect unless that retry finds data.
    end: Option<WaitEnd>,
    /// The time until which the client's EOF counts as a half-close, so that the attempt goes on.
    half_close_until: Nanos,
    /// Whether the node has room for the wait. If not, the command joins no queue, and gets `-OOM`
    /// unless its first attempt finds data.
    pub(in crate::resp_server) has_room: bool,
}

impl WaitAcross {
    /// Creates the state of a multi-shard blocking command whose first execution attempt has
    /// started.
    pub(in crate::resp_server) fn new(
        spec: &'static CommandSpec,
        args: OwnedArgs,
        db: DbId,
        until: Option<Nanos>,
        silent: bool,
    ) -> Self {
        Self {
            spec,
            args,
            db,
            number: 0,
            silent,
            until,
            timer: None,
            homes: Vec::new(),
            running: true,
            again: false,
            offered: false,
            end: None,
            half_close_until: Nanos(0),
            has_room: true,
        }
    }

    /// Whether the running attempt must pop nothing, because its client has left.
    pub(in crate::resp_server) fn has_client_left(&self, now: Nanos) -> bool {
        self.end == Some(WaitEnd::PeerEnded) && now >= self.half_close_until
    }

    /// Creates the state of a command that was blocked on one shard, until a rebalance spread its
    /// keys over several shards.
    pub(super) fn resumed(command: BlockedCommand, number: u64) -> Self {
        let BlockedCommand { spec, args, db, until, silent, .. } = command;
        Self { number, running: false, ..Self::new(spec, args, db, until, silent) }
    }

    /// Groups the awaited keys by owning shard, and records those shards.
    fn find_homes(&mut self, partition: Partition) -> Vec<(ShardId, AwaitedKeys)> {
        let args = self.args.as_args();
        let interest = Interest::of(self.spec, &args, true);

        let mut places: Vec<(ShardId, AwaitedKeys)> = Vec::new();
        for (name, after) in awaited_arguments(self.spec, args) {
            let home = partition.home(slot_of(name));
            let key = (name.into(), after);

            match places.iter_mut().find(|(known, _)| *known == home) {
                Some((_, awaited)) => awaited.keys.push(key),
                None => {
                    let interest = interest.clone();
                    places.push((home, AwaitedKeys { db: self.db, keys: vec![key], interest }));
                }
            }
        }

        self.homes = places.iter().map(|(home, _)| *home).collect();
        places
    }
}

/// Whether `reply` is a null, in any protocol version.
fn is_null(reply: &Reply) -> bool {
    matches!(&reply.bytes[..], b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

impl Blocking<'_> {
    /// Adds a blocking command to the wait queue of each shard that owns one of its keys. Must
    /// precede the first attempt.
    pub(in crate::resp_server) fn join_wait_queues<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &Conn,
    ) {
        let key = conn.key;
        let Some(wait) = self.replies.cross.as_mut().and_then(|cross| cross.waits.get_mut(&key))
        else {
            return;
        };
        wait.end = conn.ended.then_some(WaitEnd::PeerEnded);
        if !conn.has_failed {
            wait.half_close_until = cx.now.mono.after(HALF_CLOSE_GRACE);
        }
        if !wait.has_room {
            return;
        }

        let places = wait.find_homes(cx.shard.partition);
        wait.number = self.blocked.queue.ticket(cx.shard.id, cx.now.mono);
        wait.timer = wait.until.map(|at| self.wheel.insert(at.0, Timer::BlockedAcross(key)));
        let me = cx.shard.id;
        for (home, awaited) in places {
            if home == me {
                self.await_keys(cx, RemoteConn { shard: me, conn: key }, awaited, None);
            } else if let Some(mesh) = &mut cx.mesh {
                let message = Message::AwaitKeys(key, awaited);
                mesh.post(home, message::Message::Resp(message));
            }
        }
    }

    /// Adds a blocked command to the wait queues of its keys' new shards after a rebalance.
    pub(super) fn rejoin_wait_queues<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(wait) = self.replies.cross.as_mut().and_then(|cross| cross.waits.get_mut(&key))
        else {
            return;
        };
        if !wait.has_room {
            return;
        }

        let arm = |at: Nanos| self.wheel.insert(at.0, Timer::BlockedAcross(key));
        wait.timer = wait.timer.or_else(|| wait.until.map(arm));
        let number = wait.number;
        for (home, awaited) in wait.find_homes(cx.shard.partition) {
            self.send_moved(cx, home, Moved::Await(key, awaited, number));
        }
    }

    /// Retries a local client's blocked command after a shard that owns one of its keys has
    /// signaled new data.
    pub(in crate::resp_server) fn keys_offered<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let Some(cross) = &mut self.replies.cross else { return };
        let Some(wait) = cross.waits.get_mut(&key) else { return }; // the wait has ended
        wait.offered = true;
        if wait.running {
            wait.again = true;
            return;
        }
        if wait.spec.flags.has(Flags::WRITE) && local_client_has_hung_up(&*cx.driver, key) {
            // A paused connection reports no EOF, and the offer holds up other clients.
            return self.unblock_across(cx, key, WaitEnd::PeerEnded);
        }

        let alive = |conn: &Conn| conn.closing.is_none();
        let Some(mut conn) = self.replies.conns.take_if(key, alive) else { return };
        (wait.running, wait.again) = (true, false);
        let (spec, args, silent) = (wait.spec, wait.args.as_args(), wait.silent);
        let id = OpId { shard: cx.shard.id, number: cross.next_operation };
        cross.next_operation += 1;
        let start = OpStart {
            id,
            partition: cx.shard.partition,
            databases: command::databases(cx.shard, &conn.session),
            random: 0,
            port: None,
            journaled: cx.shard.store.recorder.is_some(),
            scripts: None,
            reservation: None,
        };
        let (operation, mut step) =
            MultiShardOp::from_command(start, &mut conn.session, spec, &args);
        if let Step::Go(tasks) | Step::Lock(tasks) = &mut step {
            // Slots are reserved for this operation.
            tasks.iter_mut().for_each(|(_, task)| task.yields_to_waiters = false);
        }
        let started = StartedOperation {
            operation,
            client: conn.session.id,
            conn: key,
            silent,
            specs: Vec::new(), // counted at the first attempt
            watch: Vec::new(),
            timer: None,
            tap: OperationTap::start(cx.shard, &conn.session, (spec, &args), cx.now),
        };
        cross.operations.insert(id.number, Box::new(started));
        cross.steps.push_back((id.number, step));
        conn.gate = Gate::MultiShard;
        self.replies.conns.put(conn);
    }

    /// Handles the reply from one attempt to execute a multi-shard blocking command. Returns
    /// `false` if it found no data and the client stays blocked.
    pub(in crate::resp_server) fn settle_wait<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        reply: &mut Reply,
    ) -> bool {
        let key = conn.key;
        let Some(cross) = &mut self.replies.cross else { return true };
        let Some(wait) = cross.waits.get_mut(&key) else { return true };
        wait.running = false;
        wait.half_close_until = Nanos(0);
        command::resolve_first_attempt(wait.spec, &mut wait.args, reply);
        match wait.end {
            _ if !is_null(reply) => {}
            Some(end) => {
                *reply = end.reply(cx.shard, wait.spec, conn.session.protocol);
                if end.closes_connection() {
                    conn.close_while_blocked();
                }
            }
            None if !wait.has_room => {
                reply.bytes.clear();
                cx.shard.stats.failed_calls.of(wait.spec).add(1);
                cx.shard.refuse_for_memory(reply);
            }
            None => {
                conn.block(Place::Across, wait.args.as_args());
                conn.send.enlist(key, self.replies.dirty); // the flush counts its memory
                if std::mem::take(&mut wait.again) {
                    cross.offers.push_back(key);
                } else if std::mem::take(&mut wait.offered) {
                    let homes = wait.homes.clone();
                    self.notify_homes(
                        cx,
                        key,
                        homes,
                        |server, cx, client| {
                            server.offer_declined(cx, client);
                        },
                        Message::DeclineKeys,
                    );
                }
                return false;
            }
        }
        self.leave_wait_queues(cx, key);
        true
    }

    /// Removes a blocked client from the wait queues of all shards that own its keys, and cancels
    /// its timer.
    pub(in crate::resp_server) fn leave_wait_queues<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        let Some(wait) = self.replies.cross.as_mut().and_then(|cross| cross.waits.remove(&key))
        else {
            return;
        };
        if let Some(timer) = wait.timer {
            self.wheel.cancel(timer);
        }
        self.notify_homes(
            cx,
            key,
            wait.homes,
            |server, cx, client| {
                server.cancel_await(cx, client);
            },
            Message::CancelAwait,
        );
    }

    fn notify_homes<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        homes: Vec<ShardId>,
        here: fn(&mut Self, &mut Context<'_, D>, RemoteConn),
        there: fn(ConnKey) -> Message,
    ) {
        let me = cx.shard.id;
        for home in homes {
            if home == me {
                here(self, cx, RemoteConn { shard: me, conn: key });
            } else if let Some(mesh) = &mut cx.mesh {
                mesh.post(home, message::Message::Resp(there(key)));
            }
        }
    }

    /// Ends a multi-shard wait because of a timeout, CLIENT UNBLOCK or a disconnect.
    pub(in crate::resp_server) fn unblock_across<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        end: WaitEnd,
    ) {
        let Some(cross) = &mut self.replies.cross else { return };
        let Some(wait) = cross.waits.get_mut(&key) else { return };
        if end == WaitEnd::Gone {
            if wait.running {
                let attempts = cross.operations.values_mut().filter(|it| it.conn == key);
                attempts.for_each(|attempt| attempt.operation.cancel_pop());
            }
            return self.leave_wait_queues(cx, key);
        }

        if wait.running {
            if wait.end != Some(WaitEnd::PeerEnded) {
                wait.end = Some(end); // unless the attempt finds data
            }
            if self.replies.conns.peek(key).is_some_and(|conn| conn.has_failed) {
                wait.half_close_until = Nanos(0);
            }
            return;
        }

        let (spec, silent) = (wait.spec, wait.silent);
        self.leave_wait_queues(cx, key);
        let Some(mut conn) = self.replies.conns.take(key) else { return };
        if conn.reply.bytes.capacity() == 0 {
            conn.reply.bytes = self.replies.pool.take();
        }
        let reply = end.reply(cx.shard, spec, conn.session.protocol);
        if !silent {
            conn.reply.append(reply);
        }
        if end.closes_connection() {
            conn.close_while_blocked();
        } else {
            self.replies.reopen(&mut conn);
        }
        conn.send.enlist(key, self.replies.dirty);
        self.replies.conns.put(conn);
    }
}
