//! The receiving side of a full resync.
//!
//! The primary interleaves chunks of its keys with the live stream of changes, in the order in
//! which they were produced. A change to a key that has not been sent yet is dropped, because the
//! key's chunk will include it. So no changes are buffered.
//!
//! Nor are chunks: a large key arrives in parts, which include its changes, and each is applied at once.

use std::collections::BTreeMap;

use base::ids::{DbId, SlotId};
use base::time::UnixMs;
use store::journal::Record;
use store::{Hasher, ScanCursor};

use super::log::Block;
use super::message::ResyncChunk;

/// The resync progress of one of the primary's shards.
#[derive(Debug, Default)]
struct ShardProgress {
    loaded: Option<(ScanCursor, ScanCursor)>,
    /// The keys in the parts so far of a chunk that arrives in several messages.
    partial_keys: Vec<PartialKey>,
}

#[derive(Debug)]
struct PartialKey {
    db: DbId,
    slot: SlotId,
    name: Box<[u8]>,
}

impl ShardProgress {
    fn add_partial_keys(&mut self, mut records: &[u8]) {
        while let Ok(Some(record)) = Record::next(&mut records) {
            if let Some((db, slot, name)) = record.key()
                && !self.partial_keys.iter().any(|key| key.db == db && *key.name == *name)
            {
                self.partial_keys.push(PartialKey { db, slot, name: name.into() });
            }
        }
    }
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

    /// Accepts a chunk of the full resync or a part of one, and returns its journal records.
    pub(super) fn chunk(&mut self, chunk: ResyncChunk) -> Vec<u8> {
        self.loaded_width = self.loaded_width.saturating_add(chunk.width());

        let shard = self.shards.entry(chunk.shard).or_default();
        match chunk.range {
            None => shard.add_partial_keys(&chunk.records),
            Some((from, to)) => {
                shard.loaded = Some((shard.loaded.map_or(from, |(first, _)| first), to));
                shard.partial_keys.clear();
            }
        }
        chunk.records
    }

    /// Whether some parts of a chunk of the primary's `shard` have arrived, but not the last one.
    pub(super) fn is_amid_chunk(&self, shard: u16) -> bool {
        self.shards.get(&shard).is_some_and(|shard| !shard.partial_keys.is_empty())
    }

    /// Appends the records that make the partial keys of the primary's `shard` count as expired. No
    /// client sees them, and a node that begins to take writes removes them. The last part of a key
    /// has its real expiry.
    pub(super) fn hide_partial_keys(&self, shard: u16, out: &mut Vec<u8>) {
        for key in self.shards.get(&shard).into_iter().flat_map(|shard| &shard.partial_keys) {
            let expires = Some(UnixMs(1));
            Record::Expiry { db: key.db, slot: key.slot, key: &key.name, expires }.encode(out);
        }
    }

    /// Appends the records that must precede the replicated `batch`: they remove the partial keys that
    /// a SWAPDB in it would move to another database, where the primary does not expect them. The
    /// primary sends those keys again from their start.
    pub(super) fn prepare_for(&mut self, mut batch: &[u8], out: &mut Vec<u8>) {
        if self.shards.values().all(|shard| shard.partial_keys.is_empty()) {
            return;
        }

        while let Ok(Some(record)) = Record::next(&mut batch) {
            let Record::Swapped { slots, .. } = record else { continue };

            for shard in self.shards.values_mut() {
                for key in shard.partial_keys.extract_if(.., |key| slots.contains(&key.slot)) {
                    Record::Removed { db: key.db, slot: key.slot, key: &key.name }.encode(out);
                }
            }
        }
    }

    /// Filters replicated batches during a full resync. Returns the records for keys that are
    /// already loaded, and those for whole databases.
    pub(super) fn changes(&mut self, block: &Block) -> Vec<u8> {
        let mut kept = Vec::new();
        for mut records in block.batches() {
            self.prepare_for(records, &mut kept);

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

#[cfg(test)]
mod tests {
    use base::slot::slot_of;

    use super::*;

    fn encoded(record: &Record<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        bytes
    }

    #[test]
    fn a_part_is_applied_at_once_and_removed_before_a_swap() {
        let db = DbId(0);
        let slot = slot_of(b"key");
        let records =
            encoded(&Record::Written { db, slot, key: b"key", offset: 0, bytes: b"part" });
        let part = ResyncChunk { resync: 1, shard: 0, range: None, records: records.clone() };
        let removal_before_swap = |resync: &mut IncomingResync, last: SlotId| {
            let swap = Record::Swapped { db, with: DbId(1), slots: SlotId::FIRST..=last };
            let mut out = Vec::new();
            resync.prepare_for(&encoded(&swap), &mut out);
            out
        };

        let mut resync = IncomingResync::new(7);
        assert_eq!(resync.chunk(part.clone()), records);
        assert!(!resync.is_loaded(b"key"), "its changes arrive with its parts");

        let removal = encoded(&Record::Removed { db, slot, key: b"key" });
        assert_eq!(removal_before_swap(&mut resync, SlotId::FIRST), b"", "another shard's swap");
        assert_eq!(removal_before_swap(&mut resync, SlotId::LAST), removal);

        resync.chunk(part.clone());
        resync.chunk(ResyncChunk { range: Some((ScanCursor(0), ScanCursor::END)), ..part });
        assert_eq!(removal_before_swap(&mut resync, SlotId::LAST), b"", "the key is complete");
    }
}
