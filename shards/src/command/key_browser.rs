//! Reads keys for the web console's key browser, in steps of bounded work. It has no side effects:
//! it expires no key, and does not update the access statistics used for eviction.

#![forbid(unsafe_code)]

use store::glob::GlobMatcher;
use store::{Document, End, EntryInfo, Hash, Kind, List, ScanCursor, ScanRange, Set, SortedSet};

use super::{Availability, Shard};
use crate::ids::DbId;
use crate::time::Now;

/// Number of keys that the web console's key browser scans per step.
const KEYS_PER_STEP: usize = 256;
/// Maximum number of pattern bytes examined when matching one key against the glob pattern. A key
/// that needs more counts as not matching.
const MATCH_WORK: usize = 4_096;
/// Maximum length of a key in a listing. Longer keys are truncated.
pub(super) const MAX_KEY_BYTES: usize = 1_024;
/// Maximum number of elements in the preview of a collection.
const MAX_ELEMENTS: usize = 100;
/// Maximum length of a previewed string.
const MAX_STRING_BYTES: usize = 16 << 10;
/// Maximum memory of a JSON document that is serialized for a preview.
const MAX_DOCUMENT_BYTES: usize = 64 << 10;
/// Maximum length of a previewed element of a collection.
const MAX_ELEMENT_BYTES: usize = 256;

/// A request from the web console to list or preview the keys of one shard.
#[derive(Clone, Debug)]
pub enum KeyQuery {
    /// Lists the next batch of keys that match a glob pattern. Only the shard that owns the
    /// cursor's hash slot returns any.
    Scan {
        /// The position of the scan; 0 at its start.
        cursor: u64,
        /// The glob pattern.
        pattern: Vec<u8>,
        /// The minimum size in bytes of the keys to list.
        min_bytes: usize,
    },
    /// Reads the start of a key's value, if the shard holds the key.
    Value(Vec<u8>),
}

/// A key and its metadata.
#[derive(Clone, Debug)]
pub struct KeyInfo {
    /// The key, or the start of a long one.
    pub key: Vec<u8>,
    /// The key's type, expiry and size.
    pub entry: EntryInfo,
}

/// The beginning of a key's value, as the web console shows it.
#[derive(Clone, Debug, Default)]
pub struct ValuePreview {
    /// The first elements, each with its field or member name, if it has one.
    pub elements: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether `elements` lacks a part of the value.
    pub is_truncated: bool,
}

/// A shard's response to a [`KeyQuery`].
#[derive(Clone, Debug, Default)]
pub struct KeyReport {
    /// The keys that were found.
    pub keys: Vec<KeyInfo>,
    /// The number of keys that a scan has visited.
    pub scanned: usize,
    /// The cursor that continues the scan, or 0 at its end. `None` if another shard owns the hash
    /// slot of the requested cursor.
    pub cursor: Option<u64>,
    /// The preview of the requested key's value.
    pub value: ValuePreview,
    /// Whether the shard is still loading its keys, and so has not run the query.
    pub is_loading: bool,
}

impl ValuePreview {
    fn push(&mut self, label: &[u8], element: &[u8], max_bytes: usize) -> bool {
        let has_room = self.elements.len() < MAX_ELEMENTS;
        self.is_truncated |= !has_room || label.len().max(element.len()) > max_bytes;
        if has_room {
            let start = |bytes: &[u8]| bytes[..bytes.len().min(max_bytes)].to_vec();
            self.elements.push((start(label), start(element)));
        }
        has_room
    }
}

