//! Journal records and their encoding.
//!
//! A record describes an effect, never a command, and carries its slot and absolute times. It
//! therefore means the same to later releases, to replicas, and with any number of shards.
//! Snapshots consist of the same records.
//!
//! ```text
//! u32 length of the body | u8 kind | u8 database | u16 slot | body
//! ```

#![forbid(unsafe_code)]

use std::fmt;
use std::ops::RangeInclusive;

use base::ids::{DbId, SlotId};
use base::time::UnixMs;

use super::{Bytes, Part};
use crate::pace;
use crate::store::ItemMeta;
use crate::store::{Kind, Section};

/// Size of a record header.
pub(super) const RECORD_HEAD_BYTES: usize = 8;

/// The hash slots that a database-wide change such as FLUSHDB affects: those of the shard that made
/// it.
pub type SlotRange = RangeInclusive<SlotId>;

/// One change to the keyspace, as stored in the journal and in snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// All keys of a database in a slot range were removed.
    Emptied {
        /// The emptied database.
        db: DbId,
        /// The affected slots.
        slots: SlotRange,
    },
    /// Two databases were swapped within a slot range.
    Swapped {
        /// One of the two swapped databases.
        db: DbId,
        /// The database that `db` was swapped with.
        with: DbId,
        /// The affected slots.
        slots: SlotRange,
    },
    /// An ACL user or function library was defined or removed. Applies to every shard and has no
    /// slot.
    Defined {
        /// The kind of object that was defined, such as an ACL user or a function library.
        section: Section,
        /// The name of the user or library.
        name: &'a [u8],
        /// The encoded user or library; empty if the definition was removed.
        body: &'a [u8],
    },
    /// All ACL users and function libraries were removed, at the start of a full resync.
    CatalogCleared,
    /// A key was set to a string, replacing any previous value and expiry.
    Set {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key that was set.
        key: &'a [u8],
        /// The new value.
        value: &'a [u8],
        /// The key's expiry time, if any.
        expires: Option<UnixMs>,
        /// Whether the string was last written by APPEND or SETRANGE, which OBJECT ENCODING shows.
        modified: bool,
    },
    /// A key was set to a collection, replacing any previous value and expiry. More items may
    /// follow in [`Record::Part`]s.
    Collection {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key that was set.
        key: &'a [u8],
        /// The collection's type.
        kind: Kind,
        /// The collection's elements, encoded as in the incremental change ([`Part`]) that adds
        /// elements to this type.
        items: &'a [u8],
        /// The key's expiry time, if any.
        expires: Option<UnixMs>,
    },
    /// An incremental change to a collection. A collection that becomes empty is deleted.
    Part {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key of the changed collection.
        key: &'a [u8],
        /// The kind of change.
        part: Part,
        /// The change's payload, such as the added fields or members, in the encoding that `part`
        /// specifies.
        items: &'a [u8],
    },
    /// A key was deleted, expired or evicted.
    Removed {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The removed key.
        key: &'a [u8],
    },
    /// A key was renamed within its slot, keeping its value and expiry.
    Renamed {
        /// The database of both keys.
        db: DbId,
        /// The slot of both keys.
        slot: SlotId,
        /// The key's new name.
        key: &'a [u8],
        /// The key's old name.
        from: &'a [u8],
    },
    /// A key got the value and expiry of a key in another slot or database, or a copy of them.
    Transferred {
        /// The destination's database.
        db: DbId,
        /// The destination's slot.
        slot: SlotId,
        /// The destination.
        key: &'a [u8],
        /// The key that had the value.
        source: TransferSource<'a>,
    },
    /// A key's expiry was set or removed.
    Expiry {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key whose expiry changed.
        key: &'a [u8],
        /// The new expiry time, or `None` to persist the key.
        expires: Option<UnixMs>,
    },
    /// A byte range of a string was overwritten. Any gap before it is filled with zeroes.
    Written {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key of the changed string.
        key: &'a [u8],
        /// Byte offset of the write within the string.
        offset: u32,
        /// The written bytes.
        bytes: &'a [u8],
    },
    /// A string has new memcached metadata.
    Meta {
        /// The key's database.
        db: DbId,
        /// The key's slot.
        slot: SlotId,
        /// The key of the string.
        key: &'a [u8],
        /// The string's memcached metadata: client flags, CAS token, and the stale and recache
        /// state of the meta commands.
        meta: ItemMeta,
    },
}

