//! Moves and copies values between keys for RENAME, COPY and MOVE, also across shards.
//!
//! After a large value is taken out of its key, the key holds an empty placeholder until the value
//! is put back or the key is removed. The caller must keep the key's hash slot locked meanwhile.

#![forbid(unsafe_code)]

use base::ids::DbId;
use base::room::{self, Need, Reservation};
use base::time::{Now, UnixMs};

use super::ItemMeta;
use super::entry::Entry;
use super::key_changes::ChangeKind;
use super::memory::large_values::HeldValue;
use super::types::object::Object;
use super::{BlobSource, Expiry, Key, Kind, OutOfMemory, Store};
use crate::journal::{Record, TransferSource};
use crate::store::{Blob, BlobBuilder};

/// Minimum size of a value whose move or copy is journaled by the names of the two keys, instead of
/// by writing the whole value again.
const BY_NAME_BYTES: usize = if cfg!(test) { 2 << 10 } else { 64 << 10 };

/// A value with its metadata, in transit to another key.
#[derive(Debug)]
pub struct MovedEntry {
    /// The value.
    pub value: MovedValue,
    /// The key's expiry time, if any.
    pub expiry: Option<UnixMs>,
    /// The value's type.
    pub kind: Kind,
    /// The type-specific flag from the entry's header, which affects OBJECT ENCODING.
    pub marked: bool,
    /// The memcached metadata of a string.
    pub item: MovedItem,
}

/// The memcached metadata of a value that moves between keys. The CAS token is kept only if the
/// value returns to its original key.
#[derive(Clone, Copy, Debug)]
pub struct MovedItem {
    meta: ItemMeta,
    /// The database and the hash of the key that had the value.
    origin: (DbId, u64),
}

/// The value of a [`MovedEntry`].
#[derive(Debug)]
pub enum MovedValue {
    /// A copy of an inline value.
    Bytes(Vec<u8>),
    /// A large string.
    Blob(Blob),
    /// A large collection.
    Object(Object),
}

/// An incremental copy of a large string, advanced by [`EntryCopy::step`].
#[derive(Debug)]
pub struct EntryCopy {
    entry: MovedEntry,
    original: Blob,
    copied: usize,
    copy: BlobBuilder,
    /// The room for the part that has not been copied yet.
    reservation: Reservation,
}

impl EntryCopy {
    /// Bytes copied per step: about 100 us, including page faults.
    const STEP: usize = 256 << 10;

    /// Copies the next part. Returns `true` when the copy is complete.
    pub fn step(&mut self) -> bool {
        let left = &self.original.bytes()[self.copied..];
        let step = &left[..left.len().min(Self::STEP)];

        self.reservation.claim_part(step.len());
        self.copy.extend(step);
        self.copied += step.len();
        step.len() == left.len()
    }

    /// Returns the completed copy.
    pub fn finish(self) -> Box<MovedEntry> {
        Box::new(MovedEntry { value: MovedValue::Blob(self.copy.freeze()), ..self.entry })
    }
}

/// Result of [`Store::copy_out`].
#[derive(Debug)]
pub enum Copied {
    /// A complete copy, or `None` if the key does not exist.
    Whole(Option<Box<MovedEntry>>),
    /// A large string that must be copied in steps.
    InSteps(EntryCopy),
}

/// Whether a value is moved or copied out of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferMode {
    /// Move the value out of its entry.
    Take,
    /// Copy the value and leave the original.
    Copy,
}

