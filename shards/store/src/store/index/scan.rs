//! Iteration over keys, for SCAN, KEYS, RANDOMKEY and slot migration.

#![forbid(unsafe_code)]

use base::ids::{DbId, SLOTS, SlotId};
use base::time::Now;

use super::TagBound;
use super::batch::MAX_ENTRIES;
use super::leaf::TAG_BITS;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::{Kind, OwnedValue, ScanCursor, ScanRange, Store, Value};

/// Maximum cache lines of the key index that RANDOMKEY samples. Valkey also gives up after a
/// hundred expired keys.
const RANDOM_TRIES: usize = 100;
/// Up to this many keys, RANDOMKEY picks a slot by counting through all of them: about 10 us.
const FEW_KEYS: usize = 512;

impl Store {
    /// Visits keys with their types, until about `entries` are visited or the budget `work` is nearly
    /// used up. Returns the next cursor and the number visited. Once the range is complete, the cursor
    /// is the start of the slot after it, or 0 after slot 16383.
    ///
    /// A key that exists throughout the scan is visited exactly once, whatever else changes. Each
    /// key costs one unit of `work`, and each cache line of the key index a sixteenth. Empty slots
    /// are skipped.
    pub fn scan(
        &self,
        db: DbId,
        ScanRange { from: cursor, last, expired }: ScanRange,
        entries: usize,
        work: usize,
        now: Now,
        visit: &mut dyn FnMut(Value<'_>, Kind),
    ) -> (ScanCursor, usize) {
        const SLOTS_PER_UNIT: usize = 16;
        let unix = now.unix_ms();
        let mut slot = cursor.0 >> TAG_BITS;
        let mut bound = TagBound((cursor.0 & ((1 << TAG_BITS) - 1)) as u32);
        let (mut left, mut visited) = (work.saturating_mul(SLOTS_PER_UNIT), 0);
        let mut visit_entry = |part: &Db, entry: Entry<'_>| {
            if expired || entry.expiry().is_none_or(|at| at > unix) {
                visit(part.key_of(entry), entry.header.kind());
            }
        };
        // The lowest position in the current slot at which no visited key would be repeated.
        let mut unvisited = TagBound(bound.0 + 1);
        while left > 0
            && visited < entries
            && let Some(id) = u16::try_from(slot).ok().and_then(SlotId::new)
            && id <= last
        {
            let part = self.db(db, id);
            if bound == TagBound::default() {
                let (slots, max) =
                    (id.get()..last.get() + 1, (entries - visited).min(left / SLOTS_PER_UNIT));
                let batch = part.index.batch(&part.slab, slots, max, |it| self.hidden.contains(it));
                if batch.end > id.get() {
                    let slab = &part.slab;
                    batch.for_each(slab, |ptr| visit_entry(part, Entry::read(slab, ptr)));
                    visited += batch.len();
                    left -= batch.len() * SLOTS_PER_UNIT;
                    slot = self.next_occupied(db, batch.end, last);
                    continue;
                }

                // The next call takes this slot whole, which is cheaper than splitting it.
                let keys = part.slot_len(id);
                let fits_this_call = keys <= left / SLOTS_PER_UNIT;
                let fits_next_call = keys <= MAX_ENTRIES.min(work).min(entries - visited);
                if visited > 0 && !fits_this_call && fits_next_call {
                    break;
                }
            }
            left = left.saturating_sub(1);
            if self.hidden.contains(id) {
                (slot, bound) = (slot + 1, TagBound::default());
                continue;
            }
            if bound == TagBound::default() {
                unvisited = TagBound(1);
            }
            bound = part.walk(id, bound, |seen| {
                unvisited = unvisited.max(TagBound(seen.at.tag().0 + 1));
                left = left.saturating_sub(SLOTS_PER_UNIT);
                visited += 1;
                visit_entry(part, seen.entry);
            });
            if bound >= TagBound::END {
                (slot, bound) = (self.next_occupied(db, id.get() + 1, last), TagBound::default());
            }
        }
        // End at a multiple of the step: before the bound if no key lies between, or else after it.
        const STEP: u32 = ScanCursor::STEP as u32;
        let (before, after) = (bound.0 / STEP * STEP, TagBound(bound.0.next_multiple_of(STEP)));
        if before >= unvisited.0 {
            bound = TagBound(before);
        } else if let Some(id) = u16::try_from(slot).ok().and_then(SlotId::new) {
            let part = self.db(db, id);
            while bound < after && id <= last {
                bound = part.walk(id, bound, |seen| {
                    if seen.at.tag().0 < after.0 {
                        visited += 1;
                        visit_entry(part, seen.entry);
                    }
                });
            }
            (slot, bound) =
                if after < TagBound::END { (slot, after) } else { (slot + 1, TagBound::default()) };
        }
        if slot >= u64::from(SLOTS) {
            return (ScanCursor(0), visited);
        }
        (ScanCursor(slot << TAG_BITS | u64::from(bound.0)), visited)
    }

