//! Writes a standby's batches, and passes them to its own replicas once the shards have applied them.
//!
//! The chunks of a replica's full resync must be ordered among the batches as the shards saw them.
//! So each shard streams an empty fragment for each batch that it applies, and the batch takes the
//! place of those fragments.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use replication::join_ranges;
use shards::time::Nanos;
use store::journal::{BatchHead, Position, RecordError};

use crate::replication::batch_index::SharedRecords;
use crate::replication::session::Resources;

#[derive(Default)]
pub(super) struct Writer {
    /// The batches that not all shards have applied, each with its header.
    unapplied: VecDeque<(Position, Arc<Vec<u8>>)>,
}

impl Writer {
    /// Journals one batch, and queues it for the shards. Its cursor makes it reach all of them.
    pub(super) fn write(
        &mut self,
        node: &mut Resources,
        mut batch: Vec<u8>,
        now: Nanos,
    ) -> Result<(), RecordError> {
        if let Cow::Owned(joined) = join_ranges(&batch) {
            batch = joined;
        }

        // The journal, the shards and the backlog share this buffer. The backlog counts its length.
        batch.splice(..0, BatchHead(batch.len() as u64).encode());
        batch.shrink_to_fit();
        let batch = Arc::new(batch);
        let shared = SharedRecords { block: &batch, range: BatchHead::BYTES..batch.len() };

        let position = node.disk.append(&shared);
        let applied = node.stores.apply(position, &shared, now);
        node.disk.flush();
        node.stores.flush_standby_batches();
        self.unapplied.push_back((position, batch));
        applied
    }

    /// Replaces the empty ones among the `count` batches in `streamed`, which begins at `first`, by the
    /// written ones. Passes the result to `append` in blocks, each with its number of batches.
    pub(super) fn restore(
        &mut self,
        first: Position,
        streamed: Vec<u8>,
        count: u64,
        mut append: impl FnMut(Arc<Vec<u8>>, u64),
    ) {
        while self.unapplied.front().is_some_and(|(position, _)| *position < first) {
            self.unapplied.pop_front();
        }
        if self.unapplied.is_empty() {
            return append(Arc::new(streamed), count);
        }

        let mut rest = &streamed[..];
        let mut position = first;
        while let Some(BatchHead(len)) = rest.first_chunk().and_then(|it| BatchHead::decode(*it))
            && let Some((own, after)) = rest.split_at_checked(BatchHead::BYTES + len as usize)
        {
            let is_written = self.unapplied.front().is_some_and(|(at, _)| *at == position);
            let written = is_written.then(|| self.unapplied.pop_front()).flatten();
            append(written.map_or_else(|| Arc::new(own.to_vec()), |(_, batch)| batch), 1);

            rest = after;
            position = position.next();
        }
    }
}
