//! Holds the node's writers back while a scan cannot finish a large key otherwise.
//!
//! A key that changes faster than a scan writes it is normally copied in one step. A node without
//! room for that copy lets the writers that add data wait instead, but only while the scan advances.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use base::time::Nanos;

/// How long writers wait for the next step of a scan, whose disk or receiver may have stalled.
pub(super) const STEP_TIMEOUT: Nanos = Nanos::SECOND;

const NOT_PAUSED: u64 = 0;
/// A scan has no clock, so [`expire_write_pause`] replaces this by the deadline.
const RENEWED: u64 = u64::MAX;

/// The end of the pause in this process, whose shards share one limit of memory.
static DEADLINE: AtomicU64 = AtomicU64::new(NOT_PAUSED);
static WAS_ABANDONED: AtomicBool = AtomicBool::new(false);

/// Whether a snapshot or a resync needs clients that add data, and a replica's primary, to wait.
#[inline]
pub fn pauses_writes() -> bool {
    DEADLINE.load(Relaxed) != NOT_PAUSED
}

/// Ends the pause if no scan has renewed it in time.
pub fn expire_write_pause(now: Nanos) {
    let next = |deadline| match deadline {
        RENEWED => Some(now.after(STEP_TIMEOUT).0),
        NOT_PAUSED => None,
        _ => (now.0 >= deadline).then_some(NOT_PAUSED),
    };

    // An error means that the deadline stays.
    let _ = DEADLINE.try_update(Relaxed, Relaxed, next);
}

/// Whether a pause has ended in vain since the last call, because its key kept changing.
pub fn take_abandoned_pause() -> bool {
    WAS_ABANDONED.swap(false, Relaxed)
}

/// The pause of one scan. Dropping it releases the writers, until another scan renews its own.
#[derive(Clone, Debug)]
pub(super) struct WritePause;

impl WritePause {
    /// Makes [`pauses_writes`] true until the scan's next step is due.
    pub(super) fn renew(&self) {
        DEADLINE.store(RENEWED, Relaxed);
    }

    /// Ends the pause although the scan has not finished its key.
    pub(super) fn abandon(self) {
        WAS_ABANDONED.store(true, Relaxed);
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        DEADLINE.store(NOT_PAUSED, Relaxed);
    }
}
