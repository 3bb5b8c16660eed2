//! Read access to whole entries, for the journal, snapshots and replication.

#![forbid(unsafe_code)]

use std::fmt;

use base::ids::{DbId, SlotId};
use base::time::UnixMs;

use crate::journal::LEND_FROM_BYTES;
use crate::store::Document;
use crate::store::ItemMeta;
use crate::store::database::Database;
use crate::store::db::{Db, ScannedEntry};
use crate::store::entry::Entry;
use crate::store::index::leaf::TAG_BITS;
use crate::store::memory::large_values::HeldValue;
use crate::store::types::object::Object;
use crate::store::{
    Bloom, CountMin, Hash, Key, Kind, List, ScanCursor, Set, SortedSet, Store, Stream, Value, View,
};

/// Minimum size of a collection that a snapshot writes in several steps.
const LARGE_BYTES: usize = if cfg!(test) { 2 << 10 } else { 64 << 10 };

/// How a scan of the keys writes the strings that are too long to be copied in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LongStrings {
    /// The chunk references the value.
    Lent,
    /// The value is copied in several steps.
    InParts,
}

impl LongStrings {
    /// The bytes that writing `value` copies, and whether that takes several steps.
    fn weigh(self, value: Option<&HeldValue>) -> (usize, bool) {
        match value {
            None => (0, false),
            Some(HeldValue::Blob(blob)) if blob.len() < LEND_FROM_BYTES => (blob.len(), false),
            Some(HeldValue::Blob(blob)) if self == Self::InParts => (blob.len(), true),
            Some(HeldValue::Blob(_)) => (0, false),
            Some(HeldValue::Object(object)) => (object.bytes(), is_large(object)),
        }
    }
}

/// A borrowed key with its value and metadata.
#[derive(Clone, Copy, Debug)]
pub struct StoredEntry<'a> {
    /// The key's database.
    pub db: DbId,
    /// The key's slot.
    pub slot: SlotId,
    /// The key.
    pub key: Value<'a>,
    /// The string value. Empty for a collection.
    pub value: Value<'a>,
    /// The key's expiry time, if any.
    pub expires: Option<UnixMs>,
    /// Whether the string was last written by APPEND or SETRANGE.
    pub modified: bool,
    /// The memcached metadata of a string.
    pub meta: ItemMeta,
    /// The value, if it is a collection.
    pub collection: Option<StoredCollection<'a>>,
}

/// A borrowed collection of any type, for encoding.
#[derive(Clone, Copy)]
pub enum StoredCollection<'a> {
    /// A hash.
    Hash(View<'a, Hash>),
    /// A list.
    List(View<'a, List>),
    /// A set.
    Set(View<'a, Set>),
    /// A sorted set.
    SortedSet(View<'a, SortedSet>),
    /// A stream.
    Stream(View<'a, Stream>),
    /// The buffer of a Bloom filter or Count-Min sketch.
    Sketch(Kind, &'a [u8]),
    /// A JSON document.
    Json(&'a Document),
}

impl StoredCollection<'_> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Hash(_) => Kind::Hash,
            Self::List(_) => Kind::List,
            Self::Set(_) => Kind::Set,
            Self::SortedSet(_) => Kind::SortedSet,
            Self::Stream(_) => Kind::Stream,
            Self::Sketch(kind, _) => *kind,
            Self::Json(_) => Kind::Json,
        }
    }
}

impl fmt::Debug for StoredCollection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind().name())
    }
}

impl ScanCursor {
    /// The cursor after the last slot, for which [`Store::scan`] returns 0.
    pub const END: Self = Self((base::ids::SLOTS as u64) << TAG_BITS);

    /// The scan cursor at the fraction `part / parts` of the way through a hash slot. A fraction of
    /// 1 gives the start of the next slot.
    pub(crate) fn within(slot: SlotId, part: u64, parts: u64) -> Self {
        Self((u64::from(slot.get()) << TAG_BITS) + (part << TAG_BITS) / parts)
    }
}

