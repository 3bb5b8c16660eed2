//! The expiry schedule of one database.
//!
//! A key that expires soon has a hint. The others share one timer per slot, set to their earliest
//! known expiry. It fires ahead of that time, and starts a scan that gives them hints.
//!
//! ```text
//! no expiries --expect--> armed --fires--> walking --ends, expiries remain--> armed
//!      ^--------------------- disarm, or nothing was found ---------'
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::rc::Rc;

use base::ids::{SLOTS, SlotId};
use base::time::UnixMs;
use base::timer_wheel::{TimerId, TimerWheel};

use super::hints::{Hint, HintQueue};
use crate::journal::SlotRange;
use crate::store::KeyHash;
use crate::store::index::TagBound;
use crate::store::memory::Memory;

/// Expiry state of one slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotExpiry {
    /// The earliest known expiry time of a key without a hint, or 0 for none.
    earliest: u64,
    /// Number of hints for keys of the slot.
    hints: u32,
    timer: Option<TimerId>,
    /// This hash slot's position in `ExpiryIndex::expecting` (the list of slots with expiring keys)
    /// plus one, or 0 if it is not listed.
    place: u16,
    walking: bool,
}

/// A running scan of one slot for expired keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct SlotWalk {
    pub(in crate::store) slot: SlotId,
    pub(in crate::store) from: TagBound,
    /// The time at which the first of the keys that wait for this scan may expire.
    deadline: UnixMs,
}

/// The active expiry schedule of one database: the hints, a timer for each hash slot that has other
/// expiring keys, and the running scans.
pub(in crate::store) struct ExpiryIndex {
    hints: HintQueue,
    wheel: TimerWheel<SlotId>,
    slots: Box<[SlotExpiry]>,
    /// The slots that may have keys with an expiry: they have hints, their timer is armed, or they are
    /// being scanned.
    expecting: Vec<SlotId>,
    walks: VecDeque<SlotWalk>,
}

/// The timers and hints of hash slots that move to another store.
#[derive(Debug, Default)]
pub(in crate::store) struct MovedSchedule {
    timers: Vec<(SlotId, UnixMs)>,
    hints: Vec<Hint>,
}

impl MovedSchedule {
    pub(super) fn is_empty(&self) -> bool {
        self.timers.is_empty() && self.hints.is_empty()
    }
}

impl ExpiryIndex {
    pub(in crate::store) fn new(memory: Rc<Memory>) -> Self {
        Self {
            hints: HintQueue::new(memory),
            wheel: TimerWheel::new(0),
            slots: vec![SlotExpiry::default(); SLOTS.into()].into(),
            expecting: Vec::new(),
            walks: VecDeque::new(),
        }
    }

    /// Schedules a scan of the hash slot `slot`, for a key that expires at `at`.
    pub(in crate::store) fn expect(&mut self, slot: SlotId, at: UnixMs) {
        let expected = &mut self.slots[usize::from(slot.get())];
        if expected.earliest != 0 && expected.earliest <= at.0 {
            return;
        }
        expected.earliest = at.0.max(1);
        if !expected.walking {
            if let Some(timer) = expected.timer.take() {
                self.wheel.cancel(timer);
            }
            expected.timer = Some(self.wheel.insert(expected.earliest, slot));
        }
        self.list(slot);
    }

    /// Schedules a check of one key.
    pub(super) fn add_hint(&mut self, hint: Hint) {
        let slot = hint.key().slot;
        self.hints.push(hint);
        self.slots[usize::from(slot.get())].hints += 1;
        self.list(slot);
    }

    /// Takes the first hint that is due at `now`, or one that is checked early. Returns its key, unless
    /// the next hint is the same.
    pub(super) fn pop_hint(&mut self, now: UnixMs) -> Option<Option<KeyHash>> {
        let (hint, is_repeated) = self.hints.pop(now)?;
        let slot = hint.key().slot;
        self.slots[usize::from(slot.get())].hints -= 1;
        self.unlist_if_idle(slot);
        Some((!is_repeated).then(|| hint.key()))
    }

    /// Limits the hints to about twice those that `expiring_keys` need.
    pub(super) fn limit_hints(&mut self, expiring_keys: impl FnOnce() -> usize) {
        self.hints.limit(expiring_keys);
    }

    /// Whether hints wait for an early check.
    pub(super) fn has_suspect_hints(&self) -> bool {
        self.hints.has_suspects()
    }