    /// The first slot from `from` to `last` that has keys. If there is none, the slot right after
    /// `last`, on which the callers of [`Store::scan`] rely.
    fn next_occupied(&self, db: DbId, from: u16, last: SlotId) -> u64 {
        self.database(db).next_occupied(from).min(last.get() + 1).into()
    }

    /// Picks a roughly uniform random key, removing the expired keys that it finds. If it finds
    /// only expired keys, it returns one of them, as if called a moment earlier.
    pub fn random_key(&mut self, db: DbId, now: Now) -> Option<OwnedValue> {
        let mut expired = None;
        for tried in 0..RANDOM_TRIES {
            let few = tried == 0 && self.hidden.is_empty() && self.len(db) <= FEW_KEYS;
            let (slot, bound) =
                if few { self.line_of_small_db(db)? } else { self.random_visible_line(db)? };
            match self.meet(db, slot, bound, now).0 {
                Met::Key(key) => return Some(key),
                Met::Expired(key) => expired = Some(key),
                Met::Nothing => {}
            }
        }
        if expired.is_some() {
            return expired;
        }
        // All sampled lines were empty: take the first key of a non-empty slot.
        let (slot, mut bound) = (self.random_visible_line(db)?.0, TagBound::default());
        while !bound.is_end() {
            let (met, next) = self.meet(db, slot, bound, now);
            match met {
                Met::Key(key) | Met::Expired(key) => return Some(key),
                Met::Nothing => bound = next,
            }
        }
        None
    }

    /// Picks a random cache line of a small database's key index, weighting slots by their number
    /// of keys.
    fn line_of_small_db(&mut self, db: DbId) -> Option<(SlotId, TagBound)> {
        let (keys, noise) = (self.len(db), self.random());
        let mut left = if keys == 0 { return None } else { noise as u32 as usize % keys };
        let slot = (0..SLOTS).map(SlotId::of_crc).find(|slot| {
            let here = self.keys_in_slot(db, *slot);
            let found = left < here;
            left = left.saturating_sub(here);
            found
        })?;
        Some(self.line_in(db, slot, noise))
    }

    /// Picks a random unexpired key among those that hash to one cache line of the index. Also
    /// returns the cursor of the next cache line.
    fn meet(&mut self, db: DbId, slot: SlotId, bound: TagBound, now: Now) -> (Met, TagBound) {
        let (unix, noise) = (now.unix_ms(), self.random());
        let (mut met, mut alive, mut due) = (Met::Nothing, 0, Vec::new());
        let next = self.db(db, slot).walk(slot, bound, |seen| {
            if seen.entry.expiry().is_some_and(|at| at <= unix) {
                due.push((seen.at, seen.ptr));
                if alive == 0 {
                    met = Met::Expired(seen.key().to_owned());
                }
                return;
            }
            // The n-th replaces the one before with probability 1/n.
            alive += 1;
            if noise.rotate_left(alive as u32 * 7).is_multiple_of(alive) {
                met = Met::Key(seen.key().to_owned());
            }
        });
        due.retain(|_| !self.keeps_expired);
        for (at, ptr) in due {
            if self.claim_for_removal(db, at, ptr) {
                self.expire_at(db, at, ptr, unix);
            }
        }
        (met, next)
    }
}

/// Result of sampling one cache line of the key index for RANDOMKEY.
enum Met {
    Key(OwnedValue),
    Expired(OwnedValue),
    Nothing,
}
