//! Keeps the budget from closing a client whose unread replies are the only copy of their data.
//!
//! A *pop* is a command that may remove the data that it returns (`CommandSpec::is_pop`). A client
//! *awaits a pop* from the batch that has one until it has got all its replies. Where another client would
//! be closed for the budget, it waits for its own reading, and popped data may exceed the budget by half.
//! Beyond that, further pops wait, and their clients get [`POP_READ_TIME`] before they are closed.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::{ConnKey, Driver};
use replication::millis;
use shards::command::{Group, Shard};
use shards::room::{self, Need, Room};
use shards::time::Nanos;

use super::node_usage::OtherShards;
use super::{ClientBudget, LONG_REPLY_BYTES, MIN_EVICTED_BYTES};
use crate::resp_server::RespServer;
use crate::resp_server::budget_hold::Hold;
use crate::resp_server::conn::Conn;
use crate::resp_server::cross_shard::route::Request;
use crate::resp_server::execute::batch::{Batch, BatchEntry, Source};
use crate::shard::{CacheHandle, Context};

/// How long clients may take to read popped data while the node is above the budget.
pub(super) const POP_READ_TIME: Nanos = millis(5_000);

/// Waiting requests below this size never let the pops of their client run.
const MIN_FLOOD_BYTES: usize = 256 << 10;

/// The commands that run although their client awaits a pop and does not read. Such a client may be sending
/// its whole pipeline first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackpressureExemption {
    #[default]
    None,
    AllButPops,
    All,
}

/// The flow control of a client that awaits a pop.
#[derive(Debug, Default)]
pub(in crate::resp_server) struct PopState {
    /// Whether the client's commands wait until all replies are sent. Its soft limit is then zero.
    pub(in crate::resp_server) waits_for_reader: bool,
    exemption: BackpressureExemption,
    /// Whether a pop takes a string. A reply only refers to a large one, so its buffer hardly grows.
    pub(super) takes_strings: bool,
}

impl PopState {
    /// Whether a request runs although its client [must read first](ClientBudget::must_read_first).
    pub(in crate::resp_server) fn exempts(&self, request: &Request<'_>) -> bool {
        self.exemption == BackpressureExemption::AllButPops
            && !request.spec.is_some_and(|spec| spec.is_pop(&request.args))
    }
}

impl Conn {
    /// Whether the connection awaits a pop, and carries only one client. A shared link never waits for
    /// its pops, since the commands of all other clients would wait behind them.
    #[inline]
    pub(in crate::resp_server) fn is_consumer(&self) -> bool {
        self.session.awaits_pop && self.session.link.is_none()
    }

    /// Whether the reply buffer must be charged before the end of the event loop iteration.
    #[inline]
    pub(in crate::resp_server) fn has_long_replies(&self) -> bool {
        self.reply.bytes.len() >= LONG_REPLY_BYTES
            || self.pops.takes_strings && !self.reply.blobs.is_empty()
    }

    fn end_pops_if_answered(&mut self) {
        let is_answered = self.pending_output() == 0
            && self.order.is_empty()
            && !self.is_blocked()
            && self.session.transaction.is_none();

        if is_answered {
            self.session.awaits_pop = false;
            self.pops.exemption = BackpressureExemption::None;
            self.pops.takes_strings = false;
        }
    }
}

impl ClientBudget {
    /// Like [`Self::update`], after a flush or a completed send.
    #[inline]
    pub(in crate::resp_server) fn update_after_output(&mut self, conn: &mut Conn) {
        if conn.session.awaits_pop {
            conn.end_pops_if_answered();
        }
        self.update(conn);
    }

    /// Whether a client has unread pops near the budget, and so may have to
    /// [read first](Self::must_read_first).
    #[inline]
    pub(in crate::resp_server) fn may_wait_for_reader(&self, conn: &Conn) -> bool {
        conn.is_consumer()
            && self.is_tight()
            && conn.pending_output() >= LONG_REPLY_BYTES
            && conn.pops.exemption != BackpressureExemption::All
            && !conn.session.is_listening()
    }

    /// Whether the commands of a client wait until it has read its replies, because it awaits a pop.
    ///
    /// A client may depend on its commands' effects before it reads, so it waits only if its unread replies
    /// could get it closed.
    #[inline]
    pub(in crate::resp_server) fn must_read_first(
        &self,
        conn: &Conn,
        shard: &Shard,
        node: &[Arc<CacheHandle>],
    ) -> bool {
        self.may_wait_for_reader(conn)
            && (room::is_short() || self.is_at_setting(conn.key, shard, node))
    }

