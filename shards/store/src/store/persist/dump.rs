//! Point-in-time RDB dumps of a store, read in chunks while writes continue.
//!
//! A dump scans the hash slots in order. Before a key that the scan has not reached changes for the
//! first time, the dump saves its old value and remembers to skip the key. A large value is read from
//! the store in parts, and its remainder is copied if it is about to change. A flushed database stays
//! in memory until the dumps that need it have ended, or the keys need its room.

#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::rc::Rc;

use base::ids::{ClientId, DbId, SlotId};
use base::room::{self, Need};
use base::stripes::StripeSet;
use base::time::{Now, UnixMs};

use super::dump_output::{DumpOutput, LargeKey};
use crate::journal::SlotRange;
use crate::rdb::Dialect;
use crate::store::database::Database;
use crate::store::index::leaf::TAG_BITS;
use crate::store::memory::Memory;
use crate::store::{Key, KeyHash, ScanCursor, Section, Store, StoredEntry};

const MAX_DUMPS: usize = 4;
const STEP_BYTES: usize = 64 << 10;
/// Maximum keys and empty slots that a dump visits in one step.
const STEP_VISITS: usize = 512;
/// Like [`STEP_VISITS`], for an exact dump. No client waits for it, so short steps matter more.
const EXACT_STEP_VISITS: usize = 96;
const EMPTY_SLOTS_PER_VISIT: u16 = 8;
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
    /// A value in this slot is about to change, and exceeds [`Store::limit_dump_copies`].
    #[error("a large value in slot {0} has changed while it was read")]
    LargeValueChanged(u16),
    /// The node has no room for a copy of the function libraries.
    #[error("the export was aborted because the node has no memory to copy its functions")]
    NoRoomForLibraries,
}

/// One chunk of a dump.
#[derive(Debug)]
pub struct DumpChunk {
    /// RDB entries. May be empty. Unless the previous chunk was partial, the first entry selects its
    /// database.
    pub bytes: Vec<u8>,
    /// Whether the bytes may end within an entry, so that this dump's next chunk must directly follow
    /// them in the file.
    pub is_partial: bool,
    /// Whether the dump is complete.
    pub is_last: bool,
}

/// A flushed database whose keys a dump still needs.
#[derive(Clone)]
struct FlushedDatabase {
    /// The number that the database had when the dump started.
    origin: DbId,
    keys: Rc<Database>,
    bytes: usize,
}

pub(in crate::store) struct Dump {
    client: ClientId,
    started: UnixMs,
    /// Whether keys and fields that expire during the dump stay in it.
    is_exact: bool,
    /// The slots that this node did not serve when the dump started.
    hidden: StripeSet,
    /// The slots to export.
    slots: SlotRange,
    /// The dump's scan position. Keys before it have been encoded.
    cursor: ScanCursor,
    /// For each database, the number that it had when the dump started, which differs after SWAPDB;
    /// `None` once it has been flushed.
    origins: Vec<Option<DbId>>,
    flushed: Vec<FlushedDatabase>,
    /// Keys that the dump's scan must skip, because their old value has been saved already or they
    /// were created after the dump started. Indexed by the databases' numbers at the start.
    skipped: Vec<HashSet<Box<[u8]>, rapidhash::fast::RandomState>>,
    skipped_bytes: usize,
    max_bytes: usize,
    /// Maximum size of a value that is copied in one step, because it is about to change.
    max_copy_bytes: usize,
    /// The error for the next read. A failed dump saves no further values.
    failure: Option<DumpError>,
    out: DumpOutput,
}

impl Dump {
    /// Makes the dump skip a database that was added to the store after the dump started.
    pub(in crate::store) fn add_database(&mut self) {
        self.origins.push(None);
    }

    /// The memory that this dump keeps in use, including flushed databases that others share.
    fn held_bytes(&self) -> usize {
        let flushed: usize = self.flushed.iter().map(|it| it.bytes).sum();

        self.out.len() + self.skipped_bytes + flushed
    }

    fn covers(&self, slot: SlotId) -> bool {
        self.failure.is_none() && !self.hidden.contains(slot) && self.slots.contains(&slot)
    }

    /// Whether `entry`, of the database that had the number `origin`, still belongs into the dump.
    fn wants(&self, origin: DbId, entry: &StoredEntry<'_>) -> bool {
        self.covers(entry.slot)
            && entry.expires.is_none_or(|at| at > self.started)
            && !self.skipped[usize::from(origin.0)].contains(entry.key.bytes())
    }

    /// Adds an entry that the scan has reached.
    fn add(&mut self, origin: DbId, entry: &StoredEntry<'_>) {
        if self.wants(origin, entry) {
            self.out.add(origin, entry);
        }
    }

