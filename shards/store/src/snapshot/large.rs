//! Snapshots collections that are too large for one step.
//!
//! The large collections at one cursor, in all databases, are written a part per step. Changes made
//! between steps are appended too, so the chunk ends with the collections' current contents. If a
//! key is replaced meanwhile, writing starts over. A scan for another node treats long strings alike.
//!
//! ```text
//! one chunk = part | changes, part | changes, part | changes, expiry, small entries
//! ```

#![forbid(unsafe_code)]

use std::mem::take;

use base::ids::{DbId, SlotId};
use base::room::{self, Need};

use super::copy_claims::MAX_UNASKED_BYTES;
use super::walk::STEP_BYTES;
use super::write_pause::WritePause;
use crate::journal::{
    LONGEST_ELEMENT, LongString, Progress, Record, Recorder, Records, encode_change, encode_chunk,
    encode_string_chunk,
};
use crate::store::{Kind, LongStrings, ScanCursor, Store, StoredEntry};

/// The copies of a key's name that the writer and the recorder hold until the key is written.
const HELD_NAME_COPIES: usize = 3;
/// The size of a step, in copies of a long name: its record has as many bytes of items.
const STEP_NAME_COPIES: usize = 2;
/// Number of a large collection's items that a snapshot writes in its first step, before their
/// average size is known.
const FIRST_ITEMS: usize = 16;
/// Maximum items of a large collection that a snapshot writes per step: about 30 us.
const MAX_ITEMS: usize = 512;
/// Number of times that a snapshot tries to write a large collection over several steps while
/// clients change it. After that it writes the collection in one step, or pauses the writers, to
/// guarantee progress.
const MAX_ATTEMPTS: u32 = 8;

/// A snapshot's progress in writing large collections over several steps. It covers the keys at one
/// position of the key scan, since several keys can have the same scan cursor.
#[derive(Clone, Debug)]
pub(super) struct LargeCollectionWriter {
    at: ScanCursor,
    slot: SlotId,
    strings: LongStrings,
    keys: Vec<LargeKey>,
    /// Keys that already have records in this snapshot chunk, including keys whose writing was
    /// restarted.
    written: Vec<(DbId, Box<[u8]>)>,
    attempts: u32,
    items: usize,
    pause: Option<WritePause>,
}

#[derive(Clone, Debug)]
struct LargeKey {
    db: DbId,
    name: Box<[u8]>,
    kind: Kind,
    progress: Progress,
}

impl LargeKey {
    fn is(&self, db: DbId, name: &[u8]) -> bool {
        self.db == db && *self.name == *name
    }
}

impl LargeCollectionWriter {
    /// Creates a writer for the large collections whose keys have the scan cursor `at`. There must
    /// be at least one.
    pub(super) fn new(at: ScanCursor, slot: SlotId, strings: LongStrings) -> Self {
        let (keys, written) = (Vec::new(), Vec::new());
        Self { at, slot, strings, keys, written, attempts: 0, items: FIRST_ITEMS, pause: None }
    }

    pub(super) fn at(&self) -> ScanCursor {
        self.at
    }

    /// The bytes that the next step copies if it meets the longest element that the collections can have.
    pub(super) fn max_copied_bytes(&self, store: &Store) -> usize {
        let longest = LONGEST_ELEMENT.bytes();
        if longest <= MAX_UNASKED_BYTES {
            return longest;
        }

        let mut bytes = longest.min(self.value_bytes(store, LongStrings::Lent));
        let name_copies =
            STEP_NAME_COPIES + if self.keys.is_empty() { HELD_NAME_COPIES } else { 0 };
        store.large_values(self.at, self.next(), self.strings, &mut |entry| {
            bytes += name_copies * entry.key.bytes().len();
        });
        bytes
    }

    /// The bytes that writing the keys at the cursor copies.
    fn value_bytes(&self, store: &Store, strings: LongStrings) -> usize {
        let mut total = 0;
        store.weigh(self.at, self.next(), strings, &mut |_, bytes, _| total += bytes);
        total
    }

    /// Whether the rest is written in one step. Pauses the writers if that is due, but does not fit.
    fn finishes_at_once(&mut self, store: &Store) -> bool {
        // Commands that do not wait keep restarting the scan, so the others get their turn again.
        if self.attempts >= 2 * MAX_ATTEMPTS {
            self.attempts = 0;
            if let Some(pause) = self.pause.take() {
                pause.abandon();
            }
        }
        if self.attempts < MAX_ATTEMPTS {
            return false;
        }

        // The buffer moves while it grows.
        let has_room = room::claim(Need::Work, 2 * self.value_bytes(store, self.strings));
        if !has_room {
            self.pause.get_or_insert_with(|| WritePause).renew();
        }
        has_room
    }

