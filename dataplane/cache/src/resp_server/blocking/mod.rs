//! Blocking commands such as BLPOP and XREAD: waiting clients, and the order in which they are served.

pub(super) mod awaited_filter;
pub(super) mod blocked;
pub(super) mod blocked_across;
pub(super) mod guard;
pub(super) mod moved;
pub(super) mod reservations;
mod shared_reply;

use shards::blocking::BlockedCommand;
use shards::command::Group;
use shards::multi_shard::ReservationId;
use shards::timer_wheel::TimerWheel;
use store::BlobSource;

use super::RespServer;
use super::conn::{Conn, Place};
use super::cross_shard::lock_queue::RemoteConn;
use super::execute::node_view::Node;
use super::output::replies::Replies;
use super::timers::Timer;
use crate::shard::Context;
use crate::shard::message::ReplyTo;
use blocked::BlockedClients;
use driver::Driver;
use guard::GuardObserver;

/// The blocked clients, with all that serving them needs. It cannot run other commands.
pub(super) struct Blocking<'a> {
    blocked: &'a mut BlockedClients,
    wheel: &'a mut TimerWheel<Timer>,
    node: &'a Node,
    blobs: &'a BlobSource,
    replies: Replies<'a>,
}

impl RespServer {
    #[inline]
    pub(super) fn blocking(&mut self) -> Blocking<'_> {
        let Self { blocked, wheel, node, blobs, conns, pool, dirty, waiting, cross, slots, .. } =
            self;
        let replies = Replies { conns, pool, dirty, waiting, cross, slots };
        Blocking { blocked, wheel, node, blobs, replies }
    }

    /// Blocks a local client whose command has found no data.
    pub(super) fn block<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: &mut Conn) {
        let Some(command) = cx.shard.effects.blocked.take() else { return };
        let me = cx.shard.id;
        let seq = conn.order.reserve();
        let reply_to = ReplyTo { conn: conn.key, seq, silent: command.silent };
        conn.in_flight.sent(me);
        conn.in_flight.deferred();
        conn.block(Place::Home(me, seq), command.args.as_args());
        self.wait_here(cx, RemoteConn { shard: me, conn: conn.key }, reply_to, command, None);
    }

    /// Queues a blocked command whose keys all belong to this shard. It has a `guard` if its client
    /// is on another one.
    pub(super) fn wait_here<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        reply_to: ReplyTo,
        command: Box<BlockedCommand>,
        guard: Option<GuardObserver>,
    ) {
        if command.script.is_some() {
            return self.keep_script(cx, client, reply_to, command);
        }
        if command.spec.group == Group::Limits {
            return self.submit_throttle(cx, client, reply_to, &command);
        }
        let number = self.blocked.queue.ticket(cx.shard.id, cx.now.mono);
        self.blocking().enqueue_command(cx, client, reply_to, command, guard, number);
    }

    /// Releases the hash slots that were reserved so that a blocked client could fetch new data.
    /// The next blocked client gets to reserve them first.
    pub(super) fn end_reservation<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ReservationId,
    ) {
        self.apply_effects(cx);
        let Some(cross) = &mut self.cross else { return };
        let granted = cross.home.end_reservation(id);
        cx.node[usize::from(cx.shard.id.0)].reservations.publish(&cross.home);
        self.run_granted(cx, granted.into_iter().rev().collect(), None);
    }

    /// Repeats the end of each wait that has just moved, if its client's EOF has missed the command
    /// at its old home.
    pub(super) fn settle_moved_waiters<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for key in std::mem::take(&mut self.blocked.placed) {
            let Some(conn) = self.conns.take(key) else { continue };
            self.put_back(cx, conn);
        }
    }
}
