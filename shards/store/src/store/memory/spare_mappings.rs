//! Keeps the mappings of replaced long values, so that the next ones are received into resident pages.
//!
//! A fresh mapping costs a page fault and a zeroed page for every 4 KiB, and the old one has to be
//! unmapped. Mappings are only kept while clients send long values.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::time::Nanos;

use super::blob::MAPPED_FROM;
use super::mmap::Mapping;

/// The sizes that are reused. If a client aborts a value, the rest of its mapping is unmapped in one
/// step, which the upper end bounds.
const REUSED_BYTES: RangeInclusive<usize> = MAPPED_FROM + 1..=16 << 20;
/// Maximum size of the kept mappings and the lent ones together.
const MAX_BYTES: usize = 32 << 20;
/// Time after the start of the last long value at which all mappings are given up.
const IDLE_TIMEOUT: Nanos = Nanos::SECOND;

/// The mappings that one store keeps for reuse. Their contents are those of earlier values.
#[derive(Debug, Default)]
pub(super) struct SpareMappings {
    /// The oldest mapping is first.
    mappings: VecDeque<Mapping>,
    bytes: usize,
    lent_bytes: Arc<AtomicUsize>,
    demand: Demand,
}

/// Whether clients are sending long values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Demand {
    #[default]
    None,
    /// A value has begun since the last call of [`SpareMappings::expire`].
    New,
    Until(Nanos),
}

