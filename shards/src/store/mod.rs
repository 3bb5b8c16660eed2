//! The keys and values of one shard.
//!
//! Owns sixteen databases of values of all kinds, their expiry, and the memory of all of it. Reads no
//! clock (`now` comes in), draws no randomness of its own (a seed comes in), never blocks,
//! and never pauses for growth, release or expiry: long work waits for [`Store::tick`],
//! which does it in steps. docs/internals/store.md draws the bytes.

mod active_expiry;
mod blob;
mod catalog;
mod collections;
mod db;
mod defrag;
mod dump;
mod entry;
mod evict;
mod expiry_index;
mod export;
mod field_names;
mod fields;
mod hash;
mod hidden;
mod index;
mod key;
mod key_changes;
mod large_values;
mod lazy_free;
mod leaf;
mod list;
mod members;
mod memory;
mod mmap;
mod moved;
mod object;
mod packed;
mod partial_write;
mod pins;
mod ranking;
mod rdb;
mod recording;
mod remote_blob;
mod scan;
mod sequence;
mod set;
mod size_classes;
mod sketch;
pub(crate) mod slab;
mod slot_counts;
mod sorted_set;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod use_count;
mod value;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

pub use blob::{Blob, BlobBuilder, SendBlob};
pub use catalog::{Catalog, Section};
pub(crate) use collections::{Change, View};
pub use dump::{DumpChunk, DumpError};
pub use evict::{Eviction, EvictionPolicy};
pub(crate) use export::StoredCollection;
pub use export::StoredEntry;
pub use hash::Hash;
pub use key::{EntryHint, Hasher, Key, KeyHash};
pub(crate) use key_changes::{KeyChange, What};
pub(crate) use list::End;
pub use list::List;
pub(crate) use moved::{Copied, Lift};
pub use moved::{EntryCopy, MovedEntry, MovedValue};
pub(crate) use object::Collection;
pub use object::{Kind, Object, Packing, WrongKind};
pub use pins::PinnedSlots;
pub use remote_blob::{BlobExports, ExportId, ExportedBlob, ReleaseQueue};
pub use set::Set;
pub(crate) use sketch::export_sketch;
pub use sketch::{Bloom, CountMin, MAX_SKETCH_BYTES, Sketch};
pub use sorted_set::SortedSet;
pub(crate) use sorted_set::{Edge, sort_members};
pub use stream::Stream;
pub use use_count::UseCounting;
pub use value::{EntryInfo, Expiry, NewValue, OwnedValue, Value};

use crate::ids::{DbId, SlotId};
use crate::journal::{Recorder, SlotRange};
use crate::rng::Rng;
use crate::stats::ShardStats;
use crate::stripes::StripeSet;
use crate::time::{Now, UnixMs};
use crate::watch::WatchTable;
use active_expiry::ActiveExpiry;
use db::{Db, Due};
use defrag::DefragState;
use evict::EvictionPool;
use lazy_free::FreeingDb;
use memory::Memory;

/// Bytes of one part of a long reply.
const CHUNK_BYTES: usize = 256 << 10;

/// Longest value, as in Redis (`proto-max-bulk-len`'s default).
pub const MAX_VALUE_BYTES: usize = 512 << 20;

/// The allocator or the address space refused. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfMemory;

impl fmt::Display for OutOfMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the system has no memory left for this shard")
    }
}

impl std::error::Error for OutOfMemory {}

/// Why a value was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// It is of another kind.
    WrongKind,
    /// There is no memory for it. Nothing was changed.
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

/// Where a scan goes on; 0 is both the start and the end. Below 2^40.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanCursor(pub u64);

/// What a scan is to walk over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// Where it goes on.
    pub from: ScanCursor,
    /// The last slot, itself included.
    pub last: SlotId,
    /// Whether keys are visited that have expired and were not met since.
    pub expired: bool,
}

impl ScanCursor {
    /// The start of a slot.
    pub(crate) fn of_slot(slot: SlotId) -> Self {
        Self(u64::from(slot.get()) << leaf::TAG_BITS)
    }

    /// The slot where it goes on; none when it is beyond all.
    pub fn slot(self) -> Option<SlotId> {
        SlotId::new(u16::try_from(self.0 >> leaf::TAG_BITS).ok()?)
    }
}

