//! Drains the links of proxy ports before a planned handover, so that no write is left in doubt.
//!
//! A link gets the replies of its commands in progress, and then [`crate::relay::LINK_DRAINED`].
//! The proxy closes the link, and sends its remaining commands to the next primary.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};
use shards::session::SharedLink;

use super::RespServer;
use super::blocking::blocked::WaitEnd;
use super::conn::{Conn, Gate};
use super::cross_shard::in_flight::{CrossShard, QueuedRequest};
use super::execute::batch::Fault;
use crate::shard::Context;

impl Conn {
    /// Whether the connection is the link of a proxy port that can be drained.
    pub(super) fn can_drain(&self) -> bool {
        self.session.link == Some(SharedLink::Proxy { can_drain: true })
    }
}

impl RespServer {
    /// Ends the links of proxy ports after their commands in progress, and reports when none is
    /// left. The batch must be empty.
    #[cold]
    pub(super) fn drain_proxy_links<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let links = self.conns.iter().filter(|conn| conn.can_drain());
        let keys: Vec<ConnKey> = links.map(|conn| conn.key).collect();
        if keys.is_empty() && !cx.node[0].placement.has_moves() {
            cx.report_proxy_links_drained();
        }
        for key in keys {
            let Some(conn) = self.conns.get(key).filter(|conn| conn.closing.is_none()) else {
                continue;
            };
            // Queued requests have not begun, and nothing is parsed while the queue has an entry.
            conn.queued.clear();
            conn.queued.push_back(QueuedRequest::Fault(Fault::Handover));
            conn.postponed = false;
            if conn.gate.is_open() {
                conn.gate = Gate::AfterRemote;
            }
            let cross = self.cross.get_or_insert_with(|| CrossShard::new(cx.shard.id, cx.now));
            conn.make_runnable(&mut cross.runnable);
            if conn.is_blocked_on_key() {
                let place = conn.waits_at();
                self.blocking().unblock(cx, key, place, WaitEnd::Handover);
            }
        }
    }
}
