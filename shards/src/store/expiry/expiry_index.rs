//! Schedules the scans of one database's slots for expired keys.
//!
//! There is one timer per slot, set to its earliest known expiry, because a timer per key would
//! cost 12 bytes each. A slot is never rescanned before its minimum pause has passed.
//!
//! ```text
//! no expiries --expect--> armed --fires--> walking --ends, expiries remain--> armed
//!      ^--------------------- disarm, or nothing was found ---------'
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use crate::ids::{SLOTS, SlotId};
use crate::journal::SlotRange;
use crate::time::UnixMs;
use crate::timer_wheel::{TimerId, TimerWheel};

use crate::store::index::TagBound;

/// Expiry state of one slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotExpiry {
    /// The earliest known expiry time of a key in the slot, or 0 for none.
    earliest: u64,
    /// The earliest time at which the slot may be scanned for expired keys again.
    not_before: u64,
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
    /// The earliest future expiry time among the keys that this scan has visited so far.
    pub(in crate::store) earliest: Option<UnixMs>,
}

/// The active expiry schedule of one database: a timer for each hash slot that has expiring keys,
/// and the running scans for expired keys.
pub(in crate::store) struct ExpiryIndex {
    wheel: TimerWheel<SlotId>,
    slots: Box<[SlotExpiry]>,
    /// The slots that may have keys with an expiry: their timer is armed, or they are being
    /// scanned.
    expecting: Vec<SlotId>,
    walks: VecDeque<SlotWalk>,
}

impl ExpiryIndex {
    pub(in crate::store) fn new() -> Self {
        Self {
            wheel: TimerWheel::new(0),
            slots: vec![SlotExpiry::default(); SLOTS.into()].into(),
            expecting: Vec::new(),
            walks: VecDeque::new(),
        }
    }

    /// Schedules an expiry scan of the hash slot `slot`, for a key that expires at `at`.
    pub(in crate::store) fn expect(&mut self, slot: SlotId, at: UnixMs) {
        let expected = &mut self.slots[usize::from(slot.get())];
        if expected.earliest != 0 && expected.earliest <= at.0 {
            return;
        }
        expected.earliest = at.0.max(1);
        if expected.place == 0 {
            self.expecting.push(slot);
            expected.place = self.expecting.len() as u16;
        }
        if !expected.walking {
            if let Some(timer) = expected.timer.take() {
                self.wheel.cancel(timer);
            }
            let when = expected.earliest.max(expected.not_before);
            expected.timer = Some(self.wheel.insert(when, slot));
        }
    }

