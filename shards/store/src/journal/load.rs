//! Applies recovered records to one shard's store.
//!
//! Journal records that the snapshot already covers are skipped. The records may come from a node
//! with another shard count, so records of other slots are ignored, and a database-wide change that
//! covers only some of this shard's slots is applied slot by slot.

#![forbid(unsafe_code)]

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use base::ids::{DbId, SlotId};
use base::time::Now;

use super::part::{self, ApplyError, Fit};
use super::record::{RENAMED, SlotRange, SlotRuns, WRITTEN};
use super::transfer::placed_key;
use super::{Part, Position, Record, RecordError};
use crate::snapshot::Positions;
use crate::store::{
    Expiry, Key, MAX_VALUE_BYTES, MovedEntry, NewValue, OutOfMemory, Refused, ScanCursor, Store,
    TransferMode,
};

/// Number of records decoded and prefetched together: about the number of cache misses that a CPU
/// can overlap.
const AHEAD: usize = 16;

/// Minimum number of keys in a part of a slot from which the size of the slot is estimated.
const MIN_SAMPLE_KEYS: usize = 4;

/// Error from applying records to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadError {
    /// A record is invalid.
    Record(RecordError),
    /// A record refers to a database that this node does not have.
    Database {
        /// The record's database.
        db: DbId,
        /// Number of databases on this node.
        databases: u8,
    },
    /// There is not enough memory for all keys.
    Memory(OutOfMemory),
    /// The container has no room to load a long record of a collection.
    LongRecord {
        /// The least memory that is missing, in bytes.
        missing: u64,
    },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(error) => error.fmt(f),
            Self::Database { db, databases } => {
                write!(f, "there are keys in database {}, and this node has {databases}", db.0)
            }
            Self::Memory(error) => error.fmt(f),
            Self::LongRecord { missing } => write!(
                f,
                "a huge element of a collection is in memory twice while it loads, which does not \
                 fit; the files are intact, so raise the memory limit by at least {} MiB",
                missing.div_ceil(1 << 20)
            ),
        }
    }
}

impl std::error::Error for LoadError {}

impl From<RecordError> for LoadError {
    fn from(error: RecordError) -> Self {
        Self::Record(error)
    }
}

impl From<OutOfMemory> for LoadError {
    fn from(error: OutOfMemory) -> Self {
        Self::Memory(error)
    }
}

/// Applies snapshot and journal records to the store of one shard.
#[derive(Clone, Debug)]
pub struct Loader {
    slots: SlotRange,
    /// The journal position at which each chunk of the loaded snapshot was taken. Records up to it
    /// are already included in that chunk.
    known: Arc<Positions>,
    fit: Fit,
}

impl Loader {
    /// Creates a loader for the shard that owns `slots`.
    pub fn new(slots: SlotRange) -> Self {
        Self { slots, known: Arc::default(), fit: Fit::Exact }
    }

    /// Makes the loader tolerate missing journal records from now on, as in a damaged file. Later
    /// changes are applied as far as possible.
    pub fn allow_gaps(&mut self) {
        self.fit = Fit::Nearest;
    }

    /// From now on, skips the journal records that the loaded snapshot already covers.
    pub fn after_snapshot(&mut self, known: Arc<Positions>) {
        self.known = known;
    }

    /// Loads records of a snapshot.
    ///
    /// # Errors
    /// Fails at the first record that cannot be applied.
    pub fn chunk(&self, store: &mut Store, records: &[u8], now: Now) -> Result<(), LoadError> {
        self.expect_keys(store, records)?;
        self.load(store, records, None, now)
    }

    /// Sizes the index for records that add keys slot by slot, as those of a snapshot, a full resync
    /// and a slot move do. It would otherwise rebuild each leaf many times.
    ///
    /// # Errors
    /// Fails if a record names a database that the store cannot have.
    pub fn expect_keys(&self, store: &mut Store, records: &[u8]) -> Result<(), LoadError> {
        for (db, slot, keys) in SlotRuns(records) {
            if keys > 0 && self.slots.contains(&slot) {
                let db = known_database(store, db)?;
                store.expect_keys(db, slot, keys);
            }
        }
        Ok(())
    }

