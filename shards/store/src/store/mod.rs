//! The keys and values of one shard.
//!
//! A store holds the logical databases, with their expiry, eviction and memory accounting. It is
//! deterministic: callers pass in the time and a random seed. It never blocks or pauses for growth,
//! freeing or expiry; [`Store::tick`] does long work in steps. docs/internals/store.md describes
//! the memory layout.

mod database;
mod db;
mod entry;
mod expiry;
mod handover;
mod hidden;
mod index;
mod item;
mod key;
mod key_changes;
mod long_names;
pub(crate) mod memory;
mod partial_write;
mod persist;
mod send_entry;
mod slot_range;
#[cfg(test)]
mod tests;
pub mod types;
mod value;
mod value_transfer;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use base::ids::{DbId, SlotId};
use base::rng::Rng;
use base::stripes::StripeSet;
use base::time::{Now, UnixMs};

pub use expiry::evict::{Eviction, EvictionPolicy};
pub use expiry::pins::PinnedSlots;
pub use expiry::usage::{KeyUsage, UsageExport, UsageImport};
pub use expiry::use_count::UseCounting;
pub use handover::MovedSlots;
pub use item::{Item, ItemMeta};
pub use key::{EntryHint, Hasher, Key, KeyHash};
pub use key_changes::{ChangeKind, KeyChange};
pub use memory::blob::{Blob, BlobBuilder, SendBlob};
pub use memory::remote_blob::{BlobExports, ExportId, ExportedBlob, ReleaseQueue};
pub use memory::repacking::{Repacking, ReplicaRepacking};
pub use memory::slab::{prefetch, prefetch_range};
pub use persist::catalog::{
    Catalog, STANDBY_CURSOR, STORED_SCRIPT_PREFIX, Section, VERIFY_MARKER_PREFIX,
};
pub use persist::dump::{DumpChunk, DumpError};
pub(crate) use persist::export::LongStrings;
pub use persist::export::{StoredCollection, StoredEntry};
pub use send_entry::SendEntry;
pub use types::collections::{Change, View};
pub(crate) use types::document::WrittenPrefix;
pub use types::document::{Document, Edit};
pub use types::element::Element;
pub use types::hash::Hash;
pub use types::list::{End, List};
pub use types::object::{Collection, Kind, Object, Packing, WrongKind};
pub use types::set::Set;
pub(crate) use types::sketch::export_sketch;
pub use types::sketch::{Bloom, CountMin, MAX_SKETCH_BYTES, Sketch};
pub use types::sorted_set::{Edge, SortedSet, sort_members};
pub use types::stream::Stream;
pub use value::{EntryInfo, Expiry, NewValue, OwnedValue, Value};
pub use value_transfer::{Copied, EntryCopy, MovedEntry, MovedItem, MovedValue, TransferMode};

use crate::fetch_leases::Refreshes;
use crate::journal::{Recorder, SlotRange};
use crate::stats::ShardStats;
use crate::watch::WatchTable;
use database::Database;
use db::{Db, Due};
use expiry::active_expiry::ActiveExpiry;
use expiry::evict::EvictionPool;
use memory::Memory;
use memory::defrag::DefragState;
use memory::lazy_free::FreeingDb;

/// Size in bytes of the chunks in which a large reply is built.
const CHUNK_BYTES: usize = 256 << 10;

/// Maximum length of a value, as in Redis (the default of `proto-max-bulk-len`).
pub const MAX_VALUE_BYTES: usize = 512 << 20;

/// Error for a failed allocation or mapping. The store is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfMemory;

impl fmt::Display for OutOfMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the system has no memory left for this shard")
    }
}

impl std::error::Error for OutOfMemory {}

/// Error from changing a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The key holds another type.
    WrongKind,
    /// Memory is exhausted. The store is unchanged.
    OutOfMemory,
}

impl From<WrongKind> for Refused {
    fn from(_: WrongKind) -> Self {
        Self::WrongKind
    }
}

impl From<OutOfMemory> for Refused {
    fn from(_: OutOfMemory) -> Self {
        Self::OutOfMemory
    }
}

/// A SCAN cursor below 2^40, made of a hash slot and a position in the order of key hashes within
/// it. As in Redis, 0 both starts and ends a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanCursor(pub u64);

