//! Encodes stored entries as RDB entries, in the plain encodings that every Redis reads.
//!
//! The header and checksum of a file are added by [`crate::rdb::Envelope`].

#![forbid(unsafe_code)]

use base::ids::DbId;

use crate::rdb::put_json;
use crate::rdb::put_meta;
use crate::rdb::{kind, mark, put_length, put_sketch, put_stream, put_string, seal_payload};
use crate::store::{End, StoredCollection, StoredEntry};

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
        self.out[kind_at] = put_value(&mut self.out, entry, kind::STREAM_2);
    }
}

impl StoredEntry<'_> {
    /// The value as DUMP returns it.
    pub fn dump_payload(&self) -> Vec<u8> {
        let mut payload = vec![0];
        payload[0] = put_value(&mut payload, self, kind::STREAM_3);
        seal_payload(payload)
    }
}

/// Appends the value of `entry` and returns its RDB type.
fn put_value(out: &mut Vec<u8>, entry: &StoredEntry<'_>, stream_kind: u8) -> u8 {
    match entry.collection {
        None => {
            put_string(out, entry.value.bytes());
            kind::STRING
        }
        Some(StoredCollection::List(list)) => {
            put_length(out, list.len() as u64);
            list.walk(0..list.len(), End::Left, |element| {
                put_string(out, element);
                true
            });
            kind::LIST
        }
        Some(StoredCollection::Set(set)) => {
            put_length(out, set.len() as u64);
            set.walk(|member| {
                put_string(out, member);
                true
            });
            kind::SET
        }
        Some(StoredCollection::SortedSet(set)) => {
            put_length(out, set.len() as u64);
            set.walk(0..set.len(), false, |member, score| {
                put_string(out, member);
                out.extend_from_slice(&score.to_le_bytes());
                true
            });
            kind::SORTED_SET
        }
        Some(StoredCollection::Hash(hash)) => {
            let mut has_expiries = false;
            hash.walk_expiries(|_, _| has_expiries = true);
            put_length(out, hash.len() as u64);
            hash.walk(|field, value| {
                put_string(out, field);
                put_string(out, value);
                if has_expiries {
                    let at = hash.expiry(field).flatten().map_or(-1, |at| at.0 as i64);
                    out.extend_from_slice(&at.to_le_bytes());
                }
            });
            if has_expiries { kind::HASH_EXPIRING } else { kind::HASH }
        }
        Some(StoredCollection::Sketch(sketch, buffer)) => {
            put_sketch(out, sketch, buffer);
            kind::MODULE
        }
        Some(StoredCollection::Json(document)) => {
            put_json(out, document.root());
            kind::MODULE
        }
        Some(StoredCollection::Stream(view)) => {
            put_stream(out, view.stream(), stream_kind);
            stream_kind
        }
    }
}
