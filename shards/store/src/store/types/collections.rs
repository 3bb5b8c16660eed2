//! Entry points for reading and changing collections of any type.
//!
//! A small collection is copied out of its entry, changed and written back; a large one is changed
//! in place. Each type's file implements its operations on [`Change`], the only place that knows,
//! and journals, the effect on individual items.

#![forbid(unsafe_code)]

use base::ids::DbId;
use base::time::{Now, UnixMs};

use super::object::{Collection, Packing};
use crate::journal::{Part, PartLog};
use crate::store::db::Db;
use crate::store::entry::{Entry, Header, LastUse};
use crate::store::key_changes::ChangeKind;
use crate::store::memory::large_values::HeldValue;
use crate::store::{Expiry, Hasher, Key, Refused, Store, WrongKind};

/// Read access to a collection.
pub struct View<'a, T: Collection> {
    pub(in crate::store) value: T::Ref<'a>,
    pub(in crate::store) hasher: &'a Hasher,
    /// Hash fields that have expired by this time are hidden.
    pub(in crate::store) now: UnixMs,
}

impl<T: Collection> Clone for View<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T: Collection> Copy for View<'_, T> {}

/// Write access to a collection, which records each change for the journal.
pub struct Change<'a, T> {
    pub(in crate::store) value: &'a mut T,
    pub(in crate::store) hasher: &'a Hasher,
    pub(in crate::store) packing: &'a Packing,
    pub(in crate::store) now: UnixMs,
    /// Whether the collection has been modified.
    pub(in crate::store) changed: bool,
    /// Encodes the journal records of the collection's changes; `None` if the store's changes are
    /// not journaled.
    pub(in crate::store) log: Option<PartLog<'a>>,
}

impl<T: Collection> Change<'_, T> {
    /// Journals an incremental change of the collection, whose items `write` encodes.
    #[inline]
    pub(in crate::store) fn note(&mut self, part: Part, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(log) = &mut self.log {
            log.note(part, write);
        }
    }

    /// A view of the collection's current contents.
    pub fn view(&self) -> View<'_, T> {
        View { value: self.value.by_ref(), hasher: self.hasher, now: self.now }
    }
}