impl Store {
    /// Moves or copies a value out of its key. A large string is still shared with that key.
    fn lift_here(
        &mut self,
        db: DbId,
        key: Key<'_>,
        lift: TransferMode,
        now: Now,
    ) -> Result<Option<MovedEntry>, OutOfMemory> {
        if self.expire_if_due(db, key, now) {
            return Ok(None);
        }
        if lift == TransferMode::Take {
            self.save_for_dumps(db, key);
        }
        let content = self.db_mut(db, key.at.slot);
        let Some(ptr) = content.locate(key) else { return Ok(None) };
        let entry = Entry::read(&content.slab, ptr);
        let (kind, expiry) = (entry.header.kind(), entry.expiry());
        let mut marked = entry.header.modified();
        let item = MovedItem { meta: entry.meta(), origin: (db, key.at.short()) };
        let value = match entry.value() {
            Ok(bytes) => {
                let mut copy = Vec::with_capacity(bytes.len());
                marked = content.copy_packed(entry, bytes, &mut copy);
                MovedValue::Bytes(copy)
            }
            Err(number) => match (content.large_values.get(number), lift) {
                (HeldValue::Blob(blob), _) => MovedValue::Blob(blob.clone()),
                (HeldValue::Object(object), TransferMode::Copy) => {
                    content.memory.ask()?;
                    MovedValue::Object(object.clone())
                }
                (HeldValue::Object(_), TransferMode::Take) => match content.take_held(key) {
                    Some(HeldValue::Object(object)) => MovedValue::Object(object),
                    _ => return Ok(None),
                },
            },
        };
        Ok(Some(MovedEntry { value, expiry, kind, marked, item }))
    }

    /// Moves or copies a value out, for another store. The result shares nothing with this one.
    ///
    /// # Errors
    /// Fails if there is no memory for a copy.
    pub fn lift(
        &mut self,
        db: DbId,
        key: Key<'_>,
        lift: TransferMode,
        now: Now,
    ) -> Result<Option<Box<MovedEntry>>, OutOfMemory> {
        self.lift_if(db, key, lift, now, |_| true)
    }

    /// Like [`Store::lift`] of a client's command, which asks for room if a string must be copied.
    ///
    /// # Errors
    /// Fails without a change if there is no room or memory for a copy.
    pub fn lift_if_room(
        &mut self,
        db: DbId,
        key: Key<'_>,
        now: Now,
    ) -> Result<Option<Box<MovedEntry>>, OutOfMemory> {
        let has_room = |len| len < room::STEP_BYTES || room::take(len);

        self.lift_if(db, key, TransferMode::Take, now, has_room)
    }

    fn lift_if(
        &mut self,
        db: DbId,
        key: Key<'_>,
        lift: TransferMode,
        now: Now,
        may_copy: fn(usize) -> bool,
    ) -> Result<Option<Box<MovedEntry>>, OutOfMemory> {
        let Some(mut lifted) = self.lift_here(db, key, lift, now)? else { return Ok(None) };
        if let MovedValue::Blob(blob) = lifted.value {
            // The entry and `blob` are two holders. Any more are pending replies or records.
            let alone = blob.holders() == 2 && lift == TransferMode::Take;
            let taken = if alone { self.db_mut(db, key.at.slot).take_held(key) } else { None };
            lifted.value = MovedValue::Blob(match taken {
                Some(_) => blob,
                None if !may_copy(blob.len()) => return Err(OutOfMemory),
                None => BlobSource(self.memory.clone()).copy(&blob)?,
            });
        }
        Ok(Some(Box::new(lifted)))
    }

    /// Copies a value out, for another store.
    ///
    /// # Errors
    /// Fails if there is no memory for the copy.
    pub fn copy_out(&mut self, db: DbId, key: Key<'_>, now: Now) -> Result<Copied, OutOfMemory> {
        let Some(mut entry) = self.lift_here(db, key, TransferMode::Copy, now)? else {
            return Ok(Copied::Whole(None));
        };
        match entry.value {
            MovedValue::Blob(original) if original.len() > EntryCopy::STEP => {
                let copy = BlobSource(self.memory.clone()).builder(original.len())?;
                entry.value = MovedValue::Bytes(Vec::new()); // replaced by the copy

                let reservation = Reservation::from_claim();
                Ok(Copied::InSteps(EntryCopy { entry, original, copied: 0, copy, reservation }))
            }
            MovedValue::Blob(blob) => {
                entry.value = MovedValue::Blob(BlobSource(self.memory.clone()).copy(&blob)?);
                Ok(Copied::Whole(Some(Box::new(entry))))
            }
            _ => Ok(Copied::Whole(Some(Box::new(entry)))),
        }
    }

