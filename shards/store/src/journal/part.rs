//! Journal encoding of collections: whole values and incremental changes.
//!
//! A whole collection is encoded as additions to an empty one, so a very large one can span several
//! records.
//!
//! ```text
//! string = u8 length, or 255 and a u32 from 255 bytes on | bytes
//! ```

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::time::{Now, UnixMs};

use super::record::{CollectionHead, begin, finish};
use super::{Bytes, LONGEST_ELEMENT, Record};
use crate::pace;
use crate::store::Document;
use crate::store::types::stream::{ExportCursor, StreamOp};
use crate::store::{
    Bloom, Change, CountMin, End, Expiry, Hash, Key, Kind, List, Refused, Set, SortedSet, Store,
    StoredCollection, Stream, export_sketch,
};

/// Size at which the journal record of a whole collection is ended, and the remaining items
/// continue in a new record.
const PIECE_BYTES: usize = 1 << 20;
/// Size up to which a record of a hash takes further changes of its kind.
const JOINED_BYTES: usize = 16 << 10;
/// Length of a key's name from which the changes of any collection share a record, until its items are
/// as long as the name.
const MIN_JOINED_NAME_BYTES: usize = 128;

/// The kind of an incremental change to a collection in a journal record. Each variant describes
/// how the record's payload items are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Part {
    /// Hash fields were set, without expiry. Each item is a field and a value, both strings.
    FieldsSet = 32,
    /// Hash fields were removed. Each item is a field name.
    FieldsRemoved = 33,
    /// Hash field expiries changed. Each item is a u64 Unix time in milliseconds (0 for none) and a
    /// field name.
    FieldsExpire = 34,
    /// List elements were prepended, one by one. Each item is an element.
    PushedLeft = 48,
    /// List elements were appended. Each item is an element.
    PushedRight = 49,
    /// A list element was inserted. The item is a u64 index and the element.
    Inserted = 50,
    /// A list element was replaced. The item is a u64 index and the new element.
    Replaced = 51,
    /// A range of list elements was removed. The item is the u64 first index and a u64 count.
    TakenOut = 52,
    /// Set members were added. Each item is a member.
    MembersAdded = 64,
    /// Set members were removed. Each item is a member.
    MembersRemoved = 65,
    /// Sorted set members were added or updated. Each item is an f64 score and a member.
    ScoresSet = 80,
    /// Sorted set members were removed. Each item is a member.
    ScoresRemoved = 81,
    /// A stream has changed. Each item describes one change, and starts with a tag for its kind.
    StreamChanged = 96,
    /// Bytes of a Bloom filter were written. Each item is a u32 offset and the bytes.
    BloomWritten = 97,
    /// Bytes of a Count-Min sketch were written. Each item is a u32 offset and the bytes.
    CountMinWritten = 98,
    /// A JSON document was edited. Each item describes one edit, and starts with a tag for its
    /// kind.
    JsonEdited = 99,
}

impl Part {
    const ALL: [Self; 16] = [
        Self::FieldsSet,
        Self::FieldsRemoved,
        Self::FieldsExpire,
        Self::PushedLeft,
        Self::PushedRight,
        Self::Inserted,
        Self::Replaced,
        Self::TakenOut,
        Self::MembersAdded,
        Self::MembersRemoved,
        Self::ScoresSet,
        Self::ScoresRemoved,
        Self::StreamChanged,
        Self::BloomWritten,
        Self::CountMinWritten,
        Self::JsonEdited,
    ];

    /// Decodes a record kind byte.
    pub(super) fn numbered(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|part| *part as u8 == number)
    }

    /// The record kind whose item encoding is also used to store a whole collection of type `kind`,
    /// such as `FieldsSet` for a hash. `None` for strings.
    pub(super) fn of_whole(kind: Kind) -> Option<Self> {
        match kind {
            Kind::Hash => Some(Self::FieldsSet),
            Kind::List => Some(Self::PushedRight),
            Kind::Set => Some(Self::MembersAdded),
            Kind::SortedSet => Some(Self::ScoresSet),
            Kind::Stream => Some(Self::StreamChanged),
            Kind::Bloom => Some(Self::BloomWritten),
            Kind::CountMin => Some(Self::CountMinWritten),
            Kind::Json => Some(Self::JsonEdited),
            Kind::String => None,
        }
    }
}

