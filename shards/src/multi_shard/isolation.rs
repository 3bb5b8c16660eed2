//! Makes a multi-shard operation appear instantaneous on all its shards: it sees one clock time and
//! one `maxmemory` decision, and its slots are exempt from expiry and eviction.
//!
//! An operation in the log has the time of its entry. With a single lock or one key shard, it has
//! that of its last grant. The clock is then frozen, so no key expires between two commands of the operation.
//! An operation may wait long for its locks, so the TTLs that it sets count from its last grant.

#![forbid(unsafe_code)]

use store::lock_table::{LockRequest, OpId};

use crate::command::Shard;
use crate::time::Now;

/// Maximum number of keys that a shard evicts under `maxmemory` just before a multi-shard operation
/// starts on it. The operation's hash slots are then exempt from eviction until it ends.
pub(super) const MAX_EVICTIONS: usize = 64;

/// A shorter wait is ignored, so that the requests of a pipeline usually share one time.
const MIN_WAIT_US: u64 = 5_000;

/// How much later a command runs than the time at which it sees the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitTime {
    micros: u64,
}

impl WaitTime {
    /// The wait from `frozen_us` to `started_us`, both in microseconds since 1970.
    pub fn between(frozen_us: u64, started_us: u64) -> Self {
        let micros = started_us.saturating_sub(frozen_us);
        Self { micros: if micros < MIN_WAIT_US { 0 } else { micros } }
    }

    #[inline]
    pub(crate) fn after(self, frozen: Now) -> Now {
        Now { wall_us: frozen.wall_us + self.micros, ..frozen }
    }
}

/// The clock and the `maxmemory` decision that a multi-shard operation uses on all of its shards.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Isolation {
    /// Whether the operation is atomic. False for operations without locks.
    pub(super) is_atomic: bool,
    /// Whether the order of the log has decided `wall_us`, so that the grant does not advance it.
    pub(super) is_frozen: bool,
    /// The operation's wall clock, in microseconds since 1970.
    pub(super) wall_us: u64,
    /// The wall clock at the operation's last grant; 0 with one key shard.
    pub(super) started_us: u64,
    /// Whether `maxmemory` was exhausted when the operation began.
    pub(super) no_room: bool,
}

impl Isolation {
    /// Excludes the slots of a newly granted lock from expiry and eviction, for the rest of the
    /// operation.
    pub(super) fn enter(&mut self, shard: &mut Shard, op: OpId, slots: &LockRequest, now: Now) {
        if !self.is_atomic {
            return;
        }
        if !self.is_frozen {
            self.wall_us = now.wall_us;
        }
        // Operations can follow each other without a gap, so this may be the only chance to evict.
        shard.evict_excess(MAX_EVICTIONS, self.clock(now));
        shard.notify_changes();
        shard.store.pins.pin(op, slots.clone(), self.clock(now).unix_ms());
    }

    pub(super) fn waited(self) -> WaitTime {
        WaitTime::between(self.wall_us, self.started_us)
    }

    /// The time that the operation's commands see. The monotonic clock keeps running.
    pub(super) fn clock(self, now: Now) -> Now {
        if self.is_atomic && self.wall_us > 0 { Now { wall_us: self.wall_us, ..now } } else { now }
    }
}
