//! Counts the requests in flight that are much older than any queue, such as long polls. They must
//! not use up the limit of the others.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use base::time::Nanos;

/// Marks the requests in flight now and then, and later counts those that are left.
#[derive(Debug, Default)]
pub(super) struct Parked {
    marked_at: AtomicU64,
    /// The marked requests that are in flight. A race with another shard lasts until the next mark.
    marked: AtomicI64,
    count: AtomicU32,
}

impl Parked {
    #[inline]
    pub(super) fn leave(&self, admitted: Nanos) {
        if admitted.0 <= self.marked_at.load(Relaxed) {
            self.marked.fetch_sub(1, Relaxed);
        }
    }

    /// The number of requests that were older than `max_age` at the last count.
    pub(super) fn count(&self, in_flight: u32, max_age: Nanos, now: Nanos) -> u32 {
        if now.since(Nanos(self.marked_at.load(Relaxed))) >= max_age {
            self.marked_at.store(now.0, Relaxed);
            let left = self.marked.swap(in_flight.into(), Relaxed);
            self.count.store(left.try_into().unwrap_or(0), Relaxed);
        }
        self.count.load(Relaxed).min(in_flight)
    }
}