/// The range of keys that [`Store::scan`] visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The cursor to start from.
    pub from: ScanCursor,
    /// The last slot to scan, inclusive.
    pub last: SlotId,
    /// Whether to include expired keys that have not been removed yet.
    pub expired: bool,
}

impl ScanCursor {
    /// Every cursor that [`Store::scan`] returns is a multiple of this.
    pub const STEP: u64 = 1 << 10;

    /// The start of the cursor's slot.
    pub fn slot_start(self) -> Self {
        Self(self.0 >> index::leaf::TAG_BITS << index::leaf::TAG_BITS)
    }

    /// The start of a slot.
    pub fn of_slot(slot: SlotId) -> Self {
        Self(u64::from(slot.get()) << index::leaf::TAG_BITS)
    }

    /// The cursor's slot, or `None` past the last slot.
    pub fn slot(self) -> Option<SlotId> {
        SlotId::new(u16::try_from(self.0 >> index::leaf::TAG_BITS).ok()?)
    }
}

/// The time at which [`Store::tick`] should be called again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTick {
    /// The next tick is due soon, because work remains.
    Soon,
    /// The next tick is due at this time, when a key may expire or spare memory is returned.
    At(UnixMs),
    /// No tick is needed until the store changes.
    Idle,
}

/// Parameters of a new store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Number of logical databases.
    pub databases: u8,
    /// Seed for key hashing and random sampling.
    pub seed: u64,
    /// Counters of hits, expirations, evictions and so on.
    pub stats: Arc<ShardStats>,
}

/// The keyspace of one shard: its databases, with expiry, eviction and memory accounting.
pub struct Store {
    dbs: Vec<Database>,
    hasher: Hasher,
    memory: Rc<Memory>,
    /// Databases swapped out by a flush, released step by step.
    freeing: Vec<FreeingDb>,
    active_expiry: ActiveExpiry,
    eviction_pool: EvictionPool,
    random: Rng,
    stats: Arc<ShardStats>,
    /// ACL users and function libraries.
    pub catalog: Catalog,
    /// The keys that clients WATCH.
    pub watches: WatchTable,
    /// The per-key locks with which the CL.FETCH command lets only one client refresh a cached
    /// value, to prevent stampedes. A write to the key releases its lock.
    pub refreshes: Refreshes,
    /// Hash slots whose keys must not expire or be evicted, because a script or transaction is
    /// using them.
    pub pins: PinnedSlots,
    defrag: DefragState,
    dumps: Vec<persist::dump::Dump>,
    /// Records all changes for the journal and replicas, if either exists.
    pub recorder: Option<Box<Recorder>>,
    /// Pending key changes, while keyspace notifications are enabled.
    changes: Option<Vec<KeyChange>>,
    /// Scratch buffer for encoding the journal records of a change to a collection.
    parts: Vec<u8>,
    /// The slots that this shard owns.
    own_slots: SlotRange,
    /// The slots that this node does not serve, whose keys are not listed, expired or evicted.
    hidden: StripeSet,
    /// Whether expired keys only appear to be missing. On a standby, a change that is still on its
    /// way from the source may need them.
    pub keeps_expired: bool,
    /// The limits of the compact encodings for loaded and replicated changes.
    pub replay_packing: Packing,
    /// The last CAS token that this store has issued.
    last_cas: u64,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({} bytes)", self.memory_used())
    }
}

impl Store {
    /// Creates an empty store. It maps memory at the first write.
    pub fn new(config: StoreConfig) -> Self {
        let memory = Rc::new(Memory::default());
        let databases = usize::from(config.databases);
        config.stats.databases.set(config.databases.into());
        Self {
            dbs: (0..databases).map(|_| Database::new(&memory)).collect(),
            hasher: Hasher::new(config.seed),
            memory,
            freeing: Vec::new(),
            active_expiry: ActiveExpiry::new(databases),
            eviction_pool: EvictionPool::default(),
            random: Rng::new(config.seed | 1),
            stats: config.stats,
            catalog: Catalog::default(),
            watches: WatchTable::default(),
            refreshes: Refreshes::default(),
            pins: PinnedSlots::default(),
            defrag: DefragState::default(),
            dumps: Vec::new(),
            recorder: None,
            changes: None,
            parts: Vec::new(),
            own_slots: SlotId::FIRST..=SlotId::LAST,
            hidden: StripeSet::EMPTY,
            keeps_expired: false,
            replay_packing: Packing::default(),
            last_cas: 0,
        }
    }

