//! Reads on a replica. `shards::command` decides which commands are reads, and
//! `replication::ReadGate` when they may run.
//!
//! ```text
//! client's shard -> shard of the keys -> clean:              execute and reply
//!                                     -> changed:            queue, execute, wait for the commit
//!                                     -> no lease, expired:  queue, relay to the primary
//! ```

#![forbid(unsafe_code)]

pub(super) mod groups;
pub(super) mod link;
pub(super) mod queue;

use driver::Driver;
use shards::command::{ConnStats, execute_read, reads_from_replica};

use super::RespServer;
use super::conn::Conn;
use super::execute::batch::{Batch, BatchEntry};
use super::execute::node_view::Node;
use super::output::replies::Replies;
use crate::shard::Context;

/// The queued reads of a replica, with the link to its primary.
pub(super) struct ReplicaReads<'a> {
    primary: &'a mut link::Primary,
    node: &'a Node,
    replies: Replies<'a>,
}

impl RespServer {
    #[inline]
    pub(super) fn replica_reads(&mut self) -> ReplicaReads<'_> {
        let Self { primary, node, conns, pool, dirty, waiting, cross, slots, .. } = self;
        ReplicaReads {
            primary,
            node,
            replies: Replies { conns, pool, dirty, waiting, cross, slots },
        }
    }

    /// Fast path on a replica: executes one local client's leading reads, as long as this shard
    /// owns their keys and can serve them without waiting for replication. Returns how many it
    /// executed.
    #[inline]
    pub(super) fn execute_clean_reads<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        batch: &Batch,
        entries: &[BatchEntry],
    ) -> usize {
        let number = entries[0].origin;
        let origin = &batch.origins[number as usize];
        let is_ready = |conn: &Conn| {
            conn.gate.is_open()
                && conn.queued.is_empty()
                && conn.in_flight.is_empty()
                && conn.order.is_empty()
                && conn.session.is_plain()
                && reads_from_replica(cx.shard, &conn.session)
        };
        if cx.shard.has_hooks
            || self.pause.is_some()
            || self.is_rebalancing()
            || !self.conns.peek(origin.conn).is_some_and(is_ready)
        {
            return 0;
        }
        let Some(mut conn) = self.replies().take_client(origin.conn) else { return 0 };
        let bytes = batch.bytes(origin.source, cx.driver, &conn.input.unread);
        let owns_all_keys = cx.shard.partition.owns_all_keys(cx.shard.id);
        let mut view = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
        let mut done = 0;
        for entry in entries.iter().take_while(|entry| entry.origin == number && entry.key != 0) {
            let Some(spec) = entry.spec.filter(|spec| spec.is_simple_read()) else { break };
            let (args, session) = (batch.args(entry, bytes), &mut conn.session);
            if !(owns_all_keys || entry.home(cx.shard.partition) == cx.shard.id)
                || !spec.takes(args.len())
                || !cx.shard.can_read_now(session.db, spec, &args, cx.now)
            {
                break;
            }
            (session.commands, session.last_command) = (session.commands + 1, Some(spec));
            execute_read(cx.shard, session, &mut view, (spec, &args), cx.now, &mut conn.reply);
            done += 1;
        }
        conn.send.enlist(origin.conn, &mut self.dirty);
        self.conns.put(conn);
        done
    }
}