/// The key whose value a [`Record::Transferred`] moves or copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferSource<'a> {
    /// The key's database.
    pub db: DbId,
    /// The key's slot.
    pub slot: SlotId,
    /// The key's name.
    pub key: &'a [u8],
    /// Whether the key keeps its value, as in COPY.
    pub is_kept: bool,
}

/// Error from decoding or applying a record whose checksum is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// The record has a kind, type or flag that this release does not know.
    Unknown {
        /// The record's kind.
        kind: u8,
    },
    /// The record's fields are inconsistent or truncated.
    Malformed {
        /// The record's kind, or 0 if the header itself is invalid.
        kind: u8,
    },
    /// The record's key does not hash to its slot.
    Misplaced {
        /// The slot in the record.
        slot: SlotId,
    },
    /// The record would make a value exceed the maximum length.
    TooLong,
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown { kind } => {
                write!(f, "a record of kind {kind} can only be read by a newer release")
            }
            Self::Malformed { kind } => write!(f, "a record of kind {kind} is malformed"),
            Self::Misplaced { slot } => {
                write!(f, "a key is stored in slot {} but hashes to another", slot.get())
            }
            Self::TooLong => f.write_str("a value is longer than 512 MiB"),
        }
    }
}

impl std::error::Error for RecordError {}

/// Record kind bytes. 32 to 127 are reserved for collection changes ([`Part`]).
mod kind {
    pub(super) const EMPTIED: u8 = 1;
    pub(super) const SWAPPED: u8 = 2;
    pub(super) const DEFINED: u8 = 4;
    pub(super) const CATALOG_CLEARED: u8 = 5;
    pub(super) const SET: u8 = 16;
    pub(super) const REMOVED: u8 = 17;
    pub(super) const EXPIRY: u8 = 18;
    pub(super) const WRITTEN: u8 = 19;
    pub(super) const RENAMED: u8 = 20;
    pub(super) const META: u8 = 21;
    pub(super) const TRANSFERRED: u8 = 22;
}

/// The kind byte that identifies a [`Record::Written`].
pub(super) const WRITTEN: u8 = kind::WRITTEN;
/// The kind byte that identifies a [`Record::Renamed`].
pub(super) const RENAMED: u8 = kind::RENAMED;
/// The kind byte that identifies a [`Record::Transferred`].
pub(super) const TRANSFERRED: u8 = kind::TRANSFERRED;

const TYPE_STRING: u8 = 0;
/// The type byte under which each collection type is stored in journal records.
const TYPES: [(u8, Kind); 8] = [
    (1, Kind::Hash),
    (2, Kind::List),
    (3, Kind::Set),
    (4, Kind::SortedSet),
    (5, Kind::Stream),
    (6, Kind::Bloom),
    (7, Kind::CountMin),
    (8, Kind::Json),
];
const FLAG_EXPIRES: u8 = 1;
const FLAG_MODIFIED: u8 = 2;

#[inline]
fn length(body: usize) -> u32 {
    u32::try_from(body).expect("a key and a value have at most 512 MiB each")
}

/// Writes the header of a record whose body is `len` bytes long.
fn head(out: &mut Vec<u8>, kind: u8, db: DbId, slot: SlotId, len: usize) {
    out.extend_from_slice(&length(len).to_le_bytes());
    out.extend_from_slice(&[kind, db.0]);
    out.extend_from_slice(&slot.get().to_le_bytes());
}

/// The fields of a [`Record::Set`] other than its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct SetHead<'a> {
    pub(super) db: DbId,
    pub(super) slot: SlotId,
    pub(super) key: &'a [u8],
    pub(super) expires: Option<UnixMs>,
    pub(super) modified: bool,
}