    /// Stops counting the hints of a flushed database as used memory.
    pub(super) fn drop_hints(&mut self) {
        self.hints.clear();
    }

    fn list(&mut self, slot: SlotId) {
        let expected = &mut self.slots[usize::from(slot.get())];
        if expected.place == 0 {
            self.expecting.push(slot);
            expected.place = self.expecting.len() as u16;
        }
    }

    fn unlist_if_idle(&mut self, slot: SlotId) {
        let expected = &self.slots[usize::from(slot.get())];
        if expected.hints == 0 && expected.earliest == 0 {
            self.disarm(slot);
        }
    }

    /// Starts the scans of up to `budget` hash slots with a key that may expire by `lookahead`.
    /// Returns `true` if all of them have started.
    pub(super) fn start_walks(&mut self, lookahead: UnixMs, budget: usize) -> bool {
        let (slots, walks) = (&mut self.slots, &mut self.walks);
        self.wheel.expire(lookahead.0, budget, |slot| {
            let expected = &mut slots[usize::from(slot.get())];
            let deadline = UnixMs(expected.earliest);
            *expected = SlotExpiry { earliest: 0, timer: None, walking: true, ..*expected };
            walks.push_back(SlotWalk { slot, from: TagBound::default(), deadline });
        })
    }

    /// Takes the next unfinished scan of a hash slot for expired keys.
    pub(in crate::store) fn next_walk(&mut self) -> Option<SlotWalk> {
        self.walks.pop_front()
    }

    /// Puts an unfinished scan for expired keys back at the front of the queue.
    pub(in crate::store) fn requeue(&mut self, walk: SlotWalk) {
        self.walks.push_front(walk);
    }

    /// Completes a hash slot's scan for expired keys, and rearms the slot's timer if keys were
    /// scheduled meanwhile.
    pub(in crate::store) fn walked(&mut self, walk: SlotWalk) {
        let expected = &mut self.slots[usize::from(walk.slot.get())];
        expected.walking = false;
        match std::mem::take(&mut expected.earliest) {
            0 => self.unlist_if_idle(walk.slot),
            earliest => self.expect(walk.slot, UnixMs(earliest)),
        }
    }

    /// Cancels a slot's timer, after the caller has seen that none of its keys has an expiry.
    pub(in crate::store) fn disarm(&mut self, slot: SlotId) {
        let expected = &mut self.slots[usize::from(slot.get())];
        if expected.walking || expected.place == 0 {
            return;
        }
        if let Some(timer) = expected.timer.take() {
            self.wheel.cancel(timer);
        }
        let place = usize::from(std::mem::take(&mut expected.place)) - 1;
        expected.earliest = 0;
        self.expecting.swap_remove(place);
        if let Some(moved) = self.expecting.get(place) {
            self.slots[usize::from(moved.get())].place = place as u16 + 1;
        }
    }

    /// Removes the schedule of the hash slots `slots`.
    pub(super) fn take(&mut self, slots: &SlotRange) -> MovedSchedule {
        let mut moved = MovedSchedule::default();
        self.hints.take(slots, |hint| {
            self.slots[usize::from(hint.key().slot.get())].hints -= 1;
            moved.hints.push(hint);
        });
        self.walks.retain(|walk| !slots.contains(&walk.slot));
        for place in (0..self.expecting.len()).rev() {
            let slot = self.expecting[place];
            if slots.contains(&slot) {
                let expiry = &mut self.slots[usize::from(slot.get())];
                if std::mem::take(&mut expiry.walking) {
                    moved.timers.push((slot, UnixMs(0)));
                } else if expiry.earliest != 0 {
                    moved.timers.push((slot, UnixMs(expiry.earliest)));
                }
                self.disarm(slot);
            }
        }
        moved
    }

    /// Adds the schedule that [`Self::take`] has removed from another store.
    pub(super) fn adopt(&mut self, moved: MovedSchedule) {
        moved.timers.into_iter().for_each(|(slot, at)| self.expect(slot, at));
        moved.hints.into_iter().for_each(|hint| self.add_hint(hint));
    }

    /// Picks a random slot among those that may hold keys with an expiry.
    pub(in crate::store) fn any(&self, noise: u64) -> Option<SlotId> {
        let n = (noise as usize).checked_rem(self.expecting.len())?;
        Some(self.expecting[n])
    }

    /// Whether any scan for expired keys is in progress.
    pub(in crate::store) fn is_walking(&self) -> bool {
        !self.walks.is_empty()
    }