/// Appends a length-prefixed string to the payload of a journal record.
pub fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    put_prefixed(out, string, |len| LONGEST_ELEMENT.note(len));
}

/// Like [`put_string`], for a string that is no element of a collection.
pub fn put_message(out: &mut Vec<u8>, message: &[u8]) {
    put_prefixed(out, message, drop);
}

#[inline(always)]
fn put_prefixed(out: &mut Vec<u8>, string: &[u8], on_long: impl FnOnce(usize)) {
    match u8::try_from(string.len()) {
        Ok(len) if len != u8::MAX => out.push(len),
        _ => {
            on_long(string.len());
            out.push(u8::MAX);
            out.extend_from_slice(&(string.len() as u32).to_le_bytes());
        }
    }
    pace::extend(out, string);
}

/// The number of bytes that [`put_string`] appends.
pub(crate) fn string_bytes(string: &[u8]) -> usize {
    string.len() + if string.len() < usize::from(u8::MAX) { 1 } else { 5 }
}

/// Decodes the next length-prefixed string from the payload of a journal record.
pub fn take_string<'a>(items: &mut Bytes<'a>) -> Option<&'a [u8]> {
    take_prefixed(items, |len| LONGEST_ELEMENT.note(len))
}

/// Decodes the next string of [`put_message`].
pub fn take_message<'a>(items: &mut Bytes<'a>) -> Option<&'a [u8]> {
    take_prefixed(items, drop)
}

#[inline(always)]
fn take_prefixed<'a>(items: &mut Bytes<'a>, on_long: impl FnOnce(usize)) -> Option<&'a [u8]> {
    match items.u8()? {
        u8::MAX => {
            let len = items.u32()? as usize;
            items.take(len).inspect(|_| on_long(len))
        }
        short => items.take(short.into()),
    }
}

/// Counts the length-prefixed strings in the payload of a journal record.
pub(super) fn count_strings(items: &[u8]) -> usize {
    let mut items = Bytes(items);
    std::iter::from_fn(|| take_string(&mut items)).count()
}

/// Encodes the incremental changes to one key's collection as journal records.
pub(crate) struct PartLog<'a> {
    pub(crate) out: &'a mut Vec<u8>,
    pub(crate) db: DbId,
    pub(crate) slot: SlotId,
    pub(crate) key: &'a [u8],
    /// Counter of the changed fields, members or elements.
    pub(crate) changes: &'a mut u64,
    /// The previous record of the collection, if any.
    pub(crate) last: Option<LastRecord>,
}

/// The latest record of a [`PartLog`].
#[derive(Clone, Copy)]
pub(crate) struct LastRecord {
    part: Part,
    /// Its offset in the output.
    start: usize,
}

impl PartLog<'_> {
    /// Appends one change, whose items `write` encodes.
    pub(crate) fn note(&mut self, part: Part, write: impl FnOnce(&mut Vec<u8>)) {
        // Setting a field and then its expiry counts as one change.
        let continues =
            part == Part::FieldsExpire && self.last.is_some_and(|it| it.part == Part::FieldsSet);
        *self.changes += u64::from(!continues);

        pace::keep_room(self.out);
        let start = match self.last {
            Some(last) if self.may_join(last, part) => last.start,
            _ => begin(self.out, part, self.db, self.slot, self.key),
        };
        self.last = Some(LastRecord { part, start });

        write(self.out);
        finish(self.out, start);
    }

    /// Undoes the latest change, before which the output had `len` bytes.
    pub(crate) fn undo(&mut self, len: usize) {
        self.out.truncate(len);

        // A change that has joined a record has also raised the length in its header.
        if let Some(last) = self.last.take().filter(|last| last.start < len) {
            finish(self.out, last.start);
        }
    }

    /// The fields of one command share a record, since a replay repacks a small hash for each record.
    /// So do the changes of a key with a long name, which each record repeats.
    fn may_join(&self, last: LastRecord, part: Part) -> bool {
        let record_bytes = self.out.len() - last.start;
        let is_of_hash = matches!(part, Part::FieldsSet | Part::FieldsRemoved | Part::FieldsExpire);
        let is_mostly_name =
            self.key.len() >= MIN_JOINED_NAME_BYTES && record_bytes < 2 * self.key.len();

        part == last.part && (is_of_hash && record_bytes < JOINED_BYTES || is_mostly_name)
    }
}