impl SetHead<'_> {
    /// Encodes the record up to its value, which the caller appends.
    #[inline]
    pub(super) fn encode(&self, out: &mut Vec<u8>, value_len: usize) {
        let fixed = if self.expires.is_some() { 16 } else { 8 };
        let len = fixed + self.key.len() + value_len;
        crate::pace::reserve(out, RECORD_HEAD_BYTES + len.min(fixed + self.key.len() + (64 << 10)));
        let expires = if self.expires.is_some() { FLAG_EXPIRES } else { 0 };
        let modified = if self.modified { FLAG_MODIFIED } else { 0 };
        // Assemble on the stack: one append costs about as much as each of several small ones.
        let mut bytes = [0; RECORD_HEAD_BYTES + 16];
        bytes[..4].copy_from_slice(&length(len).to_le_bytes());
        (bytes[4], bytes[5]) = (kind::SET, self.db.0);
        bytes[6..8].copy_from_slice(&self.slot.get().to_le_bytes());
        bytes[8..12].copy_from_slice(&(self.key.len() as u32).to_le_bytes());
        (bytes[12], bytes[13]) = (TYPE_STRING, expires | modified);
        bytes[16..].copy_from_slice(&self.expires.unwrap_or(UnixMs(0)).0.to_le_bytes());
        out.extend_from_slice(&bytes[..RECORD_HEAD_BYTES + fixed]);
        out.extend_from_slice(self.key);
    }
}

/// Starts a [`Record::Part`] and returns its offset. Append the items, then call [`finish`].
pub(super) fn begin(out: &mut Vec<u8>, part: Part, db: DbId, slot: SlotId, key: &[u8]) -> usize {
    let start = out.len();
    head(out, part as u8, db, slot, 0);
    out.extend_from_slice(&(key.len() as u32).to_le_bytes());
    out.extend_from_slice(key);
    start
}

/// Fills in the length of the record that starts at offset `start`.
pub(super) fn finish(out: &mut [u8], start: usize) {
    let len = out.len() - start - RECORD_HEAD_BYTES;
    let len = u32::try_from(len).expect("a piece and an item of at most 1 GiB");
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// The fields of a [`Record::Collection`] other than its items.
#[derive(Clone, Copy, Debug)]
pub(super) struct CollectionHead<'a> {
    pub(super) db: DbId,
    pub(super) slot: SlotId,
    pub(super) key: &'a [u8],
    pub(super) kind: Kind,
    pub(super) expires: Option<UnixMs>,
}

impl CollectionHead<'_> {
    /// Starts the record and returns its offset. Append the items, then call [`finish`].
    pub(super) fn begin(&self, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        head(out, kind::SET, self.db, self.slot, 0);
        let known = TYPES.iter().find(|(_, kind)| *kind == self.kind);
        let value_type = known.map_or(TYPE_STRING, |(number, _)| *number);
        let flags = if self.expires.is_some() { FLAG_EXPIRES } else { 0 };
        out.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        out.extend_from_slice(&[value_type, flags, 0, 0]);
        if let Some(at) = self.expires {
            out.extend_from_slice(&at.0.to_le_bytes());
        }
        out.extend_from_slice(self.key);
        start
    }
}