/// What [`Store::tick`] wants next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTick {
    /// There is more to do: soon.
    Soon,
    /// Something expires then.
    At(UnixMs),
    /// Nothing to do until something changes.
    Idle,
}

/// How a store is set up.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Logical databases.
    pub databases: u8,
    /// Seeds hashing and sampling.
    pub seed: u64,
    /// Where hits, evictions and so on are counted.
    pub stats: Arc<ShardStats>,
}

/// See the module's text.
pub struct Store {
    dbs: Vec<Db>,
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
    /// Who wants to know of changed keys.
    pub watches: WatchTable,
    /// Slots that expiry and eviction must leave alone.
    pub pins: PinnedSlots,
    defrag: DefragState,
    dumps: Vec<dump::Dump>,
    /// Where changes within collections are taken down, if anywhere.
    pub recorder: Option<Box<Recorder>>,
    /// Keys that have changed, while somebody is told of them.
    changes: Option<Vec<KeyChange>>,
    /// Records of the change under way, reused.
    parts: Vec<u8>,
    /// The slots that are at home here.
    own_slots: SlotRange,
    /// See [`Store::hide`].
    hidden: StripeSet,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({} bytes)", self.memory_used())
    }
}

impl Store {
    /// An empty store; takes memory with the first write.
    pub fn new(config: StoreConfig) -> Self {
        let memory = Rc::new(Memory::default());
        let databases = usize::from(config.databases);
        Self {
            dbs: (0..databases).map(|_| Db::new(memory.clone())).collect(),
            hasher: Hasher::new(config.seed),
            memory,
            freeing: Vec::new(),
            active_expiry: ActiveExpiry::new(databases),
            eviction_pool: EvictionPool::default(),
            random: Rng::new(config.seed | 1),
            stats: config.stats,
            catalog: Catalog::default(),
            watches: WatchTable::default(),
            pins: PinnedSlots::default(),
            defrag: DefragState::default(),
            dumps: Vec::new(),
            recorder: None,
            changes: None,
            parts: Vec::new(),
            own_slots: SlotId::FIRST..=SlotId::LAST,
            hidden: StripeSet::EMPTY,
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

    fn db(&self, db: DbId) -> &Db {
        &self.dbs[usize::from(db.0)]
    }

    fn db_mut(&mut self, db: DbId) -> &mut Db {
        &mut self.dbs[usize::from(db.0)]
    }

    /// As soon as a key is known: asks for the head of its slot.
    #[inline]
    pub fn prefetch_head(&self, db: DbId, at: KeyHash) {
        self.db(db).prefetch_head(at);
    }

    /// First phase of a batch: asks for the index lines of a key.
    pub fn prefetch_line(&self, db: DbId, at: KeyHash) {
        self.db(db).prefetch_line(at);
    }

    /// Second phase: asks for the entry that the line points to, and returns where it is.
    pub fn prefetch_entry(&self, db: DbId, at: KeyHash) -> EntryHint {
        self.db(db).prefetch_entry(at)
    }

    /// The string that a key has. `touch` makes it the most recently used.
    ///
    /// # Errors
    /// When its value is of another kind.
    pub fn get(
        &mut self,
        db: DbId,
        key: Key<'_>,
        now: Now,
        touch: bool,
    ) -> Result<Option<Value<'_>>, WrongKind> {
        self.expire_if_due(db, key, now);
        self.db_mut(db).get(key, now, touch)
    }

    /// Counts uses of keys from now on, for eviction by LFU, or does not.
    pub fn count_uses(&mut self, how: Option<UseCounting>) {
        self.memory.uses.set(how);
    }

    /// Makes a key the most recently used; `false` when there is none.
    pub fn touch(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        // A string or not: it is used.
        !matches!(self.get(db, key, now, true), Ok(None))
    }

    /// What is known of a key besides its value; does not count as a use.
    pub fn entry(&mut self, db: DbId, key: Key<'_>, now: Now) -> Option<EntryInfo> {
        self.expire_if_due(db, key, now);
        self.db(db).info(key, now)
    }

    /// So many new keys are about to come to a slot: makes its index as large at once as it would
    /// become.
    pub(crate) fn expect_keys(&mut self, db: DbId, slot: SlotId, keys: usize) {
        self.db_mut(db).expect_keys(slot, keys);
    }

    /// Whether very much is about to be written, as when keys are loaded: then memory comes from
    /// the system in larger portions, of which some may not be needed.
    pub fn set_filling(&mut self, filling: bool) {
        self.memory.set_filling(filling);
    }

    /// Writes a value.
    ///
    /// # Errors
    /// When there is no memory; nothing has changed then.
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
            && self.dbs[usize::from(db.0)].overwrite(key, (Kind::String, false), bytes, now)
        {
            self.note_written_anew(db, key, bytes);
            return Ok(());
        }
        let short = match (&value, expiry) {
            (NewValue::Bytes(bytes), Expiry::Never) => Some((*bytes, None)),
            (NewValue::Bytes(bytes), Expiry::At(at)) => Some((*bytes, Some(at))),
            _ => None,
        };
        let expires = self.dbs[usize::from(db.0)].set(key, value, expiry, now)?;
        if let Some(at) = expires {
            self.active_expiry.expect(db, key.at.slot, at);
        }
        self.watches.touch(db, key.at);
        self.note_set(db, key, short);
        self.tell(db, key, What::Changed { expires: matches!(expiry, Expiry::At(_)) });
        Ok(())
    }

