//! Point-in-time RDB dumps of a store, read in chunks while writes continue.
//!
//! A dump scans the hash slots in order. Before a key that the scan has not reached changes for the
//! first time, the dump saves its old value and remembers to skip the key.

#![forbid(unsafe_code)]

use std::collections::HashSet;

use base::ids::{ClientId, DbId, SlotId};
use base::stripes::StripeSet;
use base::time::{Now, UnixMs};

use super::rdb::Encoder;
use crate::journal::SlotRange;
use crate::store::index::leaf::TAG_BITS;
use crate::store::{Key, ScanCursor, Section, Store, StoredEntry};

const MAX_DUMPS: usize = 4;
const STEP_BYTES: usize = 64 << 10;
/// Maximum keys and empty slots that a dump visits in one step.
const STEP_VISITS: usize = 512;
/// Approximate number of keys that an RDB dump encodes at a time from a hash slot with many keys.
const PART_KEYS: usize = 64;
/// Memory that a dump may use, in addition to twice the store's memory at its start.
const BASE_BYTES: usize = 64 << 20;
/// Estimated memory of one entry in a dump's set of skipped keys, excluding the key's name.
const SKIP_ENTRY_BYTES: usize = 48;

/// Error from starting or reading a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DumpError {
    /// The store already runs its maximum number of concurrent dumps.
    #[error("{MAX_DUMPS} exports are running already")]
    TooMany,
    /// The dump has exceeded its memory limit, or has ended.
    #[error("the export was aborted because keys changed faster than it was read")]
    Aborted,
}

/// One chunk of a dump.
#[derive(Debug)]
pub struct DumpChunk {
    /// Complete RDB entries, the first of which selects its database. May be empty.
    pub bytes: Vec<u8>,
    /// Whether the dump is complete.
    pub is_last: bool,
}

#[derive(Debug)]
pub(in crate::store) struct Dump {
    client: ClientId,
    started: UnixMs,
    /// The slots that this node did not serve when the dump started.
    hidden: StripeSet,
    /// The slots to export.
    slots: SlotRange,
    /// The dump's scan position. Keys before it have been encoded.
    cursor: ScanCursor,
    /// For each database, the number that it had when the dump started, which differs after SWAPDB;
    /// `None` once it has been flushed.
    origins: Vec<Option<DbId>>,
    /// Keys that the dump's scan must skip, because their old value has been saved already or they
    /// were created after the dump started. Indexed by the databases' numbers at the start.
    skipped: Vec<HashSet<Box<[u8]>, rapidhash::fast::RandomState>>,
    skipped_bytes: usize,
    max_bytes: usize,
    out: Encoder,
}

impl Dump {
    /// Makes the dump skip a database that was added to the store after the dump started.
    pub(in crate::store) fn add_database(&mut self) {
        self.origins.push(None);
    }

    fn add(&mut self, entry: &StoredEntry<'_>) {
        if let Some(origin) = self.origins[usize::from(entry.db.0)]
            && !self.hidden.contains(entry.slot)
            && self.slots.contains(&entry.slot)
            && entry.expires.is_none_or(|at| at > self.started)
            && !self.skipped[usize::from(origin.0)].contains(entry.key.bytes())
        {
            self.out.add(origin, entry);
        }
    }

    fn save_key(&mut self, store: &Store, db: DbId, key: Key<'_>) {
        let Some(origin) = self.origins[usize::from(db.0)] else { return };
        let origin = usize::from(origin.0);
        if self.hidden.contains(key.at.slot)
            || ScanCursor(key.at.short()) < self.cursor
            || self.skipped[origin].contains(key.bytes)
        {
            return;
        }
        if let Some(entry) = store.stored_entry(db, key) {
            self.add(&entry);
        }
        self.skipped[origin].insert(key.bytes.into());
        self.skipped_bytes += key.bytes.len() + SKIP_ENTRY_BYTES;
    }

    fn step(&mut self, store: &Store) -> DumpChunk {
        let mut visits = 0;
        while visits < STEP_VISITS
            && self.out.len() < STEP_BYTES
            && let Some(slot) = self.cursor.slot()
        {
            let parts = store.slot_len(slot).div_ceil(PART_KEYS).max(1) as u64;
            let part_end = ScanCursor(self.cursor.0 + (1_u64 << TAG_BITS).div_ceil(parts));
            let (from, to) = (self.cursor, part_end.min(ScanCursor::within(slot, 1, 1)));
            visits += 1;
            store.export(from, to, &mut |entry| {
                visits += 1;
                self.add(&entry);
            });
            self.cursor = to;
        }
        DumpChunk { bytes: self.out.take(), is_last: self.cursor.slot().is_none() }
    }
}