    /// The hasher of this store's keys.
    pub fn hasher(&self) -> Hasher {
        self.hasher
    }

    /// Number of logical databases.
    pub fn databases(&self) -> u8 {
        self.dbs.len() as u8
    }

    /// Adds empty databases until the store has `count`.
    pub fn add_databases(&mut self, count: u8) {
        while self.databases() < count {
            self.dbs.push(self.dbs[0].emptied());
            self.active_expiry.add_database();
            self.dumps.iter_mut().for_each(persist::dump::Dump::add_database);
        }
        self.stats.databases.set(self.databases().into());
    }

    fn database(&self, db: DbId) -> &Database {
        &self.dbs[usize::from(db.0)]
    }

    #[inline]
    fn db(&self, db: DbId, slot: SlotId) -> &Db {
        self.database(db).part(slot)
    }

    #[inline]
    fn db_mut(&mut self, db: DbId, slot: SlotId) -> &mut Db {
        self.dbs[usize::from(db.0)].part_mut(slot)
    }

    fn parts_mut(&mut self) -> impl Iterator<Item = &mut Db> {
        self.dbs.iter_mut().flat_map(Database::parts_mut)
    }

    /// Prefetches the header that locates the hash table of a key's slot. Call as soon as the key
    /// is parsed.
    #[inline]
    pub fn prefetch_head(&self, db: DbId, at: KeyHash) {
        self.db(db, at.slot).prefetch_head(at);
    }

    /// First of two CPU cache prefetch phases for pipelined commands: fetches the part of the key
    /// index in which the key's lookup starts.
    #[inline(always)]
    pub fn prefetch_line(&self, db: DbId, at: KeyHash) {
        self.db(db, at.slot).prefetch_line(at);
    }

    /// Second of two CPU cache prefetch phases for pipelined commands: fetches the key's likely
    /// entry, and returns a hint to its location.
    #[inline(always)]
    pub fn prefetch_entry(&self, db: DbId, at: KeyHash) -> EntryHint {
        self.db(db, at.slot).prefetch_entry(at)
    }

