//! The keys of one logical database in a range of hash slots: the hash index of the keys, the slab
//! allocator that holds the index and the entries, and the large values.
//!
//! Other databases, WATCH and expiry timers are handled by the store that owns it.

#![forbid(unsafe_code)]

use std::rc::Rc;

use base::ids::SlotId;
use base::time::{Now, UnixMs};

use super::ItemMeta;
use super::database::KeyCounts;
use super::entry::{
    Entry, Header, INLINE_KEY, LastUse, NewEntry, NewEntryValue, has_key, inline_room, plain_value,
};
use super::expiry::expiry_index::ExpiryIndex;
use super::index::leaf::Tag;
use super::index::{Index, IndexHit, TagBound};
use super::key::DbGeneration;
use super::memory::Memory;
use super::memory::blob::BlobBuilder;
use super::memory::large_values::{HeldValue, LargeValues};
use super::memory::lazy_free::FreeingDb;
use super::memory::size_classes::{MAX_BYTES, SizeClass};
use super::memory::slab::{Slab, SlabPtr};
use super::types::field_names::{FieldNames, list_of};
use super::types::object::{Kind, WrongKind};
use super::{
    EntryHint, EntryInfo, Expiry, Hasher, Key, KeyHash, NewValue, OutOfMemory, ScanCursor, Value,
};

/// The keys and values of one logical database in a range of slots.
pub(super) struct Db {
    generation: DbGeneration,
    pub(super) index: Index,
    pub(super) slab: Slab,
    pub(super) large_values: LargeValues,
    pub(super) memory: Rc<Memory>,
    len: usize,
    expires: usize,
    /// The key counters of the whole logical database, to which the keys of this slot range
    /// contribute.
    totals: Rc<KeyCounts>,
    /// Whether any Redis hash in this database has ever had a field with a TTL.
    pub(super) parts_expire: bool,
    /// Number of packed hashes that have fields with an expiry.
    pub(super) packed_expiring: usize,
    /// The names of the most recently expired hash fields, encoded as in the journal.
    pub(super) expired_parts: Vec<u8>,
    /// Whether a key was created since the last keyspace notification.
    pub(super) created: bool,
    /// Interned lists of field names, which small hashes with the same fields share.
    pub(super) names: FieldNames,
    /// Scratch buffer for assembling values.
    pub(super) scratch: Vec<u8>,
    /// The scan cursor of the running memory defragmentation pass, if there is one.
    pub(super) compaction: Option<ScanCursor>,
}

impl Db {
    pub(super) fn new(index: Index, memory: Rc<Memory>, totals: Rc<KeyCounts>) -> Self {
        Self {
            generation: memory.next_generation(),
            index,
            slab: Slab::new(memory.clone()),
            large_values: LargeValues::new(memory.clone()),
            names: FieldNames::new(memory.clone()),
            memory,
            len: 0,
            expires: 0,
            totals,
            parts_expire: false,
            packed_expiring: 0,
            expired_parts: Vec::new(),
            created: false,
            scratch: Vec::new(),
            compaction: None,
        }
    }

    /// Transfers this database's memory and key accounting to `new_memory` and `new_totals`. It
    /// keeps no `Rc` to the old counters, so it can be sent to another thread together with the new
    /// ones.
    pub(super) fn rebind(&mut self, new_memory: &Rc<Memory>, new_totals: &Rc<KeyCounts>) {
        let Self {
            generation,
            index,
            slab,
            large_values,
            memory,
            len,
            expires,
            totals,
            names,
            parts_expire: _,
            packed_expiring: _,
            expired_parts: _,
            created,
            scratch: _,
            compaction: _,
        } = self;
        index.rebind(new_memory);
        slab.rebind(new_memory);
        large_values.rebind(new_memory);
        names.rebind(new_memory);
        totals.add(-(*len as isize), -(*expires as isize));
        new_totals.add(*len as isize, *expires as isize);
        (*memory, *totals) = (new_memory.clone(), new_totals.clone());
        (*generation, *created) = (memory.next_generation(), false);
    }