    /// Deletes a key and returns its value, if it exists.
    pub fn take_away(&mut self, db: DbId, key: Key<'_>, now: Now) -> Option<Box<MovedEntry>> {
        // Taking allocates only to copy a shared large string.
        let lifted = self.lift(db, key, TransferMode::Take, now).ok().flatten();
        self.remove(db, key, now);
        lifted
    }

    /// Undoes a failed move: puts a value that was taken out of its key back, without allocating.
    /// Does nothing if the key has expired or was evicted meanwhile.
    pub fn put_back(&mut self, db: DbId, key: Key<'_>, lifted: MovedEntry) {
        let held = match lifted.value {
            MovedValue::Bytes(_) => return, // an inline value was only copied
            MovedValue::Blob(blob) => HeldValue::Blob(blob),
            MovedValue::Object(object) => HeldValue::Object(object),
        };
        self.db_mut(db, key.at.slot).put_back_held(key, held);
    }

    /// Stores a moved or copied value under `key`.
    ///
    /// # Errors
    /// Returns the value if memory is exhausted. The store is then unchanged.
    pub fn put_lifted(
        &mut self,
        db: DbId,
        key: Key<'_>,
        lifted: MovedEntry,
        now: Now,
    ) -> Result<(), Box<MovedEntry>> {
        self.save_for_dumps(db, key);
        let MovedEntry { value, expiry, kind, marked, item } = lifted;
        let at = expiry.map_or(Expiry::Never, Expiry::At);
        let content = self.dbs[usize::from(db.0)].part_mut(key.at.slot);
        let (outcome, parts) = match value {
            MovedValue::Bytes(bytes) => {
                let parts = content.packed_expiry(kind, marked, &bytes);
                let outcome =
                    content.put_packed(&self.hasher, key, (kind, marked), &bytes, at, now);
                content.parts_expire |= parts.is_some();
                (outcome.map_err(|OutOfMemory| MovedValue::Bytes(bytes)), parts)
            }
            MovedValue::Blob(blob) => {
                let outcome = content.put_held(key, (kind, marked), HeldValue::Blob(blob), at, now);
                (outcome.map_err(MovedValue::from), None)
            }
            MovedValue::Object(object) => {
                let parts = object.next_expiry();
                let held = HeldValue::Object(object);
                let outcome = content.put_held(key, (kind, marked), held, at, now);
                content.parts_expire |= parts.is_some();
                (outcome.map_err(MovedValue::from), parts)
            }
        };
        if let Err(value) = outcome {
            return Err(Box::new(MovedEntry { value, expiry, kind, marked, item }));
        }
        if !item.meta.is_empty() {
            let meta = if item.origin == (db, key.at.short()) {
                item.meta
            } else {
                item.meta.without_cas()
            };
            // Without memory the value must go, because clients would decode it with other flags.
            if content.rewrite(key, Expiry::Keep, meta, now).is_err() {
                self.remove(db, key, now);
                return Ok(());
            }
        }
        for at in expiry.into_iter().chain(parts) {
            self.schedule_expiry(db, key.at, at);
        }
        self.watches.touch(db, key.at);
        self.note_set(db, key, None);
        self.notify(db, key, ChangeKind::Changed { expires: false });
        Ok(())
    }

