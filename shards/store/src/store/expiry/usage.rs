//! Exports and imports the idle times and counters of keys, so that eviction keeps its order across
//! a restart.
//!
//! Keys are named by their hash, so the importing store needs the same seed. A record without a key
//! is ignored.
//!
//! ```text
//! section = u8 database | u16 slot | u16 number of records | record ..
//! record  = u32 tag of the key | u8 counter | u24 idle seconds
//! ```

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::ids::{DbId, SlotId};
use base::time::Now;

use super::use_count::NEW_KEY;
use crate::store::entry::{Header, LastUse};
use crate::store::index::TagBound;
use crate::store::index::leaf::{TAG_BITS, Tag};
use crate::store::{Key, KeyHash, Store};

const SECTION_HEAD_BYTES: usize = 5;
const RECORD_BYTES: usize = 8;
/// Number of keys after which a section ends.
const SECTION_KEYS: usize = 256;

/// What an RDB file or RESTORE says about the use of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyUsage {
    /// Seconds since the last use.
    Idle(u64),
    /// The LFU counter.
    Frequency(u8),
}

impl Store {
    /// Sets the idle time or the LFU counter of a key, if it exists.
    pub fn set_usage(&mut self, db: DbId, key: Key<'_>, usage: KeyUsage, now: Now) {
        let content = self.db_mut(db, key.at.slot);
        let Some(ptr) = content.locate(key) else { return };

        let header = Header::read(&content.slab, ptr);
        let header = match usage {
            KeyUsage::Idle(seconds) => header.used_at(LastUse::before(now, seconds)),
            KeyUsage::Frequency(counter) => header.with_uses(content.memory.uses.of_lfu(counter)),
        };
        header.write(&mut content.slab, ptr);
    }
}

/// Encodes the usage of a store's keys in steps, between which the store may change.
#[derive(Debug, Default)]
pub struct UsageExport {
    db: u8,
    slot: u16,
    from: TagBound,
    out: Vec<u8>,
}

impl UsageExport {
    /// Encodes the usage of all keys at once.
    pub fn whole(store: &Store, now: Now) -> Vec<u8> {
        Self::default().step(store, now, usize::MAX).unwrap_or_default()
    }

    /// Visits about `budget` keys. Returns the encoded sections after the last one.
    pub fn step(&mut self, store: &Store, now: Now, mut budget: usize) -> Option<Vec<u8>> {
        while self.db < store.databases() {
            if budget == 0 {
                return None;
            }

            if self.from == TagBound::default() {
                self.slot = store.database(DbId(self.db)).next_occupied(self.slot);
            }
            if let Some(slot) = SlotId::new(self.slot) {
                budget = budget.saturating_sub(self.add_section(store, slot, now));
            }

            if self.from.is_end() {
                self.from = TagBound::default();
                self.slot += 1;
            }
            if SlotId::new(self.slot).is_none() {
                self.db += 1;
                self.slot = 0;
            }
        }

        Some(std::mem::take(&mut self.out))
    }

    /// Returns the number of keys and index lines that it has visited.
    fn add_section(&mut self, store: &Store, slot: SlotId, now: Now) -> usize {
        let start = self.out.len();
        self.out.push(self.db);
        self.out.extend_from_slice(&slot.get().to_le_bytes());
        self.out.extend_from_slice(&[0; 2]);

        let mut records = 0_u16;
        let mut visited = 0;
        while visited < SECTION_KEYS && !self.from.is_end() {
            visited += 1;
            self.from = store.db(DbId(self.db), slot).walk(slot, self.from, |seen| {
                visited += 1;

                let counter = seen.entry.header.uses();
                let idle = seen.entry.header.last_use().idle(now) as u32;
                if counter != NEW_KEY || idle > 0 {
                    self.out.extend_from_slice(&seen.at.tag().0.to_le_bytes());
                    self.out.extend_from_slice(&(idle << 8 | u32::from(counter)).to_le_bytes());
                    records += 1;
                }
            });
        }

        if records == 0 {
            self.out.truncate(start);
        } else {
            self.out[start + 3..][..2].copy_from_slice(&records.to_le_bytes());
        }
        visited
    }
}

/// Applies the sections of a [`UsageExport`] in steps. It skips the slots of other shards, and keys
/// that were used after its first step.
#[derive(Debug)]
pub struct UsageImport {
    sections: Arc<Vec<u8>>,
    offset: usize,
    started: Option<Now>,
}

impl UsageImport {
    /// Prepares to apply `sections`, which may come from several shards.
    pub fn new(sections: Arc<Vec<u8>>) -> Self {
        Self { sections, offset: 0, started: None }
    }

    /// Whether [`Self::step`] has been called.
    pub fn has_started(&self) -> bool {
        self.started.is_some()
    }

    /// Applies about `budget` records. Returns `true` at the end, or at a truncated section.
    pub fn step(&mut self, store: &mut Store, now: Now, mut budget: usize) -> bool {
        let started = *self.started.get_or_insert(now);

        while budget > 0 {
            let Some(section) = Section::parse(&self.sections[self.offset..]) else { return true };
            self.offset += SECTION_HEAD_BYTES + section.records.len();
            budget = budget.saturating_sub(1 + section.apply(store, started, now));
        }
        false
    }
}