/// Appends the records of a whole collection: its contents, then its field expiries.
pub(super) fn encode_whole(
    head: &CollectionHead<'_>,
    collection: &StoredCollection<'_>,
    out: &mut Vec<u8>,
) {
    let CollectionHead { db, slot, key, kind, .. } = *head;
    let Some(part) = Part::of_whole(kind) else { return };
    let mut start = head.begin(out);
    let mut add = |write: &dyn Fn(&mut Vec<u8>)| {
        pace::item();
        pace::keep_room(out);

        if out.len() - start >= PIECE_BYTES.max(2 * key.len()) {
            finish(out, start);
            start = begin(out, part, db, slot, key);
        }
        write(out);
    };
    match collection {
        StoredCollection::Hash(hash) => hash.walk(|field, value| {
            add(&|out| {
                put_string(out, field);
                put_string(out, value);
            });
        }),
        StoredCollection::List(list) => list.walk(0..list.len(), End::Left, |element| {
            add(&|out| put_string(out, element));
            true
        }),
        StoredCollection::Set(set) => set.walk(|member| {
            add(&|out| put_string(out, member));
            true
        }),
        StoredCollection::SortedSet(set) => set.walk(0..set.len(), false, |member, score| {
            add(&|out| {
                out.extend_from_slice(&score.to_le_bytes());
                put_string(out, member);
            });
            true
        }),
        StoredCollection::Sketch(_, buffer) => _ = export_sketch(buffer, 0, usize::MAX, &mut add),
        StoredCollection::Json(document) => add(&|out| document.export(out)),
        StoredCollection::Stream(view) => {
            let start = ExportCursor::Start;
            view.stream().export(&start, usize::MAX, &mut |op| add(&|out| op.encode(out)));
        }
    }
    finish(out, start);
    if let StoredCollection::Hash(hash) = collection {
        let mut log = PartLog { out, db, slot, key, changes: &mut 0, last: None };
        hash.walk_expiries(|field, at| {
            log.note(Part::FieldsExpire, |out| {
                out.extend_from_slice(&at.0.to_le_bytes());
                put_string(out, field);
            });
        });
    }
}

/// Error from applying a change to a collection.
pub(super) enum ApplyError {
    /// The items are invalid, or the key holds another type.
    Malformed,
    Memory,
}

impl From<Refused> for ApplyError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::WrongKind => Self::Malformed,
            Refused::OutOfMemory => Self::Memory,
        }
    }
}

/// How strictly the list indexes in a replayed journal record are validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// All earlier changes were applied, so an index out of range is an error.
    Exact,
    /// Earlier changes may be lost, so indexes are clamped to the list's length.
    Nearest,
}