    /// Starts the expiry scans of up to `budget` hash slots whose timers have fired. Those slots
    /// are not scanned again before `not_before`. Returns `true` if all due scans have started.
    pub(in crate::store) fn start_walks(
        &mut self,
        now: UnixMs,
        not_before: UnixMs,
        budget: usize,
    ) -> bool {
        let (slots, walks) = (&mut self.slots, &mut self.walks);
        self.wheel.expire(now.0, budget, |slot| {
            let expected = &mut slots[usize::from(slot.get())];
            *expected = SlotExpiry {
                earliest: 0,
                not_before: not_before.0,
                timer: None,
                place: expected.place,
                walking: true,
            };
            walks.push_back(SlotWalk { slot, from: TagBound::default(), earliest: None });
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

    /// Completes a hash slot's scan for expired keys, and rearms the slot's timer if keys with an
    /// expiry remain.
    pub(in crate::store) fn walked(&mut self, walk: SlotWalk) {
        let expected = &mut self.slots[usize::from(walk.slot.get())];
        expected.walking = false;
        // An expiry may have been scheduled during the scan.
        let meanwhile = std::mem::take(&mut expected.earliest);
        let meanwhile = (meanwhile != 0).then_some(UnixMs(meanwhile));
        match walk.earliest.into_iter().chain(meanwhile).min() {
            Some(at) => self.expect(walk.slot, at),
            None => self.disarm(walk.slot),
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

    /// Cancels the expiry timers and scans of the hash slots `slots`, and visits each slot with the
    /// time at which its next scan was due.
    pub(in crate::store) fn take(
        &mut self,
        slots: &SlotRange,
        mut visit: impl FnMut(SlotId, UnixMs),
    ) {
        self.walks.retain(|walk| !slots.contains(&walk.slot));
        for place in (0..self.expecting.len()).rev() {
            let slot = self.expecting[place];
            if slots.contains(&slot) {
                let expiry = &mut self.slots[usize::from(slot.get())];
                let was_walking = std::mem::take(&mut expiry.walking);
                let due = if was_walking { 0 } else { expiry.earliest.max(expiry.not_before) };
                visit(slot, UnixMs(due));
                self.disarm(slot);
            }
        }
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

    /// The earliest time at which a scan for expired keys may be due.
    pub(in crate::store) fn next(&self) -> Option<UnixMs> {
        self.wheel.next_deadline().map(UnixMs)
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
    fn walk_all(
        expiry_index: &mut ExpiryIndex,
        now: u64,
        pause: u64,
        left: Option<u64>,
    ) -> Vec<u16> {
        assert!(expiry_index.start_walks(UnixMs(now), UnixMs(now + pause), usize::MAX));
        let mut walked = Vec::new();
        while let Some(walk) = expiry_index.next_walk() {
            walked.push(walk.slot.get());
            expiry_index.walked(SlotWalk { earliest: left.map(UnixMs), ..walk });
        }
        walked
    }

    #[test]
    fn a_slot_is_walked_at_its_earliest_expiry_and_no_more_than_once_a_pause() {
        let mut expiry_index = ExpiryIndex::new();
        expiry_index.expect(slot(1), UnixMs(50));
        expiry_index.expect(slot(1), UnixMs(20));
        expiry_index.expect(slot(1), UnixMs(30));
        assert!(walk_all(&mut expiry_index, 19, 10, None).is_empty());
        assert_eq!(walk_all(&mut expiry_index, 20, 10, Some(21)), [1]);
        // A client keeps writing keys that expire at once.
        let mut walks = 0;
        for now in 21..121 {
            expiry_index.expect(slot(1), UnixMs(now));
            walks += walk_all(&mut expiry_index, now, 10, Some(now + 1)).len();
        }
        assert_eq!(walks, 10);
    }

    #[test]
    fn expiry_scheduled_during_a_walk_is_kept() {
        let mut expiry_index = ExpiryIndex::new();
        expiry_index.expect(slot(7), UnixMs(5));
        assert!(expiry_index.start_walks(UnixMs(5), UnixMs(6), usize::MAX));
        let walk = expiry_index.next_walk().unwrap();
        expiry_index.expect(slot(7), UnixMs(9));
        assert_eq!(expiry_index.any(3), Some(slot(7)), "keys may expire there all the time");
        expiry_index.walked(SlotWalk { earliest: Some(UnixMs(12)), ..walk });
        assert_eq!(walk_all(&mut expiry_index, 9, 1, None), [7]);
        assert_eq!(expiry_index.any(3), None);
        assert!(walk_all(&mut expiry_index, 1_000, 1, None).is_empty());
    }

    #[test]
    fn disarmed_slots_are_not_sampled() {
        let mut expiry_index = ExpiryIndex::new();
        (0..100).for_each(|n| expiry_index.expect(slot(n), UnixMs(1_000)));
        (0..100).filter(|n| n % 10 != 3).for_each(|n| expiry_index.disarm(slot(n)));
        let mut any: Vec<u16> = (0..10).map(|n| expiry_index.any(n).unwrap().get()).collect();
        any.sort_unstable();
        assert_eq!(any, [3, 13, 23, 33, 43, 53, 63, 73, 83, 93]);
        assert_eq!(walk_all(&mut expiry_index, 1_000, 1, None).len(), 10);
    }
}
