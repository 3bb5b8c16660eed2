//! Encodes stored entries as RDB entries, in the plain encodings that every Redis reads.
//!
//! The header and checksum of a file are added by `dataplane::rdb`.

#![forbid(unsafe_code)]

use crate::ids::DbId;

use super::{End, Hash, StoredCollection, StoredEntry, View};

const EXPIRES_MS: u8 = 0xFC;
const SELECT_DB: u8 = 0xFE;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
/// Valkey's hash with an expiry time behind each field.
const HASH_EXPIRING: u8 = 22;

#[derive(Debug, Default)]
pub(super) struct Encoder {
    out: Vec<u8>,
    selected: Option<DbId>,
}

impl Encoder {
    pub(super) fn len(&self) -> usize {
        self.out.len()
    }

    /// Takes the encoded entries. Those of other shards may follow, so the next entry selects its
    /// database again.
    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(self).out
    }

    /// Encodes `entry` as a key of the database `db`.
    pub(super) fn add(&mut self, db: DbId, entry: &StoredEntry<'_>) {
        if self.selected.replace(db) != Some(db) {
            self.out.push(SELECT_DB);
            self.length(db.0.into());
        }
        if let Some(at) = entry.expires {
            self.out.push(EXPIRES_MS);
            self.out.extend_from_slice(&at.0.to_le_bytes());
        }
        let key = entry.key.bytes();
        match entry.collection {
            None => {
                self.head(STRING, key, entry.value.bytes().len());
                self.out.extend_from_slice(entry.value.bytes());
            }
            Some(StoredCollection::List(list)) => {
                self.head(LIST, key, list.len());
                list.walk(0..list.len(), End::Left, |element| {
                    self.string(element);
                    true
                });
            }
            Some(StoredCollection::Set(set)) => {
                self.head(SET, key, set.len());
                set.walk(|member| {
                    self.string(member);
                    true
                });
            }
            Some(StoredCollection::SortedSet(set)) => {
                self.head(SORTED_SET, key, set.len());
                set.walk(0..set.len(), false, |member, score| {
                    self.string(member);
                    self.out.extend_from_slice(&score.to_le_bytes());
                    true
                });
            }
            Some(StoredCollection::Hash(hash)) => self.hash(key, hash),
        }
    }

    fn hash(&mut self, key: &[u8], hash: View<'_, Hash>) {
        let mut has_expiries = false;
        hash.walk_expiries(|_, _| has_expiries = true);
        self.head(if has_expiries { HASH_EXPIRING } else { HASH }, key, hash.len());
        hash.walk(|field, value| {
            self.string(field);
            self.string(value);
            if has_expiries {
                let at = hash.expiry(field).flatten().map_or(-1, |at| at.0 as i64);
                self.out.extend_from_slice(&at.to_le_bytes());
            }
        });
    }

    fn head(&mut self, kind: u8, key: &[u8], len: usize) {
        self.out.push(kind);
        self.string(key);
        self.length(len);
    }

    fn string(&mut self, bytes: &[u8]) {
        self.length(bytes.len());
        self.out.extend_from_slice(bytes);
    }

    fn length(&mut self, len: usize) {
        match u32::try_from(len) {
            Ok(len @ 0..0x40) => self.out.push(len as u8),
            Ok(len @ 0..0x4000) => self.out.extend((len as u16 | 0x4000).to_be_bytes()),
            Ok(len) => self.out.extend([0x80].into_iter().chain(len.to_be_bytes())),
            Err(_) => self.out.extend([0x81].into_iter().chain((len as u64).to_be_bytes())),
        }
    }
}
