//! The lengths of the long key names that exist in this process.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

/// The length from which a name is tracked. The copies of shorter ones fit into the node's reserve.
const MIN_TRACKED_BYTES: usize = 8 << 10;

/// The number of tracked names of each length.
static COUNTS: Mutex<BTreeMap<u32, usize>> = Mutex::new(BTreeMap::new());
/// The greatest length in [`COUNTS`], for readers that must not take the lock.
static LONGEST: AtomicU32 = AtomicU32::new(0);

/// The length of the longest [`TrackedName`] in bytes, or 0 if there is none.
#[inline]
pub(super) fn longest() -> usize {
    LONGEST.load(Relaxed) as usize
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
        update(|counts| *counts.entry(len.get()).or_default() += 1);
        Some(Self(len))
    }
}

impl Drop for TrackedName {
    fn drop(&mut self) {
        let len = self.0.get();

        update(|counts| match counts.get_mut(&len) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&len),
        });
    }
}

fn update(change: impl FnOnce(&mut BTreeMap<u32, usize>)) {
    let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
    change(&mut counts);

    LONGEST.store(counts.last_key_value().map_or(0, |(len, _)| *len), Relaxed);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::ids::DbId;
    use base::time::{Nanos, Now};

    use super::*;
    use crate::store::{Expiry, NewValue, Store, StoreConfig};

    #[test]
    fn a_name_is_tracked_as_long_as_its_key_exists() {
        // All tests share the counts, and no other has a name of this length.
        const LEN: u32 = 77_773;
        let count = || COUNTS.lock().unwrap().get(&LEN).copied();

        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: Arc::default() });
        let now = Now { mono: Nanos(0), wall_us: 0 };
        let names = b"aab".map(|letter| vec![letter; LEN as usize]);

        for name in &names {
            let key = store.hasher().key(name);
            store.set(DbId(0), key, NewValue::Bytes(b"v"), Expiry::Never, now).unwrap();
        }
        assert_eq!(count(), Some(2));

        let key = store.hasher().key(&names[0]);
        assert!(store.remove(DbId(0), key, now));
        assert_eq!(count(), Some(1));
        assert!(longest() >= LEN as usize);

        drop(store);
        assert_eq!(count(), None);
    }
}
