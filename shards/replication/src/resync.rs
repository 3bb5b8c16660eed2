//! The receiving side of a full resync.
//!
//! The primary interleaves chunks of its keys with the live stream of changes, in the order in
//! which they were produced. A change to a key that has not been sent yet is dropped, because the
//! key's chunk will include it. So no changes are buffered.

use std::collections::BTreeMap;

use base::ids::{DbId, SlotId};
use store::journal::Record;
use store::{Hasher, ScanCursor};

use super::log::Block;
use super::message::ResyncChunk;

/// The resync progress of one of the primary's shards.
#[derive(Debug, Default)]
struct ShardProgress {
    loaded: Option<(ScanCursor, ScanCursor)>,
    /// The parts received so far of a chunk that arrives in several messages. They are applied
    /// together, because a SWAPDB between two parts would otherwise split a key across databases.
    unfinished: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct IncomingResync {
    /// Hashes keys as the primary does.
    hasher: Hasher,
    shards: BTreeMap<u16, ShardProgress>,
    loaded_width: u64,
}

impl IncomingResync {
    pub(super) fn new(seed: u64) -> Self {
        Self { hasher: Hasher::new(seed), shards: BTreeMap::new(), loaded_width: 0 }
    }

    /// Builds the journal records that remove all keys, ACL users and function libraries.
    pub(super) fn flush_records(databases: u8) -> Vec<u8> {
        let mut records = Vec::new();
        for db in (0..databases).map(DbId) {
            Record::Emptied { db, slots: SlotId::FIRST..=SlotId::LAST }.encode(&mut records);
        }
        Record::CatalogCleared.encode(&mut records);
        records
    }

    /// Accepts a chunk of the full resync, and returns the journal records that can be loaded now.
    pub(super) fn chunk(&mut self, chunk: ResyncChunk) -> Vec<u8> {
        self.loaded_width = self.loaded_width.saturating_add(chunk.width());
        let shard = self.shards.entry(chunk.shard).or_default();
        if shard.unfinished.is_empty() {
            shard.unfinished = chunk.records;
        } else {
            shard.unfinished.extend_from_slice(&chunk.records);
        }
        let Some((from, to)) = chunk.range else { return Vec::new() };
        shard.loaded = Some((shard.loaded.map_or(from, |(first, _)| first), to));
        std::mem::take(&mut shard.unfinished)
    }

    /// Filters replicated batches during a full resync. Returns the records for keys that are
    /// already loaded, and those for whole databases.
    pub(super) fn changes(&self, block: &Block) -> Vec<u8> {
        let mut kept = Vec::new();
        for mut records in block.batches() {
            while !records.is_empty() {
                let before = records;
                // An unreadable record is kept, so that loading it reports the error.
                let key = Record::next(&mut records).ok().flatten().and_then(|record| record.key());
                if key.is_none_or(|(_, _, key)| self.is_loaded(key)) {
                    kept.extend_from_slice(&before[..before.len() - records.len()]);
                }
            }
        }
        kept
    }

    pub(super) fn is_loaded(&self, key: &[u8]) -> bool {
        let at = ScanCursor(self.hasher.hash(key).short());
        let mut ranges = self.shards.values().filter_map(|shard| shard.loaded);
        ranges.any(|(from, to)| (from..to).contains(&at))
    }

    /// The progress of the full resync: the total size of the scan cursor ranges received so far,
    /// out of [`ScanCursor::END`].
    pub(super) fn loaded_width(&self) -> u64 {
        self.loaded_width
    }

    pub(super) fn is_done(&self) -> bool {
        self.loaded_width >= ScanCursor::END.0
    }

    pub(super) fn percent(&self) -> u8 {
        (self.loaded_width.min(ScanCursor::END.0) * 100 / ScanCursor::END.0) as u8
    }
}