    /// Returns the string at `key`. `touch` updates its LRU and LFU state.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn get(
        &mut self,
        db: DbId,
        key: Key<'_>,
        now: Now,
        touch: bool,
    ) -> Result<Option<Value<'_>>, WrongKind> {
        if self.expire_if_due(db, key, now) {
            return Ok(None);
        }
        self.db_mut(db, key.at.slot).get(key, now, touch)
    }

    /// Enables the LFU counters with these settings, or disables them.
    pub fn count_uses(&mut self, how: Option<UseCounting>) {
        self.memory.uses.set(how);
    }

    /// Marks a key as used. Returns `false` if it does not exist.
    pub fn touch(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        // A type error also means that the key exists and was touched.
        !matches!(self.get(db, key, now, true), Ok(None))
    }

    /// Returns a key's metadata, without counting as a use.
    pub fn entry(&mut self, db: DbId, key: Key<'_>, now: Now) -> Option<EntryInfo> {
        if self.expire_if_due(db, key, now) {
            return None;
        }
        self.db(db, key.at.slot).info(key, now)
    }

    /// Returns the metadata of a key that is neither expired nor hidden, without changing the store.
    pub fn peek_entry(&self, db: DbId, key: Key<'_>, now: Now) -> Option<EntryInfo> {
        let info = self.db(db, key.at.slot).info(key, now)?;
        let is_live = info.expiry.is_none_or(|at| at > now.unix_ms());
        (is_live && !self.hidden.contains(key.at.slot)).then_some(info)
    }

    /// Reserves index space for `keys` new keys in a slot.
    pub(crate) fn expect_keys(&mut self, db: DbId, slot: SlotId, keys: usize) {
        self.db_mut(db, slot).expect_keys(slot, keys);
    }

    /// Sizes the index for a slot that is being loaded, and will have about `keys` keys. With
    /// 0, the index grows on demand again.
    pub(crate) fn estimate_keys(&mut self, db: DbId, slot: SlotId, keys: usize) {
        self.db_mut(db, slot).estimate_keys(slot, keys);
    }

    /// Makes the store count in `stats` from now on.
    pub fn set_stats(&mut self, stats: Arc<ShardStats>) {
        stats.databases.set(self.databases().into());
        self.stats = stats;
    }

    /// Enables bulk-load mode, in which slab pages are prefaulted whole although parts may stay
    /// unused.
    pub fn set_filling(&mut self, filling: bool) {
        self.memory.set_filling(filling);
    }

    /// Sets a key to a string, replacing any value.
    ///
    /// # Errors
    /// Fails without a change if memory is exhausted.
    pub fn set(
        &mut self,
        db: DbId,
        key: Key<'_>,
        value: NewValue<'_>,
        expiry: Expiry,
        now: Now,
    ) -> Result<(), OutOfMemory> {
        self.save_for_dumps(db, key);
        if expiry == Expiry::Keep {
            self.expire_if_due(db, key, now);
        }
        if let (NewValue::Bytes(bytes), Expiry::Never | Expiry::Keep) = (&value, expiry)
            && self.db_mut(db, key.at.slot).overwrite(key, (Kind::String, false), bytes, now)
        {
            self.record_overwrite(db, key, bytes);
            return Ok(());
        }
        let short = match (&value, expiry) {
            (NewValue::Bytes(bytes), Expiry::Never) => Some((*bytes, None)),
            (NewValue::Bytes(bytes), Expiry::At(at)) => Some((*bytes, Some(at))),
            _ => None,
        };
        let expires = self.db_mut(db, key.at.slot).set(key, value, expiry, now)?;
        if let Some(at) = expires {
            self.schedule_expiry(db, key.at, at);
        }
        self.watches.touch(db, key.at);
        self.note_set(db, key, short);
        self.notify(db, key, ChangeKind::Changed { expires: matches!(expiry, Expiry::At(_)) });
        Ok(())
    }

    /// Reports a string overwritten in place to watches, the journal and notifications.
    #[inline]
    fn record_overwrite(&mut self, db: DbId, key: Key<'_>, value: &[u8]) {
        self.watches.touch(db, key.at);
        if self.recorder.is_some() {
            self.note_set(db, key, Some((value, None)));
        }
        self.notify(db, key, ChangeKind::Changed { expires: false });
    }

    /// Writes `bytes` at `offset` of a string, zero-filling any gap and creating a missing key.
    /// Returns the new length.
    ///
    /// # Errors
    /// Fails without a change if the key holds another type or memory is exhausted.
    pub fn write_at(
        &mut self,
        db: DbId,
        key: Key<'_>,
        offset: usize,
        bytes: &[u8],
        now: Now,
    ) -> Result<usize, Refused> {
        self.expire_if_due(db, key, now);
        self.save_for_dumps(db, key);
        let len = self.db_mut(db, key.at.slot).write_at(key, offset, bytes, now)?;
        self.watches.touch(db, key.at);
        self.note_written(db, key, offset, bytes);
        self.notify(db, key, ChangeKind::Changed { expires: false });
        Ok(len)
    }

    /// The bytes that [`Self::write_at`] would copy, because others hold the key's string, too.
    pub fn bytes_copied_by_write(&self, db: DbId, key: Key<'_>) -> usize {
        self.db(db, key.at.slot).bytes_copied_by_write(key)
    }

    /// Sets the flag that APPEND or SETRANGE has modified a string, which OBJECT ENCODING shows,
    /// when the string is loaded from a journal record.
    pub(crate) fn mark_modified(&mut self, db: DbId, key: Key<'_>) {
        self.db_mut(db, key.at.slot).mark_modified(key);
        // Replaying an empty write sets the same flag.
        self.note_written(db, key, 0, b"");
    }

    /// Sets or clears a key's expiry. A time in the past deletes the key. Returns `false` if the
    /// key does not exist.
    ///
    /// # Errors
    /// Fails without a change if memory is exhausted.
    pub fn set_expiry(
        &mut self,
        db: DbId,
        key: Key<'_>,
        expiry: Option<UnixMs>,
        now: Now,
    ) -> Result<bool, OutOfMemory> {
        self.expire_if_due(db, key, now);
        self.save_for_dumps(db, key);
        if expiry.is_some_and(|at| at <= now.unix_ms()) {
            let removed = self.remove(db, key, now);
            self.stats.expired_keys.add(u64::from(removed));
            return Ok(removed);
        }
        let Some(old) = self.db_mut(db, key.at.slot).set_expiry(key, expiry, now)? else {
            return Ok(false);
        };
        if let Some(at) = expiry.filter(|at| old.is_none_or(|old| *at < old)) {
            self.schedule_expiry(db, key.at, at);
        }
        // Clearing an expiry that was not set is not a change.
        if expiry.is_some() || old.is_some() {
            self.watches.touch(db, key.at);
            self.note_expiry(db, key, expiry);
            self.notify(db, key, ChangeKind::Expiry(expiry.is_some()));
        }
        Ok(true)
    }

    /// Deletes a key. Returns `false` if it did not exist.
    pub fn remove(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        self.expire_if_due(db, key, now);
        self.save_for_dumps(db, key);
        let removed = self.db_mut(db, key.at.slot).remove(key);
        if removed {
            self.watches.touch(db, key.at);
            self.note_removed(db, key);
            self.notify(db, key, ChangeKind::Removed);
        }
        removed
    }

    /// Whether a key or one of its hash fields has expired, so that using the key would change it.
    #[inline]
    pub fn is_due(&self, db: DbId, key: Key<'_>, now: Now) -> bool {
        let part = self.db(db, key.at.slot);
        (part.expires() != 0 || part.parts_expire) && part.is_due(key, now.unix_ms())
    }

    /// Lazy expiry: removes the key if it has expired, or else its expired hash fields. Returns `true`
    /// if the key has expired but stays ([`Self::keeps_expired`]), so that a read must not find it.
    #[inline(always)]
    fn expire_if_due(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        let part = self.db(db, key.at.slot);
        (part.expires() != 0 || part.parts_expire) && self.check_expiry(db, key, now)
    }

    #[inline(never)]
    fn check_expiry(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        if !self.dumps.is_empty() && self.is_due(db, key, now) {
            self.finish_for_dumps(db, key.bytes);
        }

        let expiring = self.dbs[usize::from(db.0)].part_mut(key.at.slot);
        if !self.hidden.contains(key.at.slot) {
            if self.keeps_expired {
                let expiry = expiring.info(key, now).and_then(|info| info.expiry);
                return expiry.is_some_and(|at| at <= now.unix_ms());
            }
            let due = expiring.remove_if_due(key, &self.hasher, now.unix_ms());
            if due != Due::Nothing {
                self.note_expired(db, key.at, due);
                self.note_expired_key(db, key);
                self.notify_expired(db, key, due);
            }
        }
        false
    }

    /// Counts an expired key or expired hash fields in the statistics, and marks the key as changed
    /// for WATCH.
    fn note_expired(&mut self, db: DbId, at: KeyHash, due: Due) {
        if due != Due::Nothing {
            match due {
                Due::Parts(count) => self.stats.expired_fields.add(count as u64),
                _ => self.stats.expired_keys.add(1),
            }
            self.watches.touch(db, at);
        }
    }

    /// Swaps two databases.
    pub fn swap(&mut self, a: DbId, b: DbId) {
        let (dbs, hasher) = (&self.dbs, &self.hasher);
        for db in [a, b] {
            // A watched key has changed if it is on either side; one on neither has not.
            self.watches.touch_db(db, |key| {
                [a, b].iter().any(|db| dbs[usize::from(db.0)].contains(hasher.key(key)))
            });
        }
        self.dbs.swap(a.0.into(), b.0.into());
        self.memory.note_move();
        self.active_expiry.swap(a, b);
        self.swap_in_dumps(a, b);
        self.note_swapped(a, b);
    }

    /// Empties a database at once. [`Store::tick`] frees its memory later.
    pub fn flush(&mut self, db: DbId) {
        let (old, hasher) = (&self.dbs[usize::from(db.0)], &self.hasher);
        if old.parts().all(Db::is_untouched) {
            return;
        }
        self.watches.touch_db(db, |key| old.contains(hasher.key(key)));
        let (keys, fresh) = (old.len(), old.emptied());
        self.memory.note_move();
        let old = std::mem::replace(&mut self.dbs[usize::from(db.0)], fresh);
        let mut expiry_index = self.active_expiry.forget(db);
        if let Some(old) = self.retain_for_dumps(db, old) {
            let used = old.into_parts().filter(|part| !part.is_untouched());
            self.freeing.extend(used.map(|part| part.into_freeing(expiry_index.take())));
        }
        self.note_emptied(db, keys);
        self.shrink_evicted_keys();
        // Release memory now, so that alternating fills and flushes within one tick cannot pile up.
        self.release(0);
    }

    /// Empties all databases.
    pub fn flush_all(&mut self) {
        for db in 0..self.databases() {
            self.flush(DbId(db));
        }
    }

    /// Number of keys in a database, including expired ones not yet removed.
    pub fn len(&self, db: DbId) -> usize {
        self.database(db).len()
    }

    /// Whether any database has a key, which may have expired.
    pub fn has_keys(&self) -> bool {
        self.dbs.iter().any(|db| db.len() > 0)
    }

    /// Number of keys with an expiry in a database.
    pub fn expires(&self, db: DbId) -> usize {
        self.database(db).expires()
    }

    /// Number of hashes in a database that have fields with an expiry.
    pub fn with_expiring_fields(&self, db: DbId) -> usize {
        self.database(db).parts().map(Db::with_expiring_parts).sum()
    }

    /// Number of keys in a slot, over all databases.
    pub fn slot_len(&self, slot: SlotId) -> usize {
        self.dbs.iter().map(|db| db.part(slot).slot_len(slot)).sum()
    }

    /// Number of keys in a slot of one database, including expired ones not yet removed.
    pub fn keys_in_slot(&self, db: DbId, slot: SlotId) -> usize {
        self.db(db, slot).slot_len(slot)
    }

    /// Removes up to `budget` keys of a slot; `true` when none is left.
    pub fn drop_slot(&mut self, slot: SlotId, budget: usize) -> bool {
        self.note_slot_emptied(slot);
        self.abort_dumps();
        let mut left = budget;
        for (number, db) in self.dbs.iter_mut().enumerate() {
            let watches = &mut self.watches;
            db.part_mut(slot)
                .drop_slot(slot, &mut left, |at| watches.touch(DbId(number as u8), at));
        }
        self.slot_len(slot) == 0
    }

    /// Creates a builder for a large value, to pass to [`Store::set`].
    ///
    /// # Errors
    /// Fails if the capacity cannot be reserved.
    pub fn blob(&self, capacity: usize) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::new(capacity, self.memory.clone())
    }

    /// Creates a builder for one chunk of a large reply. Its memory is released incrementally, like
    /// that of a large value.
    ///
    /// # Errors
    /// Fails if the chunk cannot be mapped.
    pub fn chunk(&self) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::mapped(CHUNK_BYTES, self.memory.clone())
    }

    /// Returns a handle with which large values can be allocated, and charged to this store,
    /// without borrowing it.
    pub fn blobs(&self) -> BlobSource {
        BlobSource(self.memory.clone())
    }

    /// Bytes in use by entries, the index and large values, including those being received or sent.
    /// Memory pending release is excluded.
    #[inline]
    pub fn memory_used(&self) -> usize {
        self.memory.living()
    }

    /// Like [`Self::memory_used`], without the long values that no key holds.
    #[inline]
    pub fn memory_of_keys(&self) -> usize {
        self.memory.of_keys()
    }

    /// Bytes of the key index's per-slot headers and of interned field names, which remain after
    /// all keys are deleted.
    pub fn memory_of_index(&self) -> usize {
        self.dbs
            .iter()
            .flat_map(Database::parts)
            .map(|db| db.index.memory() + db.names.memory())
            .sum()
    }

    /// Bytes that are unused but not yet returned to the system.
    pub fn memory_waiting(&self) -> usize {
        self.memory.unused()
    }

    /// Returns the number of large values and databases pending lazy free, and the total number of
    /// large values ever freed lazily.
    pub fn freed_later(&self) -> (usize, u64) {
        let (waiting, all) = self.memory.freed_later();
        (waiting + self.freeing.len(), all)
    }

    /// Fault injection: fails the next `requests` allocations. Returns the number of failures that
    /// were still pending.
    pub fn refuse_memory(&self, requests: u32) -> u32 {
        let left = self.memory.rejections();
        self.memory.refuse(requests);
        left
    }

    /// Draws a random number from the store's generator.
    pub fn random(&mut self) -> u64 {
        self.random.draw()
    }
}

/// Allocates large values (blobs) whose memory is charged to one store.
#[derive(Clone)]
pub struct BlobSource(Rc<Memory>);

impl fmt::Debug for BlobSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BlobSource")
    }
}

impl BlobSource {
    /// Reserves address space for `capacity` bytes. Memory is committed when it is written.
    ///
    /// # Errors
    /// Fails if the capacity cannot be reserved.
    pub fn builder(&self, capacity: usize) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::new(capacity, self.0.clone())
    }
}
