//! Turns changes of the store into journal records.
//!
//! The store itself records them, so no command or timer can omit one. Changes within collections
//! are recorded where they are made ([`crate::store::types::collections`]). Keys that other shards
//! own are recorded only while they are temporarily here for a multi-key command. Without a journal
//! or replicas, this costs one branch.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::time::UnixMs;

use crate::journal::{Part, Record, Recorder, SlotRange};
use crate::store::memory::slab::SlabPtr;
use crate::store::{Key, KeyHash, Store, Value};

impl Store {
    /// Starts journaling the store's changes through `recorder`. `slots` are the hash slots that
    /// this shard owns.
    pub fn record_changes(&mut self, recorder: Recorder, slots: SlotRange) {
        (self.recorder, self.own_slots) = (Some(Box::new(recorder)), slots);
    }

    /// The journal recorder, if there is one and this shard records the changes in `slot`.
    #[inline]
    pub(in crate::store) fn recorder_of(&mut self, slot: SlotId) -> Option<&mut Recorder> {
        let own = self.own_slots.contains(&slot);
        self.recorder.as_deref_mut().filter(|recorder| own || recorder.is_admitted(slot))
    }

    /// Journals a key's new value and expiry. For a string, the caller can pass both in `value` to
    /// save a lookup.
    #[inline]
    pub(in crate::store) fn note_set(
        &mut self,
        db: DbId,
        key: Key<'_>,
        value: Option<(&[u8], Option<UnixMs>)>,
    ) {
        let slot = key.at.slot;
        let Some(recorder) = self.recorder_of(slot) else { return };
        if let Some((value, expires)) = value {
            return recorder.record_string((db, slot), key.bytes, value, expires);
        }
        let mut recorder = self.recorder.take();
        if let (Some(recorder), Some(entry)) = (&mut recorder, self.stored_entry(db, key)) {
            recorder.record_entry(&entry);
        }
        self.recorder = recorder;
    }

    /// Records a partial write to a string.
    pub(in crate::store) fn note_written(
        &mut self,
        db: DbId,
        key: Key<'_>,
        offset: usize,
        bytes: &[u8],
    ) {
        let (slot, key, offset) = (key.at.slot, key.bytes, offset as u32);
        if let Some(recorder) = self.recorder_of(slot) {
            recorder.record(&Record::Written { db, slot, key, offset, bytes });
        }
    }

    /// Records a key's new expiry.
    pub(in crate::store) fn note_expiry(
        &mut self,
        db: DbId,
        key: Key<'_>,
        expires: Option<UnixMs>,
    ) {
        let (slot, key) = (key.at.slot, key.bytes);
        if let Some(recorder) = self.recorder_of(slot) {
            recorder.record(&Record::Expiry { db, slot, key, expires });
        }
    }

    /// Records a key's deletion.
    #[inline]
    pub(in crate::store) fn note_removed(&mut self, db: DbId, key: Key<'_>) {
        let (slot, key) = (key.at.slot, key.bytes);
        if let Some(recorder) = self.recorder_of(slot) {
            recorder.record(&Record::Removed { db, slot, key });
        }
    }

    /// Journals the expiry of a key or of its hash fields. Replicas need these records, because
    /// they expire nothing themselves.
    pub(in crate::store) fn note_expired_key(&mut self, db: DbId, key: Key<'_>) {
        if self.recorder.is_none() {
            return;
        }
        if !self.db(db, key.at.slot).contains(key) {
            return self.note_removed(db, key);
        }
        let (items, mut record) =
            (std::mem::take(&mut self.db_mut(db, key.at.slot).expired_parts), Vec::new());
        let (slot, part) = (key.at.slot, Part::FieldsRemoved);
        Record::Part { db, slot, key: key.bytes, part, items: &items }.encode(&mut record);
        if let Some(recorder) = self.recorder_of(slot) {
            recorder.record_encoded(slot, &mut record, 1);
        }
    }

    /// Copies the name of the key at `ptr` before it is removed; `None` if no journal, keyspace
    /// notification or RDB dump needs the name.
    pub(in crate::store) fn name_at(
        &self,
        db: DbId,
        at: KeyHash,
        ptr: SlabPtr,
    ) -> Option<Box<[u8]>> {
        if !self.copies_removed_names() {
            return None;
        }
        let (content, mut name) = (self.db(db, at.slot), None);
        content.look(at, ptr, |entry| {
            let key = match entry.key() {
                Ok(key) => Some(Value::Inline(key)),
                Err(number) => content.large_values.blob(number).map(Value::Blob),
            };
            name = key.map(|key| key.bytes().into());
        });
        name
    }

    /// Marks the last two changes as a move from one key to another, so that INFO counts them as
    /// one change.
    pub fn note_moved(&mut self, from: SlotId, to: SlotId) {
        if self.recorder_of(from).is_some()
            && let Some(recorder) = self.recorder_of(to)
        {
            recorder.count_as_one();
        }
    }

    /// Records the flush of a database that had `keys` keys.
    pub(in crate::store) fn note_emptied(&mut self, db: DbId, keys: usize) {
        let slots = self.own_slots.clone();
        if let Some(recorder) = &mut self.recorder {
            recorder.record_emptied(&Record::Emptied { db, slots }, keys);
        }
    }

    /// Records that a slot is about to be emptied in all databases.
    pub(in crate::store) fn note_slot_emptied(&mut self, slot: SlotId) {
        for db in (0..self.databases()).map(DbId) {
            let keys = self.keys_in_slot(db, slot);
            if keys > 0
                && let Some(recorder) = self.recorder_of(slot)
            {
                recorder.record_emptied(&Record::Emptied { db, slots: slot..=slot }, keys);
            }
        }
    }

    /// Records a swap of two databases.
    pub(in crate::store) fn note_swapped(&mut self, db: DbId, with: DbId) {
        let slots = self.own_slots.clone();
        if let Some(recorder) = &mut self.recorder {
            recorder.record(&Record::Swapped { db, with, slots });
        }
    }
}

#[cfg(test)]
mod tests {
    use base::ids::ShardId;
    use base::time::Now;

    use super::*;
    use crate::journal::{Loader, Position, put_string};
    use crate::store::StoreConfig;

    #[test]
    fn an_expired_field_is_recorded_as_removed() {
        let (db, key, slots) = (DbId(0), &b"hash"[..], SlotId::FIRST..=SlotId::LAST);
        let record = |part, head: &[u8], strings: &[&str]| {
            let (mut items, mut bytes) = (head.to_vec(), Vec::new());
            strings.iter().for_each(|string| put_string(&mut items, string.as_bytes()));
            Record::Part { db, slot: base::slot::slot_of(key), key, part, items: &items }
                .encode(&mut bytes);
            bytes
        };
        let mut store =
            Store::new(StoreConfig { databases: 1, seed: 1, stats: Default::default() });
        let fields = record(Part::FieldsSet, &[], &["gone", "1", "kept", "2"]);
        let records = [fields, record(Part::FieldsExpire, &5u64.to_le_bytes(), &["gone"])].concat();
        Loader::new(slots.clone())
            .batch(&mut store, Position(1), &records, Now::default())
            .unwrap();

        store.record_changes(Recorder::new(ShardId(0)), slots);
        store.tick(Now { wall_us: 60_000_000, ..Now::default() }, 1_000);
        let mut recorder = store.recorder.take().unwrap();
        recorder.end_batch(Position(2));
        let batches = recorder.take(Box::default());
        assert_eq!(batches.iter().next().unwrap().1, record(Part::FieldsRemoved, &[], &["gone"]));
    }
}
