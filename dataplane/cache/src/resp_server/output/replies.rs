//! Gives clients the replies that were not ready when their requests were routed, and lets their
//! later requests continue.

#![forbid(unsafe_code)]

use driver::conn::{Pool, SendList};
use driver::{ConnKey, Driver};
use shards::reply::Reply;
use shards::reply_queue::EncodedReply;

use crate::resp_server::client_table::ClientTable;
use crate::resp_server::conn::{Conn, Gate, Place};
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::resp_server::execute::slots::SlotChange;
use crate::shard::Context;
use crate::shard::message::{self, ReplyTo};

/// The connections of a shard, with the lists that schedule their next work.
pub(in crate::resp_server) struct Replies<'a> {
    pub(in crate::resp_server) conns: &'a mut ClientTable,
    pub(in crate::resp_server) pool: &'a mut Pool,
    pub(in crate::resp_server) dirty: &'a mut SendList,
    pub(in crate::resp_server) waiting: &'a mut Vec<ConnKey>,
    pub(in crate::resp_server) cross: &'a mut Option<CrossShard>,
    pub(in crate::resp_server) slots: &'a SlotChange,
}

impl Replies<'_> {
    /// Takes a connection out of the table, unless it is closing, and gives it a reply buffer.
    #[inline(always)]
    pub(in crate::resp_server) fn take_client(&mut self, key: ConnKey) -> Option<Box<Conn>> {
        let mut conn = self.conns.take_if(key, |conn| conn.closing.is_none())?;
        if conn.reply.bytes.capacity() == 0 {
            conn.reply.bytes = self.pool.take();
        }
        Some(conn)
    }

    /// Lets a connection parse requests again after the command that suspended it has completed.
    pub(in crate::resp_server) fn reopen(&mut self, conn: &mut Conn) {
        if let Some(held) = conn.held_pushes.take() {
            conn.order.buffer(&mut conn.reply).bytes.extend_from_slice(&held.bytes);
        }
        if conn.queued.is_empty() {
            conn.gate = Gate::Open;
            conn.parse_later(self.waiting);
        } else {
            conn.gate = Gate::AfterRemote;
            if let Some(cross) = &mut self.cross {
                conn.make_runnable(&mut cross.runnable);
            }
        }
    }

    /// Delivers a pending reply to its connection, unless the connection has closed.
    #[inline]
    pub(in crate::resp_server) fn fill(&mut self, reply_to: ReplyTo, part: EncodedReply<'_>) {
        let Some(conn) = self.conns.get(reply_to.conn) else { return };
        conn.in_flight.completed();
        if conn.reply.bytes.capacity() == 0 {
            conn.reply.bytes = self.pool.take();
        }
        let mut readdressed = match part.bytes.first() {
            Some(b'-' | b'!') => self.slots.redirect_for(part.bytes, &conn.session),
            _ => None,
        };
        let part = readdressed.as_deref_mut().map_or(part, EncodedReply::from);
        let is_none =
            part.bytes.is_empty() && !reply_to.silent && !conn.session.protocol.is_memcached();
        let part = if reply_to.silent { EncodedReply::default() } else { part };
        conn.order.complete(reply_to.seq, part, &mut conn.reply);
        conn.send.enlist(reply_to.conn, self.dirty);
        let replies = |place: Place| matches!(place, Place::Home(_, seq) if seq == reply_to.seq);
        if is_none && (conn.ended || conn.drain.is_some() && conn.waits_at().is_some_and(replies)) {
            return conn.close_while_blocked();
        }
        if conn.waits_at().is_some_and(replies) {
            conn.gate = if conn.queued.is_empty() { Gate::Open } else { Gate::AfterRemote };
            conn.parse_later(self.waiting);
        }
        if !conn.queued.is_empty()
            && let Some(cross) = &mut self.cross
        {
            conn.make_runnable(&mut cross.runnable);
        }
    }

    /// Records that a command forwarded to another shard has to wait there, so that its reply will
    /// arrive in a separate message.
    pub(in crate::resp_server) fn reply_deferred(&mut self, conn: ConnKey) {
        if let Some(conn) = self.conns.get(conn) {
            conn.in_flight.deferred();
        }
    }

    /// Delivers the reply of a forwarded command that had to wait on its shard, and so arrived in a
    /// separate message.
    pub(in crate::resp_server) fn fill_late(&mut self, reply_to: ReplyTo, part: EncodedReply<'_>) {
        if let Some(conn) = self.conns.get(reply_to.conn) {
            conn.in_flight.deferred_done();
        }
        self.fill(reply_to, part);
    }

    /// Delivers the reply of a blocked command to its client, local or remote.
    pub(in crate::resp_server) fn answer_blocked<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        to: ReplyTo,
        mut reply: Reply,
    ) {
        if client.shard == cx.shard.id {
            self.fill_late(to, EncodedReply { bytes: &mut reply.bytes, blobs: reply.blobs });
        } else if let Some(mesh) = &mut cx.mesh {
            let reply = mesh.packer().reply(reply);
            mesh.post(client.shard, message::Message::DeferredReply(to, reply));
        }
    }
}
