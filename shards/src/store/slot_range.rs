//! Counts, samples and removes the keys of some slots, for a cluster port whose shard has more.

#![forbid(unsafe_code)]

use super::{OwnedValue, ScanCursor, ScanRange, Store};
use crate::ids::DbId;
use crate::journal::SlotRange;
use crate::stripes::StripeSet;
use crate::time::Now;

impl Store {
    /// [`Store::visible_len`] for `slots`.
    pub(crate) fn visible_len_in(&self, db: DbId, slots: &SlotRange) -> usize {
        (StripeSet::ALL - self.hidden).slots(slots).map(|slot| self.keys_in_slot(db, slot)).sum()
    }

    /// A random live key of `slots`, or `None` if they have none.
    pub(crate) fn random_key_in(
        &mut self,
        db: DbId,
        slots: &SlotRange,
        now: Now,
    ) -> Option<OwnedValue> {
        let mut rank = (self.random() as usize).checked_rem(self.visible_len_in(db, slots))?;
        let slot = (StripeSet::ALL - self.hidden).slots(slots).find(|slot| {
            let rest = rank.checked_sub(self.keys_in_slot(db, *slot));
            rank = rest.unwrap_or(rank);
            rest.is_none()
        })?;
        // The keys from that slot on may all have expired.
        let mut keys = self.keys_in(db, &(slot..=slot), false, now);
        if keys.is_empty() {
            keys = self.keys_in(db, slots, false, now);
        }
        let index = rank.checked_rem(keys.len())?;
        Some(keys.swap_remove(index))
    }

    /// Removes all keys of `slots`. As with [`Store::flush`], they cause no keyspace events.
    pub(crate) fn flush_slots(&mut self, db: DbId, slots: &SlotRange, now: Now) {
        let hasher = self.hasher();
        for slot in StripeSet::ALL.slots(slots) {
            for key in self.keys_in(db, &(slot..=slot), true, now) {
                self.remove(db, hasher.key(key.as_value().bytes()), now);
            }
        }
        self.take_changes();
    }

    fn keys_in(&self, db: DbId, slots: &SlotRange, expired: bool, now: Now) -> Vec<OwnedValue> {
        let range =
            ScanRange { from: ScanCursor::of_slot(*slots.start()), last: *slots.end(), expired };
        let mut keys = Vec::new();
        self.scan(db, range, usize::MAX, usize::MAX, now, &mut |key, _| keys.push(key.to_owned()));
        keys
    }
}
