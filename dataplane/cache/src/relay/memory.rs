//! Asks for room for the relay's buffers. Without room, closes the clients with the largest backlogs.

use std::cmp::Reverse;

use driver::{ConnKey, Driver, RECEIVE_BUFFER_BYTES};
use shards::room::{self, Need, STEP_BYTES};

use super::Relay;
use crate::shard::Context;

/// Clients with a shorter backlog are never closed.
const MIN_BACKLOG_BYTES: usize = RECEIVE_BUFFER_BYTES;

impl Relay {
    /// Counts `bytes` that a relayed connection has received, and asks for room once in each step.
    #[inline]
    pub(super) fn charge<D: Driver>(&mut self, cx: &mut Context<'_, D>, bytes: usize) {
        if let Some(credit) = self.credit.checked_sub(bytes) {
            self.credit = credit;
            return;
        }

        self.credit = STEP_BYTES;
        if !room::has(Need::Relay, STEP_BYTES) {
            self.close_largest(cx);
        }
    }

    #[cold]
    fn close_largest<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let clients = self.piped_clients().into_iter();
        let mut backlogs: Vec<_> = clients.map(|key| (key, self.backlog(key))).collect();
        backlogs.retain(|(_, bytes)| *bytes >= MIN_BACKLOG_BYTES);
        backlogs.sort_by_key(|(_, bytes)| Reverse(*bytes));

        let wanted = room::unit() / 2;
        let mut freed = 0;
        let mut closed = 0;
        for (key, bytes) in backlogs {
            self.close(cx, key);
            closed += 1;

            freed += bytes;
            if freed >= wanted {
                break;
            }
        }

        if closed > 0 {
            cx.loop_stats().closed_evicted.add(closed);
            tracing::warn!(
                clients = closed,
                "closed slow relayed Redis clients for lack of memory"
            );
        }

        // New bytes reuse the freed buffers, which the reading does not show.
        self.credit += freed / 2;
    }

    /// The bytes that wait for a client or for its primary.
    fn backlog(&mut self, client: ConnKey) -> usize {
        let Some(pipe) = self.pipe(client) else { return 0 };
        let replies = pipe.backlog();
        let link = pipe.other;

        replies + self.pipe(link).map_or(0, |pipe| pipe.backlog())
    }
}