impl Store {
    /// Looks up the collection at `key`. `touch` updates its LRU and LFU state.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn read<T: Collection>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        now: Now,
        touch: bool,
    ) -> Result<Option<View<'_, T>>, WrongKind> {
        if self.expire_if_due(db, key, now) {
            return Ok(None);
        }
        let content = self.dbs[usize::from(db.0)].part_mut(key.at.slot);
        let Some(ptr) = content.locate(key) else { return Ok(None) };
        let header = Header::read(&content.slab, ptr);
        if touch && (header.last_use() != LastUse::at(now) || content.memory.uses.is_on()) {
            content.memory.uses.after_use(header, now).write(&mut content.slab, ptr);
        }
        if header.kind() != T::KIND {
            return Err(WrongKind);
        }
        let value = match Entry::read(&content.slab, ptr).value() {
            Ok(bytes) => T::packed_ref(bytes, header.modified(), &content.names),
            Err(number) => {
                content.large_values.object(number).and_then(T::of).ok_or(WrongKind)?.by_ref()
            }
        };
        Ok(Some(View { value, hasher: &self.hasher, now: now.unix_ms() }))
    }

    /// Runs `work` on the collection at `key`, which starts empty if the key is missing. Deletes
    /// the key if the collection ends up empty.
    ///
    /// `work` must not empty the collection and fill it again. Its records are replayed one by
    /// one, so the key would be deleted in between and lose its TTL.
    ///
    /// # Errors
    /// Fails without a change if the key holds another type or memory is exhausted.
    pub fn change<T: Collection, R>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        packing: &Packing,
        now: Now,
        work: impl FnOnce(&mut Change<'_, T>) -> R,
    ) -> Result<R, Refused> {
        self.expire_if_due(db, key, now);
        self.save_for_dumps(db, key);
        let mut parts = std::mem::take(&mut self.parts);
        parts.clear();
        let (slot, bytes) = (key.at.slot, key.bytes);
        let log = self.recorder.is_some();
        let mut changes = 0;
        let log = log.then_some(PartLog {
            out: &mut parts,
            db,
            slot,
            key: bytes,
            changes: &mut changes,
            last: None,
        });
        let outcome = self.change_logged(db, key, packing, now, log, work);
        if outcome.is_ok()
            && let Some(recorder) = self.recorder_of(slot)
        {
            recorder.record_encoded(slot, &mut parts, changes);
        }
        self.parts = parts;
        outcome
    }

    fn change_logged<T: Collection, R>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        packing: &Packing,
        now: Now,
        log: Option<PartLog<'_>>,
        work: impl FnOnce(&mut Change<'_, T>) -> R,
    ) -> Result<R, Refused> {
        let content = self.dbs[usize::from(db.0)].part_mut(key.at.slot);
        let (hasher, unix) = (&self.hasher, now.unix_ms());
        let mut packed = std::mem::take(&mut content.scratch);
        packed.clear();
        let mut marked = false;
        if let Some(ptr) = content.locate(key) {
            let entry = Entry::read(&content.slab, ptr);
            if entry.header.kind() != T::KIND {
                content.scratch = packed;
                return Err(Refused::WrongKind);
            }
            match entry.value() {
                Ok(bytes) => marked = content.copy_packed(entry, bytes, &mut packed),
                Err(number) => {
                    content.scratch = packed;
                    let (result, changed, next) = content.large_values.change(number, |object| {
                        let value = T::of_mut(object).expect("the entry header has this type");
                        let scheduled = value.next_expiry();
                        let mut change =
                            Change { value, hasher, packing, now: unix, changed: false, log };
                        let result = work(&mut change);
                        let changed = change.changed;
                        let next =
                            value.next_expiry().filter(|at| scheduled.is_none_or(|old| *at < old));
                        (result, changed.then(|| value.is_empty()), next)
                    });
                    if let Some(is_empty) = changed {
                        let header = Header::read(&content.slab, ptr);
                        let used = content.memory.uses.after_use(header, now);
                        used.write(&mut content.slab, ptr);
                        if is_empty {
                            content.remove(key);
                        }
                        self.note_change(db, key, next);
                    }
                    return Ok(result);
                }
            }
        }
        let mut value = T::unpack(packed, marked);
        let scheduled = value.next_expiry();
        let mut change =
            Change { value: &mut value, hasher, packing, now: unix, changed: false, log };
        let result = work(&mut change);
        let changed = change.changed;
        let next = value.next_expiry().filter(|at| scheduled.is_none_or(|old| *at < old));

        self.store_back(db, key, value, changed, now)?;
        if changed {
            self.note_change(db, key, next);
        }
        Ok(result)
    }

    /// Writes a changed collection back to its key: inside the entry if it is small, and otherwise
    /// as a separate object.
    fn store_back<T: Collection>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        value: T,
        changed: bool,
        now: Now,
    ) -> Result<(), Refused> {
        let content = self.dbs[usize::from(db.0)].part_mut(key.at.slot);
        let is_empty = value.is_empty();
        match value.pack() {
            Ok((packed, marked)) => {
                let outcome = match (changed, is_empty) {
                    (false, _) => Ok(()),
                    (true, true) => {
                        content.remove(key);
                        Ok(())
                    }
                    (true, false) => {
                        let of_kind = (T::KIND, marked);
                        let hasher = &self.hasher;
                        content
                            .put_packed(hasher, key, of_kind, &packed, Expiry::Keep, now)
                            .map(drop)
                    }
                };
                content.scratch = packed;
                outcome?;
            }
            Err(value) => {
                let held = HeldValue::Object(value.into_object());
                let outcome = content.put_held(key, (T::KIND, false), held, Expiry::Keep, now);
                outcome.map_err(|_| Refused::OutOfMemory)?;
            }
        }
        Ok(())
    }

    /// Borrows a collection that [`Store::read`] has just found. Takes `&self`, so that several
    /// collections can be borrowed at once.
    pub fn peek<T: Collection>(&self, db: DbId, key: Key<'_>, now: Now) -> Option<View<'_, T>> {
        let content = self.db(db, key.at.slot);
        let view = self.view_of(content, Entry::read(&content.slab, content.locate(key)?))?;
        Some(View { now: now.unix_ms(), ..view })
    }

    /// Views an entry's collection, including expired hash fields.
    pub(in crate::store) fn view_of<'a, T: Collection>(
        &'a self,
        content: &'a Db,
        entry: Entry<'a>,
    ) -> Option<View<'a, T>> {
        if entry.header.kind() != T::KIND {
            return None;
        }
        let value = match entry.value() {
            Ok(bytes) => T::packed_ref(bytes, entry.header.modified(), &content.names),
            Err(number) => content.large_values.object(number).and_then(T::of)?.by_ref(),
        };
        Some(View { value, hasher: &self.hasher, now: UnixMs(0) })
    }

    /// Builds a collection that is not stored under any key yet.
    pub fn build<T: Collection>(
        &self,
        packing: &Packing,
        fill: impl FnOnce(&mut Change<'_, T>),
    ) -> T {
        let mut value = T::unpack(Vec::new(), false);
        let (hasher, now) = (&self.hasher, UnixMs(0));
        fill(&mut Change { value: &mut value, hasher, packing, now, changed: false, log: None });
        value
    }

    /// Replaces the value at `key` with a collection. An empty collection deletes the key.
    ///
    /// # Errors
    /// Fails if memory is exhausted.
    pub fn replace<T: Collection>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        value: T,
        now: Now,
    ) -> Result<(), Refused> {
        if value.is_empty() {
            self.remove(db, key, now);
            return Ok(());
        }
        // The new value does not inherit the old expiry.
        self.set_expiry(db, key, None, now)?;
        let next = value.next_expiry();
        self.store_back(db, key, value, true, now)?;
        self.note_change(db, key, next);
        self.note_set(db, key, None);
        Ok(())
    }

    /// Reports a changed collection to watches and notifications, and schedules a field expiry
    /// that is earlier than all before.
    fn note_change(&mut self, db: DbId, key: Key<'_>, next_expiry: Option<UnixMs>) {
        if let Some(at) = next_expiry {
            self.db_mut(db, key.at.slot).parts_expire = true;
            self.schedule_expiry(db, key.at, at);
        }
        self.watches.touch(db, key.at);
        self.notify_changed(db, key, ChangeKind::Changed { expires: false });
    }
}
