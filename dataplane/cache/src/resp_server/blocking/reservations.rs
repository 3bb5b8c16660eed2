//! Lets blocked clients get a new element before later commands can take it.
//!
//! Two things could overtake them: the next holder of a hash slot lock, and commands that arrive
//! while a client blocked on several shards fetches its element.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::multi_shard::Participant;
use store::lock_table::OpId;
use store::stats::Counter;

use super::Blocking;
use crate::shard::Context;

/// How far one shard's reservations for blocked clients have come. Written only by that shard.
#[derive(Debug, Default)]
pub(crate) struct ReservationProgress {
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

impl ReservationProgress {
    /// Publishes the reservations of `home`, for operations that must not overtake them in the log.
    pub(in crate::resp_server) fn publish(&self, home: &Participant) {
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
