//! Keeps the replies of a part within `maxmemory-clients`. See [`crate::reply_transit`].

#![forbid(unsafe_code)]

use crate::command::Shard;
use crate::reply::{Mark, Reply};
use crate::reply_transit::{STEP_BYTES, TransitCharge};

/// The consecutive requests of one client in a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientRun {
    pub(super) connection: u64,
    pub(super) no_evict: bool,
    pub(super) first_request: usize,
    /// The start of the run's replies.
    pub(super) start: Mark,
}

/// The charge for a part's replies, and the clients whose replies were discarded.
#[derive(Debug, Default)]
pub(super) struct ReplyLimit {
    charge: TransitCharge,
    pub(super) evicted: Vec<u64>,
}

impl ReplyLimit {
    /// The length of a part's replies at which [`Self::enforce`] is due first.
    #[inline]
    pub(super) fn first_check(shard: &Shard) -> usize {
        if shard.settings.client_memory_limit() == 0 { usize::MAX } else { STEP_BYTES }
    }

    /// Charges the replies so far, and empties those of `run` if they are too much. `ends` holds the
    /// end of each reply. Returns the length at which the next call is due.
    #[cold]
    pub(super) fn enforce(
        &mut self,
        shard: &Shard,
        run: ClientRun,
        reply: &mut Reply,
        ends: &mut [usize],
    ) -> usize {
        self.charge.resize(shard, reply.bytes.len());

        let start = run.first_request.checked_sub(1).map_or(0, |previous| ends[previous]);
        let is_evicted = self.evicted.last() == Some(&run.connection);
        if is_evicted || (!run.no_evict && shard.must_discard_replies(reply.bytes.len() - start)) {
            reply.rewind(run.start);
            ends[run.first_request..].fill(start);

            self.charge.resize(shard, start);
            self.evicted.extend((!is_evicted).then_some(run.connection));
        }

        reply.bytes.len() + STEP_BYTES
    }
}
