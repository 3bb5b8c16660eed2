//! Measures how long all hash slots of a shard are locked, during which no other core can use its
//! keys.

#![forbid(unsafe_code)]

use shards::time::Nanos;
use store::stats::Counter;

/// Accumulates the time for which all of a shard's hash slots are locked. Samples once per event
/// loop iteration, so it misses locks that begin and end within one iteration.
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
