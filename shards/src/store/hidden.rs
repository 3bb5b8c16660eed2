//! Hidden slots: those that a node of a sharded cache does not serve.
//!
//! The node may hold keys in them, as a replica or while the slots move. These keys are not listed,
//! counted or exported, and they neither expire nor get evicted.

#![forbid(unsafe_code)]

use super::Store;
use super::index::TagBound;
use crate::ids::{DbId, SlotId};
use crate::slot::slot_of;
use crate::stripes::StripeSet;

impl Store {
    /// Replaces the hidden slots. Watches of keys in them break, because changes happen elsewhere.
    pub fn hide(&mut self, hidden: StripeSet) {
        let added = hidden - std::mem::replace(&mut self.hidden, hidden);
        for db in (0..self.databases()).map(DbId).filter(|_| !added.is_empty()) {
            self.watches.touch_db(db, |key| added.contains(slot_of(key)));
        }
    }

    /// Whether all slots are hidden.
    pub(crate) fn is_all_hidden(&self) -> bool {
        self.hidden == StripeSet::ALL
    }

    fn visible_slots(&self) -> impl Iterator<Item = SlotId> + use<> {
        (StripeSet::ALL - self.hidden).slots(&self.own_slots)
    }

    /// [`Store::len`] without the hidden keys.
    pub fn visible_len(&self, db: DbId) -> usize {
        match self.hidden.is_empty() {
            true => self.len(db),
            false => self.visible_slots().map(|slot| self.keys_in_slot(db, slot)).sum(),
        }
    }

    /// [`Store::keys_in_slot`], or 0 for a hidden slot.
    pub(crate) fn visible_keys_in_slot(&self, db: DbId, slot: SlotId) -> usize {
        if self.hidden.contains(slot) { 0 } else { self.keys_in_slot(db, slot) }
    }

    /// A random index line of a slot that is not hidden. Slots are weighted by their keys.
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