    fn count(&mut self, keys: isize, expiring: isize) {
        self.len = self.len.wrapping_add_signed(keys);
        self.expires = self.expires.wrapping_add_signed(expiring);
        self.totals.add(keys, expiring);
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn expires(&self) -> usize {
        self.expires
    }

    /// Number of hashes that have fields with an expiry.
    pub(super) fn with_expiring_parts(&self) -> usize {
        self.large_values.expiring() + self.packed_expiring
    }

    /// The lowest hash slot at or after `from` that has keys, or 16384 if there is none.
    pub(super) fn next_occupied(&self, from: u16) -> u16 {
        self.index.next_occupied(from)
    }

    pub(super) fn slot_len(&self, slot: SlotId) -> usize {
        self.index.slot_len(slot)
    }

    /// Whether the database has never held a key.
    pub(super) fn is_untouched(&self) -> bool {
        self.index.memory() == 0 && self.slab.is_untouched()
    }

    #[inline]
    pub(super) fn prefetch_head(&self, at: KeyHash) {
        self.index.prefetch_head(at.slot);
    }

    #[inline(always)]
    pub(super) fn prefetch_line(&self, at: KeyHash) {
        self.index.prefetch_line(&self.slab, at);
    }

    #[inline(always)]
    pub(super) fn prefetch_entry(&self, at: KeyHash) -> EntryHint {
        match self.index.prefetch_entry(&self.slab, at) {
            Some(ptr) => EntryHint::new(self.generation, ptr, self.memory.moves()),
            None => EntryHint::default(),
        }
    }

    /// Finds a key's entry, first trying the location that was found when the key was prefetched.
    #[inline]
    pub(super) fn locate(&self, key: Key<'_>) -> Option<SlabPtr> {
        let hinted = key.hint.place(self.generation, self.memory.moves());
        if let Some(ptr) = hinted.filter(|ptr| has_key(&self.slab, *ptr, key.bytes) == Some(true)) {
            return Some(ptr);
        }
        self.find(key).map(|found| found.ptr)
    }

    pub(super) fn find(&self, key: Key<'_>) -> Option<IndexHit> {
        self.index.find(&self.slab, key.at, |ptr| match has_key(&self.slab, ptr, key.bytes) {
            Some(same) => same,
            None => self.key_at(ptr) == key.bytes,
        })
    }

    /// Whether `key` is stored, even if it has expired.
    pub(super) fn contains(&self, key: Key<'_>) -> bool {
        self.find(key).is_some()
    }

    /// Reserves index space for `keys` more keys in a slot.
    pub(super) fn expect_keys(&mut self, slot: SlotId, keys: usize) {
        self.index.expect(&mut self.slab, slot, keys);
    }

    /// Sizes the index for a slot that is being loaded, and will have about `keys` keys. With
    /// 0, the index grows on demand again.
    pub(super) fn estimate_keys(&mut self, slot: SlotId, keys: usize) {
        self.index.estimate(slot, keys);
    }

    fn key_at(&self, ptr: SlabPtr) -> &[u8] {
        self.key_of(Entry::read(&self.slab, ptr)).bytes()
    }

    /// The key that `entry` holds or refers to.
    #[inline]
    pub(super) fn key_of<'a>(&'a self, entry: Entry<'a>) -> Value<'a> {
        match entry.key() {
            Ok(key) => Value::Inline(key),
            Err(number) => self.large_values.blob(number).map_or(Value::Inline(&[]), Value::Blob),
        }
    }

    /// The string value that `entry` holds or refers to; `WrongKind` if the key has another type.
    pub(super) fn value_of<'a>(&'a self, entry: Entry<'a>) -> Result<Value<'a>, WrongKind> {
        match entry.value() {
            _ if entry.header.kind() != Kind::String => Err(WrongKind),
            Ok(bytes) => Ok(Value::Inline(bytes)),
            Err(number) => Ok(Value::Blob(self.large_values.blob(number).ok_or(WrongKind)?)),
        }
    }

    /// Returns the string at `key`.
    pub(super) fn get(
        &mut self,
        key: Key<'_>,
        now: Now,
        touch: bool,
    ) -> Result<Option<Value<'_>>, WrongKind> {
        let Some(ptr) = self.locate(key) else { return Ok(None) };
        let header = Header::read(&self.slab, ptr);
        if touch && (header.last_use() != LastUse::at(now) || self.memory.uses.is_on()) {
            self.memory.uses.after_use(header, now).write(&mut self.slab, ptr);
        }
        match plain_value(&self.slab, ptr, header) {
            Some(bytes) => Ok(Some(Value::Inline(bytes))),
            None => self.value_of(Entry::read(&self.slab, ptr)).map(Some),
        }
    }

