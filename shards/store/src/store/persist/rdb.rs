//! Encodes stored entries as RDB entries, in the plain encodings that every Redis reads.
//!
//! The header and checksum of a file are added by [`crate::rdb::Envelope`].

#![forbid(unsafe_code)]

use std::ops::ControlFlow;

use base::ids::DbId;

use crate::rdb::{Dialect, put_meta};
use crate::rdb::{JsonCursor, put_json_part};
use crate::rdb::{PartWriter, StreamCursor, put_stream_part};
use crate::rdb::{kind, mark, put_length, put_sketch_part, put_string, seal_payload};
use crate::store::{End, Hash, List, SortedSet, StoredCollection, StoredEntry, View};

/// Items of a hash or set that share a scan cursor, and that a part which ends among them repeats.
const SCAN_ITEMS: usize = 8;

/// Where the encoding of a value continues. It is valid while the value is unchanged.
#[derive(Clone, Debug, Default)]
pub(super) struct ValueCursor {
    /// A rank, a scan cursor, or an offset in a sketch.
    item: u64,
    /// Bytes of the next item that are written already.
    written: usize,
    stream: StreamCursor,
    json: JsonCursor,
}

/// The encodings of the types that have several.
#[derive(Clone, Copy, Debug)]
struct Format {
    stream_kind: u8,
    dialect: Dialect,
}

impl Format {
    const PAYLOAD: Self = Self { stream_kind: kind::STREAM_3, dialect: Dialect::Valkey };

    fn of_file(dialect: Dialect) -> Self {
        Self { stream_kind: kind::STREAM_2, dialect }
    }
}

#[derive(Debug, Default)]
pub(in crate::store) struct Encoder {
    pub(super) dialect: Dialect,
    out: Vec<u8>,
    selected: Option<DbId>,
}

impl Encoder {
    pub(in crate::store) fn len(&self) -> usize {
        self.out.len()
    }

    /// Takes the RDB entries encoded so far. In the file, entries of other shards may follow them,
    /// so the next entry will start with a SELECTDB opcode again.
    pub(in crate::store) fn take(&mut self) -> Vec<u8> {
        self.selected = None;
        std::mem::take(&mut self.out)
    }

    /// Encodes a library of functions.
    pub(in crate::store) fn add_library(&mut self, code: &[u8]) {
        self.out.push(mark::FUNCTION);
        put_string(&mut self.out, code);
    }

    /// Encodes `entry` unless its value takes more than about `max_bytes`. Returns whether it did.
    pub(super) fn add_small(
        &mut self,
        db: DbId,
        entry: &StoredEntry<'_>,
        max_bytes: usize,
    ) -> bool {
        let len = self.out.len();
        let selected = self.selected;

        self.begin(db, entry);
        let is_complete =
            put_part(&mut self.out, entry, self.dialect, ValueCursor::default(), max_bytes)
                .is_none();

        if !is_complete {
            self.out.truncate(len);
            self.selected = selected;
        }
        is_complete
    }

    /// Encodes `entry` up to the first item of its value. The parts from [`put_part`] must follow.
    pub(super) fn begin(&mut self, db: DbId, entry: &StoredEntry<'_>) {
        if self.selected.replace(db) != Some(db) {
            self.out.push(mark::DATABASE);
            put_length(&mut self.out, db.0.into());
        }
        put_meta(&mut self.out, entry.meta);
        if let Some(at) = entry.expires {
            self.out.push(mark::EXPIRES_MS);
            self.out.extend_from_slice(&at.0.to_le_bytes());
        }
        let kind_at = self.out.len();
        self.out.push(0);
        put_string(&mut self.out, entry.key.bytes());
        self.out[kind_at] = put_head(&mut self.out, entry, Format::of_file(self.dialect));
    }
}

impl StoredEntry<'_> {
    /// The value as DUMP returns it.
    pub fn dump_payload(&self) -> Vec<u8> {
        let mut payload = vec![0];
        payload[0] = put_head(&mut payload, self, Format::PAYLOAD);
        put_items(&mut payload, self, ValueCursor::default(), usize::MAX, Format::PAYLOAD);
        seal_payload(payload)
    }
}

/// Appends the number of items or bytes of a value, and returns its RDB type.
fn put_head(out: &mut Vec<u8>, entry: &StoredEntry<'_>, format: Format) -> u8 {
    let (len, kind) = match entry.collection {
        None => (entry.value.bytes().len(), kind::STRING),
        Some(StoredCollection::List(list)) => (list.len(), kind::LIST),
        Some(StoredCollection::Set(set)) => (set.len(), kind::SET),
        Some(StoredCollection::SortedSet(set)) => (set.len(), kind::SORTED_SET),
        Some(StoredCollection::Hash(hash)) => match (hash.first_expiry(), format.dialect) {
            (None, _) => (hash.len(), kind::HASH),
            (Some(_), Dialect::Valkey) => (hash.len(), kind::HASH_EXPIRING),
            (Some(first), Dialect::Redis) => {
                out.extend_from_slice(&first.0.to_le_bytes());
                (hash.len(), kind::HASH_EXPIRING_REDIS)
            }
        },
        Some(StoredCollection::Stream(view)) => {
            (view.stream().entries.blocks().len(), format.stream_kind)
        }
        Some(StoredCollection::Sketch(..) | StoredCollection::Json(_)) => return kind::MODULE,
    };

    put_length(out, len as u64);
    kind
}