impl Shard {
    /// Lists keys or previews a value on this shard, for the web console's key browser.
    pub fn browse_keys(
        &mut self,
        db: DbId,
        query: &KeyQuery,
        is_replica: bool,
        now: Now,
    ) -> KeyReport {
        // A replica that serves no clients is marked as loading, although it has its keys.
        let has_copy = is_replica && !self.store.is_all_hidden();
        let is_loading = self.availability == Availability::Loading && !has_copy;
        if is_loading || db.0 >= self.store.databases() {
            return KeyReport { cursor: Some(0), is_loading, ..KeyReport::default() };
        }
        match query {
            KeyQuery::Scan { cursor, pattern, min_bytes } => {
                self.scan_keys(db, ScanCursor(*cursor), (pattern, *min_bytes), now)
            }
            KeyQuery::Value(key) => {
                let Some(info) = self.key_info(db, key, now) else { return KeyReport::default() };
                // At the time 0 no key or field is due, so reading removes none.
                let value = self.preview(db, key, &info.entry, Now { wall_us: 0, ..now });
                KeyReport { keys: vec![info], value, ..KeyReport::default() }
            }
        }
    }

    fn key_info(&self, db: DbId, key: &[u8], now: Now) -> Option<KeyInfo> {
        let entry = self.store.peek_entry(db, self.hasher.key(key), now)?;
        Some(KeyInfo { key: key[..key.len().min(MAX_KEY_BYTES)].into(), entry })
    }

    fn scan_keys(
        &self,
        db: DbId,
        from: ScanCursor,
        (pattern, min_bytes): (&[u8], usize),
        now: Now,
    ) -> KeyReport {
        let slots = self.partition.slots(self.id);
        match from.slot() {
            Some(slot) if slots.contains(&slot) => {}
            Some(_) => return KeyReport::default(),
            None => return KeyReport { cursor: Some(0), ..KeyReport::default() },
        }
        let (range, mut keys) =
            (ScanRange { from, last: *slots.end(), expired: false }, Vec::new());
        let (next, scanned) =
            self.store.scan(db, range, KEYS_PER_STEP, KEYS_PER_STEP, now, &mut |key, _| {
                let (key, mut work) = (key.bytes(), MATCH_WORK);
                if GlobMatcher::default().resume(pattern, key, false, &mut work) == Some(true) {
                    keys.extend(
                        self.key_info(db, key, now).filter(|it| it.entry.bytes >= min_bytes),
                    );
                }
            });
        KeyReport { keys, scanned, cursor: Some(next.0), ..KeyReport::default() }
    }

    fn preview(&mut self, db: DbId, key: &[u8], entry: &EntryInfo, now: Now) -> ValuePreview {
        let EntryInfo { kind, bytes, .. } = *entry;
        let (store, key) = (&mut self.store, self.hasher.key(key));
        let mut preview = ValuePreview::default();
        let mut push = |label: &[u8], element: &[u8]| {
            let max = if matches!(kind, Kind::String | Kind::Json) {
                MAX_STRING_BYTES
            } else {
                MAX_ELEMENT_BYTES
            };
            preview.push(label, element, max)
        };
        let mut is_partial = false;
        match kind {
            Kind::String => {
                if let Ok(Some(value)) = store.get(db, key, now, false) {
                    push(b"", value.bytes());
                }
            }
            Kind::List => {
                if let Ok(Some(list)) = store.read::<List>(db, key, now, false) {
                    list.walk(0..list.len(), End::Left, |element| push(b"", element));
                }
            }
            Kind::Set => {
                if let Ok(Some(set)) = store.read::<Set>(db, key, now, false) {
                    set.walk(|member| push(b"", member));
                }
            }
            Kind::SortedSet => {
                if let Ok(Some(set)) = store.read::<SortedSet>(db, key, now, false) {
                    set.walk(0..set.len(), false, |name, score| {
                        push(name, score.to_string().as_bytes())
                    });
                }
            }
            Kind::Hash => {
                if let Ok(Some(hash)) = store.read::<Hash>(db, key, now, false) {
                    is_partial =
                        hash.scan(0, MAX_ELEMENTS, |field, value| _ = push(field, value)) != 0;
                }
            }
            Kind::Json if bytes <= MAX_DOCUMENT_BYTES => {
                if let Ok(Some(json)) = store.read::<Document>(db, key, now, false) {
                    push(b"", &json.document().root().to_text());
                }
            }
            Kind::Stream | Kind::Bloom | Kind::CountMin | Kind::Json => is_partial = true,
        }
        preview.is_truncated |= is_partial;
        preview
    }
}