    /// Writes the next part. After the last one, returns the number of keys at the cursor.
    ///
    /// # Errors
    /// Returns the slot if a multi-shard operation holds it.
    pub(super) fn step(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        records: &mut Records,
    ) -> Result<Option<u32>, SlotId> {
        if recorder.is_held(self.slot) {
            return Err(self.slot);
        }
        match recorder.followed_changes() {
            Some(changes) => self.add_changes(&changes, records.encoded()),
            None => self.begin(store, recorder),
        }

        let is_last_step = self.finishes_at_once(store);
        while let Some(number) = self.keys.iter().position(|key| key.progress != Progress::Done) {
            if !self.add_chunk(number, store, records.encoded()) {
                self.begin(store, recorder);
            }
            if !is_last_step {
                return Ok(None);
            }
        }
        let entries = self.add_rest(store, recorder, records);
        recorder.unfollow();
        Ok(Some(entries))
    }

    /// Starts or restarts writing the large collections at the current scan cursor into the
    /// snapshot.
    fn begin(&mut self, store: &Store, recorder: &mut Recorder) {
        self.attempts += 1;
        self.keys.clear();
        store.large_values(self.at, self.next(), self.strings, &mut |entry| {
            self.keys.push(LargeKey {
                db: entry.db,
                name: entry.key.bytes().into(),
                kind: kind_of(&entry),
                progress: Progress::NotStarted,
            });
        });
        let names = self.keys.iter().map(|key| (key.db, key.name.clone()));
        recorder.follow(self.slot, names.collect());
    }

    fn next(&self) -> ScanCursor {
        ScanCursor(self.at.0 + 1)
    }

    /// Appends the journal records of changes that clients have made to the collections since the
    /// snapshot's last step.
    fn add_changes(&mut self, mut changes: &[u8], out: &mut Vec<u8>) {
        while let Ok(Some(record)) = Record::next(&mut changes) {
            let Some((db, _, name)) = record.key() else { continue };
            if let Some(key) = self.keys.iter_mut().find(|key| key.is(db, name)) {
                key.progress = encode_change(&record, take(&mut key.progress), out);
            }
        }
    }

    /// Appends the next items of a collection. Returns `false` if the key's type has changed.
    fn add_chunk(&mut self, number: usize, store: &Store, out: &mut Vec<u8>) -> bool {
        let key = &mut self.keys[number];
        let hashed = store.hasher().key(&key.name);
        let Some(entry) = store.stored_entry(key.db, hashed) else {
            // The collection was emptied by incremental changes.
            key.progress = Progress::Done;
            return true;
        };
        if kind_of(&entry) != key.kind {
            return false;
        }
        if !self.written.iter().any(|(db, name)| key.is(*db, name)) {
            self.written.push((key.db, key.name.clone()));
        }

        // Each step repeats the name, so a long one makes the steps longer.
        let step_bytes = STEP_BYTES.max(key.name.len());

        let Some(collection) = entry.collection else {
            let string = LongString { db: key.db, slot: self.slot, key: &key.name };
            let progress = take(&mut key.progress);
            key.progress =
                encode_string_chunk(string, entry.value.bytes(), progress, step_bytes, out);
            return true;
        };

        // The next items may be much longer than the previous ones.
        let items = LONGEST_ELEMENT.affordable_items(self.items);

        let place = (key.db, self.slot, &*key.name);
        let before = out.len();
        key.progress = encode_chunk(place, &collection, take(&mut key.progress), items, out);

        let average = (out.len() - before).saturating_sub(key.name.len()) / items;
        let max_items = MAX_ITEMS * step_bytes.div_ceil(STEP_BYTES);
        self.items = (step_bytes / average.max(1)).clamp(1, max_items);
        true
    }

    /// Finishes the snapshot chunk: appends the large collections' expiry times, and the other keys
    /// that have the same scan cursor. Returns the number of keys.
    fn add_rest(&self, store: &Store, recorder: &mut Recorder, records: &mut Records) -> u32 {
        let is_large = |db, name: &[u8]| self.keys.iter().any(|key| key.is(db, name));
        let (slot, mut entries) = (self.slot, 0);
        for (db, key) in &self.written {
            let (db, key) = (*db, &**key);
            match store.stored_entry(db, store.hasher().key(key)) {
                None => records.push(&Record::Removed { db, slot, key }),
                Some(entry) if is_large(db, key) => {
                    records.push(&Record::Expiry { db, slot, key, expires: entry.expires });
                    if !entry.meta.is_empty() {
                        records.push(&Record::Meta { db, slot, key, meta: entry.meta });
                    }
                }
                Some(_) => {}
            }
        }
        store.export(self.at, self.next(), &mut |entry| {
            entries += 1;
            if !is_large(entry.db, entry.key.bytes()) {
                records.push_entry(&entry, recorder.lender());
            }
        });
        entries
    }
}

fn kind_of(entry: &StoredEntry<'_>) -> Kind {
    entry.collection.map_or(Kind::String, |collection| collection.kind())
}

#[cfg(test)]
mod tests;