    /// Encodes a whole entry, because it is about to change.
    fn copy(&mut self, origin: DbId, entry: &StoredEntry<'_>) {
        if self.wants(origin, entry)
            && !self.out.entries.add_small(origin, entry, self.max_copy_bytes)
        {
            self.failure = Some(DumpError::LargeValueChanged(entry.slot.get()));
        }
    }

    fn save_key(&mut self, store: &Store, db: DbId, key: Key<'_>) -> Result<(), DumpError> {
        if ScanCursor(key.at.short()) < self.cursor {
            return self.finish_large_keys(store, db, |name| name == key.bytes);
        }

        let Some(origin) = self.origins[usize::from(db.0)] else { return Ok(()) };
        let skipped = usize::from(origin.0);
        if !self.covers(key.at.slot) || self.skipped[skipped].contains(key.bytes) {
            return Ok(());
        }

        if let Some(entry) = store.stored_entry(db, key) {
            self.copy(origin, &entry);
        }
        self.skipped[skipped].insert(key.bytes.into());
        self.skipped_bytes += key.bytes.len() + SKIP_ENTRY_BYTES;
        Ok(())
    }

    /// Encodes the remainder of the unfinished large keys of `db` whose names match `is_changing`.
    fn finish_large_keys(
        &mut self,
        store: &Store,
        db: DbId,
        is_changing: impl Fn(&[u8]) -> bool,
    ) -> Result<(), DumpError> {
        let Some(origin) = self.origins[usize::from(db.0)] else { return Ok(()) };
        let is_affected = |key: &LargeKey| key.origin == origin && is_changing(&key.name);

        while self.failure.is_none()
            && let Some(index) = self.out.large_keys().iter().position(&is_affected)
        {
            let name = self.out.large_keys()[index].name.clone();
            let key = store.hasher.key(&name);

            if !self.out.finish_key(index, store.stored_entry(db, key), self.max_copy_bytes)? {
                self.failure = Some(DumpError::LargeValueChanged(key.at.slot.get()));
            }
        }
        Ok(())
    }