/// Appends about `max_bytes` of a value for an RDB file. Returns where to continue, or `None` at the
/// value's end.
pub(super) fn put_part(
    out: &mut Vec<u8>,
    entry: &StoredEntry<'_>,
    dialect: Dialect,
    from: ValueCursor,
    max_bytes: usize,
) -> Option<ValueCursor> {
    let max_len = out.len().saturating_add(max_bytes);

    put_items(out, entry, from, max_len, Format::of_file(dialect))
}

/// Appends the items of a value until `out` has `max_len` bytes.
fn put_items(
    out: &mut Vec<u8>,
    entry: &StoredEntry<'_>,
    mut position: ValueCursor,
    max_len: usize,
    format: Format,
) -> Option<ValueCursor> {
    let from = position.item;
    let mut part = PartWriter::new(out, max_len, position.written);

    position.item = match entry.collection {
        None => {
            part.bytes(entry.value.bytes());
            part.end_unit(|| 0).break_value()?
        }
        Some(StoredCollection::List(list)) => put_list(&mut part, list, from).break_value()?,
        Some(StoredCollection::SortedSet(set)) => {
            put_sorted_set(&mut part, set, from).break_value()?
        }
        Some(StoredCollection::Set(set)) => put_scanned(&mut part, from, |part, cursor| {
            set.scan(cursor, SCAN_ITEMS, |member| part.string(&member))
        })
        .break_value()?,
        Some(StoredCollection::Hash(hash)) => put_scanned(&mut part, from, |part, cursor| {
            put_fields(part, hash, format.dialect, cursor)
        })
        .break_value()?,
        Some(StoredCollection::Stream(view)) => {
            let first = std::mem::take(&mut position.stream);
            position.stream = put_stream_part(&mut part, view.stream(), format.stream_kind, first)
                .break_value()?;
            from
        }
        Some(StoredCollection::Sketch(sketch, buffer)) => {
            position.item = put_sketch_part(out, sketch, buffer, from as usize, max_len)? as u64;
            return Some(position);
        }
        Some(StoredCollection::Json(document)) => {
            let is_complete = put_json_part(out, document.root(), &mut position.json, max_len);
            return (!is_complete).then_some(position);
        }
    };

    position.written = part.written();
    Some(position)
}

/// Appends the elements from the rank `from` on. Breaks with the rank of an unfinished one.
fn put_list(out: &mut PartWriter<'_>, list: View<'_, List>, from: u64) -> ControlFlow<u64> {
    let mut rank = from;
    let mut result = ControlFlow::Continue(());

    list.walk(from as usize..list.len(), End::Left, |element| {
        out.string(element);
        result = out.end_unit(|| rank);
        rank += 1;
        result.is_continue()
    });
    result
}

/// Appends the members from the rank `from` on. Breaks with the rank of an unfinished one.
fn put_sorted_set(
    out: &mut PartWriter<'_>,
    set: View<'_, SortedSet>,
    from: u64,
) -> ControlFlow<u64> {
    let mut rank = from;
    let mut result = ControlFlow::Continue(());

    set.walk(from as usize..set.len(), false, |member, score| {
        out.string(member);
        out.bytes(&score.to_le_bytes());
        result = out.end_unit(|| rank);
        rank += 1;
        result.is_continue()
    });
    result
}

/// Repeats `scan`, which appends some items and returns the next cursor. Breaks with the cursor of
/// unfinished items.
fn put_scanned(
    out: &mut PartWriter<'_>,
    mut cursor: u64,
    scan: impl Fn(&mut PartWriter<'_>, u64) -> u64,
) -> ControlFlow<u64> {
    loop {
        let next = scan(out, cursor);
        out.end_unit(|| cursor)?;

        if next == 0 {
            return ControlFlow::Continue(());
        }
        cursor = next;
    }
}

fn put_fields(
    out: &mut PartWriter<'_>,
    hash: View<'_, Hash>,
    dialect: Dialect,
    cursor: u64,
) -> u64 {
    let first_expiry = hash.first_expiry();

    hash.scan(cursor, SCAN_ITEMS, |field, value| {
        let expiry = || hash.expiry(field).flatten();

        // Redis stores each time relative to the earliest one, plus 1.
        if let (Some(first), Dialect::Redis) = (first_expiry, dialect) {
            out.length(expiry().map_or(0, |at| at.0 - first.0 + 1));
        }

        out.string(field);
        out.string(value);

        if first_expiry.is_some() && dialect == Dialect::Valkey {
            out.bytes(&expiry().map_or(-1, |at| at.0 as i64).to_le_bytes());
        }
    })
}
