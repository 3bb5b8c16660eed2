//! The frequencies of recently evicted keys, so that a key that returns is not mistaken for a new one.
//!
//! Each key has a bucket of four places, and overwrites the key with the lowest frequency there. The
//! keys of a scan thus displace mostly each other.
//!
//! ```text
//! place = fingerprint 12 | 1 + frequency 4, at most 15          0 is an empty place
//! ```

#![forbid(unsafe_code)]

use crate::store::KeyHash;

const PLACES_PER_KEY: usize = 2;
/// The table is sized to at most the store's memory divided by this value.
const MEMORY_DIVISOR: usize = 50;
const FREQUENCY_MASK: u16 = 0xF;
const BUCKET_PLACES: usize = 4;
/// One in this many keys overwrites any place of its bucket, so that no frequent key stays for ever.
const ANY_PLACE_INTERVAL: usize = 8;

type Bucket = [u16; BUCKET_PLACES];

/// A lossy table of the keys that an adaptive policy has evicted from one store.
#[derive(Debug, Default)]
pub(super) struct EvictedKeys(Box<[Bucket]>);

impl EvictedKeys {
    /// The right size in bytes for a store with this many keys and bytes.
    pub(super) fn bytes_for(keys: usize, store_bytes: usize) -> usize {
        (keys * PLACES_PER_KEY * size_of::<u16>()).min(store_bytes / MEMORY_DIVISOR)
    }

    pub(super) fn with_bytes(bytes: usize) -> Self {
        Self(vec![[0; BUCKET_PLACES]; bytes / size_of::<Bucket>()].into())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    /// Remembers an evicted key. `noise` is a random number.
    pub(super) fn insert(&mut self, key: KeyHash, frequency: u8, noise: usize) {
        let Some((bucket, fingerprint)) = self.bucket_of(key) else { return };

        let first = noise / ANY_PLACE_INTERVAL;
        let choices = if noise.is_multiple_of(ANY_PLACE_INTERVAL) { 1 } else { BUCKET_PLACES };
        let places = (first..first + choices).map(|place| place % BUCKET_PLACES);

        if let Some(place) = places.min_by_key(|place| bucket[*place] & FREQUENCY_MASK) {
            bucket[place] = fingerprint | (u16::from(frequency) + 1).min(FREQUENCY_MASK);
        }
    }

    /// Forgets a key, and returns the frequency with which it was evicted.
    pub(super) fn remove(&mut self, key: KeyHash) -> Option<u8> {
        let (bucket, fingerprint) = self.bucket_of(key)?;
        let place =
            bucket.iter_mut().find(|it| **it != 0 && **it & !FREQUENCY_MASK == fingerprint)?;

        Some((std::mem::take(place) & FREQUENCY_MASK) as u8 - 1)
    }

    fn bucket_of(&mut self, key: KeyHash) -> Option<(&mut Bucket, u16)> {
        // Keys with one hash tag share the slot, which is in the upper bits.
        let hash = key.short().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let index = (u128::from(hash) * self.0.len() as u128) >> 64;
        let fingerprint = (key.short() as u16) << 4;

        Some((self.0.get_mut(index as usize)?, fingerprint))
    }
}

#[cfg(test)]
mod tests {
    use base::rng::Rng;

    use super::*;
    use crate::store::{Store, StoreConfig};

    /// Evicts 100 frequent keys and then `scanned` others into a table of 1,000 places. Returns how
    /// many of the frequent keys it remembers.
    fn remembered_after_scan(scanned: u32) -> usize {
        let store = Store::new(StoreConfig { databases: 1, seed: 7, stats: <_>::default() });
        let hash = |number: u32| store.hasher().hash(&number.to_le_bytes());
        let mut random = Rng::new(1);
        let mut table = EvictedKeys::with_bytes(2_000);

        for number in 0..100 + scanned {
            table.insert(hash(number), if number < 100 { 3 } else { 0 }, random.below(1 << 30));
        }
        (0..100).filter(|number| table.remove(hash(*number)) == Some(3)).count()
    }

    #[test]
    fn frequent_keys_outlast_a_scan_but_not_for_ever() {
        assert!(remembered_after_scan(2_000) > 60);
        assert_eq!(remembered_after_scan(100_000), 0);
    }
}
