//! The keys of one database that expire soon, in the order of their deadlines.
//!
//! A hint has a time and a key's hash, and no pointer, since compaction moves entries. It is never
//! cancelled: when it is due, the key is looked up, and its real deadline decides.
//! Keys that are deleted and set again leave stale hints. When there are too many, all hints are
//! checked early, which drops the stale ones.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::rc::Rc;

use base::ids::{SLOTS, SlotId};
use base::time::UnixMs;

use crate::journal::SlotRange;
use crate::store::KeyHash;
use crate::store::index::leaf::Tag;
use crate::store::memory::Memory;
use crate::store::memory::mmap::STEP_BYTES;

/// Number of unused places that the queue returns to the allocator at once.
const SHRINK_STEP: usize = STEP_BYTES / size_of::<Hint>();

/// Number of hints beyond twice the needed ones from which all are checked: 0.8 MB.
const MAX_SPARE_HINTS: usize = if cfg!(test) { 1 << 10 } else { 1 << 16 };

/// A time at which a key is checked for expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))]
pub(in crate::store) struct Hint {
    time_and_slot: u64,
    tag: u32,
}

const _: () = assert!(size_of::<Hint>() == 12, "the manual names this size");

impl Hint {
    pub(super) fn new(time: UnixMs, key: KeyHash) -> Self {
        let time_and_slot = time.0 * u64::from(SLOTS) + u64::from(key.slot.get());
        Self { time_and_slot, tag: key.tag().0 }
    }

    pub(super) fn time(self) -> UnixMs {
        UnixMs(self.time_and_slot / u64::from(SLOTS))
    }

    pub(super) fn key(self) -> KeyHash {
        let slot = SlotId::of_crc((self.time_and_slot % u64::from(SLOTS)) as u16);
        KeyHash::of_tag(slot, Tag(self.tag))
    }
}

/// The hints of one database. They count as used memory.
pub(super) struct HintQueue {
    heap: BinaryHeap<Reverse<Hint>>,
    /// The hints that are checked before they are due.
    suspects: BinaryHeap<Reverse<Hint>>,
    memory: Rc<Memory>,
}

impl HintQueue {
    pub(super) fn new(memory: Rc<Memory>) -> Self {
        Self { heap: BinaryHeap::new(), suspects: BinaryHeap::new(), memory }
    }

    fn len(&self) -> usize {
        self.heap.len() + self.suspects.len()
    }

    pub(super) fn push(&mut self, hint: Hint) {
        self.heap.push(Reverse(hint));
        self.memory.grow(size_of::<Hint>());
    }

    pub(super) fn first(&self) -> Option<Hint> {
        self.heap.peek().max(self.suspects.peek()).map(|hint| hint.0)
    }

    /// Begins an early check of all hints, if there are far more than the `expiring_keys` need.
    pub(super) fn limit(&mut self, expiring_keys: impl FnOnce() -> usize) {
        let excess = self.heap.len().saturating_sub(MAX_SPARE_HINTS);
        if self.suspects.is_empty() && excess > 0 && excess > 2 * expiring_keys() {
            self.suspects = std::mem::take(&mut self.heap);
        }
    }

    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Takes the first hint that is due at `now`, or else one to check early. Also returns whether
    /// the next one is the same.
    pub(super) fn pop(&mut self, now: UnixMs) -> Option<(Hint, bool)> {
        let first = self.heap.peek().filter(|hint| hint.0.time() <= now);
        let heap = if first > self.suspects.peek() { &mut self.heap } else { &mut self.suspects };
        let hint = heap.pop()?;
        let is_repeated = heap.peek() == Some(&hint);
        if heap.capacity() > 2 * (heap.len() + SHRINK_STEP) {
            heap.shrink_to(heap.capacity() - SHRINK_STEP);
        }
        self.memory.shrink(size_of::<Hint>());
        Some((hint.0, is_repeated))
    }

    /// Removes the hints of `slots`, and visits each of them.
    pub(super) fn take(&mut self, slots: &SlotRange, mut visit: impl FnMut(Hint)) {
        let len = self.len();
        for heap in [&mut self.heap, &mut self.suspects] {
            heap.retain(|&Reverse(hint)| {
                let is_taken = slots.contains(&hint.key().slot);
                if is_taken {
                    visit(hint);
                }
                !is_taken
            });
        }
        self.memory.shrink((len - self.len()) * size_of::<Hint>());
    }

    pub(super) fn clear(&mut self) {
        self.memory.shrink(self.len() * size_of::<Hint>());
        self.heap.clear();
        self.suspects.clear();
    }
}

/// The time at which to check a key again whose `deadline` has moved past `now`: the latest multiple
/// of the largest power of 16 in between. All hints of one key thus meet at the same times, and merge.
pub(super) fn recheck_time(now: UnixMs, deadline: UnixMs) -> UnixMs {
    let shift = (now.0 ^ deadline.0).checked_ilog2().unwrap_or(0) / 4 * 4;
    UnixMs(deadline.0 >> shift << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_rechecks_reach_the_deadline_exactly() {
        for (start, deadline) in [(5, 6), (1_000, 61_234), (65_535, 65_536), (3, 131_071)] {
            let (mut now, mut checks) = (UnixMs(start), 0);
            while now.0 < deadline {
                let next = recheck_time(now, UnixMs(deadline));
                assert!(now < next && next.0 <= deadline, "{now:?} to {next:?}");
                (now, checks) = (next, checks + 1);
            }
            assert!(checks <= 5, "{checks}");
        }
    }
}
