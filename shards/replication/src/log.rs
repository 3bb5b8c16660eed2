//! The replication log: a node's position in the stream of change batches, and the backlog of the
//! latest ones.

use std::collections::VecDeque;
use std::sync::Arc;

use base::replica_map::Epoch;
use base::room::{self, Need};
use store::journal::BatchHead;

/// Maximum number of blocks that one trim frees, so that a lowered limit delays no heartbeat.
const MAX_TRIMMED_BLOCKS: usize = 4_096;
/// Memory overhead of one block of consecutive batches in the backlog.
const BLOCK_OVERHEAD: u64 = 128;
/// Number of blocks at the end of the backlog that a search tries first.
const RECENT_BLOCKS: usize = 8;
/// Maximum number of epochs (terms of a primary) that a replication log's history remembers, so
/// that it fits into the checkpoint file.
pub(super) const MAX_EPOCHS: usize = 24;

/// The sequence number of a batch of changes in a replica set's replication stream. It is the same
/// on all members.
pub type Offset = u64;

/// The epoch and offset of a replication log's last batch. Two logs with the same position have the
/// same content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The epoch in which the log's last batch was written.
    pub epoch: Epoch,
    /// The offset of the log's last batch in the replication stream.
    pub offset: Offset,
}

/// Consecutive batches of changes written under one primary (epoch). Each is encoded as in the
/// journal: its length, then its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub(super) epoch: Epoch,
    pub(super) first: Offset,
    /// The number of batches; at least 1.
    pub(super) count: u64,
    pub(super) bytes: Arc<Vec<u8>>,
}

impl Block {
    /// The encoded batches, which the backlog shares with whoever clones them.
    pub fn bytes(&self) -> &Arc<Vec<u8>> {
        &self.bytes
    }

    /// Iterates over the block's batches of changes, yielding the encoded journal records of each.
    pub fn batches(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let (head, body) = rest.split_first_chunk()?;
            let len = usize::try_from(BatchHead::decode(*head)?.0).ok()?;
            let records;
            (records, rest) = body.split_at_checked(len)?;
            Some(records)
        })
    }

    pub(super) fn last(&self) -> Offset {
        self.first + self.count - 1
    }

    /// The part of this block that follows the replication offset `offset`. At least one batch of
    /// changes must follow it.
    fn after(&self, offset: Offset) -> Self {
        let skipped = (offset + 1).saturating_sub(self.first);
        if skipped == 0 {
            return self.clone();
        }
        let batches = self.batches().take(skipped as usize);
        let start: usize = batches.map(|records| BatchHead::BYTES + records.len()).sum();
        let bytes = Arc::new(self.bytes[start..].to_vec());
        Self { epoch: self.epoch, first: offset + 1, count: self.count - skipped, bytes }
    }

    pub(super) fn memory(&self) -> u64 {
        self.bytes.len() as u64 + BLOCK_OVERHEAD
    }
}

/// The history of a replication log: the offset at which each epoch (term of a primary) starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The first known position of each epoch, oldest first. Never empty.
    pub(super) starts: Vec<LogPosition>,
    pub(super) end: Offset,
}

impl History {
    fn starting_at(start: LogPosition) -> Self {
        Self { starts: vec![start], end: start.offset }
    }

    fn position_at(&self, offset: Offset) -> Option<LogPosition> {
        let start = self.starts.iter().rfind(|start| start.offset <= offset)?;
        (offset <= self.end).then_some(LogPosition { epoch: start.epoch, offset })
    }
}

/// A node's replication log. It keeps only the backlog of recent batches; older ones are in the
/// stores and the journal.
#[derive(Debug)]
pub(super) struct Log {
    history: History,
    /// Whether the node's keys reflect the whole log. False during a full resync.
    pub(super) is_complete: bool,
    /// The most recent blocks of batches, kept for partial resyncs, each with the total bytes that
    /// had been appended to the log before it.
    backlog: VecDeque<(u64, Block)>,
    appended_bytes: u64,
}

impl Log {
    pub(super) fn new(history: Option<History>) -> Self {
        let unknown = || History::starting_at(LogPosition { epoch: 0, offset: 0 });
        Self {
            is_complete: history.is_some(),
            history: history.unwrap_or_else(unknown),
            backlog: VecDeque::new(),
            appended_bytes: 0,
        }
    }