impl<'a> Record<'a> {
    /// Appends the record's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Emptied { db, slots } => {
                head(out, kind::EMPTIED, *db, *slots.start(), 2);
                out.extend_from_slice(&slots.end().get().to_le_bytes());
            }
            Self::Swapped { db, with, slots } => {
                head(out, kind::SWAPPED, *db, *slots.start(), 3);
                out.extend_from_slice(&slots.end().get().to_le_bytes());
                out.push(with.0);
            }
            Self::Defined { section, name, body } => {
                head(out, kind::DEFINED, DbId(0), SlotId::FIRST, 5 + name.len() + body.len());
                out.push(*section as u8);
                out.extend_from_slice(&(name.len() as u32).to_le_bytes());
                out.extend_from_slice(name);
                out.extend_from_slice(body);
            }
            Self::CatalogCleared => head(out, kind::CATALOG_CLEARED, DbId(0), SlotId::FIRST, 0),
            Self::Set { db, slot, key, value, expires, modified } => {
                let (expires, modified) = (*expires, *modified);
                SetHead { db: *db, slot: *slot, key, expires, modified }.encode(out, value.len());
                pace::extend(out, value);
            }
            Self::Collection { db, slot, key, kind, items, expires } => {
                let (db, slot, kind, expires) = (*db, *slot, *kind, *expires);
                let start = CollectionHead { db, slot, key, kind, expires }.begin(out);
                pace::extend(out, items);
                finish(out, start);
            }
            Self::Part { db, slot, key, part, items } => {
                let start = begin(out, *part, *db, *slot, key);
                pace::extend(out, items);
                finish(out, start);
            }
            Self::Meta { db, slot, key, meta } => {
                head(out, kind::META, *db, *slot, 13 + key.len());
                out.extend_from_slice(&meta.flags.to_le_bytes());
                out.extend_from_slice(&meta.cas.to_le_bytes());
                out.push(meta.state);
                out.extend_from_slice(key);
            }
            Self::Removed { db, slot, key } => {
                head(out, kind::REMOVED, *db, *slot, key.len());
                out.extend_from_slice(key);
            }
            Self::Renamed { db, slot, key, from } => {
                head(out, kind::RENAMED, *db, *slot, 4 + key.len() + from.len());
                out.extend_from_slice(&(key.len() as u32).to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(from);
            }
            Self::Transferred { db, slot, key, source } => {
                head(out, kind::TRANSFERRED, *db, *slot, 8 + key.len() + source.key.len());
                out.extend_from_slice(&(key.len() as u32).to_le_bytes());
                out.extend_from_slice(&[source.is_kept.into(), source.db.0]);
                out.extend_from_slice(&source.slot.get().to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(source.key);
            }
            Self::Expiry { db, slot, key, expires } => {
                head(out, kind::EXPIRY, *db, *slot, 8 + key.len());
                out.extend_from_slice(&expires.map_or(0, |at| at.0.max(1)).to_le_bytes());
                out.extend_from_slice(key);
            }
            Self::Written { db, slot, key, offset, bytes } => {
                head(out, kind::WRITTEN, *db, *slot, 8 + key.len() + bytes.len());
                out.extend_from_slice(&(key.len() as u32).to_le_bytes());
                out.extend_from_slice(&offset.to_le_bytes());
                out.extend_from_slice(key);
                pace::extend(out, bytes);
            }
        }
    }

    /// Decodes the first record and advances `bytes`. Returns `None` at the end.
    ///
    /// # Errors
    /// Fails if the record is malformed or unknown. It is still skipped; if its length is invalid,
    /// so is all remaining input.
    pub fn next(bytes: &mut &'a [u8]) -> Result<Option<Self>, RecordError> {
        if bytes.is_empty() {
            return Ok(None);
        }
        pace::lookup();

        let mut rest = Bytes(bytes);
        let parts = (|| {
            let (len, kind) = (rest.u32()?, rest.u8()?);
            let (db, slot) = (DbId(rest.u8()?), rest.u16()?);
            Some((kind, db, slot, rest.take(len as usize)?))
        })();
        let Some((kind, db, slot, body)) = parts else {
            *bytes = &[];
            return Err(RecordError::Malformed { kind: 0 });
        };
        *bytes = rest.0;
        let slot = SlotId::new(slot).ok_or(RecordError::Malformed { kind })?;
        decode(kind, db, slot, body).map(Some)
    }

    /// Skips the next record without decoding its body, if it affects one key, and returns its slot.
    #[inline]
    pub fn skip_keyed(bytes: &mut &[u8]) -> Option<SlotId> {
        let ([a, b, c, d, kind, _, slot @ ..], body) =
            bytes.split_first_chunk::<RECORD_HEAD_BYTES>()?;
        let slot = SlotId::new(u16::from_le_bytes(*slot)).filter(|_| *kind >= kind::SET)?;
        *bytes = body.get(u32::from_le_bytes([*a, *b, *c, *d]) as usize..)?;
        Some(slot)
    }

    /// The database, slot and key, if the record affects a single key.
    #[inline]
    pub fn key(&self) -> Option<(DbId, SlotId, &'a [u8])> {
        match self {
            Self::Emptied { .. }
            | Self::Swapped { .. }
            | Self::Defined { .. }
            | Self::CatalogCleared => None,
            Self::Set { db, slot, key, .. }
            | Self::Collection { db, slot, key, .. }
            | Self::Part { db, slot, key, .. }
            | Self::Removed { db, slot, key }
            | Self::Renamed { db, slot, key, .. }
            | Self::Transferred { db, slot, key, .. }
            | Self::Expiry { db, slot, key, .. }
            | Self::Meta { db, slot, key, .. }
            | Self::Written { db, slot, key, .. } => Some((*db, *slot, key)),
        }
    }

    /// The hash slots that the journal record affects.
    pub fn slots(&self) -> SlotRange {
        match self {
            Self::Emptied { slots, .. } | Self::Swapped { slots, .. } => slots.clone(),
            Self::Defined { .. } | Self::CatalogCleared => SlotId::FIRST..=SlotId::LAST,
            Self::Set { slot, .. }
            | Self::Collection { slot, .. }
            | Self::Part { slot, .. }
            | Self::Removed { slot, .. }
            | Self::Renamed { slot, .. }
            | Self::Transferred { slot, .. }
            | Self::Expiry { slot, .. }
            | Self::Meta { slot, .. }
            | Self::Written { slot, .. } => *slot..=*slot,
        }
    }
}

