//! Moves blocked commands when keys are rebalanced between shards. They keep their order and their
//! deadlines.
//!
//! A waiter travels through the shard of its client, which alone knows whether the client is still there.
//!
//! ```text
//! old home --Recalled--> client's shard --+-- one home: Waiter --> new home
//!                                         +-- several: Await ----> each of them
//! ```

#![forbid(unsafe_code)]

use driver::Driver;
use shards::blocking::BlockedCommand;
use shards::command::{Args, CommandSpec, SendArgs};
use shards::ids::{DbId, ShardId};
use shards::partition::Partition;
use shards::reply::Protocol;
use shards::reply_queue::EncodedReply;
use shards::session::ServerMode;
use shards::slot::slot_of;
use shards::time::Nanos;
use store::BlobSource;
use store::fault;

use super::Blocking;
use super::blocked::Waiter;
use super::blocked_across::WaitAcross;
use super::guard::GuardObserver;
use crate::resp_server::Message;
use crate::resp_server::conn::{Gate, Place};
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::resp_server::rebalance::Moved;
use crate::shard::Context;
use crate::shard::message::{self, ReplyTo};

/// A [`BlockedCommand`] in transit between two shards.
#[derive(Debug)]
pub struct MovedWaiter {
    /// The command's place in the wait queues.
    number: u64,
    reply_to: ReplyTo,
    /// The shard that now owns all of the command's keys; `None` if they belong to several shards.
    home: Option<ShardId>,
    /// Set by the client's shard, if `home` is another one.
    guard: Option<GuardObserver>,
    spec: &'static CommandSpec,
    args: SendArgs,
    db: DbId,
    protocol: Protocol,
    no_touch: bool,
    mode: ServerMode,
    until: Option<Nanos>,
    spent: Nanos,
}

impl MovedWaiter {
    fn into_command(self, blobs: &BlobSource) -> BlockedCommand {
        let Self { reply_to, spec, args, db, protocol, no_touch, mode, until, spent, .. } = self;
        let (args, silent) = (args.unpack(|blob| blobs.adopt(blob)), reply_to.silent);
        BlockedCommand {
            spec,
            args,
            db,
            protocol,
            no_touch,
            mode,
            until,
            silent,
            spent,
            script: None,
        }
    }
}

fn only_home(partition: Partition, spec: &CommandSpec, args: &Args<'_>) -> Option<ShardId> {
    let mut homes = spec.keys.of(args).map(|n| partition.home(slot_of(args.at(n))));
    homes.next().filter(|first| homes.all(|home| home == *first))
}

impl Blocking<'_> {
    pub(in crate::resp_server) fn send_moved<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        to: ShardId,
        moved: Moved,
    ) {
        match &mut cx.mesh {
            Some(mesh) if to != cx.shard.id => {
                mesh.post(to, message::Message::Resp(Message::Moved(Box::new(moved))));
            }
            _ => self.take_moved(cx, to, moved),
        }
    }

    /// Takes over keys or blocked commands from the shard `from` during a rebalance. This shard
    /// must already use the new assignment of keys to shards.
    pub(in crate::resp_server) fn take_moved<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        moved: Moved,
    ) {
        match moved {
            Moved::Keys(handover, applied) => {
                cx.shard.take_over(handover);
                cx.adopt_applied_position(applied);
            }
            Moved::Recalled(waiter) => self.place_waiter(cx, waiter),
            Moved::Waiter(waiter) => self.adopt_waiter(cx, from, waiter),
            Moved::Await(conn, awaited, number) => {
                self.await_keys(cx, RemoteConn { shard: from, conn }, awaited, Some(number));
            }
        }
    }

    /// Hands off the blocked commands whose keys now belong to other shards. Multi-shard commands
    /// rejoin their wait queues.
    pub(in crate::resp_server) fn move_waiters<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let (me, partition) = (cx.shard.id, cx.shard.partition);
        let home_of =
            |command: &BlockedCommand| only_home(partition, command.spec, &command.args.as_args());
        let leaves = |waiter: &Waiter| match waiter {
            Waiter::Command { command, .. } => home_of(command) != Some(me),
            Waiter::Elsewhere { .. } => true,
        };
        let waiters = self.blocked.queue.iter().filter(|(_, (_, waiter))| leaves(waiter));
        let leaving: Vec<_> = waiters.map(|(number, (client, _))| (number, *client)).collect();
        let leaving =
            leaving.into_iter().map(|(number, client)| (number, client, self.dequeue(cx, client)));
        let leaving: Vec<_> = leaving.collect();

        let mut across: Vec<_> =
            self.replies.cross.iter().flat_map(|cross| cross.waits.keys().copied()).collect();
        across.sort_unstable_by_key(|key| key.index);
        across.into_iter().for_each(|key| self.rejoin_wait_queues(cx, key));

        for (number, client, waiter) in leaving {
            let Some(Waiter::Command { reply_to, command, .. }) = waiter else { continue };
            let home = home_of(&command);
            let BlockedCommand { spec, args, db, protocol, no_touch, mode, until, spent, .. } =
                *command;
            let args = args.pack(|blob| self.blobs.detach(blob));
            let waiter = MovedWaiter {
                number,
                reply_to,
                home,
                guard: None,
                spec,
                args,
                db,
                protocol,
                no_touch,
                mode,
                until,
                spent,
            };
            if !fault::is_active("rebalance_loses_waiter") {
                self.send_moved(cx, client.shard, Moved::Recalled(waiter));
            }
        }
    }

    /// Requeues a local client's blocked command on the shards that own its keys after a rebalance.
    pub(in crate::resp_server) fn place_waiter<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        waiter: MovedWaiter,
    ) {
        let (reply_to, number, key) = (waiter.reply_to, waiter.number, waiter.reply_to.conn);
        let Some(mut conn) = self.replies.conns.take(key) else { return };
        if let Some(home) = waiter.home {
            conn.gate = Gate::Blocked(Place::Home(home, reply_to.seq));
            let guard =
                (home != cx.shard.id).then(|| conn.begin_remote_wait(&*cx.driver, cx.now.mono));
            self.send_moved(cx, home, Moved::Waiter(MovedWaiter { guard, ..waiter }));
        } else if let Some(cross) = &mut self.replies.cross {
            // An operation appends its reply, so the place that was kept for it stays empty.
            conn.in_flight.deferred_done();
            conn.in_flight.completed();
            conn.order.complete(reply_to.seq, EncodedReply::default(), &mut conn.reply);
            conn.send.enlist(key, self.replies.dirty);
            conn.gate = Gate::Blocked(Place::Across);
            cross.waits.insert(key, WaitAcross::resumed(waiter.into_command(self.blobs), number));
            self.rejoin_wait_queues(cx, key);
        }
        self.replies.conns.put(conn);
        self.blocked.placed.push(key);
    }

    /// Adds a blocked command to this shard's wait queue after a rebalance has moved its keys here.
    /// Its client is on the shard `from`.
    pub(in crate::resp_server) fn adopt_waiter<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        mut waiter: MovedWaiter,
    ) {
        let (reply_to, number) = (waiter.reply_to, waiter.number);
        let client = RemoteConn { shard: from, conn: reply_to.conn };
        let guard = waiter.guard.take();
        let command = Box::new(waiter.into_command(self.blobs));
        self.enqueue_command(cx, client, reply_to, command, guard, number);
    }
}
