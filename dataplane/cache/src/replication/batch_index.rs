//! Passes replicated batches to the shards and the journal as ranges of shared blocks.
//!
//! The replication thread limits a replica's rate, so it only notes where each shard's records are.
//! A thread that needs short ones in one piece copies them itself. Long ones are never copied.
//!
//! ```text
//! block     | head | a | b | c | head | d |
//! shard 0            a       c
//! shard 1                b              d
//! ```

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use shards::partition::Partition;
use store::journal::{Batches, Position, Record, RecordError, Records};

/// Size up to which a shard copies its runs of a batch into one piece.
const MAX_GATHERED_BYTES: usize = 256 << 10;

/// The records of one batch, or some of them, in a shared block.
#[derive(Clone, Debug)]
pub(super) struct SharedRecords<'a> {
    pub(super) block: &'a Arc<Vec<u8>>,
    pub(super) range: Range<usize>,
}

impl<'a> SharedRecords<'a> {
    /// The records that fill `block`.
    pub(super) fn whole(block: &'a Arc<Vec<u8>>) -> Self {
        Self { block, range: 0..block.len() }
    }

    pub(super) fn bytes(&self) -> &'a [u8] {
        &self.block[self.range.clone()]
    }

    /// Passes each shard's runs of consecutive records to `add`, in order, and the first `tracked`
    /// records to `track`. Returns whether the batch may have changes that `track` has not seen.
    pub(super) fn split(
        &self,
        partition: Partition,
        mut tracked: usize,
        mut track: impl FnMut(&Record<'_>),
        mut add: impl FnMut(u16, &Self),
    ) -> Result<bool, RecordError> {
        let mut add_run = |shards: RangeInclusive<u16>, range: Range<usize>| {
            if !range.is_empty() {
                let run = Self { block: self.block, range };
                shards.for_each(|shard| add(shard, &run));
            }
        };

        let mut rest = self.bytes();
        let mut run_start = self.range.start;
        let mut run_shards = 0..=0;
        let mut has_untracked = false;
        // The only shard of a node finds malformed records itself.
        while !rest.is_empty() && (tracked > 0 || !partition.is_single()) {
            let start = self.range.end - rest.len();
            let slots = match (tracked == 0).then(|| Record::skip_keyed(&mut rest)) {
                Some(Some(slot)) => {
                    has_untracked = true;
                    slot..=slot
                }
                _ => {
                    let Some(record) = Record::next(&mut rest)? else { break };
                    track(&record);
                    tracked = tracked.saturating_sub(1);
                    record.slots()
                }
            };

            let receivers = partition.receivers(&slots);
            if receivers != run_shards {
                add_run(std::mem::replace(&mut run_shards, receivers), run_start..start);
                run_start = start;
            }
        }

        // The only shard also gets the records that were not parsed here.
        let unread = if partition.is_single() { 0 } else { rest.len() };
        add_run(run_shards, run_start..self.range.end - unread);
        Ok(has_untracked || !rest.is_empty())
    }
}

/// Consecutive records of the batch at `position`.
#[derive(Debug)]
struct Run {
    position: Position,
    /// Index in [`BatchIndex::blocks`].
    block: usize,
    range: Range<usize>,
}

/// The records of consecutive batches that one thread needs.
#[derive(Debug, Default)]
pub(crate) struct BatchIndex {
    blocks: Vec<Arc<Vec<u8>>>,
    runs: Vec<Run>,
    bytes: usize,
}

