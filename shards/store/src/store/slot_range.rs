//! Counts, samples and removes the keys of a range of hash slots. Each shard's Redis Cluster port
//! serves one such range, and one shard's store may hold the keys of several ranges.

#![forbid(unsafe_code)]

use base::ids::DbId;
use base::stripes::StripeSet;
use base::time::Now;

use super::{OwnedValue, ScanCursor, ScanRange, Store};
use crate::journal::{Record, SlotRange};

impl Store {
    /// Number of keys of a database in `slots`, excluding the slots that this node does not serve.
    pub fn visible_len_in(&self, db: DbId, slots: &SlotRange) -> usize {
        (StripeSet::ALL - self.hidden).slots(slots).map(|slot| self.keys_in_slot(db, slot)).sum()
    }

    /// A random unexpired key in the hash slots `slots`, or `None` if they have none.
    pub fn random_key_in(&mut self, db: DbId, slots: &SlotRange, now: Now) -> Option<OwnedValue> {
        let mut rank = (self.random() as usize).checked_rem(self.visible_len_in(db, slots))?;
        let slot = (StripeSet::ALL - self.hidden).slots(slots).find(|slot| {
            let rest = rank.checked_sub(self.keys_in_slot(db, *slot));
            rank = rest.unwrap_or(rank);
            rest.is_none()
        })?;
        // The keys from that rank on may all have expired.
        self.live_key(db, &(slot..=*slots.end()), rank, now)
            .or_else(|| self.live_key(db, slots, 0, now))
    }

    /// The unexpired key at the zero-based position `skip` among the keys in `slots`.
    fn live_key(&self, db: DbId, slots: &SlotRange, skip: usize, now: Now) -> Option<OwnedValue> {
        let mut range = ScanRange {
            from: ScanCursor::of_slot(*slots.start()),
            last: *slots.end(),
            expired: false,
        };
        let (mut seen, mut found) = (0, None);
        loop {
            (range.from, _) = self.scan(db, range, 1, usize::MAX, now, &mut |key, _| {
                if seen == skip {
                    found = Some(key.to_owned());
                }
                seen += 1;
            });
            let is_at_end = range.from == ScanCursor(0)
                || range.from.slot().is_none_or(|slot| slot > range.last);
            if found.is_some() || is_at_end {
                return found;
            }
        }
    }

    /// Removes all keys of a database in `slots`, which must consist of whole partitions (the slot
    /// ranges that move between shards).
    pub fn flush_slots(&mut self, db: DbId, slots: &SlotRange) {
        self.save_slots_for_dumps(db, slots);
        let (database, hasher) = (&mut self.dbs[usize::from(db.0)], &self.hasher);
        self.watches.touch_db(db, |key| {
            let key = hasher.key(key);
            slots.contains(&key.at.slot) && database.contains(key)
        });
        let keys_before = database.len();
        let removed = database.replace_with_empty(&(slots.start().get()..slots.end().get() + 1));
        let keys = keys_before - database.len();
        self.memory.note_move();
        self.freeing.extend(removed.into_iter().map(|partition| partition.into_freeing(None)));
        if let Some(recorder) = &mut self.recorder {
            recorder.record_emptied(&Record::Emptied { db, slots: slots.clone() }, keys);
        }
        self.release(0);
    }
}