impl Store {
    /// Begins a dump of the present keys for `client`. Returns the number of hashes with fields that
    /// expire, which decides the RDB version.
    ///
    /// # Errors
    /// When too many dumps are running.
    pub fn begin_dump(&mut self, client: ClientId, now: Now) -> Result<usize, DumpError> {
        if self.dumps.len() == MAX_DUMPS {
            return Err(DumpError::TooMany);
        }
        let dbs = (0..self.databases()).map(DbId);
        self.dumps.push(Dump {
            client,
            started: now.unix_ms(),
            hidden: self.hidden,
            slots: SlotId::FIRST..=SlotId::LAST,
            cursor: ScanCursor::default(),
            origins: dbs.clone().map(Some).collect(),
            skipped: dbs.clone().map(|_| HashSet::default()).collect(),
            skipped_bytes: 0,
            max_bytes: BASE_BYTES + 2 * self.memory_used(),
            out: Encoder::default(),
        });
        Ok(dbs.map(|db| self.with_expiring_fields(db)).sum())
    }

    /// Makes the dump of `client` include the slots that this node does not serve. Call this
    /// directly after the dump starts.
    pub fn dump_hidden_slots(&mut self, client: ClientId) {
        let dumps = self.dumps.iter_mut().filter(|dump| dump.client == client);
        dumps.for_each(|dump| dump.hidden = StripeSet::EMPTY);
    }

    /// Makes the dump of `client` leave out all keys beyond `slots`. Call this directly after its start.
    pub fn restrict_dump(&mut self, client: ClientId, slots: &SlotRange) {
        let dumps = self.dumps.iter_mut().filter(|dump| dump.client == client);
        dumps.for_each(|dump| dump.slots = slots.clone());
    }

    /// Whether a dump is running.
    pub fn has_dumps(&self) -> bool {
        !self.dumps.is_empty()
    }

    /// Adds the function libraries to the RDB dump that `client` is reading. Call this on only one
    /// shard, since all shards have the same libraries.
    pub fn add_libraries_to_dump(&mut self, client: ClientId) {
        if let Some(dump) = self.dumps.iter_mut().find(|dump| dump.client == client) {
            self.catalog.iter(Section::Library).for_each(|(_, code)| dump.out.add_library(code));
        }
    }

    /// The next chunk of the dump of `client`. The last chunk ends the dump.
    ///
    /// # Errors
    /// When the dump has been aborted.
    pub fn read_dump(&mut self, client: ClientId) -> Result<DumpChunk, DumpError> {
        let place = self.dumps.iter().position(|dump| dump.client == client);
        let mut dump = self.dumps.swap_remove(place.ok_or(DumpError::Aborted)?);
        let chunk = dump.step(self);
        if !chunk.is_last {
            self.dumps.push(dump);
        }
        Ok(chunk)
    }

    /// Abandons the dump of `client`, if there is one.
    pub fn end_dump(&mut self, client: ClientId) {
        self.dumps.retain(|dump| dump.client != client);
    }

    /// Saves a key's old value for running dumps. Must be called before a key is created, changed
    /// or removed, except by expiry.
    #[inline]
    pub(in crate::store) fn save_for_dumps(&mut self, db: DbId, key: Key<'_>) {
        if !self.dumps.is_empty() {
            self.update_dumps(|dump, store| dump.save_key(store, db, key));
        }
    }

    /// Encodes all remaining keys of a database for running dumps at once. Must be called before
    /// the database is flushed.
    pub(in crate::store) fn save_database_for_dumps(&mut self, db: DbId) {
        self.update_dumps(|dump, store| {
            if store.len(db) > 0 && dump.origins[usize::from(db.0)].is_some() {
                store.export(dump.cursor, ScanCursor::END, &mut |entry| {
                    if entry.db == db {
                        dump.add(&entry);
                    }
                });
            }
            dump.origins[usize::from(db.0)] = None;
        });
    }

    /// Encodes the remaining keys of `slots` for running dumps at once, before they are flushed.
    pub(in crate::store) fn save_slots_for_dumps(&mut self, db: DbId, slots: &SlotRange) {
        let (start, end) =
            (ScanCursor::of_slot(*slots.start()), ScanCursor::within(*slots.end(), 1, 1));
        self.update_dumps(|dump, store| {
            store.export(dump.cursor.clamp(start, end), end, &mut |entry| {
                if entry.db == db {
                    dump.add(&entry);
                }
            });
        });
    }

    pub(in crate::store) fn swap_in_dumps(&mut self, a: DbId, b: DbId) {
        self.dumps.iter_mut().for_each(|dump| dump.origins.swap(a.0.into(), b.0.into()));
    }

    #[cold]
    fn update_dumps(&mut self, update: impl Fn(&mut Dump, &Self)) {
        let mut dumps = std::mem::take(&mut self.dumps);
        dumps.retain_mut(|dump| {
            update(dump, self);
            dump.out.len() + dump.skipped_bytes <= dump.max_bytes
        });
        self.dumps = dumps;
    }
}
