//! Checks the keys that hints and scans find: removes those that have expired, and schedules the
//! others.

#![forbid(unsafe_code)]

use base::ids::{DbId, SlotId};
use base::time::UnixMs;

use super::expiry_index::{ExpiryIndex, SlotWalk};
use super::hints::recheck_time;
use crate::store::db::Due;
use crate::store::memory::slab::SlabPtr;
use crate::store::{KeyHash, Store};

/// Maximum time between two checks of an expired key that an operation is still using.
const MAX_PINNED_DELAY_MS: u64 = 64;
/// Time between two attempts to remove an expired key whose name there is no room to copy.
const NO_ROOM_DELAY_MS: u64 = 64;

impl Store {
    /// Checks the keys of the hints that are due, until `budget` is used up.
    pub(super) fn check_hints(&mut self, db: DbId, index: &mut ExpiryIndex, budget: &mut usize) {
        let pace = self.active_expiry.pace;
        let mut found = std::mem::take(&mut self.active_expiry.found);
        while *budget > 0
            && pace.now != UnixMs(0)
            && let Some(key) = index.pop_hint(pace.now)
        {
            *budget -= 1;
            let Some(key) = key else { continue };
            self.db(db, key.slot).with_hash(key, |seen| {
                found.extend(seen.deadline().map(|deadline| (key, seen.ptr, deadline)));
            });
            for entry in found.drain(..) {
                let next = match self.remove_expired(db, entry, budget) {
                    None => continue,
                    Some(next) if next > pace.now && next < pace.horizon => {
                        recheck_time(pace.now, next)
                    }
                    Some(next) => next,
                };
                pace.schedule(index, key, next, self.hidden.contains(key.slot));
            }
        }
        self.active_expiry.found = found;
    }

    /// Starts and continues a database's due scans, until `budget` is used up. Returns `true` if none
    /// remains.
    pub(super) fn continue_scans(
        &mut self,
        db: DbId,
        index: &mut ExpiryIndex,
        budget: &mut usize,
    ) -> bool {
        // One more than the budget, so that the first running scan shows whether any is overdue.
        let all_started =
            index.start_walks(self.active_expiry.pace.lookahead(), budget.saturating_add(1));
        while *budget > 0
            && let Some(mut walk) = index.next_walk()
        {
            self.continue_walk(db, index, &mut walk, budget);
            if walk.from.is_end() { index.walked(walk) } else { index.requeue(walk) }
        }
        all_started && !index.is_walking()
    }

    fn continue_walk(
        &mut self,
        db: DbId,
        index: &mut ExpiryIndex,
        walk: &mut SlotWalk,
        budget: &mut usize,
    ) {
        let (pace, is_hidden) = (self.active_expiry.pace, self.hidden.contains(walk.slot));
        let mut found = std::mem::take(&mut self.active_expiry.found);
        while !walk.from.is_end() && *budget > 0 {
            let mut visited = 1;
            walk.from = self.db(db, walk.slot).walk(walk.slot, walk.from, |seen| {
                visited += 1;
                match seen.deadline() {
                    Some(at) if at <= pace.now => found.push((seen.at, seen.ptr, at)),
                    Some(at) => _ = pace.schedule(index, seen.at, at, is_hidden),
                    None => {}
                }
            });
            *budget = budget.saturating_sub(visited);
            for entry in found.drain(..) {
                if let Some(next) = self.remove_expired(db, entry, budget) {
                    pace.schedule(index, entry.0, next, is_hidden);
                }
            }
        }
        self.active_expiry.found = found;
    }

    /// Removes an entry, or a bounded number of its fields, if its deadline has passed. Returns the time
    /// at which the rest of it must be checked.
    fn remove_expired(
        &mut self,
        db: DbId,
        (key, ptr, deadline): (KeyHash, SlabPtr, UnixMs),
        budget: &mut usize,
    ) -> Option<UnixMs> {
        let pace = self.active_expiry.pace;
        if deadline > pace.now {
            return Some(deadline);
        }
        let now = self.clock_of(key.slot).min(pace.now);
        // Removing a part of an unfinished value would make a dump copy its remainder in one step.
        if deadline > now || self.is_being_dumped(key) {
            return Some(UnixMs(pace.now.0 + pace.pause_ms.min(MAX_PINNED_DELAY_MS)));
        }
        if !self.claim_for_removal(db, key, ptr) {
            return Some(UnixMs(pace.now.0 + NO_ROOM_DELAY_MS));
        }

        let (due, next) = self.expire_at(db, key, ptr, now);
        if let Due::Parts(count) = due {
            *budget = budget.saturating_sub(count);
        }

        // A field that is due has lacked the room for the copies of its name.
        if due == Due::Nothing && next.is_some_and(|at| at <= now) {
            return Some(UnixMs(pace.now.0 + NO_ROOM_DELAY_MS));
        }
        next
    }

    /// The latest time at which keys of a slot may expire.
    fn clock_of(&self, slot: SlotId) -> UnixMs {
        match self.hidden.contains(slot) {
            true => UnixMs(0),
            false => self.pins.time_of(slot).unwrap_or(UnixMs(u64::MAX)),
        }
    }

    /// Removes the entry at `ptr` if it has expired, or else its expired hash fields. Also returns the
    /// next deadline of what remains.
    pub(in crate::store) fn expire_at(
        &mut self,
        db: DbId,
        at: KeyHash,
        ptr: SlabPtr,
        now: UnixMs,
    ) -> (Due, Option<UnixMs>) {
        let name = self.name_at(db, at, ptr);
        if let Some(name) = name.as_ref().filter(|_| self.has_dumps()) {
            self.finish_for_dumps(db, name);
        }

        let (due, next) =
            self.dbs[usize::from(db.0)].part_mut(at.slot).expire_at(at, ptr, &self.hasher, now);
        self.note_expired(db, at, due);
        if let Some(name) = name.filter(|_| due != Due::Nothing) {
            self.note_expired_key(db, self.hasher.key(&name));
            self.notify_expired(db, self.hasher.key(&name), due);
        }
        (due, next)
    }
}
