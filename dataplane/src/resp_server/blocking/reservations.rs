//! Lets blocked clients get a new element before later commands can take it.
//!
//! Three things could overtake them: the next holder of a hash slot lock, commands that arrive
//! while a client blocked on several shards fetches its element, and later requests of the same
//! pipeline.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Driver;
use shards::command::{CommandSpec, Flags, Group};
use shards::multi_shard::Participant;
use store::Kind;
use store::lock_table::OpId;
use store::stats::Counter;

use super::Blocking;
use crate::shard::{Context, ShardHandle};

/// Counts of the clients blocked on one shard's keys. Written only by that shard.
#[derive(Debug, Default)]
pub(crate) struct WaiterCounts {
    lists: Counter,
    sorted_sets: Counter,
    streams: Counter,
    last_reservation: Counter,
    /// The number up to which all reservations have ended.
    ended_reservations: Counter,
}

/// The operation or command that has locked slots, but lets blocked clients use them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::resp_server) enum Holder {
    None,
    /// It is about to release its lock.
    Ending(OpId),
    /// It has run commands, and keeps its lock for further ones or for the journal. Clients that
    /// are blocked on several shards already get their offers: its own client's next command could
    /// otherwise enter the log before the reservation is made.
    Keeping(OpId),
}

impl WaiterCounts {
    /// Whether any client is blocked on the shard's keys.
    pub(in crate::resp_server) fn any(&self) -> bool {
        self.lists.get() + self.sorted_sets.get() + self.streams.get() > 0
    }

    /// Publishes the reservations of `home`, for operations that must not overtake them in the log.
    pub(in crate::resp_server) fn publish_reservations(&self, home: &Participant) {
        let (last, ended) = home.reservation_progress();
        self.ended_reservations.set(ended);
        self.last_reservation.set(last);
    }

    /// The number of the shard's last reservation, unless all have ended.
    pub(in crate::resp_server) fn last_reservation(&self) -> Option<u64> {
        Some(self.last_reservation.get()).filter(|last| !self.have_reservations_ended(*last))
    }

    pub(in crate::resp_server) fn have_reservations_ended(&self, up_to: u64) -> bool {
        self.ended_reservations.get() >= up_to
    }

    pub(in crate::resp_server) fn add(&self, kind: Kind, change: i64) {
        let counter = match kind {
            Kind::List => &self.lists,
            Kind::SortedSet => &self.sorted_sets,
            Kind::Stream => &self.streams,
            _ => return,
        };
        counter.set(counter.get().saturating_add_signed(change));
    }
}

/// Whether a command could take or see an element that a blocked client should get first. Such a
/// command must not join a multi-shard pipeline, which serves blocked clients only when it ends.
pub(in crate::resp_server) fn may_overtake_waiter(
    spec: &CommandSpec,
    node: &[Arc<ShardHandle>],
) -> bool {
    let waiters: fn(&WaiterCounts) -> u64 = match spec.group {
        Group::List => |counts| counts.lists.get(),
        Group::SortedSet => |counts| counts.sorted_sets.get(),
        Group::Stream => |counts| counts.streams.get(),
        _ => return false,
    };
    let only_adds = spec.flags.has(Flags::DENYOOM) && spec.keys.is_single();
    !only_adds && node.iter().any(|shard| waiters(&shard.waiters) > 0)
}

impl Blocking<'_> {
    /// Serves blocked clients while the multi-shard operation `holder` still has its hash slot
    /// locks but is not using them, so that the next lock holder cannot take their elements.
    pub(in crate::resp_server) fn serve_under_lock<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        holder: Holder,
    ) {
        if cx.shard.collect_effects() {
            self.serve_blocked(cx, holder);
        }
    }
}