    /// Like [`Self::chunk`], for records from the cursors `range`, which may be a part of one slot.
    ///
    /// # Errors
    /// Fails at the first record that cannot be applied.
    pub fn chunk_of_range(
        &self,
        store: &mut Store,
        range: &Range<ScanCursor>,
        records: &[u8],
        now: Now,
    ) -> Result<(), LoadError> {
        let width = range.end.0.saturating_sub(range.start.0);
        let slot_width = ScanCursor::within(SlotId::FIRST, 1, 1).0;
        // A large collection has a range of its own, which says nothing about the other keys.
        let is_part = |slot: &SlotId| {
            (2..slot_width).contains(&width) && range.end <= ScanCursor::within(*slot, 1, 1)
        };
        let Some(slot) = range.start.slot().filter(|slot| self.owns(*slot) && is_part(slot)) else {
            return self.chunk(store, records, now);
        };
        for (db, _, keys) in SlotRuns(records).filter(|(.., keys)| *keys >= MIN_SAMPLE_KEYS) {
            let db = known_database(store, db)?;
            store.estimate_keys(db, slot, (keys as u64 * slot_width / width) as usize);
        }
        let loaded = self.load(store, records, None, now);
        (0..store.databases()).for_each(|db| store.estimate_keys(DbId(db), slot, 0));
        loaded
    }

    /// Loads a batch of the journal.
    ///
    /// # Errors
    /// Fails at the first record that cannot be applied.
    pub fn batch(
        &self,
        store: &mut Store,
        at: Position,
        records: &[u8],
        now: Now,
    ) -> Result<(), LoadError> {
        self.load(store, records, Some(at), now)
    }

    /// The time at which records are applied. Nothing may expire during loading: a later record may
    /// extend a key's TTL.
    pub(super) fn clock(now: Now) -> Now {
        Now { wall_us: 0, ..now }
    }

    pub(super) fn owns(&self, slot: SlotId) -> bool {
        self.slots.contains(&slot)
    }

    fn load(
        &self,
        store: &mut Store,
        mut records: &[u8],
        at: Option<Position>,
        now: Now,
    ) -> Result<(), LoadError> {
        let now = Self::clock(now);
        let mut ahead: Vec<(Record<'_>, Option<Key<'_>>)> = Vec::with_capacity(AHEAD);
        loop {
            while ahead.len() < AHEAD
                && let Some(record) = Record::next(&mut records)?
            {
                let key = self.key_of(store, &record)?;
                ahead.push((record, key));
            }
            if ahead.is_empty() {
                return Ok(());
            }
            self.prefetch(store, &mut ahead);
            for (record, key) in ahead.drain(..) {
                self.apply(store, &record, key, at, now)?;
                // Snapshots, which have no position, delete nothing.
                if at.is_some() {
                    store.release_between_records();
                }
            }
        }
    }