    /// Creates an empty log that continues after the position `start`, for a node whose copy of the
    /// keys is not complete yet.
    pub(super) fn starting_at(start: LogPosition) -> Self {
        Self { is_complete: false, ..Self::new(Some(History::starting_at(start))) }
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    pub(super) fn end(&self) -> Offset {
        self.history.end
    }

    /// The position of the log's last batch, even if a full resync is still in progress.
    pub(super) fn tail(&self) -> LogPosition {
        let epoch = self.history.starts.last().map_or(0, |start| start.epoch);
        LogPosition { epoch, offset: self.end() }
    }

    pub(super) fn position(&self) -> Option<LogPosition> {
        self.is_complete.then(|| self.tail())
    }

    /// Whether a log that ends at `position` is a prefix of this one.
    pub(super) fn contains(&self, position: LogPosition) -> bool {
        self.history.position_at(position.offset) == Some(position)
    }

    /// Whether `epoch` is known not to be part of the log. Its history may lack the oldest epochs.
    pub(super) fn excludes_epoch(&self, epoch: Epoch) -> bool {
        let starts = &self.history.starts;
        starts[0].epoch < epoch && starts.iter().all(|start| start.epoch != epoch)
    }

    /// Whether the backlog has all batches after `offset`.
    pub(super) fn can_resume(&self, offset: Offset) -> bool {
        offset + 1 >= self.backlog.front().map_or(self.end() + 1, |(_, block)| block.first)
    }

    /// The part of a received `block` of changes that this log lacks, if the block follows on from
    /// the log without a gap. `previous` is the position before the block in the sender's log.
    pub(super) fn continuation(&self, previous: LogPosition, block: &Block) -> Option<Block> {
        let tail = self.tail();
        let overlaps =
            tail.epoch == block.epoch && (block.first..block.last()).contains(&tail.offset);
        (previous == tail || overlaps).then(|| block.after(tail.offset))
    }

    /// Appends the next block of batches to the log. Returns `true` if it begins a new epoch.
    pub(super) fn append(&mut self, block: Block) -> bool {
        debug_assert_eq!(block.first, self.end() + 1, "a log has no gaps");
        let begins_epoch = block.epoch != self.tail().epoch;
        if begins_epoch {
            let starts = &mut self.history.starts;
            starts.push(LogPosition { epoch: block.epoch, offset: block.first });
            starts.drain(..starts.len().saturating_sub(MAX_EPOCHS));
        }
        self.history.end = block.last();
        let before = self.appended_bytes;
        self.appended_bytes += block.memory();
        self.backlog.push_back((before, block));
        begins_epoch
    }

    /// Shrinks the replication backlog towards `max_bytes` by dropping its oldest data, but keeps
    /// everything after the offset `needed_after`. The newest block stays while it leaves ample room.
    pub(super) fn trim(&mut self, max_bytes: u64, needed_after: Offset) {
        let min_blocks = self.backlog.len().saturating_sub(MAX_TRIMMED_BLOCKS);
        while self.backlog.len() > min_blocks
            && self.backlog_bytes() > max_bytes
            && self.backlog.front().is_some_and(|(_, block)| block.last() <= needed_after)
            && (self.backlog.len() > 1 || !room::has(Need::Spare, self.backlog_bytes() as usize))
        {
            self.backlog.pop_front();
        }
    }

    pub(super) fn clear_backlog(&mut self) {
        self.backlog.clear();
    }

    pub(super) fn backlog_bytes(&self) -> u64 {
        self.backlog.front().map_or(0, |(before, _)| self.appended_bytes - before)
    }

    fn entry_after(&self, offset: Offset) -> Option<&(u64, Block)> {
        // Followers are usually near the end, and a binary search would miss the CPU's cache.
        let is_older = |(_, block): &(u64, Block)| block.last() <= offset;
        let index = match self.backlog.iter().rev().take(RECENT_BLOCKS).position(is_older) {
            Some(newer) => self.backlog.len() - newer,
            None => self.backlog.partition_point(is_older),
        };
        self.backlog.get(index)
    }

    /// Bytes of memory that the replication backlog uses for the data after `offset`.
    pub(super) fn bytes_after(&self, offset: Offset) -> u64 {
        self.entry_after(offset).map_or(0, |(before, _)| self.appended_bytes - before)
    }

    /// The next run of change batches after `offset` in the replication backlog, with the log
    /// position that precedes it.
    pub(super) fn block_after(&self, offset: Offset) -> Option<(LogPosition, Block)> {
        let (_, block) = self.entry_after(offset).filter(|_| self.can_resume(offset))?;
        Some((self.history.position_at(offset)?, block.after(offset)))
    }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;

    #[test]
    fn a_long_newest_block_is_freed_only_if_room_is_short_and_no_replica_needs_it() {
        let full = || Some(Room { free: 0, unit: 1, has_mostly_keys: true, kept_for_copies: 0 });
        let mut log = Log::new(None);
        log.append(Block { epoch: 1, first: 1, count: 1, bytes: Arc::new(vec![0; 1_000]) });

        log.trim(100, Offset::MAX);
        room::with_source(full, || log.trim(100, 0));
        assert!(log.can_resume(0));

        room::with_source(full, || log.trim(100, 1));
        assert_eq!(log.backlog_bytes(), 0);
        assert!(log.can_resume(1));
    }
}