/// Counts a reused mapping towards [`MAX_BYTES`] until its value is complete. Unwritten bytes are not
/// used memory, so clients that stall could otherwise hold any number of resident pages.
#[derive(Debug)]
pub(super) struct Loan {
    bytes: usize,
    lent_bytes: Arc<AtomicUsize>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.lent_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl SpareMappings {
    /// The size of the kept mappings.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes that a value of `len` bytes begins, and returns a mapping of that size if there is one.
    pub(super) fn take(&mut self, len: usize) -> Option<(Mapping, Loan)> {
        if !REUSED_BYTES.contains(&len) {
            return None;
        }
        self.demand = Demand::New;

        // The newest mapping is the most likely to be in the processor's cache.
        let suitable = len..=len + len / 4;
        let index = self.mappings.iter().rposition(|it| suitable.contains(&it.bytes()))?;
        let mut mapping = self.mappings.remove(index)?;

        self.bytes -= mapping.bytes();
        mapping.trim(len);

        self.lent_bytes.fetch_add(mapping.bytes(), Ordering::Relaxed);
        let loan = Loan { bytes: mapping.bytes(), lent_bytes: self.lent_bytes.clone() };
        Some((mapping, loan))
    }

    /// Keeps the mapping of a dropped value, or passes it or older ones to `discard`. A store with
    /// few `used_bytes` keeps at most twice as many.
    pub(super) fn put(
        &mut self,
        mapping: Mapping,
        used_bytes: usize,
        mut discard: impl FnMut(Mapping),
    ) {
        let lent_bytes = self.lent_bytes.load(Ordering::Relaxed);
        let limit = MAX_BYTES.min(used_bytes.saturating_mul(2)).saturating_sub(lent_bytes);
        let limit = if base::room::is_short() { 0 } else { limit };

        let size = mapping.bytes();
        if self.demand != Demand::None && REUSED_BYTES.contains(&size) && size <= limit {
            self.bytes += size;
            self.mappings.push_back(mapping);
        } else {
            discard(mapping);
        }

        self.shrink_to(limit, discard);
    }

    /// Passes all mappings to `discard` once no long value has begun for [`IDLE_TIMEOUT`]. While some
    /// are kept, returns the time until then.
    #[inline]
    pub(super) fn expire(&mut self, now: Nanos, discard: impl FnMut(Mapping)) -> Option<Nanos> {
        let deadline = match self.demand {
            Demand::None => return None,
            Demand::New => now.after(IDLE_TIMEOUT),
            Demand::Until(deadline) => deadline,
        };

        if now >= deadline || self.bytes > 0 && base::room::is_short() {
            self.demand = Demand::None;
            self.shrink_to(0, discard);
            return None;
        }

        self.demand = Demand::Until(deadline);
        (self.bytes > 0).then(|| deadline.since(now))
    }

    fn shrink_to(&mut self, limit: usize, mut discard: impl FnMut(Mapping)) {
        while self.bytes > limit
            && let Some(oldest) = self.mappings.pop_front()
        {
            self.bytes -= oldest.bytes();
            discard(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use base::ids::DbId;
    use base::time::{Now, UnixMs};

    use super::*;
    use crate::store::{Blob, Expiry, NewValue, NextTick, Store, StoreConfig};

    const MIB: usize = 1 << 20;

    fn store() -> Store {
        Store::new(StoreConfig { databases: 1, seed: 1, stats: Arc::default() })
    }

    fn at_ms(ms: u64) -> Now {
        Now { mono: Nanos(ms * 1_000_000), wall_us: ms * 1_000 }
    }

    fn receive(store: &Store, len: usize, byte: u8) -> Blob {
        let mut builder = store.blobs().receiver(len).unwrap();
        builder.extend(&vec![byte; len]);
        builder.freeze()
    }

    fn set(store: &mut Store, value: Blob) {
        let key = store.hasher().key(b"k");
        store.set(DbId(0), key, NewValue::Blob(value), Expiry::Never, at_ms(1)).unwrap();
    }

    fn settle(store: &mut Store, ms: u64) -> NextTick {
        loop {
            let next = store.tick(at_ms(ms), 100);
            if next != NextTick::Soon {
                return next;
            }
        }
    }

    /// A store whose one key has replaced a value of 2 MiB of ones, and the address of that value.
    fn after_overwrite() -> (Store, *const u8) {
        let mut store = store();

        let first = receive(&store, 2 * MIB, 1);
        let address = first.bytes().as_ptr();
        set(&mut store, first);

        let second = receive(&store, 2 * MIB, 2);
        set(&mut store, second);

        (store, address)
    }

    #[test]
    fn a_replaced_value_is_kept_for_a_second() {
        let (mut store, _) = after_overwrite();

        assert_eq!(settle(&mut store, 1), NextTick::At(UnixMs(1_001)));
        assert_eq!(store.memory_waiting(), 2 * MIB);

        assert_eq!(settle(&mut store, 1_001), NextTick::Idle);
        assert_eq!(store.memory_waiting(), 0);
    }

    #[test]
    fn an_aborted_value_is_not_kept() {
        let mut store = store();
        let stored = receive(&store, 2 * MIB, 1);
        set(&mut store, stored);

        let mut aborted = store.blobs().receiver(3 * MIB).unwrap();
        aborted.extend(&vec![2; 2 * MIB]);
        drop(aborted);

        settle(&mut store, 1);
        assert_eq!(store.memory_waiting(), 0);
    }

    #[test]
    fn a_reused_mapping_shows_nothing_of_its_earlier_value() {
        let (mut store, address) = after_overwrite();
        settle(&mut store, 1);

        let len = 2 * MIB - 100;
        let mut value = receive(&store, len, 3);
        assert_eq!(value.bytes().as_ptr(), address);
        assert_eq!(store.memory_waiting(), 0);

        // SETRANGE beyond the end relies on zeros in the gap.
        value.keep(&store.memory);
        assert_eq!(value.write_in_place(len + 50, b"x", &store.memory), Ok(Some(len + 51)));
        value.release(&store.memory);

        assert!(value.bytes()[..len].iter().all(|byte| *byte == 3));
        assert_eq!(value.bytes()[len..len + 50], [0; 50]);
    }

    #[test]
    fn stalled_values_count_towards_the_limit() {
        let mut spare = SpareMappings::default();
        let mut stalled = Vec::new();
        let mut discarded = 0;

        for _ in 0..100 {
            stalled.extend(spare.take(4 * MIB));
            spare.put(Mapping::new(4 * MIB).unwrap(), usize::MAX, |_| discarded += 1);
        }
        assert_eq!((stalled.len(), spare.bytes(), discarded), (8, 0, 92));

        stalled.clear();
        spare.put(Mapping::new(4 * MIB).unwrap(), usize::MAX, drop);
        assert_eq!(spare.bytes(), 4 * MIB);
    }

    #[test]
    fn nothing_is_kept_without_demand_or_in_an_empty_store() {
        let mut spare = SpareMappings::default();
        spare.put(Mapping::new(2 * MIB).unwrap(), usize::MAX, drop);
        assert_eq!(spare.bytes(), 0);

        assert!(spare.take(2 * MIB).is_none());
        spare.put(Mapping::new(2 * MIB).unwrap(), 0, drop);
        assert_eq!(spare.bytes(), 0);
    }
}
