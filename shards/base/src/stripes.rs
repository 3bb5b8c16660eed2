//! Stripes: the units in which slots are divided among the primaries of a sharded cache.
//!
//! A stripe is the 64 slots with the same remainder modulo 256. Shards own contiguous ranges of
//! slots, so each stripe spreads over all cores of its node.

#![forbid(unsafe_code)]

use std::ops::{BitAnd, BitOr, RangeInclusive, Sub};

use serde::{Deserialize, Serialize};

use crate::ids::{SLOTS, SlotId};

/// Number of stripes, the groups of slots that move between primaries as a unit.
pub const STRIPES: usize = 256;
/// The number of hash slots in a stripe, the group of slots that moves between primaries as a unit.
pub const SLOTS_PER_STRIPE: usize = SLOTS as usize / STRIPES;

/// The stripe that a slot belongs to: the slot number modulo 256.
#[inline]
pub const fn stripe_of(slot: SlotId) -> u8 {
    slot.get() as u8
}

/// A set of slots, stored as a bitmap of stripes. A stripe is the 64 slots with the same remainder
/// modulo 256.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeSet([u64; 4]);

impl StripeSet {
    /// The empty set of hash slots.
    pub const EMPTY: Self = Self([0; 4]);
    /// The set of all hash slots.
    pub const ALL: Self = Self([u64::MAX; 4]);

    /// Creates a set from its 256-bit bitmap, in which bit `n` stands for the hash slots that equal
    /// `n` modulo 256.
    pub fn of_words(words: [u64; 4]) -> Self {
        Self(words)
    }

    /// The set's 256-bit bitmap, in which bit `n` stands for the hash slots that equal `n`
    /// modulo 256.
    pub fn words(self) -> [u64; 4] {
        self.0
    }

    /// Whether the set has no slot.
    #[inline]
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    /// The number of stripes (groups of 64 hash slots) in the set.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// The number of slots in the set.
    pub fn slot_count(&self) -> usize {
        self.len() * SLOTS_PER_STRIPE
    }

    /// Whether the set has this slot.
    #[inline]
    pub fn contains(&self, slot: SlotId) -> bool {
        self.has_stripe(stripe_of(slot))
    }

    #[inline]
    fn has_stripe(&self, stripe: u8) -> bool {
        self.0[usize::from(stripe / 64)] >> (stripe % 64) & 1 != 0
    }

    /// The numbers of the set's stripes (groups of 64 hash slots), in ascending order.
    pub fn stripes(self) -> impl DoubleEndedIterator<Item = u8> {
        (0..=u8::MAX).filter(move |stripe| self.has_stripe(*stripe))
    }

    /// The set's slots within a range, in ascending order.
    pub fn slots(self, within: &RangeInclusive<SlotId>) -> impl Iterator<Item = SlotId> + use<> {
        let last = within.end().get();
        let first = if self.is_empty() { last + 1 } else { within.start().get() };
        (first..=last).filter_map(SlotId::new).filter(move |slot| self.contains(*slot))
    }

    /// The set's slots within a range, merged into maximal ranges.
    pub fn ranges(self, within: &RangeInclusive<SlotId>) -> Vec<RangeInclusive<SlotId>> {
        let mut ranges: Vec<RangeInclusive<SlotId>> = Vec::new();
        for slot in self.slots(within) {
            match ranges.last_mut() {
                Some(last) if last.end().get() + 1 == slot.get() => *last = *last.start()..=slot,
                _ => ranges.push(slot..=slot),
            }
        }
        ranges
    }
}

impl FromIterator<u8> for StripeSet {
    fn from_iter<I: IntoIterator<Item = u8>>(stripes: I) -> Self {
        let mut words = [0; 4];
        stripes
            .into_iter()
            .for_each(|stripe| words[usize::from(stripe / 64)] |= 1 << (stripe % 64));
        Self(words)
    }
}

impl BitOr for StripeSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(std::array::from_fn(|n| self.0[n] | other.0[n]))
    }
}

impl BitAnd for StripeSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(std::array::from_fn(|n| self.0[n] & other.0[n]))
    }
}

impl Sub for StripeSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|n| self.0[n] & !other.0[n]))
    }
}
