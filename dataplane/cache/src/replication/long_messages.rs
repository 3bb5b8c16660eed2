//! Asks for room while a long message arrives, since applying it takes as much memory again.
//!
//! A message that does not fit is rejected with its link. The primary then sends it again, by when a
//! snapshot or a client may have returned its memory.

use replication::{Offset, Replicator, millis};
use shards::room;
use shards::time::Nanos;

use super::memory_guard::BlockReason;
use super::session::Resources;

/// Size up to which the node's reserve has room for a message and its copy.
const SHORT_BYTES: usize = 512 << 10;
/// How long a replica rejects the same message before it counts as blocked.
const REJECTION_TIMEOUT: Nanos = millis(2_000);

#[derive(Debug, Default)]
pub(super) struct LongMessages {
    /// The end of the log when a message was last rejected, and the time of the first rejection there.
    stuck: Option<(Offset, Nanos)>,
}

fn fits(bytes: usize) -> bool {
    room::current().is_none_or(|room| bytes as u64 + room.unit / 2 <= room.free)
}

impl LongMessages {
    /// Makes room for the longest incoming message, or rejects it. Returns what keeps this
    /// replica from going on, if anything does. Other processes hold `foreign_bytes` of its memory.
    pub(super) fn check(
        &mut self,
        replicator: &mut Replicator,
        resources: &mut Resources,
        foreign_bytes: u64,
        now: Nanos,
    ) -> Option<BlockReason> {
        let Resources { links, stores, .. } = resources;
        let (bytes, sender) = links.longest_incoming().filter(|(bytes, _)| *bytes > SHORT_BYTES)?;

        // The shards have yet to store earlier writes. A resync, which a rejection would end, leaves
        // room for those anyway.
        let progress = replicator.progress();
        let unapplied = || progress.offset.map_or(0, |_| stores.unapplied_bytes() as usize);
        if fits(bytes + unapplied()) {
            return None;
        }

        replicator.drop_backlog();
        driver::trim::trim_heap();
        if fits(bytes + unapplied()) {
            return None;
        }

        links.reject_incoming(sender);
        let is_foreign = foreign_bytes >= bytes as u64 / 2;

        let Some(offset) = progress.offset else {
            // A resync has no copy to lose, and must not start again at once.
            return progress.resync_percent.map(|_| BlockReason::OwnMemory);
        };

        // The message may be a PUBLISH, which is not sent again.
        let is_blocked = progress.lag > 0 && self.note_rejection(offset, now) >= REJECTION_TIMEOUT;
        is_blocked.then_some(if is_foreign {
            BlockReason::OtherProcesses
        } else {
            BlockReason::OwnMemory
        })
    }

    /// Returns the time since the first rejection while the log ended at `offset`.
    fn note_rejection(&mut self, offset: Offset, now: Nanos) -> Nanos {
        self.stuck.take_if(|(known, _)| *known != offset);
        let (_, since) = *self.stuck.get_or_insert((offset, now));

        now.since(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_count_from_the_last_advance_of_the_log() {
        let mut messages = LongMessages::default();
        let rejections = [(7, 0), (7, 1_900), (8, 2_100), (8, 4_000), (8, 4_100)];

        let durations = rejections.map(|(offset, at)| messages.note_rejection(offset, millis(at)));

        assert_eq!(durations, [0, 1_900, 0, 1_900, 2_000].map(millis));
    }
}