/// Applies a change record to a collection.
pub(super) fn apply(
    store: &mut Store,
    (db, key): (DbId, Key<'_>),
    part: Part,
    items: &[u8],
    fit: Fit,
    now: Now,
) -> Result<(), ApplyError> {
    let (packing, items) = (store.replay_packing, Bytes(items));
    let fits = match part {
        Part::FieldsSet | Part::FieldsRemoved | Part::FieldsExpire => {
            store.change(db, key, &packing, now, |hash| change_hash(hash, part, items))?
        }
        Part::PushedLeft | Part::PushedRight | Part::Inserted | Part::Replaced | Part::TakenOut => {
            store.change(db, key, &packing, now, |list| change_list(list, part, items, fit))?
        }
        Part::MembersAdded | Part::MembersRemoved => {
            store.change(db, key, &packing, now, |set| change_set(set, part, items))?
        }
        Part::ScoresSet | Part::ScoresRemoved => {
            store.change(db, key, &packing, now, |set| change_sorted_set(set, part, items))?
        }
        Part::BloomWritten => {
            store.change(db, key, &packing, now, |it: &mut Change<'_, Bloom>| it.replay(items))?
        }
        Part::CountMinWritten => {
            store
                .change(db, key, &packing, now, |it: &mut Change<'_, CountMin>| it.replay(items))?
        }
        Part::JsonEdited => {
            store
                .change(db, key, &packing, now, |it: &mut Change<'_, Document>| it.replay(items))?
        }
        Part::StreamChanged => {
            store.change(db, key, &packing, now, |stream| change_stream(stream, items))?
        }
    };
    fits.ok_or(ApplyError::Malformed)
}

/// Creates a hash from the first record of its whole value, whose fields are distinct.
pub(super) fn create_hash(
    store: &mut Store,
    db: DbId,
    key: Key<'_>,
    items: &[u8],
    now: Now,
) -> Result<(), ApplyError> {
    let packing = store.replay_packing;
    let fill = |hash: &mut Change<'_, Hash>| {
        hash.expect_bytes(items.len());
        change_hash(hash, Part::FieldsSet, Bytes(items))
    };

    store.change(db, key, &packing, now, fill)?.ok_or(ApplyError::Malformed)
}

fn change_hash(hash: &mut Change<'_, Hash>, part: Part, mut items: Bytes<'_>) -> Option<()> {
    while !items.0.is_empty() {
        match part {
            Part::FieldsSet => {
                let (field, value) = (take_string(&mut items)?, take_string(&mut items)?);
                hash.set(field, value, Expiry::Never);
            }
            Part::FieldsRemoved => {
                hash.remove(take_string(&mut items)?);
            }
            _ => {
                let (at, field) = (items.u64()?, take_string(&mut items)?);
                if hash.view().get(field).is_some() {
                    hash.set_expiry(field, (at != 0).then_some(UnixMs(at)));
                }
            }
        }
    }
    Some(())
}

fn change_list(
    list: &mut Change<'_, List>,
    part: Part,
    mut items: Bytes<'_>,
    fit: Fit,
) -> Option<()> {
    while !items.0.is_empty() {
        match part {
            Part::PushedLeft => list.push(End::Left, take_string(&mut items)?),
            Part::PushedRight => list.push(End::Right, take_string(&mut items)?),
            _ => {
                let len = list.view().len();
                let within = |rank: usize| if fit == Fit::Nearest { rank.min(len) } else { rank };
                let rank = within(usize::try_from(items.u64()?).ok()?);
                match part {
                    Part::Inserted if rank <= len => list.insert(rank, take_string(&mut items)?),
                    Part::Replaced if rank < len => list.set(rank, take_string(&mut items)?),
                    Part::TakenOut => {
                        let count = usize::try_from(items.u64()?).ok()?;
                        let end = within(rank.checked_add(count)?);
                        if end > len {
                            return None;
                        }
                        list.remove(rank..end);
                    }
                    Part::Replaced if fit == Fit::Nearest => drop(take_string(&mut items)?),
                    _ => return None,
                }
            }
        }
    }
    Some(())
}

fn change_stream(stream: &mut Change<'_, Stream>, mut items: Bytes<'_>) -> Option<()> {
    while !items.0.is_empty() {
        // A snapshot can have changes of entries that it has not written yet. They have no effect.
        stream.apply(StreamOp::decode(&mut items)?);
    }
    Some(())
}

fn change_set(set: &mut Change<'_, Set>, part: Part, mut items: Bytes<'_>) -> Option<()> {
    while !items.0.is_empty() {
        let member = take_string(&mut items)?;
        if part == Part::MembersAdded {
            set.add(member)
        } else {
            set.remove(member)
        };
    }
    Some(())
}

fn change_sorted_set(
    set: &mut Change<'_, SortedSet>,
    part: Part,
    mut items: Bytes<'_>,
) -> Option<()> {
    while !items.0.is_empty() {
        if part == Part::ScoresSet {
            let score = f64::from_bits(items.u64()?);
            let member = take_string(&mut items)?;
            set.set(member, Some(score).filter(|score| !score.is_nan())?);
        } else {
            set.remove(take_string(&mut items)?);
        }
    }
    Some(())
}

impl<'a> Record<'a> {
    /// Decodes all records in a buffer.
    #[cfg(test)]
    pub(super) fn all(mut bytes: &'a [u8]) -> Vec<Self> {
        let next = || Record::next(&mut bytes).expect("our own record");
        std::iter::from_fn(next).collect()
    }
}
