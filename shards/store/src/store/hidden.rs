//! Hides the keys of the hash slots that this node does not serve.
//!
//! The node may still hold such keys, as a replica or during a slot migration. They are not listed,
//! counted or exported, and they neither expire nor get evicted.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::slot::slot_of;
use base::stripes::StripeSet;

use super::Store;
use super::index::TagBound;

impl Store {
    /// Sets the slots that this node does not serve, and whose keys are therefore hidden. Watches
    /// of those keys are invalidated, because the keys change on another node.
    pub fn hide(&mut self, hidden: StripeSet) {
        let added = hidden - std::mem::replace(&mut self.hidden, hidden);
        for db in (0..self.databases()).map(DbId).filter(|_| !added.is_empty()) {
            self.watches.touch_db(db, |key| added.contains(slot_of(key)));
        }
    }

    /// Whether this node serves no slot, so that all keys are hidden.
    pub fn is_all_hidden(&self) -> bool {
        self.hidden == StripeSet::ALL
    }

    fn visible_slots(&self) -> impl Iterator<Item = SlotId> + use<> {
        (StripeSet::ALL - self.hidden).slots(&self.own_slots)
    }

    /// Number of keys in a database, excluding the slots that this node does not serve.
    pub fn visible_len(&self, db: DbId) -> usize {
        match self.hidden.is_empty() {
            true => self.len(db),
            false => self.visible_len_in(db, &self.own_slots),
        }
    }

    /// Number of keys in a slot of one database, or 0 if this node does not serve the slot.
    pub fn visible_keys_in_slot(&self, db: DbId, slot: SlotId) -> usize {
        if self.hidden.contains(slot) { 0 } else { self.keys_in_slot(db, slot) }
    }

    /// Picks a random cache line of the key index among the slots that this node serves. Slots are
    /// weighted by their number of keys.
    pub(super) fn random_visible_line(&mut self, db: DbId) -> Option<(SlotId, TagBound)> {
        let line = self.random_line(db)?;
        if !self.hidden.contains(line.0) {
            return Some(line);
        }
        let noise = self.random();
        let mut rank = (noise as u32 as usize).checked_rem(self.visible_len(db))?;
        let slot = self.visible_slots().find(|slot| {
            let keys = self.keys_in_slot(db, *slot);
            let is_here = rank < keys;
            rank = rank.saturating_sub(keys);
            is_here
        })?;
        Some(self.line_in(db, slot, noise))
    }
}
