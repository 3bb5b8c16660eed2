//! The frequencies of recently evicted keys, so that a key that returns is not mistaken for a new one.
//!
//! Each key has one place in a table, and overwrites the key that was there.
//!
//! ```text
//! place = fingerprint 12 | 1 | frequency 3          0 is an empty place
//! ```

#![forbid(unsafe_code)]

use super::adaptive::MAX_FREQUENCY;
use crate::store::KeyHash;

const PLACES_PER_KEY: usize = 2;
/// The table is sized to at most the store's memory divided by this value.
const MEMORY_DIVISOR: usize = 50;
const FREQUENCY_MASK: u16 = MAX_FREQUENCY as u16;
const OCCUPIED: u16 = FREQUENCY_MASK + 1;

/// A lossy table of the keys that an adaptive policy has evicted from one store.
#[derive(Debug, Default)]
pub(super) struct EvictedKeys(Box<[u16]>);

impl EvictedKeys {
    /// The right size in bytes for a store with this many keys and bytes.
    pub(super) fn bytes_for(keys: usize, store_bytes: usize) -> usize {
        (keys * PLACES_PER_KEY * size_of::<u16>()).min(store_bytes / MEMORY_DIVISOR)
    }

    pub(super) fn with_bytes(bytes: usize) -> Self {
        Self(vec![0; bytes / size_of::<u16>()].into())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    pub(super) fn insert(&mut self, key: KeyHash, frequency: u8) {
        if let Some((place, fingerprint)) = self.place_of(key) {
            *place = fingerprint | u16::from(frequency);
        }
    }

    /// Forgets a key, and returns the frequency with which it was evicted.
    pub(super) fn remove(&mut self, key: KeyHash) -> Option<u8> {
        let (place, fingerprint) = self.place_of(key)?;
        let is_same_key = *place & !FREQUENCY_MASK == fingerprint;

        is_same_key.then(|| (std::mem::take(place) & FREQUENCY_MASK) as u8)
    }

    fn place_of(&mut self, key: KeyHash) -> Option<(&mut u16, u16)> {
        // Keys with one hash tag share the slot, which is in the upper bits.
        let hash = key.short().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let index = (u128::from(hash) * self.0.len() as u128) >> 64;
        let fingerprint = (key.short() as u16) << 4 | OCCUPIED;

        Some((self.0.get_mut(index as usize)?, fingerprint))
    }
}