    /// Hashes the record's key, if it has one that this shard owns.
    fn key_of<'a>(
        &self,
        store: &mut Store,
        record: &Record<'a>,
    ) -> Result<Option<Key<'a>>, LoadError> {
        let Some((db, slot, key)) = record.key() else { return Ok(None) };
        let db = known_database(store, db)?;
        if !self.slots.contains(&slot) {
            return Ok(None);
        }
        let key = placed_key(store, slot, key)?;
        store.prefetch_head(db, key.at);
        Ok(Some(key))
    }

    /// Prefetches the hash index cache lines and the entries for the next records' keys, so that
    /// their CPU cache misses overlap.
    fn prefetch(&self, store: &Store, ahead: &mut [(Record<'_>, Option<Key<'_>>)]) {
        let keys = |(record, key): &mut (Record<'_>, Option<Key<'_>>)| {
            Some((record.key()?.0, key.as_mut()?.at))
        };
        ahead.iter_mut().filter_map(keys).for_each(|(db, at)| store.prefetch_line(db, at));
        for (record, key) in ahead {
            if let (Some((db, ..)), Some(key)) = (record.key(), key) {
                key.hint = store.prefetch_entry(db, key.at);
            }
        }
    }

    /// Whether a change at journal position `at` is newer than the snapshot chunk that covers the
    /// scan cursor `place`, and so must be applied.
    pub(super) fn is_newer(&self, at: Option<Position>, place: ScanCursor) -> bool {
        at.is_none_or(|at| at > self.known.of(place))
    }

    fn apply(
        &self,
        store: &mut Store,
        record: &Record<'_>,
        key: Option<Key<'_>>,
        at: Option<Position>,
        now: Now,
    ) -> Result<(), LoadError> {
        match record {
            Record::Emptied { db, slots } => {
                if db.0 < store.databases() {
                    self.empty(store, *db, slots, at, now);
                }
                return Ok(());
            }
            Record::Swapped { db, with, slots } => {
                let pair = [known_database(store, *db)?, known_database(store, *with)?];
                return Ok(self.swap(store, pair, slots, at, now)?);
            }
            // A snapshot has the catalog in its first chunk.
            Record::Defined { section, name, body } if self.is_newer(at, ScanCursor(0)) => {
                store.catalog.set(*section, name, body);
            }
            Record::CatalogCleared if self.is_newer(at, ScanCursor(0)) => store.catalog.clear(),
            _ => {}
        }
        let (Some((db, ..)), Some(key)) = (record.key(), key) else { return Ok(()) };
        if !self.is_newer(at, ScanCursor(key.at.short())) {
            return Ok(());
        }
        let changed = match record {
            Record::Transferred { source, .. } => self.transfer(store, source, (db, key), at, now),
            _ => change_key(store, (db, key), record, self.fit, now),
        };
        match changed {
            // The change does not fit the key, because earlier records are missing.
            Err(LoadError::Record(RecordError::Malformed { .. })) if self.fit == Fit::Nearest => {
                // The key's old value is outdated, even if the one that replaced it is lost.
                if matches!(record, Record::Renamed { .. } | Record::Transferred { .. }) {
                    store.remove(db, key, now);
                }
                Ok(())
            }
            changed => changed,
        }
    }

    /// For a database-wide change such as FLUSHDB at journal position `at`, returns the part of its
    /// `slots` that this shard owns, and whether the change applies to all of the shard's keys.
    fn concerned(&self, slots: &SlotRange, at: Option<Position>) -> (SlotRange, bool) {
        let first = *slots.start().max(self.slots.start());
        let here = first..=*slots.end().min(self.slots.end());
        let whole = here == self.slots && at.is_none_or(|at| at > self.known.latest());
        (here, whole)
    }

    fn empty(
        &self,
        store: &mut Store,
        db: DbId,
        slots: &SlotRange,
        at: Option<Position>,
        now: Now,
    ) {
        let (slots, whole) = self.concerned(slots, at);
        if whole {
            return store.flush(db);
        }
        for slot in numbers(slots) {
            self.take_slot(store, db, slot, at, now);
        }
    }

    fn swap(
        &self,
        store: &mut Store,
        [a, b]: [DbId; 2],
        slots: &SlotRange,
        at: Option<Position>,
        now: Now,
    ) -> Result<(), OutOfMemory> {
        let (slots, whole) = self.concerned(slots, at);
        if whole {
            store.swap(a, b);
            return Ok(());
        }
        for slot in numbers(slots) {
            let of_a = self.take_slot(store, a, slot, at, now);
            let of_b = self.take_slot(store, b, slot, at, now);
            for (db, entries) in [(b, of_a), (a, of_b)] {
                for (name, entry) in entries {
                    let key = store.hasher().key(&name);
                    store.put_lifted(db, key, *entry, now).map_err(|_| OutOfMemory)?;
                }
            }
        }
        Ok(())
    }

    /// Removes and returns the entries of a hash slot that the snapshot captured before journal
    /// position `at`.
    fn take_slot(
        &self,
        store: &mut Store,
        db: DbId,
        slot: SlotId,
        at: Option<Position>,
        now: Now,
    ) -> Vec<(Box<[u8]>, Box<MovedEntry>)> {
        if store.keys_in_slot(db, slot) == 0 {
            return Vec::new();
        }
        let (from, to) = (ScanCursor::within(slot, 0, 1), ScanCursor::within(slot, 1, 1));
        let mut names: Vec<Box<[u8]>> = Vec::new();
        store.export(from, to, &mut |entry| {
            if entry.db == db {
                names.push(entry.key.bytes().into());
            }
        });
        let hasher = store.hasher();
        names.retain(|name| self.is_newer(at, ScanCursor(hasher.hash(name).short())));
        let taken = names.into_iter().filter_map(|name| {
            let entry = store.take_away(db, hasher.key(&name), now)?;
            Some((name, entry))
        });
        taken.collect()
    }
}