/// Splits encoded records at a record boundary, so that the first part is within the size limit or
/// is a single record. Undecodable bytes are not split.
pub fn split_records(records: &[u8], max: usize) -> (&[u8], &[u8]) {
    let (mut end, mut rest) = (0, records);
    while records.len() > max
        && let Some(([a, b, c, d, ..], body)) = rest.split_first_chunk::<RECORD_HEAD_BYTES>()
        && let Some(after) = body.get(u32::from_le_bytes([*a, *b, *c, *d]) as usize..)
    {
        let next = records.len() - after.len();
        if end > 0 && next > max {
            return records.split_at(end);
        }
        (end, rest) = (next, after);
    }
    (records, &[])
}

/// For the beginning of an encoded [`Record::Set`], the size of all that precedes its value. The result
/// is a lower bound until `record` has that size. `None` for any other record.
pub(super) fn string_head_bytes(record: &[u8]) -> Option<usize> {
    const FIXED_BYTES: usize = RECORD_HEAD_BYTES + 8;

    let ([.., kind::SET, _, _, _], body) = record.split_first_chunk::<RECORD_HEAD_BYTES>()? else {
        return None;
    };
    let Some(&[a, b, c, d, value_type, flags, _, _]) = body.first_chunk::<8>() else {
        return Some(FIXED_BYTES);
    };

    let expiry_bytes = if flags & FLAG_EXPIRES == 0 { 0 } else { size_of::<u64>() };
    let key_bytes = u32::from_le_bytes([a, b, c, d]) as usize;
    (value_type == TYPE_STRING).then_some(FIXED_BYTES + expiry_bytes + key_bytes)
}

/// Iterates over runs of consecutive journal records in the same hash slot, yielding each run's
/// database, slot and number of keys set. Stops silently at invalid input, which [`Record::next`]
/// reports.
pub(super) struct SlotRuns<'a>(pub(super) &'a [u8]);

impl Iterator for SlotRuns<'_> {
    type Item = (DbId, SlotId, usize);

    fn next(&mut self) -> Option<Self::Item> {
        let (mut run, mut keys) = (None, 0);
        while let Some((head, body)) = self.0.split_first_chunk::<RECORD_HEAD_BYTES>() {
            let [a, b, c, d, kind, db, slot @ ..] = *head;
            let place = (DbId(db), SlotId::new(u16::from_le_bytes(slot))?);
            if *run.get_or_insert(place) != place {
                break;
            }
            keys += usize::from(kind == kind::SET);
            self.0 = body.get(u32::from_le_bytes([a, b, c, d]) as usize..).unwrap_or_default();
        }
        run.map(|(db, slot)| (db, slot, keys))
    }
}