    /// Moves or copies a value and its expiry to another key. Returns `false` if the source does
    /// not exist. [`TransferMode::Take`] deletes the source.
    ///
    /// # Errors
    /// Fails without a change if memory is exhausted.
    pub fn transfer(
        &mut self,
        (db, from): (DbId, Key<'_>),
        (to_db, to): (DbId, Key<'_>),
        lift: TransferMode,
        now: Now,
    ) -> Result<bool, OutOfMemory> {
        let Some(mut lifted) = self.lift_here(db, from, lift, now)? else { return Ok(false) };

        // Keys that shared their bytes would need more memory after a restart or a resync. A replay
        // cannot be refused, so it leaves that to `separate_shared_strings`.
        if lift == TransferMode::Copy
            && !self.memory.is_filling()
            && let MovedValue::Blob(blob) = &mut lifted.value
        {
            *blob = self.blobs().copy(blob)?;
        }

        let source = TransferSource {
            db,
            slot: from.at.slot,
            key: from.bytes,
            is_kept: lift == TransferMode::Copy,
        };
        match self.put_transferred(source, (to_db, to), lifted, now) {
            Ok(()) => {
                if lift == TransferMode::Take && self.remove(db, from, now) {
                    self.note_moved(from.at.slot, to.at.slot);
                }
                Ok(true)
            }
            Err(lifted) => {
                if lift == TransferMode::Take {
                    self.put_back(db, from, *lifted);
                }
                Err(OutOfMemory)
            }
        }
    }

    /// Like [`Store::put_lifted`], but journals a large value by the name of its `source` if that
    /// is allowed. If another shard owns the source, no snapshot may be running on the node.
    pub fn put_transferred(
        &mut self,
        source: TransferSource<'_>,
        (db, key): (DbId, Key<'_>),
        lifted: MovedEntry,
        now: Now,
    ) -> Result<(), Box<MovedEntry>> {
        let by_name = self.record_by_name(source, (db, key), &lifted);
        if by_name.is_none() && !self.has_room_to_journal(&lifted) {
            return Err(Box::new(lifted));
        }

        let suspended = self.recorder.take_if(|_| by_name.is_some());
        let outcome = self.put_lifted(db, key, lifted, now);
        if let Some((mut recorder, record)) = suspended.zip(by_name) {
            if outcome.is_ok() {
                recorder.record(&record);
            }
            self.recorder = Some(recorder);
        }
        outcome
    }

    /// Whether the node has room for the copies that the journal and the replicas need of a moved value.
    pub fn has_room_to_journal(&self, lifted: &MovedEntry) -> bool {
        const COPIES: usize = 3;
        let bytes = lifted.value.bytes();

        bytes < room::STEP_BYTES
            || self.recorder.is_none()
            || room::claim(Need::Work, COPIES * bytes)
    }

    /// The record that journals a transfer without the value's contents, if that is allowed.
    fn record_by_name<'a>(
        &mut self,
        source: TransferSource<'a>,
        (db, key): (DbId, Key<'a>),
        lifted: &MovedEntry,
    ) -> Option<Record<'a>> {
        let (bytes, slot, key) = (lifted.value.bytes(), key.at.slot, key.bytes);
        // Storing memcached metadata can fail after the value is stored.
        if bytes < BY_NAME_BYTES || !lifted.item.meta.is_empty() {
            return None;
        }
        let own_slots = self.own_slots();
        let recorder = self.recorder_of(slot)?;
        if !source.is_kept && (source.db, source.slot) == (db, slot) {
            let record = Record::Renamed { db, slot, key, from: source.key };
            return recorder.accepts_renames().then_some(record);
        }
        let copied = if source.is_kept { bytes } else { 0 };
        let is_accepted = recorder.try_charge_transfer([source.slot, slot], &own_slots, copied);
        is_accepted.then_some(Record::Transferred { db, slot, key, source })
    }
}

impl MovedValue {
    fn bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Blob(blob) => blob.len(),
            Self::Object(object) => object.bytes(),
        }
    }
}

impl From<HeldValue> for MovedValue {
    fn from(value: HeldValue) -> Self {
        match value {
            HeldValue::Blob(blob) => Self::Blob(blob),
            HeldValue::Object(object) => Self::Object(object),
        }
    }
}
