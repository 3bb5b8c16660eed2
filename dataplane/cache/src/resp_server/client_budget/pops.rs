//! Keeps the budget from closing a client whose unread replies are the only copy of their data.
//!
//! A *pop* is a command that may remove the data that it returns (`CommandSpec::is_pop`). A client
//! *awaits a pop* from the batch that has one until it has got all its replies. Such a client waits for its
//! own reading from half of the budget, so that it does not exceed the budget alone. If many do, further
//! pops wait, and their clients get [`POP_READ_TIME`] before they are closed.

#![forbid(unsafe_code)]

use driver::Driver;
use replication::millis;
use shards::command::Group;
use shards::room;
use shards::time::Nanos;

use super::{ClientBudget, LONG_REPLY_BYTES};
use crate::resp_server::RespServer;
use crate::resp_server::conn::Conn;
use crate::resp_server::execute::batch::{Batch, BatchEntry, Source};
use crate::shard::Context;

/// How long clients may take to read popped data while the node is above the budget.
pub(super) const POP_READ_TIME: Nanos = millis(5_000);

/// The flow control of a client that awaits a pop.
#[derive(Debug, Default)]
pub(in crate::resp_server) struct PopState {
    /// Whether the client's commands wait until all replies are sent. Its soft limit is then zero.
    pub(in crate::resp_server) waits_for_reader: bool,
    /// Whether the client sends a long pipeline before it reads, so that it must not wait.
    pub(in crate::resp_server) keeps_sending: bool,
    /// Whether a pop takes a string. A reply only refers to a large one, so its buffer hardly grows.
    pub(super) takes_strings: bool,
}

impl Conn {
    /// Whether the client reads nothing, and its waiting requests approach the size of its replies.
    /// Waiting longer would cost more memory than running them.
    pub(in crate::resp_server) fn sends_instead_of_reading(&self) -> bool {
        self.pops.waits_for_reader
            && self.stall.is_stalled
            && self.input.buffered() > self.pending_output() / 2
    }

    fn end_pops_if_answered(&mut self) {
        let is_answered = self.pending_output() == 0
            && self.order.is_empty()
            && !self.is_blocked()
            && self.session.transaction.is_none();

        if is_answered {
            self.session.awaits_pop = false;
            self.pops.keeps_sending = false;
            self.pops.takes_strings = false;
        }
    }
}

impl ClientBudget {
    /// Like [`Self::update`], after a flush or a completed send.
    #[inline]
    pub(in crate::resp_server) fn update_after_output(&mut self, conn: &mut Conn) {
        if self.is_enabled() && conn.session.awaits_pop {
            conn.end_pops_if_answered();
        }
        self.update(conn);
    }

    /// Whether the commands of a client wait until it has read its replies, because it awaits a pop.
    #[inline]
    pub(in crate::resp_server) fn must_read_first(&self, conn: &Conn) -> bool {
        conn.session.awaits_pop
            && self.is_tight()
            && conn.pending_output() >= LONG_REPLY_BYTES
            && !conn.pops.keeps_sending
            && !conn.session.is_listening()
    }

    /// Whether clients with popped data still have time to read during the current excess.
    pub(super) fn spares_pops(&self, now: Nanos) -> bool {
        let has_time_left = self.excess.is_some_and(|it| now.since(it.since) < POP_READ_TIME);

        has_time_left && now >= self.spares_pops_from && has_room_to_wait()
    }

    /// Whether popped data is most of the shard's share. Closing other clients would then not help.
    pub(super) fn has_mostly_pops(&self) -> bool {
        self.popped > self.share / 4 * 3
    }
}

/// Whether the node has some of its reserve left. Otherwise it could be killed, and lose far more.
fn has_room_to_wait() -> bool {
    let has_room = || !room::with_reserve(room::is_exhausted);

    has_room() || {
        room::reclaim(); // the popped elements may still occupy the heap
        has_room()
    }
}

impl RespServer {
    /// Marks the clients of the pops in `batch`, before it is executed.
    #[inline(never)]
    pub(in crate::resp_server) fn note_pops<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        batch: &mut Batch,
    ) {
        batch.last_command.forget_pops();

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
