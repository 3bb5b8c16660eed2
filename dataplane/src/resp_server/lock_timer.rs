//! Measures how long all slots of a shard are locked, which is time that no second core can use.

#![forbid(unsafe_code)]

use shards::stats::Counter;
use shards::time::Nanos;

/// Samples the lock once per turn, so it ignores locks that end in the turn in which they began.
#[derive(Debug, Default)]
pub(super) struct LockTimer {
    /// The time of the last sample, if all slots were locked then.
    locked_at: Option<Nanos>,
}

impl LockTimer {
    /// Adds the time since the last sample to `total_ns`, if all slots were locked then.
    #[inline]
    pub(super) fn sample(&mut self, is_locked: bool, now: Nanos, total_ns: &Counter) {
        if let Some(since) = std::mem::replace(&mut self.locked_at, is_locked.then_some(now)) {
            total_ns.add(now.since(since).0);
        }
    }
}
