//! Records the keys that each connection reads, on a primary that has had a distant replica.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::change_table::ReadSet;

use super::batch::{Batch, Source};
use crate::resp_server::RespServer;
use crate::resp_server::conn::Conn;
use crate::shard::Context;

impl Conn {
    /// Whether all earlier requests have had their replies sent, and no push can come among the next.
    #[inline]
    fn is_settled(&self) -> bool {
        self.reply.is_empty()
            && self.order.is_empty()
            && self.in_flight.is_empty()
            && !self.is_blocked()
            && self.export.is_none()
            && self.session.topics.is_none()
            && !self.session.is_monitor
    }

    /// The keys that the replies which were just taken for sending depend on.
    #[inline]
    pub(in crate::resp_server) fn take_reads(&mut self) -> ReadSet {
        match self.reads {
            ReadSet::Unknown => ReadSet::Unknown,
            _ if self.is_settled() => std::mem::take(&mut self.reads),
            reads => reads,
        }
    }
}

impl RespServer {
    /// Adds the requests of a batch to the read sets of their connections, before they are executed.
    #[cold]
    pub(super) fn record_reads<D: Driver>(&mut self, cx: &Context<'_, D>, batch: &Batch) {
        for entry in &batch.entries {
            let origin = &batch.origins[entry.origin as usize];
            let is_local = !matches!(origin.source, Source::Remote(_));
            let Some(conn) = self.conns.get(origin.conn).filter(|_| is_local) else { continue };
            if entry.fault != 0 || cx.shard.tracking.get(conn.session.connection).is_some() {
                conn.reads = ReadSet::Any;
                continue;
            }
            let is_first = conn.is_settled();
            let args = batch.args(entry, batch.bytes(origin.source, cx.driver, &conn.input.unread));
            conn.reads.add(entry.spec, &args, is_first);
        }
    }
}