struct Section<'a> {
    db: DbId,
    slot: SlotId,
    records: &'a [u8],
}

impl<'a> Section<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (head, rest) = bytes.split_first_chunk::<SECTION_HEAD_BYTES>()?;
        let slot = SlotId::new(u16::from_le_bytes([head[1], head[2]]))?;
        let count = usize::from(u16::from_le_bytes([head[3], head[4]]));

        Some(Self { db: DbId(head[0]), slot, records: rest.get(..count * RECORD_BYTES)? })
    }

    /// Returns the number of keys that it has looked up.
    fn apply(&self, store: &mut Store, started: Now, now: Now) -> usize {
        if self.db.0 >= store.databases() || store.keys_in_slot(self.db, self.slot) == 0 {
            return 0;
        }

        let content = store.db_mut(self.db, self.slot);
        let elapsed = LastUse::at(started).idle(now);
        let (records, _) = self.records.as_chunks::<RECORD_BYTES>();

        for record in records.iter().copied().map(u64::from_le_bytes) {
            let key = KeyHash::of_tag(self.slot, Tag(record as u32 % (1 << TAG_BITS)));
            let Some(found) = content.index.find(&content.slab, key, |_| true) else { continue };

            let header = Header::read(&content.slab, found.ptr);
            if header.last_use().idle(now) >= elapsed {
                let header = header.used_at(LastUse::before(started, record >> 40));
                header.with_uses((record >> 32) as u8).write(&mut content.slab, found.ptr);
            }
        }
        records.len()
    }
}

#[cfg(test)]
mod tests {
    use base::time::Nanos;

    use super::*;
    use crate::store::{Expiry, NewValue, StoreConfig, UseCounting};

    const KEYS: u64 = 3_000;

    fn at(seconds: u64) -> Now {
        Now { mono: Nanos(seconds * Nanos::SECOND.0), ..Now::default() }
    }

    /// Half of the keys share a slot, which therefore needs several sections.
    fn key_of(n: u64) -> (DbId, String) {
        let name = if n.is_multiple_of(2) { format!("{{tag}}{n}") } else { format!("key:{n}") };
        (DbId((n % 3) as u8), name)
    }

    fn filled_store(now: Now) -> Store {
        let mut store = Store::new(StoreConfig { databases: 3, seed: 7, stats: <_>::default() });
        store.count_uses(Some(UseCounting { log_factor: 0, decay_minutes: 0 }));

        for (db, name) in (0..KEYS).map(key_of) {
            let key = store.hasher().key(name.as_bytes());
            store.set(db, key, NewValue::Bytes(b"value"), Expiry::Never, now).unwrap();
        }
        store
    }

    fn usage_of(store: &Store, n: u64, now: Now) -> (u64, u8) {
        let (db, name) = key_of(n);
        let info = store.peek_entry(db, store.hasher().key(name.as_bytes()), now).unwrap();
        (info.idle_seconds, info.uses)
    }

    fn exported_usage() -> Vec<u8> {
        let now = at(1_000_000);
        let mut store = filled_store(now);
        for n in 0..KEYS {
            let (db, name) = key_of(n);
            let key = store.hasher().key(name.as_bytes());
            store.set_usage(db, key, KeyUsage::Idle(n * 100), now);
            store.set_usage(db, key, KeyUsage::Frequency(n as u8), now);
        }

        let mut export = UsageExport::default();
        let sections = std::iter::repeat_with(|| export.step(&store, now, 10)).flatten().next();
        assert_eq!(sections, Some(UsageExport::whole(&store, now)));
        sections.unwrap()
    }

    #[test]
    fn usage_returns_to_a_store_whose_clock_has_restarted() {
        let mut store = filled_store(at(3));
        let mut import = UsageImport::new(Arc::new(exported_usage()));
        while !import.step(&mut store, at(5), 100) {}

        for n in 0..KEYS {
            assert_eq!(usage_of(&store, n, at(6)), (n * 100 + 1, n as u8), "{n}");
        }
    }

    #[test]
    fn a_key_that_is_used_during_the_import_keeps_its_usage() {
        let mut store = filled_store(at(3));
        let mut import = UsageImport::new(Arc::new(exported_usage()));
        import.step(&mut store, at(5), 1);

        let (db, name) = key_of(200);
        store.touch(db, store.hasher().key(name.as_bytes()), at(7));
        while !import.step(&mut store, at(7), 100) {}

        assert_eq!(usage_of(&store, 200, at(7)), (0, NEW_KEY + 1));
    }

    #[test]
    fn damaged_sections_change_no_key() {
        let sections = exported_usage();
        let mut store = filled_store(at(3));

        for skipped in 1..50 {
            let damaged = sections[skipped..sections.len() - skipped].to_vec();
            assert!(UsageImport::new(Arc::new(damaged)).step(&mut store, at(5), usize::MAX));
        }
        assert_eq!((0..3).map(|db| store.len(DbId(db)) as u64).sum::<u64>(), KEYS);
    }
}