    /// Whether keys may have expired by `now` that the hints and the running scans have not reached.
    pub(super) fn is_behind(&self, now: UnixMs) -> bool {
        self.hints.first().is_some_and(|hint| hint.time() <= now)
            || self.walks.front().is_some_and(|walk| walk.deadline <= now)
    }

    /// The earliest time at which a hint or a scan may be due. Scans start `lead_ms` early.
    pub(super) fn next(&self, lead_ms: u64) -> Option<UnixMs> {
        let scan = self.wheel.next_deadline().map(|at| UnixMs(at.saturating_sub(lead_ms)));
        scan.into_iter().chain(self.hints.first().map(Hint::time)).min()
    }
}

const _: () = assert!(SLOTS < u16::MAX, "1 + a place among all slots fits 16 bits");

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(n: u16) -> SlotId {
        SlotId::of_crc(n)
    }

    /// Runs all expiry scans that are due at `now`, pretending that each finds `left` as its slot's
    /// next expiry time.
    fn walk_all(expiry_index: &mut ExpiryIndex, now: u64, left: Option<u64>) -> Vec<u16> {
        assert!(expiry_index.start_walks(UnixMs(now), usize::MAX));
        let mut walked = Vec::new();
        while let Some(walk) = expiry_index.next_walk() {
            walked.push(walk.slot.get());
            left.into_iter().for_each(|at| expiry_index.expect(walk.slot, UnixMs(at)));
            expiry_index.walked(walk);
        }
        walked
    }

    #[test]
    fn a_slot_is_walked_at_its_earliest_expiry() {
        let mut expiry_index = ExpiryIndex::new(Rc::default());
        expiry_index.expect(slot(1), UnixMs(50));
        expiry_index.expect(slot(1), UnixMs(20));
        expiry_index.expect(slot(1), UnixMs(30));
        assert!(walk_all(&mut expiry_index, 19, None).is_empty());
        assert_eq!(walk_all(&mut expiry_index, 20, Some(30)), [1]);
        assert!(walk_all(&mut expiry_index, 29, None).is_empty());
        assert_eq!(walk_all(&mut expiry_index, 30, None), [1]);
    }

    #[test]
    fn a_slot_is_sampled_while_it_has_hints() {
        let (mut expiry_index, key) = (ExpiryIndex::new(Rc::default()), KeyHash::default());
        [5, 5, 9].into_iter().for_each(|at| expiry_index.add_hint(Hint::new(UnixMs(at), key)));
        let popped = [8; 3].map(|now| expiry_index.pop_hint(UnixMs(now)));
        assert_eq!(popped, [Some(None), Some(Some(key)), None], "equal hints merge");
        assert_eq!(expiry_index.any(3), Some(key.slot));
        assert_eq!(expiry_index.pop_hint(UnixMs(9)), Some(Some(key)));
        assert_eq!(expiry_index.any(3), None);
    }

    #[test]
    fn expiry_scheduled_during_a_walk_is_kept() {
        let mut expiry_index = ExpiryIndex::new(Rc::default());
        expiry_index.expect(slot(7), UnixMs(5));
        assert!(expiry_index.start_walks(UnixMs(5), usize::MAX));
        let walk = expiry_index.next_walk().unwrap();
        expiry_index.expect(slot(7), UnixMs(9));
        assert_eq!(expiry_index.any(3), Some(slot(7)), "keys may expire there all the time");
        expiry_index.expect(slot(7), UnixMs(12));
        expiry_index.walked(walk);
        assert_eq!(walk_all(&mut expiry_index, 9, None), [7]);
        assert_eq!(expiry_index.any(3), None);
        assert!(walk_all(&mut expiry_index, 1_000, None).is_empty());
    }

    #[test]
    fn disarmed_slots_are_not_sampled() {
        let mut expiry_index = ExpiryIndex::new(Rc::default());
        (0..100).for_each(|n| expiry_index.expect(slot(n), UnixMs(1_000)));
        (0..100).filter(|n| n % 10 != 3).for_each(|n| expiry_index.disarm(slot(n)));
        let mut any: Vec<u16> = (0..10).map(|n| expiry_index.any(n).unwrap().get()).collect();
        any.sort_unstable();
        assert_eq!(any, [3, 13, 23, 33, 43, 53, 63, 73, 83, 93]);
        assert_eq!(walk_all(&mut expiry_index, 1_000, None).len(), 10);
    }
}
