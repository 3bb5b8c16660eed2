//! The lengths of the long key names that exist in this process.

#![forbid(unsafe_code)]

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The length from which a name is tracked. The copies of shorter ones fit into the node's reserve.
const MIN_TRACKED_BYTES: usize = 8 << 10;
/// Size classes for each power of two. The lengths of one class differ by less than an eighth.
const CLASSES_PER_DOUBLING: usize = 8;
const CLASSES: usize = (u32::BITS - MIN_TRACKED_BYTES.ilog2()) as usize * CLASSES_PER_DOUBLING;

/// The number of tracked names in each size class. No maximum is stored, since shards that add and
/// remove names at once could leave a wrong one behind.
static COUNTS: [AtomicUsize; CLASSES] = [const { AtomicUsize::new(0) }; CLASSES];
/// The sum of [`COUNTS`], which spares a node without long names the search.
static TOTAL: AtomicUsize = AtomicUsize::new(0);

/// The length of the longest [`TrackedName`] in bytes, rounded up to the end of its size class, or 0 if
/// there is none.
#[inline]
pub(super) fn longest() -> usize {
    #[cold]
    fn search() -> usize {
        COUNTS.iter().rposition(|count| count.load(Relaxed) > 0).map_or(0, max_len)
    }

    if TOTAL.load(Relaxed) == 0 { 0 } else { search() }
}

/// The size class of a length of at least [`MIN_TRACKED_BYTES`].
fn class_of(len: u32) -> usize {
    let doublings = (len.ilog2() - MIN_TRACKED_BYTES.ilog2()) as usize;
    let start = MIN_TRACKED_BYTES << doublings;

    doublings * CLASSES_PER_DOUBLING + (len as usize - start) / (start / CLASSES_PER_DOUBLING)
}

/// The greatest length in a size class.
fn max_len(class: usize) -> usize {
    let start = MIN_TRACKED_BYTES << (class / CLASSES_PER_DOUBLING);

    start - 1 + (class % CLASSES_PER_DOUBLING + 1) * (start / CLASSES_PER_DOUBLING)
}

/// Makes the node keep room for the copies of one long key name, until this guard is dropped.
#[derive(Debug)]
pub(crate) struct TrackedName(NonZeroU32);

impl TrackedName {
    /// Tracks a name of `len` bytes. `None` if it is too short to need room.
    pub(crate) fn new(len: usize) -> Option<Self> {
        if len < MIN_TRACKED_BYTES {
            return None;
        }

        let len = NonZeroU32::new(u32::try_from(len).unwrap_or(u32::MAX))?;
        COUNTS[class_of(len.get())].fetch_add(1, Relaxed);
        TOTAL.fetch_add(1, Relaxed);

        Some(Self(len))
    }
}

impl Drop for TrackedName {
    fn drop(&mut self) {
        COUNTS[class_of(self.0.get())].fetch_sub(1, Relaxed);
        TOTAL.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::ids::DbId;
    use base::time::{Nanos, Now};

    use super::*;
    use crate::store::{Expiry, NewValue, Store, StoreConfig};

    #[test]
    fn a_length_is_rounded_up_by_less_than_an_eighth() {
        let mut first = MIN_TRACKED_BYTES;

        for class in 0..CLASSES {
            let last = max_len(class);
            assert_eq!([first, last].map(|len| class_of(len as u32)), [class; 2]);
            assert!(last - first < first / 8, "{first} to {last}");

            first = last + 1;
        }
        assert_eq!(first - 1, u32::MAX as usize);
    }

    #[test]
    fn a_name_is_tracked_as_long_as_its_key_exists() {
        // All tests share the counts, and no other has a name of this size class.
        const LEN: u32 = 77_773;
        let count = || COUNTS[class_of(LEN)].load(Relaxed);

        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: Arc::default() });
        let now = Now { mono: Nanos(0), wall_us: 0 };
        let names = b"aab".map(|letter| vec![letter; LEN as usize]);

        for name in &names {
            let key = store.hasher().key(name);
            store.set(DbId(0), key, NewValue::Bytes(b"v"), Expiry::Never, now).unwrap();
        }
        assert_eq!(count(), 2);

        let key = store.hasher().key(&names[0]);
        assert!(store.remove(DbId(0), key, now));
        assert_eq!(count(), 1);
        assert!(longest() >= LEN as usize);

        drop(store);
        assert_eq!(count(), 0);
    }
}
