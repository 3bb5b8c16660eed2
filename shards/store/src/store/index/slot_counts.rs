//! Key counts per group of hash slots, for picking a random slot weighted by its number of keys,
//! and a bitmap of the slots that have keys, for skipping the others in a scan.
//!
//! With counts only per group and per slot, an insert costs one extra increment, where a Fenwick
//! tree would need fourteen.

#![forbid(unsafe_code)]

use base::ids::{SLOTS, SlotId};

const GROUP_SLOTS: u16 = u64::BITS as u16;
const GROUPS: usize = (SLOTS / GROUP_SLOTS) as usize;

/// The number of keys in each group of consecutive slots of one database, and which slots have any.
pub(in crate::store) struct SlotCounts(Box<Groups>);

struct Groups {
    keys: [usize; GROUPS],
    /// One bit for each slot that has keys.
    occupied: [u64; GROUPS],
}

impl SlotCounts {
    pub(in crate::store) fn new() -> Self {
        Self(Box::new(Groups { keys: [0; GROUPS], occupied: [0; GROUPS] }))
    }

    /// Adds `change` to the keys of `slot`. `has_keys` is the slot's state after the change.
    #[inline]
    pub(in crate::store) fn add(&mut self, slot: SlotId, change: isize, has_keys: bool) {
        let (group, bit) = (usize::from(slot.get() / GROUP_SLOTS), slot.get() % GROUP_SLOTS);
        let Groups { keys, occupied } = &mut *self.0;
        keys[group] = keys[group].wrapping_add_signed(change);
        occupied[group] = occupied[group] & !(1 << bit) | u64::from(has_keys) << bit;
    }

    /// The lowest hash slot at or after `from` that has keys, or [`SLOTS`] if there is none.
    #[inline]
    pub(in crate::store) fn next_occupied(&self, from: u16) -> u16 {
        let group = from / GROUP_SLOTS;
        let Some([first, later @ ..]) = self.0.occupied.get(usize::from(group)..) else {
            return SLOTS;
        };
        match first >> (from % GROUP_SLOTS) {
            0 => later.iter().position(|bits| *bits != 0).map_or(SLOTS, |n| {
                (group + 1 + n as u16) * GROUP_SLOTS + later[n].trailing_zeros() as u16
            }),
            bits => from + bits.trailing_zeros() as u16,
        }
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
        let first = self.0.keys.iter().position(|keys| holds_rank(*keys))? as u16 * GROUP_SLOTS;
        (first..first + GROUP_SLOTS)
            .filter_map(SlotId::new)
            .find(|slot| holds_rank(slot_len(*slot)))
    }
}