impl Store {
    /// Visits the entries of all databases in the cursor range `from..to`, including expired ones
    /// not yet removed.
    pub fn export(&self, from: ScanCursor, to: ScanCursor, visit: &mut dyn FnMut(StoredEntry<'_>)) {
        for (db, number) in self.dbs.iter().zip(0..).filter(|(db, _)| db.len() > 0) {
            self.export_database(db, DbId(number), from, to, visit);
        }
    }

    /// Like [`Self::export`] for one database, which need not be part of the store any more.
    pub(super) fn export_database(
        &self,
        database: &Database,
        number: DbId,
        from: ScanCursor,
        to: ScanCursor,
        visit: &mut dyn FnMut(StoredEntry<'_>),
    ) {
        walk_between(database, from, to, &mut |db, seen| visit(self.stored(db, number, &seen)));
    }

    /// Visits each key in the scan cursor range `from..to` with its cursor, the bytes that encoding
    /// it would copy, and whether it is written in several steps.
    pub(crate) fn weigh(
        &self,
        from: ScanCursor,
        to: ScanCursor,
        strings: LongStrings,
        visit: &mut dyn FnMut(ScanCursor, usize, bool),
    ) {
        for db in self.dbs.iter().filter(|db| db.len() > 0) {
            walk_between(db, from, to, &mut |db, seen| {
                let elsewhere = seen.entry.value().err().map(|number| db.large_values.get(number));
                let (bytes, is_large) = strings.weigh(elsewhere);

                let total = seen.entry.size() + db.external_name_bytes(seen.entry) + bytes;
                visit(ScanCursor(seen.at.short()), total, is_large);
            });
        }
    }

    /// Visits the keys in the cursor range `from..to` that are written in several steps.
    pub(crate) fn large_values(
        &self,
        from: ScanCursor,
        to: ScanCursor,
        strings: LongStrings,
        visit: &mut dyn FnMut(StoredEntry<'_>),
    ) {
        for (db, number) in self.dbs.iter().zip(0..).filter(|(db, _)| db.len() > 0) {
            walk_between(db, from, to, &mut |db, seen| {
                let elsewhere = seen.entry.value().err().map(|number| db.large_values.get(number));
                let (_, is_large) = strings.weigh(elsewhere);
                if is_large {
                    visit(self.stored(db, DbId(number), &seen));
                }
            });
        }
    }

    fn stored<'a>(&'a self, db: &'a Db, number: DbId, seen: &ScannedEntry<'a>) -> StoredEntry<'a> {
        StoredEntry {
            db: number,
            slot: seen.at.slot,
            key: seen.key(),
            value: db.value_of(seen.entry).unwrap_or(Value::Inline(&[])),
            collection: self.stored_collection(db, seen.entry),
            expires: seen.entry.expiry(),
            modified: is_modified(seen.entry),
            meta: seen.entry.meta(),
        }
    }

    fn stored_collection<'a>(
        &'a self,
        content: &'a Db,
        entry: Entry<'a>,
    ) -> Option<StoredCollection<'a>> {
        Some(match entry.header.kind() {
            Kind::Hash => StoredCollection::Hash(self.view_of(content, entry)?),
            Kind::List => StoredCollection::List(self.view_of(content, entry)?),
            Kind::Set => StoredCollection::Set(self.view_of(content, entry)?),
            Kind::SortedSet => StoredCollection::SortedSet(self.view_of(content, entry)?),
            Kind::Stream => StoredCollection::Stream(self.view_of(content, entry)?),
            Kind::Bloom => StoredCollection::Sketch(
                Kind::Bloom,
                self.view_of::<Bloom>(content, entry)?.buffer(),
            ),
            Kind::CountMin => StoredCollection::Sketch(
                Kind::CountMin,
                self.view_of::<CountMin>(content, entry)?.buffer(),
            ),
            Kind::Json => {
                StoredCollection::Json(self.view_of::<Document>(content, entry)?.document())
            }
            Kind::String => return None,
        })
    }

    /// Returns the entry at `key`, even if it has expired. Used to journal a write.
    pub fn stored_entry(&self, db: DbId, key: Key<'_>) -> Option<StoredEntry<'_>> {
        self.stored_entry_in(self.db(db, key.at.slot), db, key)
    }

    /// Like [`Self::stored_entry`], in `content`, which need not be part of the store any more.
    pub(super) fn stored_entry_in<'a>(
        &'a self,
        content: &'a Db,
        db: DbId,
        key: Key<'_>,
    ) -> Option<StoredEntry<'a>> {
        let entry = Entry::read(&content.slab, content.find(key)?.ptr);
        Some(StoredEntry {
            db,
            slot: key.at.slot,
            key: content.key_of(entry),
            value: content.value_of(entry).unwrap_or(Value::Inline(&[])),
            collection: self.stored_collection(content, entry),
            expires: entry.expiry(),
            modified: is_modified(entry),
            meta: entry.meta(),
        })
    }
}

/// Whether the entry is a string that was modified in place. For other types the same header bit
/// describes the encoding.
fn is_modified(entry: Entry<'_>) -> bool {
    entry.header.kind() == Kind::String && entry.header.modified()
}

pub(in crate::store) fn is_large(object: &Object) -> bool {
    object.bytes() >= LARGE_BYTES
}

/// Visits a database's entries in the cursor range `from..to`.
fn walk_between(
    database: &Database,
    from: ScanCursor,
    to: ScanCursor,
    visit: &mut impl FnMut(&Db, ScannedEntry<'_>),
) {
    let mut at = from;
    while at < to
        && let Some(slot) = at.slot()
    {
        let db = database.part(slot);
        let first = ScanCursor::within(slot, 0, 1).0;
        let tags = (at.0 - first) as u32..(ScanCursor::within(slot, 1, 1).min(to).0 - first) as u32;
        db.index
            .visit_range(&db.slab, slot, tags, |tag, ptr| visit(db, db.scanned(slot, tag, ptr)));
        at = ScanCursor::within(slot, 1, 1);
    }
}