impl BatchIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds records to the batch at `position`, which is the last one or follows it.
    pub(super) fn push(&mut self, position: Position, records: &SharedRecords<'_>) {
        if !self.blocks.last().is_some_and(|last| Arc::ptr_eq(last, records.block)) {
            self.blocks.push(records.block.clone());
        }

        let block = self.blocks.len() - 1;
        self.bytes += records.range.len();
        self.runs.push(Run { position, block, range: records.range.clone() });
    }

    /// Removes the batch at `position`.
    pub(super) fn remove(&mut self, position: Position) {
        self.runs.retain(|run| run.position != position);
        self.bytes = self.runs.iter().map(|run| run.range.len()).sum();
    }

    fn batches(&self) -> impl Iterator<Item = &[Run]> {
        self.runs.chunk_by(|run, next| run.position == next.position)
    }

    fn bytes_of(&self, run: &Run) -> &[u8] {
        &self.blocks[run.block][run.range.clone()]
    }

    /// The size of all records.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The position of each batch.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Position> {
        self.batches().map(|runs| runs[0].position)
    }

    /// The position of the last batch.
    pub(crate) fn last_position(&self) -> Option<Position> {
        self.runs.last().map(|run| run.position)
    }

    /// Visits the position and the records of each batch, until `visit` fails. A long batch may be
    /// visited in several parts.
    pub(crate) fn try_for_each<E>(
        &self,
        mut visit: impl FnMut(Position, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut gathered = Vec::new();

        for runs in self.batches() {
            if let [run] = runs {
                visit(run.position, self.bytes_of(run))?;
                continue;
            }

            // The loader prefetches the keys of one call together.
            let bytes: usize = runs.iter().map(|run| run.range.len()).sum();
            gathered.clear();
            gathered.reserve(bytes.min(MAX_GATHERED_BYTES));

            for run in runs {
                if gathered.len() + run.range.len() <= MAX_GATHERED_BYTES {
                    gathered.extend_from_slice(self.bytes_of(run));
                } else {
                    visit(run.position, &gathered)?;
                    visit(run.position, self.bytes_of(run))?;
                    gathered.clear();
                }
            }
            visit(runs[0].position, &gathered)?;
        }
        Ok(())
    }

    /// Puts the batches into a buffer for the journal.
    pub(super) fn to_batches(&self) -> Box<Batches> {
        let mut batches = Box::<Batches>::default();
        let copied = self.runs.iter().map(|run| Records::bytes_to_copy(run.range.len()));
        batches.records().reserve_once(copied.sum());

        for runs in self.batches() {
            for run in runs {
                batches.records().push_shared(&self.blocks[run.block], run.range.clone());
            }
            batches.end(runs[0].position);
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use shards::ids::{DbId, ShardId};
    use store::journal::SlotRange;

    use super::*;

    fn flush(slots: &SlotRange) -> Vec<u8> {
        let mut bytes = Vec::new();
        Record::Emptied { db: DbId(0), slots: slots.clone() }.encode(&mut bytes);
        bytes
    }

    fn contents(index: &BatchIndex) -> Vec<(Position, Vec<u8>)> {
        let mut contents = Vec::new();
        let visited: Result<(), ()> = index.try_for_each(|position, records| {
            contents.push((position, records.to_vec()));
            Ok(())
        });

        assert_eq!(visited, Ok(()));
        contents
    }

    #[test]
    fn each_shard_gets_the_records_of_its_slots_in_order() {
        let primary = Partition::new(5).unwrap();
        let mut ranges = [4, 0, 0, 2, 4, 1].map(|shard| primary.slots(ShardId(shard))).to_vec();
        ranges.insert(3, Partition::SINGLE.slots(ShardId(0)));

        let mut block = b"head".to_vec();
        block.extend(ranges.iter().flat_map(flush));
        let block = Arc::new(block);
        let batch = SharedRecords { block: &block, range: 4..block.len() };

        for (shards, key_shards) in [(1, 1), (2, 2), (3, 3), (4, 1), (8, 4), (64, 64)] {
            for tracked in [0, 2, usize::MAX] {
                let partition = Partition::new(shards).unwrap().with_key_shards(key_shards);
                let mut indexes: Vec<_> = (0..shards).map(|_| BatchIndex::default()).collect();
                let add = |shard: u16, run: &SharedRecords<'_>| {
                    indexes[usize::from(shard)].push(Position(7), run);
                };

                batch.split(partition, tracked, |_| {}, add).unwrap();

                for (shard, index) in (0..).zip(&indexes) {
                    let own = ranges.iter().filter(|it| partition.receivers(it).contains(&shard));
                    let expected: Vec<u8> = own.flat_map(flush).collect();
                    assert_eq!(contents(index), [(Position(7), expected)], "{shard} of {shards}");
                }
            }
        }
    }

    #[test]
    fn long_runs_reach_the_shard_and_the_journal_without_a_copy() {
        let block: Arc<Vec<u8>> = Arc::new((0..=255).cycle().take(1 << 20).collect());
        let runs = [(1, 0..10), (1, 20..500_000), (1, 500_010..500_020), (2, 600_000..1 << 20)];
        let mut index = BatchIndex::default();
        for (position, range) in runs.clone() {
            index.push(Position(position), &SharedRecords { block: &block, range });
        }
        let expected: Vec<u8> = runs.into_iter().flat_map(|run| block[run.1].to_vec()).collect();

        let mut applied = Vec::new();
        let visited: Result<(), ()> = index.try_for_each(|_, records| {
            assert!(records.len() <= 10 || block.as_ptr_range().contains(&records.as_ptr()));
            applied.extend_from_slice(records);
            Ok(())
        });
        assert!(visited.is_ok() && applied == expected);

        let mut batches = index.to_batches();
        let mut journaled = Vec::new();
        for number in 0..2 {
            let mut batch = Vec::new();
            batches.pieces(number, &mut |piece| batch.extend_from_slice(piece));
            assert_eq!(batch.len(), batches.file_bytes(number));
            journaled.extend_from_slice(&batch[store::journal::BatchHead::BYTES..]);
        }
        assert!(journaled == expected);
        assert!(batches.records().capacity() < 100);
    }

    #[test]
    fn the_journal_gets_each_batch_even_if_it_is_empty() {
        let first = Arc::new(b"abc".to_vec());
        let second = Arc::new(b"de".to_vec());
        let mut index = BatchIndex::default();
        index.push(Position(1), &SharedRecords { block: &first, range: 1..3 });
        index.push(Position(2), &SharedRecords { block: &first, range: 3..3 });
        index.push(Position(3), &SharedRecords::whole(&second));

        let batches = index.to_batches();

        let copied: Vec<_> = batches.iter().map(|(at, records)| (at.0, records)).collect();
        assert_eq!(copied, [(1, &b"bc"[..]), (2, &b""[..]), (3, &b"de"[..])]);
        assert_eq!(Arc::strong_count(&first), 2);
    }
}