/// Returns `db`, after adding that database to the store if it is missing. Stored records can name
/// such a database if the `databases` setting has been lowered.
pub(super) fn known_database(store: &mut Store, db: DbId) -> Result<DbId, LoadError> {
    if db.0 >= store.databases() {
        store.add_databases(db.0.saturating_add(1));
    }
    let databases = store.databases();
    if db.0 < databases { Ok(db) } else { Err(LoadError::Database { db, databases }) }
}

fn numbers(slots: SlotRange) -> impl Iterator<Item = SlotId> {
    (slots.start().get()..=slots.end().get()).filter_map(SlotId::new)
}

/// Applies a single-key record.
fn change_key(
    store: &mut Store,
    (db, key): (DbId, Key<'_>),
    record: &Record<'_>,
    fit: Fit,
    now: Now,
) -> Result<(), LoadError> {
    match record {
        Record::Collection { kind, items, expires, .. } => {
            store.remove(db, key, now);
            match Part::of_whole(*kind) {
                Some(part @ Part::FieldsSet) => part::create_hash(store, db, key, items, now)
                    .map_err(|error| load_error(error, part))?,
                Some(part) => change_part(store, (db, key), part, items, fit, now)?,
                None => {}
            }
            store.set_expiry(db, key, *expires, now)?;
        }
        Record::Part { part, items, .. } => {
            change_part(store, (db, key), *part, items, fit, now)?;
        }
        Record::Set { value, expires, modified, .. } => {
            let expiry = expires.map_or(Expiry::Never, Expiry::At);
            store.set(db, key, NewValue::Bytes(value), expiry, now)?;
            if *modified {
                store.mark_modified(db, key);
            }
        }
        Record::Renamed { from, .. } => {
            let from = store.hasher().key(from);
            let is_valid = from.at.slot == key.at.slot && from.bytes != key.bytes;
            let rename = || store.transfer((db, from), (db, key), TransferMode::Take, now);
            if !is_valid || !base::room::unlimited(rename)? {
                return Err(RecordError::Malformed { kind: RENAMED }.into());
            }
        }
        Record::Expiry { expires, .. } => {
            store.set_expiry(db, key, *expires, now)?;
        }
        Record::Meta { meta, .. } => store.set_meta(db, key, *meta, now)?,
        Record::Written { offset, bytes, .. } => {
            if *offset as usize + bytes.len() > MAX_VALUE_BYTES {
                return Err(RecordError::TooLong.into());
            }
            match store.write_at(db, key, *offset as usize, bytes, now) {
                Ok(_) => {}
                Err(Refused::OutOfMemory) => return Err(OutOfMemory.into()),
                Err(Refused::WrongKind) => {
                    return Err(RecordError::Malformed { kind: WRITTEN }.into());
                }
            }
        }
        Record::Defined { .. } | Record::CatalogCleared | Record::Transferred { .. } => {}
        Record::Removed { .. } | Record::Emptied { .. } | Record::Swapped { .. } => {
            store.remove(db, key, now);
        }
    }
    Ok(())
}

/// Applies an incremental change to a collection.
fn change_part(
    store: &mut Store,
    key: (DbId, Key<'_>),
    part: Part,
    items: &[u8],
    fit: Fit,
    now: Now,
) -> Result<(), LoadError> {
    part::apply(store, key, part, items, fit, now).map_err(|error| load_error(error, part))
}

fn load_error(error: ApplyError, part: Part) -> LoadError {
    match error {
        ApplyError::Malformed => RecordError::Malformed { kind: part as u8 }.into(),
        ApplyError::Memory => OutOfMemory.into(),
    }
}