    fn step(&mut self, store: &Store) -> Result<DumpChunk, DumpError> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }

        if !self.out.has_ready_bytes() {
            match self.out.large_keys().front().cloned() {
                Some(key) => self.write_part(store, &key)?,
                None => self.scan(store),
            }
        }

        let bytes = self.out.take_chunk();
        let is_last =
            self.cursor.slot().is_none() && self.out.len() == 0 && self.out.large_keys().is_empty();

        Ok(DumpChunk { bytes, is_partial: self.out.is_partial(), is_last })
    }

    fn write_part(&mut self, store: &Store, large: &LargeKey) -> Result<(), DumpError> {
        let origin = large.origin;
        let key = store.hasher.key(&large.name);

        let entry = match self.flushed.iter().find(|flushed| flushed.origin == origin) {
            Some(flushed) => store.stored_entry_in(flushed.keys.part(key.at.slot), origin, key),
            None => {
                let db = self.origins.iter().position(|it| *it == Some(origin));
                db.and_then(|db| store.stored_entry(DbId(db as u8), key))
            }
        };

        self.out.write_part(origin, &entry.ok_or(DumpError::Aborted)?);
        Ok(())
    }

    fn scan(&mut self, store: &Store) {
        let flushed = self.flushed.clone();
        let end = ScanCursor::within(*self.slots.end(), 1, 1);
        let max_visits = if self.is_exact { EXACT_STEP_VISITS } else { STEP_VISITS };
        let mut visits = 0;

        while visits < max_visits
            && self.out.len() < STEP_BYTES
            && self.out.large_keys().is_empty()
            && let Some(slot) = self.cursor.slot()
        {
            let flushed_keys: usize =
                flushed.iter().map(|it| it.keys.part(slot).slot_len(slot)).sum();
            let parts = (store.slot_len(slot) + flushed_keys).div_ceil(PART_KEYS).max(1) as u64;
            let from = self.cursor;
            let part_end = ScanCursor(from.0 + (1_u64 << TAG_BITS).div_ceil(parts));
            let to = part_end.min(ScanCursor::within(slot, 1, 1));

            // The steps of an exact dump are paced, so they must not be spent on empty slots.
            let is_cheap = self.is_exact && store.slot_len(slot) == 0;
            visits += usize::from(!is_cheap || slot.get().is_multiple_of(EMPTY_SLOTS_PER_VISIT));
            store.export(from, to, &mut |entry| {
                visits += 1;
                if let Some(origin) = self.origins[usize::from(entry.db.0)] {
                    self.add(origin, &entry);
                }
            });
            for FlushedDatabase { origin, keys, .. } in &flushed {
                store.export_database(keys, *origin, from, to, &mut |entry| {
                    visits += 1;
                    self.add(*origin, &entry);
                });
            }

            self.cursor = if to < end { to } else { ScanCursor::END };
        }

        self.out.flush_entries();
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
            is_exact: false,
            hidden: self.hidden,
            slots: SlotId::FIRST..=SlotId::LAST,
            cursor: ScanCursor::default(),
            origins: dbs.clone().map(Some).collect(),
            flushed: Vec::new(),
            skipped: dbs.clone().map(|_| HashSet::default()).collect(),
            skipped_bytes: 0,
            max_bytes: BASE_BYTES + 2 * self.memory_used(),
            max_copy_bytes: usize::MAX,
            failure: None,
            out: DumpOutput::default(),
        });
        Ok(dbs.map(|db| self.with_expiring_fields(db)).sum())
    }

    /// Begins a dump of `slots`, also of hidden ones, with exactly the keys that are unexpired at
    /// `time`. Two stores with the same keys dump the same ones, however long each of them takes.
    ///
    /// # Errors
    /// When too many dumps are running.
    pub fn begin_exact_dump(
        &mut self,
        client: ClientId,
        slots: &SlotRange,
        time: UnixMs,
    ) -> Result<(), DumpError> {
        self.begin_dump(client, Now::default())?;
        self.dump_hidden_slots(client);
        self.restrict_dump(client, slots);

        if let Some(dump) = self.dumps.last_mut() {
            dump.started = time;
            dump.is_exact = true;
        }
        Ok(())
    }

    /// Makes the dump of `client` include the slots that this node does not serve. Call this
    /// directly after the dump starts.
    pub fn dump_hidden_slots(&mut self, client: ClientId) {
        let dumps = self.dumps.iter_mut().filter(|dump| dump.client == client);
        dumps.for_each(|dump| dump.hidden = StripeSet::EMPTY);
    }

    /// Makes the dump of `client` leave out all keys beyond `slots`. Call this directly after its start.
    pub fn restrict_dump(&mut self, client: ClientId, slots: &SlotRange) {
        for dump in self.dumps.iter_mut().filter(|dump| dump.client == client) {
            dump.slots = slots.clone();
            dump.cursor = ScanCursor::of_slot(*slots.start());
        }
    }

    /// Selects how the dump of `client` encodes the TTLs of fields. Call this directly after its start.
    pub fn set_dump_dialect(&mut self, client: ClientId, dialect: Dialect) {
        let dumps = self.dumps.iter_mut().filter(|dump| dump.client == client);
        dumps.for_each(|dump| dump.out.entries.dialect = dialect);
    }

    /// Makes the dump of `client` fail rather than copy over `max_bytes` of a changing value in one step.
    pub fn limit_dump_copies(&mut self, client: ClientId, max_bytes: usize) {
        let dumps = self.dumps.iter_mut().filter(|dump| dump.client == client);
        dumps.for_each(|dump| dump.max_copy_bytes = max_bytes);
    }

    /// Whether a dump is running.
    pub fn has_dumps(&self) -> bool {
        !self.dumps.is_empty()
    }

    /// Bytes that running dumps hold: flushed databases, old values, and the names of changed keys.
    pub fn memory_of_dumps(&self) -> usize {
        let buffers: usize = self.dumps.iter().map(|it| it.out.len() + it.skipped_bytes).sum();
        // Dumps share flushed databases, and the oldest dump has nearly all of them.
        let flushed = self.dumps.iter().map(|dump| dump.flushed.iter().map(|it| it.bytes).sum());

        buffers + flushed.max().unwrap_or(0)
    }

    /// Whether a dump has yet to finish a large value whose key has this hash.
    pub(in crate::store) fn is_being_dumped(&self, key: KeyHash) -> bool {
        let mut unfinished = self.dumps.iter().flat_map(|dump| dump.out.large_keys());
        unfinished.any(|large| self.hasher.hash(&large.name) == key)
    }

    /// Adds the function libraries to the RDB dump that `client` is reading. Call this on only one
    /// shard, since all shards have the same libraries.
    pub fn add_libraries_to_dump(&mut self, client: ClientId) {
        let Some(dump) = self.dumps.iter_mut().find(|dump| dump.client == client) else { return };

        // The reader makes a second copy.
        let bytes = 2 * self.catalog.section_len(Section::Library);
        if bytes > STEP_BYTES && !room::with_reserve(|| room::has(Need::Work, bytes)) {
            dump.failure = Some(DumpError::NoRoomForLibraries);
            return;
        }

        for (_, code) in self.catalog.iter(Section::Library) {
            dump.out.entries.add_library(code);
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

        if chunk.as_ref().is_ok_and(|chunk| !chunk.is_last) {
            self.dumps.push(dump);
        } else {
            self.discard_dump(dump);
        }
        chunk
    }

    /// Abandons the dump of `client`, if there is one.
    pub fn end_dump(&mut self, client: ClientId) {
        self.update_dumps(
            |dump, _| if dump.client == client { Err(DumpError::Aborted) } else { Ok(()) },
        );
    }

    /// Aborts all dumps. Their readers get an error.
    pub(in crate::store) fn abort_dumps(&mut self) {
        self.update_dumps(|_, _| Err(DumpError::Aborted));
    }

    /// Aborts the large dumps if the node is short of room and dumps hold more memory than the keys.
    /// A stalled reader would otherwise keep an emptied node full.
    #[cold]
    pub(in crate::store) fn shed_dumps(&mut self) {
        if self.memory_of_dumps() <= self.memory_used() || !room::is_short() {
            return;
        }

        let max_bytes = room::unit();
        self.update_dumps(|dump, _| {
            if dump.held_bytes() > max_bytes { Err(DumpError::Aborted) } else { Ok(()) }
        });
    }

    /// Ends a dump, and starts to free the flushed databases that no other dump needs.
    fn discard_dump(&mut self, dump: Dump) {
        for database in dump.flushed.into_iter().filter_map(|it| Rc::into_inner(it.keys)) {
            for mut part in database.into_parts() {
                part.rebind(&self.memory, &Rc::default());
                if !part.is_untouched() {
                    self.freeing.push(part.into_freeing(None));
                }
            }
        }
    }

    /// Saves a key's old value for running dumps. Must be called before a key is created, changed
    /// or removed, except by expiry.
    #[inline]
    pub(in crate::store) fn save_for_dumps(&mut self, db: DbId, key: Key<'_>) {
        if !self.dumps.is_empty() {
            self.update_dumps(|dump, store| dump.save_key(store, db, key));
        }
    }

    /// Lets running dumps finish a large value that they write in parts, and exact ones save any
    /// value. Must be called before a key or some of its fields expire.
    #[cold]
    pub(in crate::store) fn finish_for_dumps(&mut self, db: DbId, name: &[u8]) {
        self.update_dumps(|dump, store| match dump.is_exact {
            true => dump.save_key(store, db, store.hasher.key(name)),
            false => dump.finish_large_keys(store, db, |it| it == name),
        });
    }

    /// Hands the keys that a flush has taken out of `db` to the running dumps. Returns them if no
    /// dump needs them.
    pub(in crate::store) fn retain_for_dumps(
        &mut self,
        db: DbId,
        mut keys: Database,
    ) -> Option<Database> {
        let index = usize::from(db.0);
        if keys.len() == 0 || self.dumps.iter().all(|dump| dump.origins[index].is_none()) {
            return Some(keys);
        }

        // Separate counters, because flushed keys must not count against `maxmemory`.
        let memory = Rc::<Memory>::default();
        let totals = Rc::default();
        keys.parts_mut().for_each(|part| part.rebind(&memory, &totals));

        let keys = Rc::new(keys);
        for dump in &mut self.dumps {
            if let Some(origin) = dump.origins[index].take() {
                dump.flushed.push(FlushedDatabase {
                    origin,
                    keys: keys.clone(),
                    bytes: memory.living(),
                });
            }
        }
        None
    }

    /// Encodes the remaining keys of `slots` for running dumps at once, before they are flushed.
    pub(in crate::store) fn save_slots_for_dumps(&mut self, db: DbId, slots: &SlotRange) {
        let start = ScanCursor::of_slot(*slots.start());
        let end = ScanCursor::within(*slots.end(), 1, 1);

        self.update_dumps(|dump, store| {
            let Some(origin) = dump.origins[usize::from(db.0)] else { return Ok(()) };

            store.export(dump.cursor.clamp(start, end), end, &mut |entry| {
                if entry.db == db {
                    dump.copy(origin, &entry);
                }
            });
            dump.finish_large_keys(store, db, |name| {
                slots.contains(&store.hasher.key(name).at.slot)
            })
        });
    }

    pub(in crate::store) fn swap_in_dumps(&mut self, a: DbId, b: DbId) {
        self.dumps.iter_mut().for_each(|dump| dump.origins.swap(a.0.into(), b.0.into()));
    }

    /// Applies `update` to each dump, and aborts those that fail or exceed their memory limit.
    #[cold]
    fn update_dumps(&mut self, update: impl Fn(&mut Dump, &Self) -> Result<(), DumpError>) {
        let mut dumps = std::mem::take(&mut self.dumps);

        let is_aborted = |dump: &mut Dump| {
            let is_updated = update(dump, self).is_ok();
            let bytes = dump.out.len() + dump.skipped_bytes;
            let lacks_room =
                bytes > room::STEP_BYTES && bytes > room::unit() && !room::has(Need::Work, 0);

            !is_updated || bytes > dump.max_bytes || lacks_room
        };
        let aborted: Vec<Dump> = dumps.extract_if(.., is_aborted).collect();

        self.dumps = dumps;
        aborted.into_iter().for_each(|dump| self.discard_dump(dump));
    }
}