fn decode(kind: u8, db: DbId, slot: SlotId, body: &[u8]) -> Result<Record<'_>, RecordError> {
    let mut body = Bytes(body);
    let parsed = match kind {
        kind::EMPTIED => slots(slot, &mut body).map(|slots| Record::Emptied { db, slots }),
        kind::SWAPPED => slots(slot, &mut body).and_then(|slots| {
            let with = DbId(body.u8()?);
            Some(Record::Swapped { db, with, slots })
        }),
        kind::DEFINED => {
            let section =
                body.u8().and_then(Section::numbered).ok_or(RecordError::Unknown { kind })?;
            let name = body.u32().and_then(|name_len| body.take(name_len as usize));
            name.map(|name| Record::Defined { section, name, body: std::mem::take(&mut body.0) })
        }
        kind::CATALOG_CLEARED => Some(Record::CatalogCleared),
        kind::SET => return set(db, slot, body),
        kind::REMOVED => return Ok(Record::Removed { db, slot, key: body.0 }),
        kind::RENAMED => body
            .u32()
            .and_then(|key_len| body.take(key_len as usize))
            .map(|key| Record::Renamed { db, slot, key, from: std::mem::take(&mut body.0) }),
        kind::TRANSFERRED => transferred(db, slot, &mut body),
        kind::EXPIRY => body.u64().map(|at| {
            let expires = (at != 0).then_some(UnixMs(at));
            Record::Expiry { db, slot, key: std::mem::take(&mut body.0), expires }
        }),
        kind::META => (|| {
            let meta = ItemMeta { flags: body.u32()?, cas: body.u64()?, state: body.u8()? };
            Some(Record::Meta { db, slot, key: std::mem::take(&mut body.0), meta })
        })(),
        kind::WRITTEN => (|| {
            let (key_len, offset) = (body.u32()?, body.u32()?);
            let key = body.take(key_len as usize)?;
            Some(Record::Written { db, slot, key, offset, bytes: std::mem::take(&mut body.0) })
        })(),
        _ => {
            let part = Part::numbered(kind).ok_or(RecordError::Unknown { kind })?;
            body.u32().and_then(|key_len| body.take(key_len as usize)).map(|key| {
                let items = std::mem::take(&mut body.0);
                Record::Part { db, slot, key, part, items }
            })
        }
    };
    parsed.filter(|_| body.0.is_empty()).ok_or(RecordError::Malformed { kind })
}

fn transferred<'a>(db: DbId, slot: SlotId, body: &mut Bytes<'a>) -> Option<Record<'a>> {
    let (key_len, is_kept) = (body.u32()?, body.u8().filter(|flag| *flag <= 1)? == 1);
    let (source_db, source_slot) = (DbId(body.u8()?), SlotId::new(body.u16()?)?);
    let key = body.take(key_len as usize)?;
    let source_key = std::mem::take(&mut body.0);
    let source = TransferSource { db: source_db, slot: source_slot, key: source_key, is_kept };
    let is_itself = (source.db, source.key) == (db, key);
    (!is_itself).then_some(Record::Transferred { db, slot, key, source })
}

fn slots(first: SlotId, body: &mut Bytes<'_>) -> Option<SlotRange> {
    let last = SlotId::new(body.u16()?)?;
    (first <= last).then_some(first..=last)
}

#[inline]
fn set<'a>(db: DbId, slot: SlotId, mut body: Bytes<'a>) -> Result<Record<'a>, RecordError> {
    let kind = kind::SET;
    let fixed = (|| Some((body.u32()?, body.u8()?, body.u8()?, body.u16()?)))();
    let (key_len, value_type, flags, zero) = fixed.ok_or(RecordError::Malformed { kind })?;
    let collection = TYPES.iter().find(|(number, _)| *number == value_type);
    let known = match (value_type, collection) {
        (TYPE_STRING, _) => FLAG_EXPIRES | FLAG_MODIFIED,
        (_, Some(_)) => FLAG_EXPIRES,
        (_, None) => return Err(RecordError::Unknown { kind }),
    };
    if flags & !known != 0 || zero != 0 {
        return Err(RecordError::Unknown { kind });
    }
    let rest = (|| {
        let expires = if flags & FLAG_EXPIRES == 0 { None } else { Some(UnixMs(body.u64()?)) };
        Some((expires, body.take(key_len as usize)?))
    })();
    let (expires, key) = rest.ok_or(RecordError::Malformed { kind })?;
    if let Some((_, kind)) = collection {
        return Ok(Record::Collection { db, slot, key, kind: *kind, items: body.0, expires });
    }
    let modified = flags & FLAG_MODIFIED != 0;
    Ok(Record::Set { db, slot, key, value: body.0, expires, modified })
}
