//! Asks for room while a long message arrives, since applying it takes as much memory again.
//!
//! A message that does not fit is rejected with its link. The primary then sends it again, by when a
//! snapshot or a client may have returned its memory.

use replication::{Offset, Replicator, millis};
use shards::room::{self, Room};
use shards::time::Nanos;

use super::links::Links;

/// Size up to which the node's reserve has room for a message and its copy.
const SHORT_BYTES: usize = 512 << 10;
/// How long a replica rejects the same message before it gives up its copy of the keys.
const REJECTION_TIMEOUT: Nanos = millis(2_000);

#[derive(Debug, Default)]
pub(super) struct LongMessages {
    /// The end of the log when a message was last rejected, and the time of the first rejection there.
    stuck: Option<(Offset, Nanos)>,
}

fn fits(bytes: usize, room: Room) -> bool {
    bytes as u64 + room.unit / 2 <= room.free
}

impl LongMessages {
    /// Makes room for the longest incoming message, or rejects it. Returns `true` if this replica
    /// cannot go on with its copy of the keys. The `foreign_bytes` of other processes never cause that.
    pub(super) fn check(
        &mut self,
        replicator: &mut Replicator,
        links: &mut Links,
        foreign_bytes: u64,
        now: Nanos,
    ) -> bool {
        let Some((bytes, sender)) = links.longest_incoming() else { return false };
        let shortage = || room::current().filter(|room| !fits(bytes, *room));
        if bytes <= SHORT_BYTES || shortage().is_none() {
            return false;
        }

        replicator.drop_backlog();
        driver::trim::trim_heap();
        let Some(room) = shortage() else { return false };

        links.reject_incoming(sender);
        let progress = replicator.progress();
        let is_stuck = match progress.offset {
            // The message may be a PUBLISH, which is not sent again.
            Some(offset) => progress.lag > 0 && self.note_rejection(offset, now),
            None => progress.resync_percent.is_some(),
        };
        is_stuck && !fits(bytes, Room { free: room.free + foreign_bytes, ..room })
    }

    /// Returns whether the log has ended at `offset` through [`REJECTION_TIMEOUT`] of rejections.
    fn note_rejection(&mut self, offset: Offset, now: Nanos) -> bool {
        self.stuck.take_if(|(known, _)| *known != offset);
        let (_, since) = *self.stuck.get_or_insert((offset, now));

        now.since(since) >= REJECTION_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_gives_up_only_if_its_log_does_not_advance_between_rejections() {
        let mut messages = LongMessages::default();
        let rejections = [(7, 0), (7, 1_900), (8, 2_100), (8, 4_000), (8, 4_100)];

        let gives_up = rejections.map(|(offset, at)| messages.note_rejection(offset, millis(at)));

        assert_eq!(gives_up, [false, false, false, false, true]);
    }
}