    pub(super) fn info(&self, key: Key<'_>, now: Now) -> Option<EntryInfo> {
        let entry = Entry::read(&self.slab, self.locate(key)?);
        let held = |part: Option<u32>| part.map_or(0, |n| self.large_values.get(n).bytes());
        let long = held(entry.value().err()) + held(entry.key().err());
        Some(EntryInfo {
            kind: entry.header.kind(),
            expiry: entry.expiry(),
            idle_seconds: entry.header.last_use().idle(now),
            uses: self.memory.uses.left(entry.header, now),
            modified: entry.header.modified(),
            bytes: entry.size() + long + size_of::<u64>(),
        })
    }

    /// Slow path of SET, for strings that [`Db::overwrite`] cannot store in place. Returns the
    /// expiry if it is new, or earlier than before.
    pub(super) fn set(
        &mut self,
        key: Key<'_>,
        value: NewValue<'_>,
        expiry: Expiry,
        now: Now,
    ) -> Result<Option<UnixMs>, OutOfMemory> {
        match self.storable(key, value)? {
            NewValue::Bytes(bytes) => self.put_replacing(
                key,
                (Kind::String, false),
                NewEntryValue::Inline(bytes),
                (expiry, ItemMeta::default()),
                now,
            ),
            NewValue::Blob(blob) => {
                let held = HeldValue::Blob(blob);
                self.put_held(key, (Kind::String, false), held, expiry, now)
                    .map_err(|_| OutOfMemory)
            }
        }
    }

    /// Sets a key to a large value that is stored outside its entry. Returns the value if memory is
    /// exhausted.
    pub(super) fn put_held(
        &mut self,
        key: Key<'_>,
        of_kind: (Kind, bool),
        value: HeldValue,
        expiry: Expiry,
        now: Now,
    ) -> Result<Option<UnixMs>, HeldValue> {
        let number = self.large_values.put(value);
        self.put(key, of_kind, NewEntryValue::External(number), expiry, now)
            .map_err(|OutOfMemory| self.large_values.take(number))
    }

    /// Sets a key to a value of any type. Returns the expiry as [`Db::set`] does. The new
    /// value may be the same separately stored large value that the key already has.
    #[inline]
    pub(super) fn put(
        &mut self,
        key: Key<'_>,
        (kind, marked): (Kind, bool),
        value: NewEntryValue<'_>,
        expiry: Expiry,
        now: Now,
    ) -> Result<Option<UnixMs>, OutOfMemory> {
        if let (NewEntryValue::Inline(bytes), Expiry::Never | Expiry::Keep) = (value, expiry)
            && self.overwrite(key, (kind, marked), bytes, now)
        {
            return Ok(None);
        }
        self.put_replacing(key, (kind, marked), value, (expiry, ItemMeta::default()), now)
    }

    /// Stores a small collection or string inside its key's entry. A hash omits its field names if
    /// they are interned.
    pub(super) fn put_packed(
        &mut self,
        hasher: &Hasher,
        key: Key<'_>,
        (kind, marked): (Kind, bool),
        packed: &[u8],
        expiry: Expiry,
        now: Now,
    ) -> Result<Option<UnixMs>, OutOfMemory> {
        // A string that filled its entry does not fit beside a longer key.
        if kind == Kind::String
            && let NewValue::Blob(blob) = self.storable(key, NewValue::Bytes(packed))?
        {
            let held = HeldValue::Blob(blob);
            return self.put_held(key, (kind, marked), held, expiry, now).map_err(|_| OutOfMemory);
        }
        let short = if kind == Kind::Hash { self.names.shorten(hasher, key, packed) } else { None };
        let Some(short) = short else {
            return self.put(key, (kind, marked), NewEntryValue::Inline(packed), expiry, now);
        };
        let outcome = self.put(key, (kind, true), NewEntryValue::Inline(&short), expiry, now);
        self.names.put_back(short);
        outcome
    }

