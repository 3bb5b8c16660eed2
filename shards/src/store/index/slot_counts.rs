//! Key counts per group of hash slots, for picking a random slot weighted by its number of keys.
//!
//! With counts only per group and per slot, an insert costs one extra increment, where a Fenwick
//! tree would need fourteen.

#![forbid(unsafe_code)]

use crate::ids::{SLOTS, SlotId};

const GROUP_SLOTS: u16 = 64;
const GROUPS: usize = (SLOTS / GROUP_SLOTS) as usize;

/// The number of keys in each group of consecutive slots of one database.
pub(in crate::store) struct SlotCounts(Box<[usize; GROUPS]>);

impl SlotCounts {
    pub(in crate::store) fn new() -> Self {
        Self(Box::new([0; GROUPS]))
    }

    #[inline]
    pub(in crate::store) fn add(&mut self, slot: SlotId, change: isize) {
        let count = &mut self.0[usize::from(slot.get() / GROUP_SLOTS)];
        *count = count.wrapping_add_signed(change);
    }

    /// The lowest hash slot at or after `from` that has keys, or [`SLOTS`] if there is none.
    #[inline]
    pub(in crate::store) fn next_occupied(
        &self,
        mut from: u16,
        has_keys: impl Fn(u16) -> bool,
    ) -> u16 {
        while from < SLOTS && !has_keys(from) {
            let is_group_empty = self.0[usize::from(from / GROUP_SLOTS)] == 0;
            from = if is_group_empty { from | (GROUP_SLOTS - 1) } else { from } + 1;
        }
        from
    }

    /// The slot of the key at `rank`, counting keys in the order of their slots.
    pub(in crate::store) fn slot_at_rank(
        &self,
        mut rank: usize,
        slot_len: impl Fn(SlotId) -> usize,
    ) -> Option<SlotId> {
        let mut holds_rank = |keys: usize| {
            let is_within = rank < keys;
            if !is_within {
                rank -= keys;
            }
            is_within
        };
        let first = self.0.iter().position(|keys| holds_rank(*keys))? as u16 * GROUP_SLOTS;
        (first..first + GROUP_SLOTS)
            .filter_map(SlotId::new)
            .find(|slot| holds_rank(slot_len(*slot)))
    }
}
