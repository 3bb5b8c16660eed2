//! Strings as memcached items: their client flags, CAS token and meta-protocol state.
//!
//! An entry stores these after its value, and only if they are set. A Redis write that keeps the
//! value, such as EXPIRE, drops the CAS token. One that changes the value drops the flags too.
#![forbid(unsafe_code)]

use base::ids::DbId;
use base::time::{Now, UnixMs};

use super::db::Db;
use super::entry::{Entry, Header, NewEntryValue};
use super::{Expiry, Key, OutOfMemory, Store, Value};
use crate::journal::Record;

/// The memcached metadata of a string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ItemMeta {
    /// The client's flags, which usually name a serialization format.
    pub flags: u32,
    /// The CAS token, or 0 if no client has asked for one since the last write.
    pub cas: u64,
    /// A set of [`ItemMeta::STALE`] and [`ItemMeta::WON`]. Stored only with a CAS token.
    pub state: u8,
}

impl ItemMeta {
    /// State flag: the item has been invalidated, but is served until it is replaced.
    pub const STALE: u8 = 1;
    /// State flag: a client has won the right to recompute the item.
    pub const WON: u8 = 2;

    /// Whether the metadata is empty, as for an ordinary Redis string.
    pub fn is_empty(self) -> bool {
        self.flags == 0 && self.cas == 0
    }

    /// The metadata with only its client flags, as after a Redis write that keeps the value, such
    /// as EXPIRE.
    pub(super) fn without_cas(self) -> Self {
        Self { flags: self.flags, ..Self::default() }
    }
}

/// A string with everything that memcached commands report.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// The key's value.
    pub value: Value<'a>,
    /// The key's memcached metadata.
    pub meta: ItemMeta,
    /// When the key expires, if it has a TTL.
    pub expires: Option<UnixMs>,
    /// Whether a memcached client had read the item before this lookup.
    pub was_fetched: bool,
    /// Seconds between the previous use and this lookup.
    pub idle_seconds: u64,
}

impl Db {
    fn item(&mut self, key: Key<'_>, now: Now, is_fetch: bool) -> Option<Item<'_>> {
        let ptr = self.locate(key)?;
        let header = Header::read(&self.slab, ptr);
        if is_fetch {
            let used = self.memory.uses.after_use(header, now).fetched();
            if used != header {
                used.write(&mut self.slab, ptr);
            }
        }
        let entry = Entry::read(&self.slab, ptr);
        Some(Item {
            value: self.value_of(entry).ok()?,
            meta: entry.meta(),
            expires: entry.expiry(),
            was_fetched: header.is_fetched(),
            idle_seconds: header.last_use().idle(now),
        })
    }

    /// Rewrites the entry of an existing key with the same value, to change its expiry or memcached
    /// metadata.
    pub(super) fn rewrite(
        &mut self,
        key: Key<'_>,
        expiry: Expiry,
        meta: ItemMeta,
        now: Now,
    ) -> Result<(), OutOfMemory> {
        let Some(ptr) = self.locate(key) else { return Ok(()) };
        let (mut scratch, entry) =
            (std::mem::take(&mut self.scratch), Entry::read(&self.slab, ptr));
        let header = entry.header;
        scratch.clear();
        let value = match entry.value() {
            Ok(bytes) => {
                scratch.extend_from_slice(bytes);
                NewEntryValue::Inline(&scratch)
            }
            Err(number) => NewEntryValue::External(number),
        };
        let outcome =
            self.put_replacing(key, (header.kind(), header.modified()), value, (expiry, meta), now);
        self.scratch = scratch;
        if header.is_fetched()
            && let Some(found) = self.find(key)
        {
            Header::read(&self.slab, found.ptr).fetched().write(&mut self.slab, found.ptr);
        }
        outcome.map(drop)
    }
}

impl Store {
    /// The string at `key`; `None` if the key is missing or has another type. `is_fetch` counts the
    /// lookup as a use.
    #[inline]
    pub fn item(&mut self, db: DbId, key: Key<'_>, now: Now, is_fetch: bool) -> Option<Item<'_>> {
        if self.expire_if_due(db, key, now) {
            return None;
        }
        self.db_mut(db, key.at.slot).item(key, now, is_fetch)
    }

    /// Replaces the memcached metadata of a string. Clients that watch or cache the key are not
    /// notified.
    ///
    /// # Errors
    /// Fails without a change if memory is exhausted.
    pub fn set_meta(
        &mut self,
        db: DbId,
        key: Key<'_>,
        meta: ItemMeta,
        now: Now,
    ) -> Result<(), OutOfMemory> {
        if self.item(db, key, now, false).is_none_or(|item| item.meta == meta) {
            return Ok(());
        }
        self.save_for_dumps(db, key);
        let slot = key.at.slot;
        self.db_mut(db, slot).rewrite(key, Expiry::Keep, meta, now)?;
        if let Some(recorder) = self.recorder_of(slot) {
            recorder.record(&Record::Meta { db, slot, key: key.bytes, meta });
        }
        Ok(())
    }

    /// A new CAS token. Tokens follow the clock, so that they do not repeat after a restart or
    /// after a key has moved to another shard or node.
    pub fn next_cas(&mut self, now: Now) -> u64 {
        self.last_cas = now.wall_us.max(self.last_cas + 1);
        self.last_cas
    }
}