    /// Whether the client `key` is evictable, and exceeds `maxmemory-clients` alone or with the others.
    #[cold]
    pub(crate) fn is_at_setting(
        &self,
        key: ConnKey,
        shard: &Shard,
        node: &[Arc<CacheHandle>],
    ) -> bool {
        let configured = shard.settings.client_memory_limit() as usize;
        let charge = self.charge_of(key);
        let usage = self.usage(OtherShards::except(shard.id, node));

        configured > 0 && charge.is_evictable && usage.max(charge.bytes) > configured
    }

    /// The bytes by which the node's clients may exceed `maxmemory-clients`, because they are popped data.
    /// A waiting consumer thus leaves memory for the other clients, and is not closed.
    pub(super) fn pop_allowance(&self, others: OtherShards) -> usize {
        (self.popped + others.popped).min(self.configured / 2)
    }

    /// Widens the exemption of a client that waits for its reader, but reads nothing and has sent more.
    /// It may buffer `max_input_bytes`. Returns whether the client must be resumed.
    pub(in crate::resp_server) fn exempt_sender(
        &self,
        conn: &mut Conn,
        max_input_bytes: u64,
    ) -> bool {
        if !conn.pops.waits_for_reader || !conn.stall.is_stalled {
            return false;
        }

        let needed = self.exemption(conn.input.buffered(), conn.pending_output(), max_input_bytes);
        let is_wider = needed > conn.pops.exemption;
        if is_wider {
            conn.pops.exemption = needed;
        }
        is_wider
    }

    /// The exemption that keeps a client with `input` bytes of waiting requests and `output` bytes of unread
    /// replies from being blocked in a write, or closed for its input.
    pub(super) fn exemption(
        &self,
        input: usize,
        output: usize,
        max_input_bytes: u64,
    ) -> BackpressureExemption {
        if input > MIN_FLOOD_BYTES.max(self.limit / 4) || input as u64 > max_input_bytes {
            BackpressureExemption::All
        } else if input > output / 2 || input >= MIN_EVICTED_BYTES && room::is_exhausted() {
            BackpressureExemption::AllButPops
        } else {
            BackpressureExemption::None
        }
    }

    /// Whether clients with popped data still have time to read during the current excess. They get none
    /// while the node's `hold` stops all other clients.
    pub(super) fn spares_pops(&mut self, hold: Hold, now: Nanos) -> bool {
        let Some(excess) = &mut self.excess else { return false };
        if hold == Hold::All
            || now.since(excess.since) >= POP_READ_TIME
            || now < self.spares_pops_from
        {
            return false;
        }

        excess.has_used_reserve = excess.has_used_reserve || !has_room_to_wait();
        !excess.has_used_reserve
    }
}

/// Whether the node has some of its reserve left. Otherwise it could be killed, and lose far more.
/// Claims are estimates, and no reason to lose data.
fn has_room_to_wait() -> bool {
    let has_reserve = |room: Room| room.above(Need::Work) + room.unit as i64 / 2 >= 0;
    let has_room = || room::current().is_none_or(has_reserve);

    has_room() || {
        room::reclaim(); // the popped elements may still occupy the heap
        has_room()
    }
}

impl RespServer {
    /// Whether `batch` must be searched for pops. SET is too frequent to look for its option GET while
    /// the budget is far.
    #[inline]
    pub(in crate::resp_server) fn must_note_pops(&self, batch: &Batch) -> bool {
        self.client_budget.is_enabled()
            && (batch.last_command.may_have_pops || self.client_budget.is_tight())
    }

    /// Marks the clients of the pops in `batch`, before it is executed.
    #[inline(never)]
    pub(in crate::resp_server) fn note_pops<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        batch: &mut Batch,
    ) {
        batch.last_command.begin_batch();

        for entry in &batch.entries {
            if entry.spec.is_some_and(|spec| spec.may_pop(entry.spans as usize)) {
                self.note_pop(cx, batch, entry);
            }
        }
    }

    fn note_pop<D: Driver>(&mut self, cx: &Context<'_, D>, batch: &Batch, entry: &BatchEntry) {
        let origin = &batch.origins[entry.origin as usize];
        if matches!(origin.source, Source::Remote(_)) || origin.conn.is_socketless() {
            return;
        }
        let Some(spec) = entry.spec else { return };
        let Some(conn) = self.conns.get(origin.conn) else { return };

        let bytes = batch.bytes(origin.source, cx.driver, &conn.input.unread);
        if spec.is_pop(&batch.args(entry, bytes)) {
            conn.session.awaits_pop = true;
            conn.pops.takes_strings |= spec.group == Group::String;
        }
    }
}
