//! Keeps the replies of a part within `maxmemory-clients`. See [`crate::reply_transit`].

#![forbid(unsafe_code)]

use super::reply_buffer::ReplyWriter;
use super::request_buffer::Requests;
use crate::command::Shard;
use crate::reply::Mark;
use crate::reply_transit::{STEP_BYTES, TransitCharge};

/// The consecutive requests of one client in a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientRun {
    connection: u64,
    no_evict: bool,
    first_request: usize,
    /// The start of the run's replies.
    start: Mark,
    /// The length of the replies before `start`.
    earlier_bytes: usize,
}

impl ClientRun {
    #[inline]
    pub(super) fn new(
        connection: u64,
        no_evict: bool,
        first_request: usize,
        writer: &ReplyWriter,
    ) -> Self {
        let start = writer.out.mark();
        Self { connection, no_evict, first_request, start, earlier_bytes: writer.out.bytes.len() }
    }

    /// Whether the run is a transaction or a command like MGET, and the part's first with long
    /// replies. A single shard would build as much before it could check the limit.
    fn is_first_indivisible(&self, requests: Requests<'_>, executed: usize) -> bool {
        let mut own = requests.take(executed).skip(self.first_request);

        self.earlier_bytes < STEP_BYTES
            && own.all(|request| request.head.is_piece() || request.head.is_mget_key())
    }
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

    /// Charges the replies to the part's first `executed` requests, and empties those of `run` if they
    /// are too much. Returns the length at which the next call is due.
    #[cold]
    pub(super) fn enforce(
        &mut self,
        shard: &Shard,
        run: ClientRun,
        requests: Requests<'_>,
        executed: usize,
        writer: &mut ReplyWriter,
    ) -> usize {
        self.charge.resize(shard, writer.out.bytes.len());

        let run_bytes = writer.out.bytes.len() - run.earlier_bytes;
        let is_evicted = self.evicted.last() == Some(&run.connection);
        let must_discard = || {
            !run.no_evict
                && shard.must_discard_replies(run_bytes)
                && !run.is_first_indivisible(requests, executed)
        };
        if is_evicted || must_discard() {
            writer.out.rewind(run.start);
            for _ in run.first_request..executed {
                writer.begin_reply();
                writer.end_reply();
            }

            self.charge.resize(shard, run.earlier_bytes);
            self.evicted.extend((!is_evicted).then_some(run.connection));
        }

        writer.out.bytes.len() + STEP_BYTES
    }
}