    /// Copies a small collection from its key's entry to `out`, expanding a hash's interned field
    /// names. Returns the value of the entry header's encoding flag (`marked`) that goes with the
    /// copied bytes.
    pub(super) fn copy_packed(&self, entry: Entry<'_>, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        match (entry.header.kind(), entry.header.modified()) {
            (Kind::Hash, true) => {
                self.names.write_out(bytes, out);
                false
            }
            (_, marked) => {
                out.extend_from_slice(bytes);
                marked
            }
        }
    }

    /// Slow path of `put`, for entries that cannot be overwritten in place.
    pub(super) fn put_replacing(
        &mut self,
        key: Key<'_>,
        (kind, marked): (Kind, bool),
        value: NewEntryValue<'_>,
        (expiry, meta): (Expiry, ItemMeta),
        now: Now,
    ) -> Result<Option<UnixMs>, OutOfMemory> {
        let found = self.find(key);
        let old = found.map(|found| Entry::read(&self.slab, found.ptr));
        let (old_key, old_expiry) = (old.map(|old| old.key().err()), old.and_then(|e| e.expiry()));
        let old_names = old.and_then(|old| old.shared_names());
        let uses = old.map(|old| self.memory.uses.after_use(old.header, now).uses());
        let uses = uses.unwrap_or_else(|| self.memory.uses.of_new_key(key.at));
        let was_expiring = found.is_some_and(|found| self.is_packed_and_expiring(found.ptr));
        let at = match expiry {
            Expiry::Keep => old_expiry,
            Expiry::Never => None,
            Expiry::At(at) => Some(at),
        };
        // All fallible steps come before the first change.
        let key_blob = match (key.bytes.len() > INLINE_KEY, old_key) {
            (false, _) => None,
            (true, Some(old)) => old,
            (true, None) => Some(self.key_blob(key.bytes)?),
        };
        let draft = NewEntry {
            key: key.bytes,
            key_blob,
            kind,
            marked,
            value,
            expiry: at,
            meta,
            last_use: LastUse::at(now),
            uses,
        };
        let class = SizeClass::of(draft.size());
        let keeps = if let NewEntryValue::External(number) = value { Some(number) } else { None };
        let target = match found {
            Some(found) => self.remake_entry(key, found, class, keeps)?,
            None => self.make_entry(key, class, key_blob)?,
        };
        draft.write(&mut self.slab, target);
        self.names.recount(old_names, draft.shared_names());
        self.packed_expiring -= usize::from(was_expiring);
        if let NewEntryValue::Inline(bytes) = value {
            self.packed_expiring += usize::from(self.packed_expiry(kind, marked, bytes).is_some());
        }
        self.count(0, isize::from(at.is_some()) - isize::from(old_expiry.is_some()));
        Ok(at.filter(|at| old_expiry.is_none_or(|old| *at < old)))
    }

    /// Moves a value that is too large for an entry into a separate allocation (a blob).
    fn storable<'v>(&self, key: Key<'_>, value: NewValue<'v>) -> Result<NewValue<'v>, OutOfMemory> {
        match value {
            NewValue::Bytes(bytes) if bytes.len() > inline_room(key.bytes.len()) => {
                let mut builder = BlobBuilder::new(bytes.len(), self.memory.clone())?;
                builder.extend(bytes);
                Ok(NewValue::Blob(builder.freeze()))
            }
            value => Ok(value),
        }
    }

    /// Fast path of SET: overwrites an inline value of the same type and size class in place.
    /// Returns `false` unless the entry has no expiry, a short key and an inline value.
    #[inline]
    pub(super) fn overwrite(
        &mut self,
        key: Key<'_>,
        (kind, marked): (Kind, bool),
        value: &[u8],
        now: Now,
    ) -> bool {
        let Some(ptr) = self.locate(key) else { return false };
        let mut header = Header::read(&self.slab, ptr);
        if !header.plain(kind) {
            return false;
        }
        let start = 8 + key.bytes.len();
        let (old, new) = (start + header.value_len(), start + value.len());
        if new > MAX_BYTES || SizeClass::of(old) != SizeClass::of(new) {
            return false;
        }
        if self.memory.uses.is_on() {
            header = self.memory.uses.after_use(header, now);
        }
        if kind == Kind::Hash {
            let before = Entry::read(&self.slab, ptr).shared_names();
            self.names.recount(before, list_of(kind, marked, value));
            self.packed_expiring -= usize::from(self.is_packed_and_expiring(ptr));
            self.packed_expiring += usize::from(self.packed_expiry(kind, marked, value).is_some());
        }
        let entry = self.slab.bytes_mut(ptr, new);
        entry[..8].copy_from_slice(&header.rewritten(value.len(), marked, LastUse::at(now)));
        entry[start..].copy_from_slice(value);
        true
    }

    /// Returns the allocation into which an existing key's entry is to be rewritten: the old one if
    /// its size class matches. Frees the key's old large value, unless `keeps` is that value's
    /// index.
    fn remake_entry(
        &mut self,
        key: Key<'_>,
        found: IndexHit,
        class: SizeClass,
        keeps: Option<u32>,
    ) -> Result<SlabPtr, OutOfMemory> {
        let old = Entry::read(&self.slab, found.ptr);
        let (old_class, old_value) = (old.class(), old.value().err());
        let target = if old_class == class { found.ptr } else { self.slab.allocate(class)? };
        if let Some(number) = old_value.filter(|old| Some(*old) != keeps) {
            self.large_values.discard(number);
        }
        if target != found.ptr {
            self.memory.note_move();
            self.slab.free(found.ptr, old_class);
            self.index.replace(&mut self.slab, key.at, found, target);
        }
        Ok(target)
    }

    /// Allocates the entry of a new key and adds it to the index.
    fn make_entry(
        &mut self,
        key: Key<'_>,
        class: SizeClass,
        key_blob: Option<u32>,
    ) -> Result<SlabPtr, OutOfMemory> {
        let created = self.slab.allocate(class).and_then(|ptr| {
            self.index
                .insert(&mut self.slab, key.at, ptr)
                .inspect_err(|_| self.slab.free(ptr, class))
                .map(|()| ptr)
        });
        self.count(created.is_ok().into(), 0);
        self.created |= created.is_ok();
        if created.is_err()
            && let Some(number) = key_blob
        {
            self.large_values.discard(number);
        }
        created
    }

    fn key_blob(&mut self, key: &[u8]) -> Result<u32, OutOfMemory> {
        let mut builder = BlobBuilder::new(key.len(), self.memory.clone())?;
        builder.extend(key);
        Ok(self.large_values.put(HeldValue::Blob(builder.freeze_name())))
    }

    pub(super) fn remove(&mut self, key: Key<'_>) -> bool {
        match self.find(key) {
            None => false,
            Some(found) => {
                self.remove_found(key.at, found);
                true
            }
        }
    }

    /// Removes the key whose entry is at `ptr`, unless `ptr` is stale. Returns whether it did.
    pub(super) fn remove_at(&mut self, at: KeyHash, ptr: SlabPtr) -> bool {
        let found = self.index.find(&self.slab, at, |other| other == ptr);
        found.is_some_and(|found| {
            self.remove_found(at, found);
            true
        })
    }

    pub(super) fn remove_found(&mut self, at: KeyHash, found: IndexHit) {
        self.packed_expiring -= usize::from(self.is_packed_and_expiring(found.ptr));
        let entry = Entry::read(&self.slab, found.ptr);
        let (class, expiring) = (entry.class(), entry.header.expires());
        self.names.recount(entry.shared_names(), None);
        let blobs = [entry.key().err(), entry.value().err()];
        self.memory.note_move();
        self.index.remove(&mut self.slab, at, found);
        self.slab.free(found.ptr, class);
        for number in blobs.into_iter().flatten() {
            self.large_values.discard(number);
        }
        self.count(-1, -isize::from(expiring));
    }

    /// Whether the key or one of its hash fields has expired by `now`, so that
    /// [`Db::remove_if_due`] would remove something.
    pub(super) fn is_due(&self, key: Key<'_>, now: UnixMs) -> bool {
        let Some(ptr) = self.locate(key) else { return false };
        let entry = Entry::read(&self.slab, ptr);
        [entry.expiry(), self.next_field_expiry(entry)].into_iter().flatten().any(|at| at <= now)
    }

    /// Removes a key if it has expired, or else its expired hash fields.
    pub(super) fn remove_if_due(&mut self, key: Key<'_>, hasher: &Hasher, now: UnixMs) -> Due {
        let Some(found) = self.find(key) else { return Due::Nothing };
        let entry = Entry::read(&self.slab, found.ptr);
        if entry.expiry().is_some_and(|at| at <= now) {
            self.remove_found(key.at, found);
            return Due::Key;
        }
        if entry.header.kind() != Kind::Hash {
            return Due::Nothing;
        }
        self.remove_due_parts(key.at, found, hasher, now).0
    }

    /// Removes a bounded number of expired hash fields, and the key if none is left. Also returns
    /// the entry's new location.
    fn remove_due_parts(
        &mut self,
        at: KeyHash,
        found: IndexHit,
        hasher: &Hasher,
        now: UnixMs,
    ) -> (Due, SlabPtr) {
        let entry = Entry::read(&self.slab, found.ptr);
        if self.next_field_expiry(entry).is_none_or(|next| next > now) {
            return (Due::Nothing, found.ptr);
        }
        let Err(number) = entry.value() else {
            return self.remove_packed_fields(at, found, hasher, now);
        };

        let names = &mut self.expired_parts;
        names.clear();
        let (parts, is_empty) =
            self.large_values.change(number, |it| it.expire(hasher, now, names));
        if is_empty {
            self.remove_found(at, found);
        }
        (if parts == 0 { Due::Nothing } else { Due::Parts(parts) }, found.ptr)
    }

    /// Removes the entry at `ptr` if it still exists and has expired, or else its expired hash
    /// fields. Also returns the next deadline of what remains.
    pub(super) fn expire_at(
        &mut self,
        at: KeyHash,
        ptr: SlabPtr,
        hasher: &Hasher,
        now: UnixMs,
    ) -> (Due, Option<UnixMs>) {
        let Some(found) = self.index.find(&self.slab, at, |other| other == ptr) else {
            return (Due::Nothing, None);
        };
        if Entry::read(&self.slab, ptr).expiry().is_some_and(|at| at <= now) {
            self.remove_found(at, found);
            return (Due::Key, None);
        }
        let (due, ptr) = self.remove_due_parts(at, found, hasher, now);
        let mut next = None;
        self.look(at, ptr, |entry| {
            next = self.next_field_expiry(entry).into_iter().chain(entry.expiry()).min();
        });
        (due, next)
    }

    /// Calls `visit` with the key's entry at `ptr`, unless `ptr` is stale because the key has been
    /// moved or removed.
    pub(super) fn look(&self, at: KeyHash, ptr: SlabPtr, mut visit: impl FnMut(Entry<'_>)) {
        if self.index.find(&self.slab, at, |other| other == ptr).is_some() {
            visit(Entry::read(&self.slab, ptr));
        }
    }

    /// Visits the entries of all keys with this hash.
    pub(super) fn with_hash(&self, at: KeyHash, mut visit: impl FnMut(ScannedEntry<'_>)) {
        self.index.find(&self.slab, at, |ptr| {
            visit(ScannedEntry { db: self, at, ptr, entry: Entry::read(&self.slab, ptr) });
            false
        });
    }

    /// Visits the entries that hash to one cache line of a slot's key index; see [`Index::walk`].
    pub(super) fn walk(
        &self,
        slot: SlotId,
        from: TagBound,
        mut visit: impl FnMut(ScannedEntry<'_>),
    ) -> TagBound {
        self.index.walk(&self.slab, slot, from, |tag, ptr| visit(self.scanned(slot, tag, ptr)))
    }

    /// The entry that the index has for `tag` in `slot`.
    #[inline]
    pub(super) fn scanned(&self, slot: SlotId, tag: Tag, ptr: SlabPtr) -> ScannedEntry<'_> {
        let entry = Entry::read(&self.slab, ptr);
        ScannedEntry { db: self, at: KeyHash::of_tag(slot, tag), ptr, entry }
    }

    /// Removes keys of a slot until the budget is used up, calling `removed` for each.
    pub(super) fn drop_slot(
        &mut self,
        slot: SlotId,
        budget: &mut usize,
        mut removed: impl FnMut(KeyHash),
    ) {
        let mut bound = TagBound::default();
        while bound < TagBound::END && *budget > 0 {
            let mut line = Vec::new();
            let next = self.walk(slot, bound, |seen| line.push((seen.at, seen.ptr)));
            bound = next;
            for (at, ptr) in line {
                removed(at);
                self.remove_at(at, ptr);
                *budget = budget.saturating_sub(1);
            }
        }
    }

    /// Returns a bounded amount of unused slab memory to the system, and reports how many bytes.
    pub(super) fn release_step(&mut self) -> usize {
        self.slab.release_step()
    }

    /// Consumes a flushed database and its expiry timers, and returns a value that frees their
    /// memory in steps.
    pub(super) fn into_freeing(self, expiry_index: Option<Box<ExpiryIndex>>) -> FreeingDb {
        FreeingDb::new(self.large_values, self.slab, self.index, expiry_index, self.memory)
    }
}

/// The outcome of checking a key for expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    /// This many hash fields have expired.
    Parts(usize),
    Key,
}

/// An entry visited by a scan of the key index.
pub(super) struct ScannedEntry<'a> {
    db: &'a Db,
    /// The key's hash slot, and the bits of its hash that the key index stores.
    pub(super) at: KeyHash,
    pub(super) ptr: SlabPtr,
    pub(super) entry: Entry<'a>,
}

impl<'a> ScannedEntry<'a> {
    pub(super) fn key(&self) -> Value<'a> {
        self.db.key_of(self.entry)
    }

    /// The earliest expiry of the key and its fields.
    pub(super) fn deadline(&self) -> Option<UnixMs> {
        self.entry.expiry().into_iter().chain(self.db.next_field_expiry(self.entry)).min()
    }
}
