//! Encodes stored entries as RDB entries, in the plain encodings that every Redis reads.
//!
//! The header and checksum of a file are added by [`crate::rdb::Envelope`].

#![forbid(unsafe_code)]

use base::ids::DbId;

use crate::rdb::put_json;
use crate::rdb::put_meta;
use crate::rdb::{kind, mark, put_length, put_sketch_part, put_string, seal_payload};
use crate::rdb::{put_stream_nodes, put_stream_trailer};
use crate::store::{End, Hash, StoredCollection, StoredEntry, View};

/// Items of a hash or set that are encoded between two checks of a part's size.
const SCAN_ITEMS: usize = 8;

/// Where the encoding of a value continues: a byte offset, a rank, a scan cursor or a stream node.
/// It is valid while the value is unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position(u64);

#[derive(Debug, Default)]
pub(in crate::store) struct Encoder {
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
        std::mem::take(self).out
    }

    /// Encodes a library of functions.
    pub(in crate::store) fn add_library(&mut self, code: &[u8]) {
        self.out.push(mark::FUNCTION);
        put_string(&mut self.out, code);
    }

    /// Encodes `entry` as a key of the database `db`.
    pub(in crate::store) fn add(&mut self, db: DbId, entry: &StoredEntry<'_>) {
        self.begin(db, entry);
        put_part(&mut self.out, entry, Position::default(), usize::MAX);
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
        let is_complete = put_part(&mut self.out, entry, Position::default(), max_bytes).is_none();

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
        self.out[kind_at] = put_head(&mut self.out, entry, kind::STREAM_2);
    }
}

impl StoredEntry<'_> {
    /// The value as DUMP returns it.
    pub fn dump_payload(&self) -> Vec<u8> {
        let mut payload = vec![0];
        payload[0] = put_head(&mut payload, self, kind::STREAM_3);
        put_items(&mut payload, self, Position::default(), usize::MAX, kind::STREAM_3);
        seal_payload(payload)
    }
}

/// Appends the number of items or bytes of a value, and returns its RDB type.
fn put_head(out: &mut Vec<u8>, entry: &StoredEntry<'_>, stream_kind: u8) -> u8 {
    let (len, kind) = match entry.collection {
        None => (entry.value.bytes().len(), kind::STRING),
        Some(StoredCollection::List(list)) => (list.len(), kind::LIST),
        Some(StoredCollection::Set(set)) => (set.len(), kind::SET),
        Some(StoredCollection::SortedSet(set)) => (set.len(), kind::SORTED_SET),
        Some(StoredCollection::Hash(hash)) if hash.has_expiring() => {
            (hash.len(), kind::HASH_EXPIRING)
        }
        Some(StoredCollection::Hash(hash)) => (hash.len(), kind::HASH),
        Some(StoredCollection::Stream(view)) => (view.stream().entries.blocks().len(), stream_kind),
        Some(StoredCollection::Sketch(..) | StoredCollection::Json(_)) => return kind::MODULE,
    };

    put_length(out, len as u64);
    kind
}

/// Appends about `max_bytes` of a value for an RDB file. Returns where to continue, or `None` at the
/// value's end. JSON documents are never divided.
pub(super) fn put_part(
    out: &mut Vec<u8>,
    entry: &StoredEntry<'_>,
    from: Position,
    max_bytes: usize,
) -> Option<Position> {
    let max_len = out.len().saturating_add(max_bytes);

    put_items(out, entry, from, max_len, kind::STREAM_2)
}

/// Appends the items of a value until `out` has `max_len` bytes.
fn put_items(
    out: &mut Vec<u8>,
    entry: &StoredEntry<'_>,
    from: Position,
    max_len: usize,
    stream_kind: u8,
) -> Option<Position> {
    let mut index = from.0 as usize;

    let len = match entry.collection {
        None => {
            let bytes = entry.value.bytes();
            let count = (bytes.len() - index).min(max_len - out.len());
            out.extend_from_slice(&bytes[index..][..count]);
            index += count;
            bytes.len()
        }
        Some(StoredCollection::List(list)) => {
            list.walk(index..list.len(), End::Left, |element| {
                put_string(out, element);
                index += 1;
                out.len() < max_len
            });
            list.len()
        }
        Some(StoredCollection::SortedSet(set)) => {
            set.walk(index..set.len(), false, |member, score| {
                put_string(out, member);
                out.extend_from_slice(&score.to_le_bytes());
                index += 1;
                out.len() < max_len
            });
            set.len()
        }
        Some(StoredCollection::Set(set)) => {
            return put_scanned(out, from, max_len, |out, cursor| {
                set.scan(cursor, SCAN_ITEMS, |member| put_string(out, member))
            });
        }
        Some(StoredCollection::Hash(hash)) => {
            return put_scanned(out, from, max_len, |out, cursor| put_fields(out, hash, cursor));
        }
        Some(StoredCollection::Stream(view)) => {
            let next = put_stream_nodes(out, view.stream(), index, max_len);
            if next.is_none() {
                put_stream_trailer(out, view.stream(), stream_kind);
            }
            return next.map(|node| Position(node as u64));
        }
        Some(StoredCollection::Sketch(sketch, buffer)) => {
            let next = put_sketch_part(out, sketch, buffer, index, max_len);
            return next.map(|offset| Position(offset as u64));
        }
        Some(StoredCollection::Json(document)) => {
            put_json(out, document.root());
            return None;
        }
    };

    (index < len).then_some(Position(index as u64))
}

/// Calls `scan`, which appends some items and returns the next cursor, until `out` has `max_len` bytes.
fn put_scanned(
    out: &mut Vec<u8>,
    from: Position,
    max_len: usize,
    scan: impl Fn(&mut Vec<u8>, u64) -> u64,
) -> Option<Position> {
    let mut cursor = scan(out, from.0);
    while cursor != 0 && out.len() < max_len {
        cursor = scan(out, cursor);
    }

    (cursor != 0).then_some(Position(cursor))
}

fn put_fields(out: &mut Vec<u8>, hash: View<'_, Hash>, cursor: u64) -> u64 {
    hash.scan(cursor, SCAN_ITEMS, |field, value| {
        put_string(out, field);
        put_string(out, value);

        if hash.has_expiring() {
            let at = hash.expiry(field).flatten().map_or(-1, |at| at.0 as i64);
            out.extend_from_slice(&at.to_le_bytes());
        }
    })
}
