//! Maps slots to the shards of a node.
//!
//! The first shards are *key shards*. They own contiguous ranges of slots whose
//! sizes differ by at most one, so the home of a slot is a multiplication and a shift. The partition
//! changes only while no command runs.
//!
//! ```text
//! 3 key shards:  0 ------- 5461 | 5462 ------- 10922 | 10923 ------- 16383
//! ```

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;

use crate::ids::{SLOTS, ShardId, SlotId};

/// Maximum number of shards of a node. At this number, each shard owns 16 of the 16,384 hash slots.
pub const MAX_SHARDS: u16 = 1024;

/// The assignment of slots to the shards of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partition {
    shards: u16,
    key_shards: u16,
}

impl Partition {
    /// The slot assignment of a node with only one shard.
    pub const SINGLE: Self = Self { shards: 1, key_shards: 1 };

    /// Creates an assignment that divides the hash slots among `shards` shards, which must be 1 to
    /// [`MAX_SHARDS`].
    pub const fn new(shards: u16) -> Option<Self> {
        match shards {
            1..=MAX_SHARDS => Some(Self { shards, key_shards: shards }),
            _ => None,
        }
    }

    /// Returns an assignment in which the hash slots are divided among at most `count` shards. 0
    /// means all shards.
    pub const fn with_key_shards(self, count: u16) -> Self {
        let key_shards = if count == 0 || count > self.shards { self.shards } else { count };
        Self { key_shards, ..self }
    }

    /// Returns the partition in which every shard owns hash slots. Rate limit buckets are always
    /// distributed this way, regardless of where keys are.
    #[inline]
    pub const fn spread(self) -> Self {
        Self { key_shards: self.shards, ..self }
    }

    /// The number of shards, including those without keys.
    pub const fn shards(self) -> u16 {
        self.shards
    }

    /// The number of shards that own keys.
    pub const fn key_shards(self) -> u16 {
        self.key_shards
    }

    /// Whether the node has only one shard.
    pub const fn is_single(self) -> bool {
        self.shards == 1
    }

    /// Whether every shard owns keys.
    pub const fn is_spread(self) -> bool {
        self.key_shards == self.shards
    }

    /// Whether `shard` owns all keys of the node.
    #[inline]
    pub const fn owns_all_keys(self, shard: ShardId) -> bool {
        self.key_shards == 1 && shard.0 == 0
    }

    /// The shard that owns a slot.
    #[inline]
    pub const fn home(self, slot: SlotId) -> ShardId {
        // Below `key_shards`, since the slot is below 2^14.
        ShardId(((slot.get() as u32 * self.key_shards as u32) >> SLOT_BITS) as u16)
    }

    /// The slots of `shard`; an empty range if the shard owns no keys.
    ///
    /// # Panics
    /// If the node has no such shard.
    pub fn slots(self, shard: ShardId) -> RangeInclusive<SlotId> {
        assert!(shard.0 < self.shards, "shard {} of {}", shard.0, self.shards);
        if shard.0 >= self.key_shards {
            return SlotId::LAST..=SlotId::FIRST;
        }
        let first = |shard: u16| (u32::from(shard) << SLOT_BITS).div_ceil(self.key_shards.into());
        slot(first(shard.0))..=slot(first(shard.0 + 1) - 1)
    }

    /// The numbers of the shards that must load stored records for `slots`. Records that cover all
    /// slots also go to shards without keys, because such records may define ACL users and function
    /// libraries.
    pub fn receivers(self, slots: &RangeInclusive<SlotId>) -> RangeInclusive<u16> {
        if *slots == (SlotId::FIRST..=SlotId::LAST) {
            return 0..=self.shards - 1;
        }
        self.home(*slots.start()).0..=self.home(*slots.end()).0
    }
}

const SLOT_BITS: u32 = SLOTS.ilog2();
const _: () = assert!(SLOTS == 1 << SLOT_BITS, "the shift divides by the number of slots");
const _: () = assert!(MAX_SHARDS <= SLOTS, "every shard has a slot");

fn slot(number: u32) -> SlotId {
    SlotId::new(number as u16).expect("the last shard's range ends with the last slot")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that every slot is in exactly its owner's range, and that the ranges are balanced.
    fn check(shards: u16) {
        let partition = Partition::new(shards).unwrap();
        assert_eq!(partition.shards(), shards);
        let mut next = 0;
        for shard in (0..shards).map(ShardId) {
            let range = partition.slots(shard);
            let (start, end) = (range.start().get(), range.end().get());
            assert_eq!(start, next, "ranges touch: shard {} of {shards}", shard.0);
            for number in start.into()..=end.into() {
                assert_eq!(partition.home(slot(number)), shard, "slot {number} of {shards}");
            }
            let size = end - start + 1;
            let even = SLOTS / shards;
            assert!(size == even || size == even + 1, "{size} slots, {even} would be even");
            next = end + 1;
        }
        assert_eq!(next, SLOTS, "every slot has a home");
    }

    #[test]
    fn homes_are_even_contiguous_ranges() {
        (1..=64).chain([100, 127, 128, 255, 500, 1000, 1023, 1024]).for_each(check);
    }

    #[test]
    fn three_shards() {
        let partition = Partition::new(3).unwrap();
        let ends = [0, 1, 2].map(|shard| partition.slots(ShardId(shard)).end().get());
        assert_eq!(ends, [5461, 10922, 16383]);
    }

    #[test]
    fn limits() {
        assert_eq!(Partition::new(0), None);
        assert_eq!(Partition::new(MAX_SHARDS + 1), None);
        assert_eq!(Partition::new(1), Some(Partition::SINGLE));
        assert!(Partition::SINGLE.is_single());
        assert!(!Partition::new(2).unwrap().is_single());
    }

    #[test]
    #[should_panic(expected = "shard 2 of 2")]
    fn slots_of_an_unknown_shard_panic() {
        Partition::new(2).unwrap().slots(ShardId(2));
    }

    #[test]
    fn only_key_shards_own_slots() {
        let partition = Partition::new(8).unwrap().with_key_shards(3);
        for shard in (0..3).map(ShardId) {
            assert_eq!(partition.slots(shard), Partition::new(3).unwrap().slots(shard));
        }
        assert!(partition.slots(ShardId(3)).is_empty());
        assert_eq!(partition.home(SlotId::LAST), ShardId(2));
        assert_eq!(partition.spread().home(SlotId::LAST), ShardId(7));
        assert_eq!(partition.receivers(&(SlotId::LAST..=SlotId::LAST)), 2..=2);
        assert_eq!(partition.receivers(&(SlotId::FIRST..=SlotId::LAST)), 0..=7);
        assert_eq!([0, 9].map(|n| partition.with_key_shards(n).key_shards()), [8, 8]);
    }
}
