//! Ends a shard's batches in the order of the operation log, on a node with several key shards.

#![forbid(unsafe_code)]

use driver::Driver;
use shards::command::{Availability, Shard};
use shards::time::Now;
use store::fault;
use store::journal::{Position, Recorder};

use super::Commit;
use crate::shard::Context;
use crate::shard::links::OperationLog;
use crate::shard::member::ShardMember;

impl Commit {
    /// Ends the open batch, unless it has to join the fragment of an unread part. Returns whether it
    /// has ended.
    pub(super) fn end_ordered_batch(
        &mut self,
        shard: &mut Shard,
        log: &mut OperationLog,
        now: Now,
    ) -> bool {
        let Some(recorder) = shard.store.recorder.as_deref_mut() else { return true };
        match recorder.is_open().then(|| log.take_position()).flatten() {
            Some(position) => self.end_fragment(recorder, log, (position, 1), now),
            None => self.fill_unused(recorder, log, Position(u64::MAX), now),
        }
        !recorder.is_open()
    }

    /// Ends the open batch as one of `fragments` of the batch at `position`.
    fn end_fragment(
        &mut self,
        recorder: &mut Recorder,
        log: &mut OperationLog,
        (position, fragments): (Position, u16),
        now: Now,
    ) {
        self.fill_unused(recorder, log, position, now);
        recorder.end_fragment(position, fragments);
        self.queue_batch(recorder, position, now);
    }

    /// Journals an empty batch for each unused position before `limit`.
    #[inline]
    fn fill_unused(
        &mut self,
        recorder: &mut Recorder,
        log: &mut OperationLog,
        limit: Position,
        now: Now,
    ) {
        while let Some(position) = log.pop_unused(limit) {
            recorder.add_empty_batch(position);
            self.queue_batch(recorder, position, now);
        }
    }

    /// Queues the batch that has just ended for the journal and the replicas.
    fn queue_batch(&mut self, recorder: &mut Recorder, position: Position, now: Now) {
        if self.is_replicated() {
            self.member.iter_mut().for_each(|member| member.stream(position, recorder));
        }
        match &mut self.port {
            Some(port) => port.batch_ended(now.mono),
            None if !recorder.is_open() => recorder.discard_all(),
            None => {}
        }
    }

    /// The position of the next chunk of a snapshot or resync: the shard has all its changes up to
    /// there, and none of a later batch. `None` if no chunk is due, or none may be read now.
    pub(super) fn chunk_position(
        &mut self,
        shard: &Shard,
        log: &mut OperationLog,
    ) -> Option<Position> {
        let may_walk = self.member.as_deref().is_some_and(ShardMember::may_walk);
        if !may_walk && self.snapshot_turn().is_none() {
            (self.snapshot, self.owes_chunk) = (None, false);
            return None;
        }
        self.owes_chunk = shard.store.recorder.as_ref().is_some_and(|it| it.is_open());
        if fault::is_active("chunk_passes_part") && !self.owes_chunk {
            return Some(self.end());
        }
        (!self.owes_chunk).then(|| log.last_applied(self.end()))
    }
}

impl<D: Driver> Context<'_, D> {
    /// Whether a group of journaled writes may ask for a position. Writes that the node rejects must
    /// not fill the journal with empty batches.
    pub(crate) fn may_reserve_position(&self) -> bool {
        self.takes_writes() && self.shard.availability == Availability::Open
    }

    /// Journals the changes since the last batch as this shard's fragment of a group's batch.
    pub(crate) fn end_fragment(&mut self, position: Position, fragments: u16) {
        let recorder = self.shard.store.recorder.as_deref_mut();
        let (Some(recorder), Some(mesh)) = (recorder, &mut self.mesh) else { return };
        self.commit.end_fragment(recorder, &mut mesh.log, (position, fragments), self.now);
        // Under load, the batch may again be open and waiting at the end of each turn.
        if self.commit.again.is_some_and(|at| at <= self.now.mono) {
            self.end_batch();
        }
    }

    /// Whether a step of a snapshot or resync has waited for the fragment that has just ended.
    pub(crate) fn owes_chunk(&self) -> bool {
        self.commit.owes_chunk
    }
}