    /// A string has got another value in the place of the old one.
    #[inline]
    fn note_written_anew(&mut self, db: DbId, key: Key<'_>, value: &[u8]) {
        self.watches.touch(db, key.at);
        if self.recorder.is_some() {
            self.note_set(db, key, Some((value, None)));
        }
        self.tell(db, key, What::Changed { expires: false });
    }

    /// Writes bytes into a value at an offset, with zeroes before them where it is shorter;
    /// makes the key when there is none. Returns the new length.
    ///
    /// # Errors
    /// When there is no memory or the value is no string; nothing has changed then.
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
        let len = self.db_mut(db).write_at(key, offset, bytes, now)?;
        self.watches.touch(db, key.at);
        self.note_written(db, key, offset, bytes);
        self.tell(db, key, What::Changed { expires: false });
        Ok(len)
    }

    /// Marks a string as one that APPEND or SETRANGE have been at, as it was when it was written
    /// down.
    pub(crate) fn mark_modified(&mut self, db: DbId, key: Key<'_>) {
        self.db_mut(db).mark_modified(key);
        // Nothing, written into it, does the same.
        self.note_written(db, key, 0, b"");
    }

    /// Sets or takes away a key's expiry; an instant that has passed removes the key.
    /// `Ok(false)`: no such key.
    ///
    /// # Errors
    /// When there is no memory; nothing has changed then.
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
        let Some(old) = self.db_mut(db).set_expiry(key, expiry, now)? else { return Ok(false) };
        if let Some(at) = expiry {
            self.active_expiry.expect(db, key.at.slot, at);
        }
        // Taking away what is not there is no change.
        if expiry.is_some() || old.is_some() {
            self.watches.touch(db, key.at);
            self.note_expiry(db, key, expiry);
            self.tell(db, key, What::Expiry(expiry.is_some()));
        }
        Ok(true)
    }

    /// Removes a key; `false` when there was none.
    pub fn remove(&mut self, db: DbId, key: Key<'_>, now: Now) -> bool {
        self.expire_if_due(db, key, now);
        self.save_for_dumps(db, key);
        let removed = self.db_mut(db).remove(key);
        if removed {
            self.watches.touch(db, key.at);
            self.note_removed(db, key);
            self.tell(db, key, What::Removed);
        }
        removed
    }

    /// Removes a key whose time has come, or parts of its value whose time has.
    fn expire_if_due(&mut self, db: DbId, key: Key<'_>, now: Now) {
        let expiring = &mut self.dbs[usize::from(db.0)];
        if (expiring.expires() != 0 || expiring.parts_expire) && !self.hidden.contains(key.at.slot)
        {
            let due = expiring.remove_if_due(key, &self.hasher, now.unix_ms());
            if due != Due::Nothing {
                self.note_expired(db, key.at, due);
                self.note_expired_key(db, key);
                self.tell_expired(db, key, due);
            }
        }
    }

    /// Counts and tells what has expired.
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

    /// Empties a database at once; its memory comes back by [`Store::tick`].
    pub fn flush(&mut self, db: DbId) {
        self.save_database_for_dumps(db);
        let (old, hasher) = (&self.dbs[usize::from(db.0)], &self.hasher);
        if old.is_untouched() {
            return;
        }
        self.watches.touch_db(db, |key| old.contains(hasher.key(key)));
        let (keys, fresh) = (old.len(), Db::new(self.memory.clone()));
        self.memory.note_move();
        let old = std::mem::replace(self.db_mut(db), fresh);
        self.freeing.push(old.into_freeing(self.active_expiry.forget(db)));
        self.note_emptied(db, keys);
        // Who fills and flushes in turns, within one tick, pays for it here.
        self.release(0);
    }

    /// Empties all databases.
    pub fn flush_all(&mut self) {
        for db in 0..self.databases() {
            self.flush(DbId(db));
        }
    }

    /// Keys of a database, those not yet found to have expired included.
    pub fn len(&self, db: DbId) -> usize {
        self.db(db).len()
    }

    /// Keys of a database that will expire.
    pub fn expires(&self, db: DbId) -> usize {
        self.db(db).expires()
    }

    /// Keys of a database with hashes of which some fields expire.
    pub fn with_expiring_fields(&self, db: DbId) -> usize {
        self.db(db).with_expiring_parts()
    }

    /// Keys of a slot, over all databases.
    pub fn slot_len(&self, slot: SlotId) -> usize {
        self.dbs.iter().map(|db| db.slot_len(slot)).sum()
    }

    /// Keys of a slot in one database, those not yet found to have expired included.
    pub fn keys_in_slot(&self, db: DbId, slot: SlotId) -> usize {
        self.db(db).slot_len(slot)
    }

    /// Removes up to `budget` keys of a slot; `true` when none is left.
    pub fn drop_slot(&mut self, slot: SlotId, budget: usize) -> bool {
        self.note_slot_emptied(slot);
        self.dumps.clear(); // their readers get an error
        let mut left = budget;
        for (number, db) in self.dbs.iter_mut().enumerate() {
            let watches = &mut self.watches;
            db.drop_slot(slot, &mut left, |at| watches.touch(DbId(number as u8), at));
        }
        self.slot_len(slot) == 0
    }

    /// A builder of a long value, to be handed to [`Store::set`].
    ///
    /// # Errors
    /// When the address space refuses.
    pub fn blob(&self, capacity: usize) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::new(capacity, self.memory.clone())
    }

    /// A builder of one part of a reply too long for one buffer; its memory goes back in
    /// small steps, as that of long values does.
    ///
    /// # Errors
    /// When the address space refuses.
    pub(crate) fn chunk(&self) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::mapped(CHUNK_BYTES, self.memory.clone())
    }

    /// What makes builders without the store at hand.
    pub fn blobs(&self) -> BlobSource {
        BlobSource(self.memory.clone())
    }

    /// Bytes in use: entries, index, and long values wherever they are held, those that
    /// arrive or are being sent included. What waits to be given back is not in use.
    #[inline]
    pub fn memory_used(&self) -> usize {
        self.memory.living()
    }

    /// Bytes of the directories by which keys are found, and of names that hashes share: they stay
    /// when all keys have gone.
    pub(crate) fn memory_of_index(&self) -> usize {
        self.dbs.iter().map(|db| db.index.memory() + db.names.memory()).sum()
    }

    /// Bytes that nothing uses and that the system has not got back yet.
    pub fn memory_waiting(&self) -> usize {
        self.memory.waiting()
    }

    /// Large values and databases that wait to be given back, and how many large values ever did.
    pub fn freed_later(&self) -> (usize, u64) {
        let (waiting, all) = self.memory.freed_later();
        (waiting + self.freeing.len(), all)
    }

    /// Refuses the next so many requests for more memory, as the system might: what a
    /// simulation lets happen. Says how many refusals were outstanding.
    pub fn refuse_memory(&self, requests: u32) -> u32 {
        let left = self.memory.refusals();
        self.memory.refuse(requests);
        left
    }

    /// Something random.
    pub(crate) fn random(&mut self) -> u64 {
        self.random.draw()
    }
}

/// Makes builders of long values that belong to one store.
#[derive(Clone)]
pub struct BlobSource(Rc<Memory>);

impl fmt::Debug for BlobSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BlobSource")
    }
}

impl BlobSource {
    /// Room for `capacity` bytes: address space only, no memory until they are written.
    ///
    /// # Errors
    /// When the address space refuses.
    pub fn builder(&self, capacity: usize) -> Result<BlobBuilder, OutOfMemory> {
        BlobBuilder::new(capacity, self.0.clone())
    }
}
