//! Writes a standby's batches, and passes them to its own replicas once the shards have applied them.
//!
//! The chunks of a replica's full resync must be ordered among the batches as the shards saw them.
//! So each shard streams an empty fragment for each batch that it applies, and the batch takes the
//! place of those fragments.

use std::collections::VecDeque;
use std::sync::Arc;

use replication::join_ranges;
use shards::time::Nanos;
use store::journal::{BatchHead, Position, RecordError};

use crate::replication::batch_index::SharedRecords;
use crate::replication::session::Resources;

#[derive(Default)]
pub(super) struct Writer {
    /// The records of the batches that not all shards have applied.
    unapplied: VecDeque<(Position, Arc<Vec<u8>>)>,
}

impl Writer {
    /// Journals one batch, and queues it for the shards. Its cursor makes it reach all of them.
    pub(super) fn write(
        &mut self,
        node: &mut Resources,
        batch: &[u8],
        now: Nanos,
    ) -> Result<(), RecordError> {
        let records = Arc::new(join_ranges(batch).into_owned());
        let shared = SharedRecords::whole(&records);

        let position = node.disk.append(&shared);
        let applied = node.stores.apply(position, &shared, now);
        node.disk.flush();
        node.stores.flush_standby_batches();
        self.unapplied.push_back((position, records));
        applied
    }

    /// Replaces the empty batches in `streamed`, which begins at `first`, by the written ones.
    pub(super) fn restore(&mut self, first: Position, streamed: Vec<u8>) -> Vec<u8> {
        while self.unapplied.front().is_some_and(|(position, _)| *position < first) {
            self.unapplied.pop_front();
        }
        if self.unapplied.is_empty() {
            return streamed;
        }
        let (mut restored, mut rest, mut position) = (Vec::new(), &streamed[..], first);
        while let Some((head, body)) = rest.split_first_chunk()
            && let Some(BatchHead(len)) = BatchHead::decode(*head)
            && let Some((own, after)) = body.split_at_checked(len as usize)
        {
            let is_written = self.unapplied.front().is_some_and(|(at, _)| *at == position);
            let written = is_written.then(|| self.unapplied.pop_front()).flatten();
            let records = written.as_ref().map_or(own, |(_, records)| records.as_slice());
            restored.extend_from_slice(&BatchHead(records.len() as u64).encode());
            restored.extend_from_slice(records);
            (rest, position) = (after, position.next());
        }
        // The backlog counts the lengths of its blocks.
        restored.shrink_to_fit();
        restored
    }
}
